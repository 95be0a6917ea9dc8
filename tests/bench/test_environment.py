"""What a report says about where it ran: the version of etcd, shared machines, and other work on the machine."""

import contextlib
import io
import subprocess
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
from rich.console import Console

from rayraft.bench import plan as plan_module
from rayraft.bench.peers.systems import Systems
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.html_report import render_page
from rayraft.bench.report.report import Report
from rayraft.bench.report.results import Results
from rayraft.bench.sections.curve import Curve, curve_results
from rayraft.bench.suite import run_sections
from rayraft.errors import BadConfiguration
from rayraft.lab import cpu, environment
from rayraft.lab.cpu import CpuTicks
from tests.bench.support import FAILOVER, everything


def program(path: Path, output: str) -> Path:
    path.write_text(f"#!/bin/sh\necho '{output}'\n")
    path.chmod(0o755)
    return path


def run(plan: Plan, name: str, results: Results, report: Report | None = None) -> tuple[Report, str]:
    printed = io.StringIO()
    report = run_sections(plan, {name: lambda *_: results}, Console(file=printed, width=200), report=report)
    return report, printed.getvalue()


def test_report_does_not_name_the_commit_of_the_users_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert (environment.SOURCE_ROOT / "rayraft/__init__.py").exists()
    git = ["git", "-C", tmp_path, "-c", "user.name=a", "-c", "user.email=a@example.com"]
    subprocess.run([*git, "init"], check=True)
    subprocess.run([*git, "commit", "--allow-empty", "--no-gpg-sign", "-m", "a"], check=True)
    monkeypatch.setattr(environment, "SOURCE_ROOT", tmp_path)
    assert environment.git_commit() == subprocess.check_output([*git, "rev-parse", "HEAD"], text=True)[:12]
    (packages := tmp_path / ".venv/site-packages").mkdir(parents=True)
    monkeypatch.setattr(environment, "SOURCE_ROOT", packages)
    assert environment.git_commit() == "unknown"


def test_every_report_names_the_version_of_etcd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    binary = program(tmp_path / "etcd 3.5", "etcd Version: 3.5.99")
    monkeypatch.chdir(tmp_path)
    plan = Plan.from_options(etcd="./etcd 3.5")
    assert plan.etcd == str(binary)
    report, printed = run(plan, "peers", everything(1.0)["peers"])
    assert report.as_json()["surroundings"]["etcd"] == "3.5.99"
    for shown in (printed, repr(report), render_page(report, []).partition("<script")[0]):
        assert "3.5.99" in shown
    assert "etcd" not in run(plan, "failover", FAILOVER)[0].surroundings


@pytest.mark.parametrize("name", ["missing", ".", "etcdctl", "data"])
def test_etcd_option_rejects_a_path_that_is_not_an_etcd_binary(tmp_path: Path, name: str) -> None:
    program(tmp_path / "etcdctl", "etcdctl version: 3.5.99")
    (tmp_path / "data").write_text("not executable")
    with pytest.raises(BadConfiguration, match="must be the path of an etcd server binary"):
        Plan.from_options(etcd=tmp_path / name)


@pytest.mark.parametrize(("machines", "warnings"), [(7, []), (5, ["failover: The 7 nodes shared 5 machines."])])
def test_report_warns_if_nodes_share_machines(
    monkeypatch: pytest.MonkeyPatch, machines: int, warnings: list[str]
) -> None:
    found = SimpleNamespace(places={node: node % machines for node in range(7)})
    handle = SimpleNamespace(cluster=SimpleNamespace(found=found))
    monkeypatch.setattr(plan_module, "temporary_group", lambda *_, **__: contextlib.nullcontext(handle))

    def section(plan: Plan, stage: ProgressDisplay) -> Results:
        with plan.start_group(stage):
            return FAILOVER

    report = run_sections(Plan(nodes=7), {"failover": section}, Console(quiet=True))
    assert [f"failover: {each}" for each in report.sections["failover"].warnings] == warnings


def test_curve_label_shows_the_machine_count_if_nodes_share_machines() -> None:
    points = everything(1.0)["curve"].details["curves"][0].points
    rows = curve_results(256, 1.0, [Curve("rayraft", nodes, points, min(nodes, 5)) for nodes in (5, 7)], Systems()).rows
    assert [row.name for row in rows if not row.cells] == ["rayraft, 5 nodes", "rayraft, 7 nodes on 5 machines"]


@pytest.mark.parametrize(("busy_samples", "warns"), [(0, False), (4, False), (100, True)])
def test_report_warns_of_a_high_load_average_only_if_the_cpus_stay_busy(
    monkeypatch: pytest.MonkeyPatch, busy_samples: int, warns: bool
) -> None:
    def ticks() -> Iterator[CpuTicks]:
        for sample in count():
            yield CpuTicks(idle=100 * max(0, sample - busy_samples), steal=0, total=100 * (sample + 1))

    monkeypatch.setattr(cpu, "cpu_ticks", ticks().__next__)
    monkeypatch.setattr(cpu, "SAMPLE_SECONDS", 0.0)
    monkeypatch.setattr(cpu, "MAX_SAMPLES", 10)
    report = Report.of(Plan())
    report.surroundings["load_average"] = 1000.0
    assert ("unreliable" in run(Plan(), "failover", FAILOVER, report)[1]) == warns
