"""A report of every section: the page needs no other files, and the pictures are there."""

import json
import re
import sys
from dataclasses import replace
from html import unescape
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import pytest

from rayraft.bench.load import baselines
from rayraft.bench.load.verifier import Verification
from rayraft.bench.load.ycsb import key_name
from rayraft.bench.notebook import NotebookReport
from rayraft.bench.peers.systems import LoadShape
from rayraft.bench.plan import Plan
from rayraft.bench.report.html_report import comparison_results, render_page, write_report
from rayraft.bench.report.metrics import Metric, Unit
from rayraft.bench.report.plots import Plot, draw_breakdown
from rayraft.bench.report.report import Report, plan_settings_as_json
from rayraft.bench.report.results import Results, Row
from rayraft.bench.report.targets import TARGETS_FOOTNOTE
from rayraft.bench.sections.breakdown import span_breakdowns
from rayraft.bench.sections.coordination import coordination_results
from rayraft.bench.sections.index import SECTIONS
from rayraft.bench.sections.sharding import CALLERS_PER_SHARD, KEYS_PER_CALL, keys_per_caller
from rayraft.bench.sections.workflows import workflow_results
from rayraft.bench.sections.workloads import workload_results
from rayraft.client.trace import SPAN_LABELS, STEPS, Trace
from rayraft.machine.sharding.routes import initial_shard_for_key
from tests.bench.support import SURROUNDINGS, constant, everything, latency, peer_shapes, text, throughput

pytestmark = pytest.mark.long


@pytest.fixture
def report() -> Report:
    return Report(SURROUNDINGS, plan_settings_as_json(Plan()), [everything(speed) for speed in (1.0, 1.1, 0.9)])


class Page(HTMLParser):
    def __init__(self, page: str) -> None:
        super().__init__()
        self.tags: list[str] = []
        self.sources: list[str] = []
        self.feed(page)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        self.sources += [value or "" for name, value in attrs if name in ("src", "href")]


def test_full_report_renders_a_table_for_every_section(report: Report) -> None:
    assert sorted(report.sections) == sorted(SECTIONS)
    assert not report.broken
    for section in report.sections.values():
        assert text(section.table()).strip()


def test_html_report_is_self_contained(report: Report, tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    page = write_report(report, tmp_path / "out").read_text()
    found = Page(page)
    assert found.tags.count("img") == len(list((tmp_path / "out").glob("*.png"))) >= len(SECTIONS)
    assert all(source.startswith("data:image/png;base64,") for source in found.sources)
    assert "link" not in found.tags
    assert "one &lt;of&gt; them" in page
    assert "etcd --name m0" in page
    assert "Other was not measured: is absent" in page
    assert json.loads((tmp_path / "out" / "report.json").read_text())["figures"]["batched.rate"]["median"] == 90_000


def test_html_report_lists_each_metric_with_the_command_that_reproduces_it(report: Report) -> None:
    report.surroundings = {**SURROUNDINGS, "command": "rayraft bench --html=out --only all --repeats 3 --json a.json"}
    copied = [unescape(line) for line in re.findall("<code>(.*?)</code>", render_page(report, []))]
    for name, series in report.figures().items():
        section = name.partition(".")[0]
        [line] = [line for line in copied if line.startswith(f"{name}: ")]
        assert str(series) in line
        assert line.endswith(f"2 cores: rayraft bench --repeats 3 --only {section})")


def test_medians_and_comparisons_show_the_names_of_the_metrics(report: Report) -> None:
    comparison = report.compare(report)
    for table in (report.medians(sys.maxsize), comparison.table()):
        labels = [*map(str, table.columns[0].cells)]
        assert labels == [*report.figures()]
        assert {"failover.downtime.p50", "breakdown.sequential.p50.event_loop"} <= {*labels}
        assert not {"pipe", "packed", "singly", "ours", "anatomy"} & {*re.findall("[a-z]+", " ".join(labels))}
    assert [change.name for change in comparison.changes] == [*report.figures()]


def test_the_html_report_opens_with_the_answer_and_has_each_plot_in_its_section(report: Report) -> None:
    page = render_page(report, [Plot(name, f"plot of {name}", b"") for name in ("sequential", "curve")])
    assert page.index("Commit latency") < page.index('<h2 id="sequential">') < page.index("<img")
    assert page.count("<img") == 2


def test_report_shows_the_median_of_the_repeats_instead_of_the_last_repeat(report: Report) -> None:
    """The table on top, the table, and what can be copied have the median of the repeats, not the last one."""
    report.repeats = [{"sequential": everything(speed)["sequential"]} for speed in (1.0, 1.3, 0.7)]
    median, last = (Metric("", one, Unit.SECONDS, False) for one in (latency(0.0012).p50, latency(0.0012 / 0.7).p50))
    fastest = Metric("", latency(0.0012 / 1.3).p50, Unit.SECONDS, False)
    assert report.answer().rows[0].cells == {"3 nodes": str(median)}
    assert str(median) in text(report.results("sequential").table())
    tables, _, summary = repr(report).partition("Medians of 3 repeats")
    assert str(median) in tables
    assert str(last) not in tables
    assert re.search(f"{median} +{fastest} +{last}", summary)
    assert report.rows()[0]["median"] == pytest.approx(latency(0.0012).p50)


def test_median_of_repeats_does_not_merge_rows_of_the_same_name_under_different_headings() -> None:
    def rows(one: float, other: float, note: str) -> Results:
        cells = [{"p50": Metric("", value, Unit.SECONDS, False), "how": note} for value in (one, other)]
        return Results("title", [Row("a"), Row("  put", cells[0]), Row("b"), Row("  put", cells[1])], [note])

    found = Results.median([rows(1.0, 10.0, "x"), rows(3.0, 30.0, "y"), rows(2.0, 20.0, "y")])
    assert [str(row.cells.get("p50", "")) for row in found.rows] == ["", "2.00 s", "", "20.0 s"]
    assert found.rows[1].cells["how"] == "", "text that differs has no median"
    assert found.notes == ["x", "y"]


def test_median_of_repeats_still_shows_errors_that_occurred_in_only_one_repeat() -> None:
    good = throughput(1.0)
    found = Results.median([replace(good, errors={"CommandTimeout": 7}).results(), good.results()])
    assert "failed: CommandTimeout" in text(found.table())


def test_report_shows_ratios_to_baselines(report: Report) -> None:
    figures = report.figures()
    rows = {row.name: {name: str(cell) for name, cell in row.cells.items()} for row in comparison_results(figures).rows}
    assert rows["put throughput, batched on one handle"] == {
        "etcd": "3.00 x (3.00 x to 3.00 x)",
        "replicated write": "0.80 x (0.80 x to 0.80 x)",
    }
    assert rows["put latency, p50"]["relay"] == "1.20 x (1.09 x to 1.33 x)"


@pytest.mark.parametrize("installed", [True, False])
def test_notebook_report_shows_tables_and_plots_or_an_install_hint(
    report: Report, installed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if installed:
        pytest.importorskip("matplotlib")
    else:
        monkeypatch.setitem(sys.modules, "matplotlib", None)
    report.repeats = [{name: repeat[name] for name in ("pipelined", "failover")} for repeat in report.repeats]
    shown = NotebookReport(report.surroundings, report.settings, report.repeats)._repr_html_()
    assert shown.count("<table>") == 4, "the answer, two sections and all metrics"
    assert shown.count("<img") == (3 if installed else 0)
    assert ("pip install" in shown) is not installed


def test_html_page_renders_for_each_section_alone() -> None:
    for section, results in everything(1.0).items():
        alone = Report(SURROUNDINGS, plan_settings_as_json(Plan()), [{section: results}])
        assert f'<h2 id="{section}">' in render_page(alone, [])


def test_shard_scaling_is_reported_relative_to_the_fewest_machines(report: Report) -> None:
    growth = report.sections["sharding"]
    found = {figure.name: figure.value for figure in growth.figures()}
    assert found["12.puts_of_3"] == pytest.approx(4.0)
    assert "4.00 x" in text(growth.table())


def test_each_caller_gets_distinct_keys_from_a_single_shard() -> None:
    for groups in (1, 4):
        callers = keys_per_caller(16_000, groups)
        assert len(callers) == CALLERS_PER_SHARD * groups
        assert all(len({initial_shard_for_key(key_name(key), groups) for key in keys}) == 1 for keys in callers)
        assert len({key for keys in callers for key in keys}) == len(callers) * KEYS_PER_CALL


@pytest.mark.parametrize("records", [1, 5, 20, 256, 1500])
def test_callers_of_a_small_store_get_the_same_number_of_keys(records: int) -> None:
    assert len({*map(len, keys_per_caller(records, 2))}) == 1


def test_latency_breakdown_averages_the_traces_around_each_percentile() -> None:
    traces = [Trace("put", *([0.0] * 8), answer=float(place)) for place in range(100, 0, -1)]
    assert span_breakdowns(traces)["p50"].total == pytest.approx(50.5)
    assert span_breakdowns(traces)["p99"].total == pytest.approx(99.5)
    assert [*span_breakdowns(traces[:99])] == ["p50"]


def test_html_report_warns_of_lost_acknowledged_writes(report: Report) -> None:
    report.repeats = [{"batched": replace(throughput(1.0), verification=Verification(lost=1)).results()}]
    assert "Acknowledged writes were lost" in render_page(report, [])


def test_html_report_says_why_the_run_ended_early(report: Report) -> None:
    report.ended_early = "in section kills: OSError: no <room>"
    page = render_page(report, [])
    assert "The run ended early in section kills: OSError: no &lt;room&gt;." in page


def test_lost_writes_in_one_workload_fail_the_whole_section(report: Report) -> None:
    good = throughput(1.0)
    lost = workload_results({"A": good, "D": replace(good, workload="D", verification=Verification(lost=3))})
    assert not lost.intact
    assert "3 of 100" in text(lost.table())
    assert {"A.rate", "D.rate", "D.update.p99"} <= {figure.name for figure in lost.figures()}


def test_open_loop_knee_is_the_load_with_the_best_throughput_to_latency_ratio(report: Report) -> None:
    found = report.figures()
    assert (found["open-loop.knee"].values[0], found["open-loop.saturation"].values[0]) == (5e4, 7e4)


def test_replay_rate_is_derived_from_the_slope_of_recovery_time(report: Report) -> None:
    assert report.figures()["recovery.replay"].median == pytest.approx(400_000)


def test_ratios_are_derived_from_the_measured_values(report: Report) -> None:
    report.repeats = [everything(1.0)]
    found = {name: series.median for name, series in report.figures().items()}
    expected = {
        "peers.batches_of_120.etcd.rayraft_ratio": 3.0,
        "peers.best_of_etcd": 3.0,
        "pipelined.of_replicated_write": 0.8,
        "threads.rate": 9_000,
        "reads.linearizable.of_puts": 5.0,
        "imports.import.of_ray": 0.1,
        "imports.help.of_ray": 0.7,
    }
    assert {name: found[name] for name in expected} == pytest.approx(expected)
    assert found["group-size.5.per_byte"] == pytest.approx(6 * 5 / (9 * 3))


def test_table_names_the_comparison_system_that_is_not_installed() -> None:
    one, pair = latency(0.001), (0.1, 0.1)
    times = coordination_results(one, one, None, "kazoo is not installed", one, [0.02], 1.0, 1.0, 1.0, 1.0, pair, pair)
    assert "kazoo is not installed" in text(times.table())
    flows = workflow_results(500, {"rayraft": [constant(1.0)]}, {"rayraft": [1.0]}, "DBOS is not installed")
    assert "DBOS is not installed" in text(flows.table())


def test_table_has_a_footnote_for_each_baseline_term_that_it_uses(report: Report) -> None:
    tables = [section.table() for section in report.sections.values()]
    for table in tables:
        shown = " ".join(text(table).split())
        terms = {
            "baseline": baselines.BASELINE_FOOTNOTE,
            "relay": baselines.RELAY_BASELINE_FOOTNOTE,
            "replicated write": baselines.REPLICATED_WRITE_FOOTNOTE,
            "target": TARGETS_FOOTNOTE,
        }
        for word, explanation in terms.items():
            assert (explanation in shown) == bool(re.search(rf"\b{word}\b", shown)), shown


def test_tables_show_a_rate_once_and_use_standard_terms(report: Report) -> None:
    assert text(report.sections["batched"].table()).count(str(report.sections["batched"].rows[0].cells["ops/s"])) == 1
    assert ["ops/s" in row.cells for row in report.sections["ycsb"].rows[-2:]] == [True, False]
    assert not [name for name, results in report.sections.items() if re.search(r"\bpipe\b", text(results.table()))]


def test_compared_systems_get_identical_load_except_in_peak_throughput_scenarios() -> None:
    shapes = peer_shapes(Plan())
    assert set(shapes["batches of 120"].values()) == {LoadShape(8, 120)}
    assert shapes["best batch"]["rayraft"] == LoadShape(8, 2000)
    assert len(set(shapes["pipelined 1000"].values())) == 1


def test_latency_breakdown_has_the_same_span_names_in_its_table_metrics_and_json() -> None:
    results = everything(1.0)["breakdown"]
    names = [row.name.strip() for row in results.rows]
    assert names[1 : len(STEPS) + 1] == [note.partition(":")[0] for note in results.notes] == [*SPAN_LABELS.values()]
    assert "follower, in parallel: fsync" in names
    spans = [label.replace(" ", "_") for label in SPAN_LABELS.values()]
    assert {f"sequential.p50.{span}" for span in spans} <= {metric.name for metric in results.figures()}
    assert [*results.as_json()["sequential"]["p50"]["steps"]] == spans


def test_the_breakdown_plot_shows_span_labels(monkeypatch: pytest.MonkeyPatch) -> None:
    figures: list[Any] = []
    monkeypatch.setattr("rayraft.bench.report.plots.figure_to_png", figures.append)
    draw_breakdown(everything(1.0)["breakdown"])
    assert [label.get_text() for label in figures[0].legends[0].get_texts()] == [*SPAN_LABELS.values()]
