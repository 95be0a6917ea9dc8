"""Every output sums up the run, and claims no more than the run has shown."""

import csv
import io
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from rich.console import Console

import rayraft
from rayraft.bench import suite
from rayraft.bench.plan import Plan
from rayraft.bench.report.overview import trends
from rayraft.bench.report.paths import CallPath
from rayraft.bench.report.report import Report
from rayraft.bench.report.results import Results
from rayraft.bench.sections import size_summary
from rayraft.bench.sections.curve import _expected_seconds_per_size
from rayraft.ray.machines.placement import Machine, Place
from rayraft.testing import Sandbox
from tests.bench.support import everything, latency, plain, quiet_stage
from tests.bench.test_benchmark import Bank
from tests.bench.test_overview import curve, page_of, report_of, size
from tests.bench.test_sizes import run_curve


@pytest.fixture(autouse=True)
def idle_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(suite, "wait_until_idle", lambda _: True)


def test_terminal_ends_with_latency_throughput_and_lost_writes() -> None:
    examples = everything(1.0)
    sections = {name: Mock(return_value=examples[name]) for name in ("sequential", "processes", "failover")}
    printed = io.StringIO()
    report = suite.run_sections(Plan(), sections, Console(file=printed, width=200))
    for shown in printed.getvalue(), repr(report), page_of(report_of(*report.repeats)).partition("<h2")[0]:
        summary = " ".join(shown.rpartition("Summary\n")[2].split())
        assert "Median latency is" in summary
        assert "processes: 10,000/s pipelined from 1 process; 40,000/s pipelined from 4 processes." in summary
        assert "Median downtime" in summary
        assert "No acknowledged write was lost in processes, failover" in summary


def test_every_section_that_measures_a_load_has_a_figure_in_the_answer() -> None:
    silent = {name for name, results in everything(1.0).items() if len(report_of({name: results}).answer()) == 1}
    assert silent == {"reshard", "idle", "write-amplification", "imports"}


def test_answer_tells_checked_sections_from_broken_and_unchecked_ones() -> None:
    def repeat(**intact: bool | None) -> dict[str, Results]:
        return {name: Results(name, [], intact=value) for name, value in intact.items()}

    report = report_of(repeat(a=False, b=True, c=None), repeat(a=True, b=True, c=None))
    assert report.broken == ["a"]
    assert report.answer() == [
        "Acknowledged writes were LOST, or reads were stale, in a.",
        "No acknowledged write was lost in b: the data was read back and checked.",
        "Lost writes were not checked in c.",
    ]


def test_method_named_like_a_section_is_not_described_as_that_section() -> None:
    method = replace(plain("rate", 1.0), details={"handle": {}, "callers": 2})
    assert report_of({"pipelined": method}).answer() == ["Lost writes were not checked in pipelined."]


def repeats(count: int, **changes: Any) -> list[dict[str, Results]]:
    """Latency doubles from one node to three, and then stays within the noise."""
    return [
        curve(size(1, 0.02, 9000 + at, **changes), size(3, 0.04 + at * 1e-5, 6000), size(5, 0.04 + at * 2e-5, 3000))
        for at in range(count)
    ]


def test_trend_needs_a_significant_change() -> None:
    assert [*trends(repeats(4), {})] == [
        "From 1 to 3 nodes, latency (p50) rises by 100%, and peak throughput falls by 33%.",
        "From 3 to 5 nodes, latency (p50) shows no significant change, and peak throughput falls by 50%.",
        "With 5 nodes, the quorum round trip equals 50% and a sync equals 2% of a put's median latency.",
    ]
    assert not [*trends([curve(size(1, 0.02, 9000))], {})]


def test_lower_bounds_and_missing_samples_give_no_trend() -> None:
    assert "peak throughput cannot be compared" in next(trends(repeats(4, is_lower_bound=True), {}))
    unsampled = [curve(size(1, None, 9000), size(3, None, 6000))] * 4
    assert "latency (p50) was measured too few times" in next(trends(unsampled, {}))


@pytest.mark.parametrize(
    ("count", "surroundings", "changes", "reason"),
    [
        (3, {}, (), "--repeats 4"),
        (4, {"was_idle": False}, (), "busy"),
        (4, {"steal": 0.3}, (), "busy"),
        (4, {}, ("node 2 was lost",), "disturbed"),
    ],
)
def test_noisy_run_says_why_it_has_no_trend(
    count: int, surroundings: dict[str, Any], changes: tuple[str, ...], reason: str
) -> None:
    measured = repeats(count)
    measured[0]["curve"] = replace(measured[0]["curve"], paths=[CallPath(3, (), (), changes=changes)])
    shown = " ".join(trends(measured, surroundings))
    assert reason in shown
    assert "From" not in shown


def test_exports_mark_a_lower_bound(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    report = Report.of(Plan())
    run_curve(monkeypatch, Console(quiet=True), report, rate=200)
    report.save_csv(tmp_path / "run.csv")
    lines = {line["metric"]: line for line in csv.DictReader((tmp_path / "run.csv").read_text().splitlines())}
    for figures in lines, report.as_json()["figures"], {f"curve.{row['figure']}": row for row in report.rows()}:
        assert "lower bound" in figures["curve.sizes.3.peak"]["warning"]
        assert not figures["curve.sizes.3.p50"].get("warning")
    shown = {change.name: str(change.after) for change in report.compare(report).changes}
    assert shown["curve.sizes.3.peak"] == "≥ 199/s"


def test_comparison_of_sizes_claims_a_check_only_once_it_is_made(monkeypatch: pytest.MonkeyPatch) -> None:
    finished, interrupted = Report.of(Plan()), Report.of(Plan())
    run_curve(monkeypatch, Console(quiet=True), finished)
    with pytest.raises(KeyboardInterrupt):
        run_curve(monkeypatch, Console(quiet=True), interrupted, stop_at=3)
    assert finished.answer()[-1].startswith("No acknowledged write was lost in curve")
    assert interrupted.answer()[-1] == "Lost writes were not checked in curve."


@pytest.mark.parametrize("client", ["m1", "m2"])
def test_machines_that_share_an_address_are_told_apart_by_name(client: str, monkeypatch: pytest.MonkeyPatch) -> None:
    machines = [Machine(Place("label", name), "10.0.0.1", "host", {"label": name}, ()) for name in ("m1", "m2")]
    monkeypatch.setattr(size_summary, "usable_machines", lambda: machines)
    monkeypatch.setattr(size_summary, "client_machine", lambda: client)
    monkeypatch.setattr(size_summary, "machine_count", lambda _: 2)
    monkeypatch.setattr(size_summary, "_put_sequentially", lambda *_: (latency(0.01), {}))
    handle = Mock()
    handle.cluster.leader_report.return_value = Mock(home=machines[1].place), None
    target = size_summary.GroupUnderTest(handle, Mock(), 1, 0, quiet_stage())
    summary = size_summary.measure_one_caller(Plan(), quiet_stage(), target)
    assert (summary.leader, summary.leader_is_with_client) == ("m2", client == "m2")


def test_time_estimate_grows_with_the_records() -> None:
    small, large = (_expected_seconds_per_size(Plan.from_options(records=count)) for count in (200, 2_000_000))
    assert large > 5 * small


def test_own_class_gets_an_answer_and_its_call_in_place_of_a_command_line() -> None:
    with Sandbox() as sandbox:
        bank: Any = sandbox.start(Bank)
        report = rayraft.benchmark(bank.deposit, arguments=("private", 1), seconds=0.2)
    assert report.surroundings["command"] == "rayraft.benchmark(handle.deposit, seconds=0.2, arguments=...)"
    figures, check = report.answer()
    assert figures.startswith("deposit: ")
    assert "with 64 callers" in figures
    assert check == "Lost writes were not checked in deposit."
