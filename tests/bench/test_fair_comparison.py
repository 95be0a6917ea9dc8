"""Comparisons with etcd treat both systems alike, and report rare pauses."""

from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from rayraft.bench.harness.runner import Scenario, compare_in_rounds
from rayraft.bench.harness.table import Table, latency_figures, paired_results
from rayraft.bench.load.bottleneck import collect_warnings, warn
from rayraft.bench.load.loops import CallStats
from rayraft.bench.peers import etcd_client
from rayraft.bench.peers.processes import NotInstalled
from rayraft.bench.peers.systems import LoadShape, PeerSystem, Systems, parse_etcd_stats, preload_etcd
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.curve_plot import points_until_saturation
from rayraft.bench.sections.curve import Curve, curve_results, measure_curves
from rayraft.bench.sections.programs import classes
from rayraft.machine.keyvalue import KeyValue
from rayraft.ray.startup.initial_class import NodeMachine
from tests.bench.support import metrics, peer_shapes, rounds_of

STAGE = ProgressDisplay(Console(quiet=True))
ONE_SLOW_ROUND, NO_SLOW_ROUND = rounds_of(0.001, 0.1, 0.001), rounds_of(0.002, 0.002, 0.002)


def test_every_system_is_warmed_up_and_the_order_alternates() -> None:
    calls: list[str] = []

    def load(name: str, _: float) -> int:
        if len(calls) < 2:
            warn("cpu", "during the warm-up")
        calls.append(name)
        return len(calls)

    with collect_warnings() as warnings:
        rounds = compare_in_rounds(Plan(seconds=4), STAGE, "", {name: partial(load, name) for name in "ab"}, 1)
    assert rounds == {"a": [3, 6, 7, 10], "b": [4, 5, 8, 9]}
    assert not warnings


def test_one_slow_round_appears_in_the_ratios_of_the_tail() -> None:
    scenario = Scenario("put", "", dict.fromkeys(("rayraft", "etcd"), LoadShape(1)))
    rows, _ = Table().scenario_rows([scenario], {("put", "rayraft"): ONE_SLOW_ROUND, ("put", "etcd"): NO_SLOW_ROUND})
    ratios: Any = rows[-1].cells
    found = [ratios[column].value for column in ("p50", "p99", "p99.9", "max")]
    assert found == pytest.approx([0.5, 50, 50, 50], rel=1e-3)


def test_paired_percentiles_cover_all_rounds() -> None:
    both = {"rayraft": ONE_SLOW_ROUND, "etcd": NO_SLOW_ROUND}
    rounds = {name: [latency_figures(calls, "put {}", "put.{}") for calls in own] for name, own in both.items()}
    values = metrics(paired_results("", rounds, [], True))
    assert (values["rayraft.put.p999"], values["of_etcd.put.p99"]) == pytest.approx((0.1, 50))


def test_independent_clients_come_first() -> None:
    assert next(iter(peer_shapes(Plan()))) == "processes"


def test_transactions_count_once_per_put_and_a_final_stall_counts_as_empty_seconds() -> None:
    printed = {"seconds": 3.5, "errors": 0, "late": 0, "histogram": {"1024": 7}, "total": 7e-6, "max": 2e-6}
    calls = parse_etcd_stats({**printed, "completions": [5, 2]}, LoadShape(1, 10), 3)
    assert (calls.rate, calls.latency.max, calls.per_second) == (20, 2e-6, (50, 20, 0))


def test_incomplete_preload_is_not_measured() -> None:
    etcd = PeerSystem("etcd", "", [], lambda *_: rounds_of(0.001, samples=99)[0])
    with pytest.raises(NotInstalled, match="only 99 of 100 records"):
        preload_etcd(etcd, Plan(), 100)


@pytest.mark.parametrize("package", etcd_client.VERSION_FILES)
def test_client_sources_of_either_layout_are_found_in_gopath(
    package: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_client, "DEBIAN_GOPATH", str(tmp_path / "debian"))
    monkeypatch.setenv("GOPATH", str(tmp_path))
    with pytest.raises(NotInstalled, match="set GOPATH"):
        etcd_client.find_client_sources()
    file = tmp_path / "src" / etcd_client.VERSION_FILES[package]
    for directory in (tmp_path / "src" / package, file.parent):
        directory.mkdir(parents=True)
    file.write_text('MinClusterVersion = "3.0.0"\nVersion   = "3.9.1"\n')
    assert etcd_client.find_client_sources()[1:] == (package, "3.9.1")


def test_curve_marks_only_the_limited_attempts_that_it_keeps_and_does_not_plot_them() -> None:
    # Whether each attempt falls behind, and its warning: a warm-up, then 200/s twice, 500/s, and 1,000/s twice.
    attempts = iter([(False, "warm-up"), (True, "retried"), (False, ""), (False, "kept"), (True, ""), (True, "")])

    def system(rate: float, seconds: float, _: object) -> CallStats:
        is_behind, warning = next(attempts)
        if warning:
            warn(warning, warning)
        return CallStats.from_latencies([0.001] * int(rate * seconds), seconds * (1.5 if is_behind else 1), {})

    with collect_warnings() as warnings:
        points = measure_curves(Plan(seconds=4), STAGE, {"etcd": system}, 3)["etcd"]
    assert not warnings  # the marks stand for them
    assert [round(one.achieved) for one in points_until_saturation([[*map(asdict, points)]])] == [200, 667]
    rows = curve_results(256, 1, [Curve("etcd", 3, points)], Systems()).rows
    assert [row.name.endswith("*") for row in rows[1:]] == [False, True, False]


def test_stored_point_with_many_late_calls_is_not_plotted() -> None:
    point = {"achieved": 100, "latency": asdict(NO_SLOW_ROUND[0].latency), "errors": {}}
    on_time, late = [{**point, "late": 0}], [{**point, "late": 500}]
    assert not points_until_saturation([late, late, on_time])
    assert [one.samples for one in points_until_saturation([late, on_time, on_time])] == [4000]


@pytest.mark.parametrize("cls", [classes.Buffer, classes.JobTable, classes.ParameterServer])
def test_classes_that_stand_for_a_users_class_pay_for_its_checks(cls: type) -> None:
    assert NodeMachine(cls).has_user_class
    assert not NodeMachine(KeyValue).has_user_class
