"""`rayraft bench quick` runs, with tiny sizes. This says nothing about speed."""

from __future__ import annotations

import io
import os
from dataclasses import replace
from pathlib import Path

import pytest
from rich.console import Console

from rayraft.lab.bench.plan import Plan
from rayraft.lab.bench.report.report import Report
from rayraft.lab.bench.report.targets import QUICK_SECTIONS, TARGETS, quick_plan, targets_table
from rayraft.lab.bench.sections.index import SECTIONS, SECTIONS_BY_TOPIC
from rayraft.lab.bench.session import DataDirSettings
from rayraft.lab.bench.suite import run_sections


def measure(tmp_path: Path, *sections: str, file: io.StringIO | None = None) -> Report:
    sizes = Plan(records=64, seconds=0.2, sequential=20, callers=4, batch=20, outstanding=64, kills=1, processes=(1, 2))
    plan = quick_plan(
        replace(sizes, snapshot_keys=64, recovery_commands=100, memory_commands=80, disks=DataDirSettings(tmp_path))
    )
    plan = replace(plan, value_sizes=(1 << 10,), group_sizes=(1, 3), offered=(0.5, 1.1), runs=5)
    plan = replace(plan, archive_gb=0.001, archive_records=100, disk_gb=(0.002,), caller_processes=2)
    plan = replace(plan, array_mb=0.1, pushes=2, growth_records=1200)
    console = Console(file=file or io.StringIO(), width=120)
    report = run_sections(plan, sections, console)
    console.print(targets_table(report))
    assert "Performance targets" in console.file.getvalue()  # type: ignore[attr-defined]
    assert list(report.sections) == list(sections)
    assert not report.broken
    assert not list(tmp_path.iterdir())  # removed
    return report


@pytest.mark.cluster
def test_quick_benchmark_of_one_section_leaves_targets_of_other_sections_unmeasured(
    ray_cluster: None, tmp_path: Path
) -> None:
    report = measure(tmp_path, "single")
    measured = {aim.label: aim.measured_value(report) for aim in TARGETS}
    assert measured["pipelined puts from one thread / pipe"] is not None
    assert measured["sequential put, p50 / relay"] is None


@pytest.mark.slow
@pytest.mark.cluster
def test_benchmark_sections_with_the_same_setup_share_a_raft_group(ray_cluster: None, tmp_path: Path) -> None:
    started: list[str] = []

    class Heard(io.StringIO):
        def write(self, text: str) -> int:
            started.extend(line for line in text.splitlines() if line.startswith("Starting 3 nodes"))
            return super().write(text)

    report = measure(tmp_path, "callers", "coroutines", "reads", file=Heard())
    assert list(report.sections) == ["callers", "coroutines", "reads"]
    assert len(started) == 2


@pytest.mark.cluster
@pytest.mark.slow
@pytest.mark.parametrize("topic", SECTIONS_BY_TOPIC)
def test_every_benchmark_section_runs_at_tiny_sizes(
    ray_cluster: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, topic: str
) -> None:
    root = str(Path(__file__).parents[2])  # for PySyncObj's processes
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(filter(None, [root, os.environ.get("PYTHONPATH")])))
    report = measure(tmp_path, *(section.__name__ for section in SECTIONS_BY_TOPIC[topic]))
    assert set(QUICK_SECTIONS) <= set(SECTIONS)
    unmeasured = [name for name, section in report.sections.items() if not list(section.figures())]
    assert unmeasured == ["locality"] * ("locality" in report.sections)  # it needs three machines: test_locality.py
