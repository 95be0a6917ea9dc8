"""The `gateway` section of `rayraft bench`. These tests say nothing about speed."""

from __future__ import annotations

import io
from pathlib import Path
from types import SimpleNamespace

import pytest
from rich.console import Console

from rayraft.lab.bench.peers import outside
from rayraft.lab.bench.peers.clients.outside_load import run_puts
from rayraft.lab.bench.plan import Plan
from rayraft.lab.bench.progress import ProgressDisplay
from rayraft.lab.bench.report.report import Report, plan_settings_as_json
from rayraft.lab.bench.report.results import Results
from rayraft.lab.bench.report.targets import TARGETS
from rayraft.lab.bench.sections.gateway import gateway
from rayraft.lab.bench.session import DataDirSettings
from rayraft.lab.bench.suite import run_sections
from tests.bench.support import example_gateway_results, named, text

RAY_CLIENT_TARGET, ETCD_TARGET = (target for target in TARGETS if target.metric.startswith("gateway."))


def report_of(results: Results) -> Report:
    return Report({}, plan_settings_as_json(Plan()), [{"gateway": results}])


def test_gateway_performance_targets_are_measured_as_ratios_to_ray_client_and_etcd() -> None:
    report = report_of(example_gateway_results())
    assert RAY_CLIENT_TARGET.measured_value(report) == pytest.approx(0.1)
    assert ETCD_TARGET.measured_value(report) == pytest.approx(1.25)
    assert named(example_gateway_results())["batched.of_inside"] == pytest.approx(0.8)


def test_missing_comparison_system_is_skipped_with_its_reason() -> None:
    results = example_gateway_results(missing=["etcd"])
    assert "etcd was not measured: install it" in text(results.table())
    assert ETCD_TARGET.measured_value(report_of(results)) is None
    assert ETCD_TARGET.why_not_measured(report_of(results)) == "etcd is not installed"
    assert RAY_CLIENT_TARGET.measured_value(report_of(results)) is not None


@pytest.mark.parametrize("records", [1, 7, 1000])
def test_put_load_generator_sends_full_batches_and_records_one_latency_per_reply(records: int) -> None:
    sent, replied = list[int](), list[None]()

    def remote(batch: dict[str, bytes]) -> SimpleNamespace:
        sent.append(len(batch))
        assert len(sent) - len(replied) <= 3
        return SimpleNamespace(result=lambda: replied.append(None))

    handle = SimpleNamespace(put=lambda key, value: None, put_many=SimpleNamespace(remote=remote))
    result = run_puts(handle, in_flight=3, batch=5, value_size=16, records=records, seconds=0)
    assert sent == [5] * len(replied) == [5] * sum(result["histogram"].values())
    assert len(sent) >= 3


def test_gateway_benchmark_is_skipped_with_a_hint_if_openssl_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    results = gateway(Plan(), ProgressDisplay(Console(file=io.StringIO())))
    assert (results.rows, len(results.notes)) == ([], 1)
    assert "install openssl" in results.notes[0]


def run_section(tmp_path: Path) -> tuple[dict[str, float], dict[str, str]]:
    """Return the figures, and the reason for each skipped peer."""
    plan = Plan(records=64, seconds=0.2, batch=20, turns=1, disks=DataDirSettings(tmp_path))
    results = run_sections(plan, ["gateway"], Console(file=io.StringIO())).sections["gateway"]
    assert not [*tmp_path.iterdir()]
    return named(results), results.details["left_out"]


@pytest.mark.long
@pytest.mark.cluster
def test_gateway_benchmark_runs_without_etcd_or_ray_client(
    ray_cluster: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rayraft.lab.bench.peers.etcd_binary.shutil", SimpleNamespace(which=lambda _: None))
    monkeypatch.setattr(outside, "find_spec", lambda module: None)
    figures, left_out = run_section(tmp_path)
    assert figures["sequential.gateway.p50"] > 0 < figures["batched.gateway.rate"]
    assert "etcd-server" in left_out["etcd"]
    assert "ray[client]" in left_out["Ray Client"]


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.timeout(1200)  # etcd's client may have to be built
def test_gateway_benchmark_measures_etcd_and_ray_client_if_installed(ray_cluster: None, tmp_path: Path) -> None:
    figures, left_out = run_section(tmp_path)
    assert all("Debian: " in why or "pip install" in why for why in left_out.values()), left_out
    assert ("sequential.ray_client.rate" in figures) is ("Ray Client" not in left_out)
    assert ("sequential.etcd.rate" in figures) is ("etcd" not in left_out)
