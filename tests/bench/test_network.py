"""The `network` section: its loads and its table."""

import json
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.bench.harness.group_loads import GroupLoads
from rayraft.bench.load.definition import ClientStyle, Load
from rayraft.bench.load.loops import CallStats
from rayraft.bench.load.run import run_load
from rayraft.bench.load.verifier import WriteVerifier
from rayraft.bench.load.ycsb import GET_ONLY_WORKLOAD, PUT_ONLY_WORKLOAD
from rayraft.bench.peers.systems import LoadShape, Systems
from rayraft.bench.plan import Plan
from rayraft.bench.sections.network import Layout, batch_scenarios, caller_scenarios, network_results
from rayraft.errors import Overloaded
from tests.bench.support import Store, metrics, rounds_of

LAYOUT = Layout({"m2": 0.005, "m3": 0.005, "m4": 0.02}, "m2", client_is_separate=True)


def test_rayraft_and_etcd_are_measured_with_the_same_concurrency_and_think_time() -> None:
    scenarios = caller_scenarios(0.01)
    assert [each.key for each in scenarios] == [f"{kind}.{n}" for kind in ("puts", "reads") for n in (1, 4, 16, 64)]
    assert all(each.shapes["rayraft"] == each.shapes["etcd"] for each in scenarios)
    assert scenarios[-1].shapes["etcd"] == LoadShape(64, reads=True, pause_seconds=0.01)


def test_benchmark_keeps_more_batches_in_flight_when_the_network_delay_is_longer() -> None:
    widths = [batch_scenarios(Plan(), each)[1].shapes["rayraft"].clients for each in (0.0, 0.005, 0.05, 1.0)]
    assert widths == [8, 8, 40, 64]


def test_latency_ratios_to_etcd_cover_all_samples_of_all_rounds() -> None:
    rounds = {
        ("puts.1", "rayraft"): rounds_of(0.010, 0.020, 0.030),
        ("puts.1", "etcd"): rounds_of(0.020, 0.010, 0.060),
        ("puts.4", "rayraft"): rounds_of(0.015, 0.090, 0.045),
        ("puts.4", "etcd"): rounds_of(0.020, 0.010, 0.060, errors=2),
    }
    results = network_results(256, LAYOUT, caller_scenarios(0.01)[:2], rounds, Systems())
    values = metrics(results)
    assert values["puts.1.over_etcd.p50"] == pytest.approx(1.0)
    for tail in ("p99", "p999", "max"):
        assert values[f"puts.4.over_etcd.{tail}"] == pytest.approx(1.5)
    assert values["puts.4.rayraft.p50_over_one_caller"] == pytest.approx(2.25, rel=1e-3)  # the histogram's precision
    assert values["puts.4.etcd.p50_over_one_caller"] == pytest.approx(1.0)
    assert [(row.name, str(row.cells["failed"])) for row in results.rows if "failed" in row.cells] == [("  etcd", "6")]
    assert "m4 20.0 ms" in results.notes[0]
    json.dumps(results.as_json())


def test_percentile_ratio_is_omitted_with_too_few_samples() -> None:
    rounds = {("puts.1", "rayraft"): rounds_of(0.01, samples=30), ("puts.1", "etcd"): rounds_of(0.02, samples=30)}
    values = metrics(network_results(256, LAYOUT, caller_scenarios(0.01)[:1], rounds, Systems()))
    assert values["puts.1.over_etcd.p50"] == pytest.approx(0.5)
    assert "puts.1.over_etcd.p99" not in values


def test_report_notes_that_etcd_is_not_installed_and_the_client_has_no_separate_machine() -> None:
    layout, rounds = Layout({"a": 1e-5}, "a", client_is_separate=False), {("puts.1", "rayraft"): rounds_of(0.01)}
    results = network_results(256, layout, caller_scenarios(0.01)[:1], rounds, Systems([], {"etcd": "not installed"}))
    assert [row.name for row in results.rows] == ["puts, 1 caller", "  rayraft"]
    assert "etcd was not measured: not installed" in results.notes
    assert "--machines 4" in results.notes[-1]


def test_load_clients_record_each_call_in_the_history_and_count_errors_by_type() -> None:
    store: dict[str, bytes] = {}
    handle, verifier = SimpleNamespace(put=store.__setitem__, get=store.get), WriteVerifier(16)
    target: Any = SimpleNamespace(handle=handle, verifier=verifier, records=4, seed=0)

    def run(reads: bool) -> CallStats:
        shape = LoadShape(4, reads=reads, pause_seconds=0.002)
        while not (calls := GroupLoads(target).run(shape, 0.02)).latency.count + calls.error_count:
            pass  # on a busy computer, the time can be up before the first call
        return calls

    assert run(reads=False).latency.count + run(reads=True).latency.count == len(verifier.operations)
    assert verifier.check_history().verdict.value == "yes"

    def reject(*_: object) -> None:
        raise Overloaded("full")

    handle.put = reject
    assert set(run(reads=False).errors) == {"Overloaded"}


@pytest.mark.parametrize("reads", [False, True])
def test_each_caller_pauses_before_every_call(reads: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []
    monkeypatch.setattr("rayraft.bench.load.run.time", SimpleNamespace(sleep=pauses.append, process_time=float))
    workload = GET_ONLY_WORKLOAD if reads else PUT_ONLY_WORKLOAD
    run_load(Store(), Load(workload, 4, ClientStyle.CLOSED, 2, operations=10, pause_seconds=0.5), WriteVerifier(16))
    assert len(pauses) == 10
    assert all(0 <= each <= 0.5 for each in pauses)
