"""What the bench computes from given measurements."""

import contextlib
import io
import json
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from rich.console import Console

from rayraft.bench import progress, suite
from rayraft.bench.load.verifier import Verification
from rayraft.bench.load.ycsb import PUT_ONLY_WORKLOAD, WORKLOADS
from rayraft.bench.plan import GroupUnderTest, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.histogram import Histogram
from rayraft.bench.report.metrics import Latency
from rayraft.bench.report.report import Report, plan_settings_as_json
from rayraft.bench.report.results import Results
from rayraft.bench.sections import failures
from rayraft.bench.sections.failures import FailoverTimes, longest_pauses, recovery, snapshot_results
from rayraft.bench.sections.index import SECTIONS
from rayraft.bench.sections.latency import OfferedLoadResult, open_loop_results
from rayraft.bench.sections.memory import ResourceUsageSample, memory_results
from rayraft.bench.sections.processes import ClientProcessResult, CombinedResult
from rayraft.bench.selection import check_plan
from rayraft.bench.suite import run_sections
from rayraft.errors import BadConfiguration
from rayraft.lab.cpu import CpuTicks
from tests.bench.support import FAILOVER, GAPS, named, text


def memory_of(*sizes: int) -> Results:
    """Return measurements in which node 1 has these sizes, and node 2 always the same."""
    return memory_results(
        256, 10, [ResourceUsageSample(step * 100, {1: size, 2: 50}, 0, 0) for step, size in enumerate(sizes)]
    )


def test_memory_growth_is_measured_over_the_second_half_of_the_run() -> None:
    assert named(memory_of(10, 90, 100, 105, 110))["growth"] == 10
    assert named(memory_of(10, 90, 100, 80, 70))["growth"] == 0  # that of node 2


def test_failover_results_show_downtime_and_lost_writes() -> None:
    assert named(FAILOVER)["downtime.p50"] == pytest.approx(0.2)
    shown = text(FAILOVER.table())
    assert "200 ms" in shown
    assert "100 300 200" in shown
    assert "0 of 500" in shown


def test_report_marks_sections_with_lost_writes_as_broken() -> None:
    lost = GAPS.results(Verification(keys=10, lost=1))
    assert not Report({}, {}, [{"failover": FAILOVER, "memory": memory_of(1, 2)}]).broken
    assert Report({}, {}, [{"failover": FAILOVER}, {"failover": lost, "memory": memory_of(1, 2)}]).broken == [
        "failover"
    ]


def test_json_report_contains_settings_repeats_and_metric_summaries(tmp_path: Path) -> None:
    report = Report(
        {"cores": 2},
        plan_settings_as_json(Plan(workloads=(WORKLOADS["B"], PUT_ONLY_WORKLOAD))),
        [{"failover": FAILOVER}, {"failover": FailoverTimes([0.4] * 2, [1.0] * 2, 500).results(Verification())}],
    )
    report.save(tmp_path / "new" / "bench.json")
    found = json.loads((tmp_path / "new" / "bench.json").read_text())
    assert found["settings"]["workloads"] == ["B", "put"]
    assert found["settings"]["settings"]["fsync"] is True
    assert found["repeats"][0]["failover"]["downtime"] == [0.1, 0.3, 0.2]
    p50 = found["figures"]["failover.downtime.p50"]
    assert (p50["values"], p50["median"], p50["min"], p50["max"]) == ([0.2, 0.4], pytest.approx(0.3), 0.2, 0.4)
    assert (p50["unit"], p50["more_is_better"]) == ("s", False)


def test_progress_without_a_terminal_is_plain_lines() -> None:
    output = io.StringIO()
    stage = ProgressDisplay(Console(file=output, width=80))
    with stage.phase("Loading", 10) as phase:
        phase.advance(5)
        stage.print_line("half of it")
    assert output.getvalue() == "Loading …\nhalf of it\n"


def test_progress_on_a_terminal_is_a_bar(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "BAR_INTERVAL_SECONDS", 0.0)
    output = io.StringIO()
    with ProgressDisplay(Console(file=output, width=80, force_terminal=True)).phase("Loading", 10) as phase:
        phase.advance(5)
    assert "━" in output.getvalue()
    assert "/s" in output.getvalue()


def test_snapshot_results_omit_the_pause_ratio_without_a_baseline_pause() -> None:
    """One figure cannot be computed then. This must not spoil the whole report."""
    found, quiet = (snapshot_results(1000, 256, [1.0], [(0.03, before)], 5e4, True) for before in (0.0, 0.02))
    assert named(found).keys() == {"pause", "quiet_pause", "took", "rate"}
    assert "commit pause during the snapshot" in text(found.table())
    assert named(quiet)["pause_of_quiet"] == pytest.approx(1.5)


def test_longest_pause_ignores_gaps_after_the_measured_window() -> None:
    times = [1.0, 1.5, 1.9, 2.1, 2.4, 2.9, 3.4, 3.6, 9.0]
    assert longest_pauses(times, 2.0, 3.5) == (pytest.approx(0.5), pytest.approx(0.5))
    assert longest_pauses(times, 1.8, 9.0)[0] == pytest.approx(5.4)
    assert longest_pauses([], 2.0, 4.0) == (2.0, 0.0)


@pytest.mark.parametrize("error", [OSError("no room"), KeyboardInterrupt()])
def test_report_keeps_finished_sections_after_an_error_or_interrupt(
    monkeypatch: pytest.MonkeyPatch, error: BaseException
) -> None:
    def fails(plan: Plan, stage: ProgressDisplay) -> Results:
        raise error

    monkeypatch.setitem(SECTIONS, "failover", lambda plan, stage: FAILOVER)
    monkeypatch.setitem(SECTIONS, "memory", fails)
    report = Report.of(Plan())
    with pytest.raises(type(error)):
        run_sections(Plan(), ["failover", "memory"], Console(file=io.StringIO()), report=report)
    assert report.sections == {"failover": FAILOVER}
    assert report.ended_early.startswith(f"in section memory: {type(error).__name__}")
    assert not report.ended_early.endswith(": ")
    assert report.as_json()["figures"]["failover.downtime.p50"]["median"] == pytest.approx(0.2)


def test_restart_ratio_is_the_median_of_per_kill_ratios_of_node_to_plain_actor_restart() -> None:
    times = FailoverTimes([0.1] * 3, [1.0, 3.0, 6.0], actor_back=[1.0, 2.0, 1.0])
    assert named(times.results(Verification()))["node_back.of_actor"] == pytest.approx(1.5)


def test_downtime_counts_an_outage_to_its_end_but_ignores_later_unrelated_pauses() -> None:
    assert failures._downtime([9.9, 15.0, 15.1, 30.0], 10.0, 31.0) == pytest.approx(5.0)
    assert failures._downtime([9.9], 10.0, 31.0) == pytest.approx(21.0)


@pytest.mark.parametrize(("stolen", "warns"), [(10, False), (300, True)])
def test_report_warns_of_high_cpu_steal(monkeypatch: pytest.MonkeyPatch, stolen: int, warns: bool) -> None:
    assert 0 <= suite.cpu_ticks().steal < suite.cpu_ticks().total
    monkeypatch.setattr(
        suite, "cpu_ticks", iter([CpuTicks(0, 7_000, 9_000), CpuTicks(0, 7_000 + stolen, 10_000)]).__next__
    )
    printed = io.StringIO()
    report = run_sections(Plan(), {"failover": lambda plan, stage: FAILOVER}, Console(file=printed, width=200))
    assert report.as_json()["surroundings"]["steal"] == pytest.approx(stolen / 1000)
    assert printed.getvalue().count("CPU steal") == warns
    assert any("machine was 30%" in warning for warning in report.warnings()) == warns


def test_benchmark_runs_without_kernel_cpu_statistics(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    report = Report.of(Plan())
    monkeypatch.setattr("rayraft.lab.cpu.Path", lambda _: tmp_path / "hidden")
    run_sections(Plan(), {"failover": lambda plan, stage: FAILOVER}, Console(file=io.StringIO()), report=report)
    assert report.sections == {"failover": FAILOVER}
    assert not any("steal" in warning for warning in report.warnings())


def test_plan_validation_names_the_section_that_has_too_few_records() -> None:
    check_plan(Plan(records=64), SECTIONS)
    with pytest.raises(BadConfiguration, match="section threads: 64 writers need at least 64 records, not 50"):
        check_plan(Plan(records=50), ["batched", "threads"])
    with pytest.raises(BadConfiguration, match="section batched: 8 writers"):
        check_plan(Plan(records=1), ["batched"])
    check_plan(Plan(records=1), ["peers"])  # which has as many of its own as it needs
    assert Plan(records=5).put_many_size == 1


def test_combined_rate_of_staggered_clients_uses_the_total_elapsed_time() -> None:
    took = Histogram()
    took.add_repeated(0.002, 1000)
    parts = [ClientProcessResult(10.0 + late, 12.0 + late, took, Verification()) for late in (0.0, 0.5, 2.0)]
    crowd = CombinedResult.from_process_results(parts, machines=1, outstanding=10)
    assert crowd.rate == pytest.approx(3000 / 4.0)
    assert crowd.slowest == pytest.approx(500)


def test_replay_rate_does_not_count_preloaded_records_as_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    """The records that are loaded first must not count as commands, or the points would lie too close together."""
    made: list[int | None] = []

    @contextlib.contextmanager
    def group(plan: Plan, stage: ProgressDisplay, *_: object, **__: object) -> Iterator[GroupUnderTest]:
        witness: Any = SimpleNamespace(verify=lambda *_: Verification(lost=1))
        yield GroupUnderTest(SimpleNamespace(cluster=None), witness, 40_000, 0, stage)  # type: ignore[arg-type]

    monkeypatch.setattr(Plan, "preloaded_group", group)
    monkeypatch.setattr(GroupUnderTest, "run", lambda target, title, load: made.append(load.operations))
    monkeypatch.setattr(
        failures, "_measure_recovery", lambda cluster: (1.0, sum(map(int, filter(None, made))) / 200_000)
    )
    found = recovery(Plan(records=40_000, recovery_commands=1_000), ProgressDisplay(Console(file=io.StringIO())))
    assert made == [50, 200, 250, 500]
    assert named(found)["replay"] == pytest.approx(200_000)
    assert not found.intact


def test_open_loop_table_shows_errors_late_sends_and_sample_counts() -> None:
    one = Latency(10, 0.01, 0.01, 0.02, 0.03, 0.04)
    steps = [
        OfferedLoadResult(1e3, 1e3, one, 0, {}),
        OfferedLoadResult(2e3, 1.5e3, one, 77, {"CommandTimeout": 5, "Overloaded": 1}),
    ]
    shown = text(open_loop_results(256, 2e3, one, steps, Verification()).table())
    assert any(line.split()[-3:] == ["6", "77", "10"] for line in shown.splitlines())  # errors, late, samples
