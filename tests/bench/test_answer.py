"""Every output sums up the run, and claims no more than the run has shown."""

import csv
import io
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from rich.console import Console

import rayraft
from rayraft.bench import suite
from rayraft.bench.outputs import Outputs
from rayraft.bench.plan import Plan
from rayraft.bench.report.answer import TITLE
from rayraft.bench.report.report import Report
from rayraft.bench.report.results import Results
from rayraft.bench.sections import size_summary
from rayraft.bench.sections.curve import _expected_seconds_per_size
from rayraft.errors import BadConfiguration
from rayraft.ray.machines.placement import Machine, Place
from rayraft.testing import Sandbox
from tests.bench.support import everything, latency, plain, quiet_stage, throughput
from tests.bench.test_benchmark import Bank
from tests.bench.test_overview import report_of
from tests.bench.test_sizes import run_curve


@pytest.fixture(autouse=True)
def idle_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(suite, "wait_until_idle", lambda _: True)


def cells(report: Report) -> list[tuple[Any, ...]]:
    return [(row.name.strip(), *row.cells.values()) for row in report.answer().rows]


def printed_run(*names: str, verbose: bool = False) -> str:
    examples = everything(1.0)
    sections = {name: Mock(return_value=examples[name]) for name in names}
    printed = io.StringIO()
    suite.run_sections(Plan(), sections, Console(file=printed, width=200), stage=quiet_stage(), verbose=verbose)
    return printed.getvalue()


def test_table_has_a_column_for_each_size_and_invents_no_figure() -> None:
    sequential = replace(everything(1.0)["sequential"], intact=True)
    pipelined = throughput(60_000).results()
    report = report_of({"pipelined@3": pipelined, "sequential@1": sequential, "sequential@3": sequential})
    assert report.answer().columns == ["1 node", "3 nodes"]
    assert cells(report) == [
        ("Commit latency, median", "2.38 ms", "2.38 ms"),
        ("Commit latency, p99", "3.55 ms", "3.55 ms"),
        ("Read latency, median", "1.98 ms", "1.98 ms"),
        ("Read latency, p99", "2.96 ms", "2.96 ms"),
        ("Throughput, 8 puts in flight", "not measured", "60,000/s"),
        ("latency at that throughput, median", "not measured", "19.8 ms"),
        ("latency at that throughput, p99", "not measured", "29.6 ms"),
        ("Lost writes", "0", "0"),
    ]


def test_main_figures_that_no_section_measured_are_named() -> None:
    assert cells(report_of({"failover": everything(1.0)["failover"]})) == [
        ("Commit latency", "not measured"),
        ("Read latency", "not measured"),
        ("Throughput", "not measured"),
        ("Downtime after the leader is killed, median", "100 ms"),
        ("Lost writes", "0"),
    ]


@pytest.mark.parametrize("verbose", [False, True])
def test_terminal_begins_with_the_table_and_has_baselines_only_if_verbose(verbose: bool) -> None:
    printed = printed_run("sequential", "pipelined", "processes", verbose=verbose)
    assert printed.startswith(TITLE)
    assert "Throughput, puts from 4 client processes" in printed
    assert ("baseline" in printed) is verbose


def test_section_outside_the_table_prints_its_own() -> None:
    printed = printed_run("pipelined", "ycsb")
    assert printed.index("Lost writes in ycsb: 0.") < printed.index("YCSB")


@pytest.mark.parametrize(
    ("checks", "shown"),
    [((True, True), "0"), ((False, True), "CHECK FAILED"), ((None, True), "partly checked"), ((None,), "not checked")],
)
def test_lost_writes_are_zero_only_if_every_repeat_checked(checks: tuple[bool | None, ...], shown: str) -> None:
    results = throughput(1.0).results()
    repeats = [{"batched": replace(results, intact=one), "other": Results("", [], intact=one)} for one in checks]
    assert cells(report_of(*repeats))[-1] == ("Lost writes", shown)
    assert report_of(*repeats).answer().notes == [f"Lost writes in other: {shown}."]


def test_method_named_like_a_section_is_not_described_as_that_section() -> None:
    method = replace(plain("fixed.rate", 1.0), details={"handle": {}, "callers": 2})
    rows = cells(report_of({"pipelined": method}))
    assert (rows[0][0], rows[-1]) == ("pipelined: throughput at the given rate", ("Lost writes", "not checked"))


def test_markdown_has_the_table_its_conditions_and_the_warnings_as_plain_text(tmp_path: Path) -> None:
    results = replace(throughput(60_000).results(), warnings=["<b>|*"])
    outputs = Outputs(markdown=tmp_path / "new" / "table.md")
    outputs.check()
    outputs.write(report_of({"batched": results}))
    table, conditions, warning = (tmp_path / "new" / "table.md").read_text().split("\n\n")
    assert table.startswith("|  | 3 nodes |\n| --- | ---: |\n")
    assert "| Throughput, batches of 100 puts | 60,000/s |" in table
    assert conditions == "client with 2 cores; rayraft 1; one repeat."
    assert warning == "batched: \\<b\\>\\|\\*\n"
    with pytest.raises(BadConfiguration, match="--json and --markdown both name"):
        replace(outputs, json=outputs.markdown).check()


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
    assert cells(finished)[-1] == ("Lost writes", "0", "0", "0")
    assert cells(interrupted)[-1] == ("Lost writes", "not checked", "not checked")


def test_comparison_of_sizes_fills_the_whole_table(monkeypatch: pytest.MonkeyPatch) -> None:
    report = Report.of(Plan())
    run_curve(monkeypatch, Console(quiet=True), report, rate=200)
    shown = [row[1] for row in cells(report)]
    assert shown == ["2.00 ms", "4.00 ms", "1.00 ms", "1.00 ms", "≥ 199/s", "19.8 ms", "29.6 ms", "0"]


@pytest.mark.parametrize("client", ["m1", "m2"])
def test_machines_that_share_an_address_are_told_apart_by_name(client: str, monkeypatch: pytest.MonkeyPatch) -> None:
    machines = [Machine(Place("label", name), "10.0.0.1", "host", {"label": name}, ()) for name in ("m1", "m2")]
    monkeypatch.setattr(size_summary, "usable_machines", lambda: machines)
    monkeypatch.setattr(size_summary, "client_machine", lambda: client)
    monkeypatch.setattr(size_summary, "machine_count", lambda _: 2)
    monkeypatch.setattr(size_summary, "_call_sequentially", lambda *_: (latency(0.01), Counter()))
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
    rows = dict(cells(report))
    assert rows["deposit: throughput, 64 callers"].endswith("/s")
    assert rows["Lost writes"] == "not checked"
