"""A report of every section: the page needs no other files, the pictures are there, and the aims are judged."""

from __future__ import annotations

import json
import re
import sys
from dataclasses import replace
from html import unescape
from html.parser import HTMLParser
from pathlib import Path

import pytest

from rayraft.client.trace import STEPS, Trace
from rayraft.lab.bench.aliases import section_label
from rayraft.lab.bench.load import baselines
from rayraft.lab.bench.load.open_loop import OfferedLoadResult
from rayraft.lab.bench.load.verifier import Verification
from rayraft.lab.bench.load.ycsb import key_name
from rayraft.lab.bench.notebook import NotebookReport
from rayraft.lab.bench.peers.systems import LoadShape
from rayraft.lab.bench.plan import Plan
from rayraft.lab.bench.report.html_report import comparison_results, highlights, render_page, write_report
from rayraft.lab.bench.report.metrics import Latency, Metric, Unit
from rayraft.lab.bench.report.plots import Plot
from rayraft.lab.bench.report.report import Report, plan_settings_as_json
from rayraft.lab.bench.report.results import Results, Row
from rayraft.lab.bench.report.targets import TARGETS, TARGETS_FOOTNOTE, targets_table
from rayraft.lab.bench.sections.breakdown import SpanBreakdown, breakdown_results, span_breakdowns
from rayraft.lab.bench.sections.coordination import coordination_results
from rayraft.lab.bench.sections.curve import Curve, curve_results
from rayraft.lab.bench.sections.failures import FailoverTimes, RecoverySample, recovery_results, snapshot_results
from rayraft.lab.bench.sections.flows import workflow_rows
from rayraft.lab.bench.sections.imports import import_results
from rayraft.lab.bench.sections.index import SECTIONS
from rayraft.lab.bench.sections.latency import (
    ReadModeResult,
    open_loop_results,
    read_mode_results,
    sequential_results,
)
from rayraft.lab.bench.sections.memory import ResourceUsageSample, memory_results
from rayraft.lab.bench.sections.peer_comparison import SystemResult, results_by_system, scenarios
from rayraft.lab.bench.sections.processes import CombinedResult, process_results
from rayraft.lab.bench.sections.sharding import (
    CALLERS_PER_SHARD,
    KEYS_PER_CALL,
    ScalingPoint,
    keys_per_caller,
    resharding_results,
    scaling_results,
)
from rayraft.lab.bench.sections.throughput import ThroughputResult, group_size_results
from rayraft.lab.bench.sections.tls import tls_results
from rayraft.lab.bench.sections.workflow_scaling import scaling_rows
from rayraft.lab.bench.sections.workflows import workflow_results
from rayraft.lab.bench.sections.workloads import workload_results
from rayraft.machine.routes import initial_shard_for_key
from rayraft.machine.steps import FOLLOWER_SPANS
from rayraft.ray.settings import Settings
from tests.bench.test_archive import example_results
from tests.bench.test_disk import example_disk_results
from tests.bench.test_gateway import example_results as example_gateway_results
from tests.bench.test_sections import text

SURROUNDINGS = {
    "command": "rayraft bench --only all", "commit": "abc", "rayraft": "1", "ray": "2", "rocksdict": "3", "python": "3",
    "cores": 2, "processor": "one <of> them", "memory_bytes": 1 << 30, "system": "Linux", "load_average": 0.1,
    "niceness": -5, "RAY_worker_niceness": "15",
}  # fmt: skip


def latency(seconds: float) -> Latency:
    return Latency.from_samples(seconds * (1 + step / 50) for step in range(100))


def throughput(rate: float, size: int = 256) -> ThroughputResult:
    put = {"update": latency(0.01)}
    return ThroughputResult(
        "put", "packed", 8, 100, size, 10, 100, 100, 1.0, rate, put, {}, 0, Verification(), rate * 1.25
    )


def kills(*gaps: float, lost: int = 0) -> Results:
    line = [(step / 50, 0.0 if 0 <= step < 5 else 400.0) for step in range(-25, 100)]
    events = [(0.0, "leader killed"), (0.1, "node 2 leads")]
    return FailoverTimes([*gaps], [2.0] * len(gaps), 500, line, events).results(Verification(lost=lost))


def plain(name: str, value: float, unit: Unit = Unit.SECONDS) -> Results:
    return Results(name, [Row("a row", {"p50": Metric(name, value, unit, False)})])


def everything(speed: float) -> dict[str, Results]:
    steps = [
        OfferedLoadResult(load, min(load, 70_000), latency(0.005 * (1 + load / 30_000)), 0, {})
        for load in (1e4, 5e4, 9e4)
    ]
    entrants = [
        SystemResult(
            contest,
            system,
            str(shape),
            [speed * (30_000 if system == "rayraft" else 10_000)],
            latency(0.02),
            0,
            [0.02],
            [0.04],
        )
        for contest, shapes in scenarios(Plan()).items()
        for system, shape in shapes.items()
    ]
    kinds = [ReadModeResult(name, latency(0.002), 60_000, 300_000 * speed, 0) for name in Plan().read_kinds]
    one, good, versions = latency(0.001), Verification(), {"rayraft": "this", "etcd": "3.4", "PySyncObj": "0.3"}
    cut = {name: factor * 0.0001 / speed for name, factor in (("p50", 1.0), ("p99", 4.0))}
    around = {
        name: SpanBreakdown(
            {step: each * place for place, step in enumerate(STEPS, 1)}, dict.fromkeys(FOLLOWER_SPANS, each)
        )
        for name, each in cut.items()
    }
    locks = coordination_results(
        one, one, latency(0.004), "ZooKeeper 3", one, [0.02] * 2, 0.003, 0.004, 6_000, 7_000, (0.2, 0.3), (0.1, 0.1)
    )
    grown = [ScalingPoint(count, count // 3, speed * 5e3 * count, 1e4 * count, one, good) for count in (3, 12)]
    return {
        "sequential": sequential_results(256, [latency(0.0012 / speed), *[one] * 5]),
        "anatomy": breakdown_results(256, 64, {"alone": around, "busy": around}, one, latency(0.003)),
        "links": plain("links.one.p50", 0.002 / speed),
        "packed": throughput(90_000 * speed).results(),
        "single": throughput(60_000 * speed).results(),
        "callers": throughput(9_000 * speed).results(),
        "coroutines": throughput(9_500 * speed).results(),
        "offered": open_loop_results(256, 70_000, one, steps, good),
        "curve": curve_results(256, 2.0, [Curve(name, 3, steps) for name in ("rayraft", "etcd")], {}),
        "processes": process_results(
            256, [CombinedResult(count, 1, 100, 1e4 * count, 9e3, one, 0) for count in (1, 4)]
        ),
        "sizes": Results(
            "Sizes",
            [Row("1 MiB", throughput(300.0).batched_put_table_cells("1048576"))],
            [baselines.PIPE_BASELINE_FOOTNOTE],
        ),
        "nodes": group_size_results({3: throughput(90_000), 5: throughput(60_000)}),
        "shards": scaling_results(256, grown),
        "reshard": resharding_results(4, 1_000_000, 30.0, (3e3, 2e3), (one, one), 0, good),
        "idle": plain("cores", 0.03 / speed),
        "reads": read_mode_results(256, 100, latency(0.002), 60_000, 400_000, kinds),
        "workload": workload_results(
            {name: replace(throughput(speed * 5e4), workload=name) for name in ("A", "D", "put")}
        ),
        "writes": plain("packed.amplification", 1.1, Unit.BYTES),
        "snapshots": snapshot_results(1000, 256, [1.0], [(0.03, 0.02)], 5e4, True),
        "recovery": recovery_results(256, 100, [RecoverySample(1000, 2.0, 0.1), RecoverySample(401_000, 3.0, 1.1)]),
        "kills": kills(0.1, 0.1),
        "memory": memory_results(
            256, 10, [ResourceUsageSample(step * 100, {1: 1 << 27, 2: 1 << 27}, 1 << 20, 10) for step in range(3)]
        ),
        "peers": results_by_system(256, entrants, versions, {"Other": "is absent"}, commands=["etcd --name m0"]),
        "gateway": example_gateway_results(speed),
        "imports": import_results({"ray": [0.5, 1.0], "import": [0.05, 0.1], "help": [0.35, 0.7]}),
        "network": plain("1.p50", 0.01),
        "locality": plain("puts.rayraft.p50", 0.005),
        "coordination": replace(
            locks, rows=[*locks.rows, *workflow_rows([0.001], [0.001], [0.05] * 2, 0.5, [1.5] * 2)]
        ),
        "workflows": workflow_results(
            500,
            {"rayraft": [0.001], "DBOS": [0.002]},
            {"rayraft": [400], "DBOS": [100]},
            "DBOS 3",
            bulk_rates={"rayraft": [800], "DBOS": [200]},
            scaling=scaling_rows(100, [(0.1, 1.2, 0.3)], 1000, [(0.5, 0), (5.0, 0)], "rayraft"),
        ),
        "archive": example_results(speed),
        "disk": example_disk_results(speed),
        "tls": tls_results(256, {"plain": [one], "tls": [latency(0.0011)]}, {"plain": [9e4], "tls": [8e4 * speed]}),
    }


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


def test_every_section_is_in_it(report: Report) -> None:
    assert sorted(report.sections) == sorted(SECTIONS)
    assert not report.broken
    for section in report.sections.values():
        assert text(section.table()).strip()


@pytest.mark.long  # it draws every plot
def test_the_page_stands_alone(report: Report, tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    page = write_report(report, tmp_path / "out").read_text()
    found = Page(page)
    assert found.tags.count("img") == len(list((tmp_path / "out").glob("*.png"))) >= len(SECTIONS)
    assert all(source.startswith("data:image/png;base64,") for source in found.sources)
    assert "link" not in found.tags
    assert "one &lt;of&gt; them" in page
    assert "etcd --name m0" in page
    assert "Other was not measured: is absent" in page
    assert "Performance targets" not in page
    assert json.loads((tmp_path / "out" / "report.json").read_text())["figures"]["packed.rate"]["median"] == 90_000


def test_every_figure_can_be_copied_with_its_command(report: Report) -> None:
    report.surroundings = {**SURROUNDINGS, "command": "rayraft bench --html=out --only all --repeats 3 --json a.json"}
    copied = [unescape(line) for line in re.findall("<code>(.*?)</code>", render_page(report, []))]
    for name, series in report.figures().items():
        section = name.partition(".")[0]
        [line] = [line for line in copied if line.startswith(f"{name}: ")]
        assert str(series) in line
        assert line.endswith(f"2 cores: rayraft bench --repeats 3 --only {section_label(section)})")


def test_the_html_report_opens_with_the_latency_throughput_plot(report: Report) -> None:
    page = render_page(report, [Plot(name, f"plot of {name}", b"") for name in ("sequential", "curve")])
    assert page.index('alt="plot of curve"') < page.index("<ul>") < page.index('alt="plot of sequential"')
    assert page.count("<img") == 2


def test_one_figure_for_one_thing(report: Report) -> None:
    """The sentence on top, the table, and what can be copied have the median of the repeats, not the last one."""
    report.repeats = [{"sequential": everything(speed)["sequential"]} for speed in (1.0, 1.3, 0.7)]
    median, last = (Metric("", one, Unit.SECONDS, False) for one in (latency(0.0012).p50, latency(0.0012 / 0.7).p50))
    [sentence] = highlights(report.figures())
    assert f"Median latency is {median} (n=300) for a put" in sentence
    assert str(median) in text(report.results("sequential").table())
    assert str(median) in repr(report)
    assert str(last) not in repr(report)
    assert report.rows()[0]["median"] == pytest.approx(latency(0.0012).p50)


def test_rows_of_one_name_are_those_of_their_headings() -> None:
    def rows(one: float, other: float, note: str) -> Results:
        cells = [{"p50": Metric("", value, Unit.SECONDS, False), "how": note} for value in (one, other)]
        return Results("title", [Row("a"), Row("  put", cells[0]), Row("b"), Row("  put", cells[1])], [note])

    found = Results.median([rows(1.0, 10.0, "x"), rows(3.0, 30.0, "y"), rows(2.0, 20.0, "y")])
    assert [str(row.cells.get("p50", "")) for row in found.rows] == ["", "2.00 s", "", "20.0 s"]
    assert found.rows[1].cells["how"] == "", "text that differs has no median"
    assert found.notes == ["x", "y"]


def test_a_failure_in_one_repeat_is_not_left_out() -> None:
    good = throughput(1.0)
    found = Results.median([replace(good, errors={"CommandTimeout": 7}).results(), good.results()])
    assert "failed: CommandTimeout" in text(found.table())


def test_the_first_screen_says_how_it_stands(report: Report) -> None:
    figures = report.figures()
    found = highlights(figures)
    assert len(found) == 4
    assert found[1] == "Put throughput is 60,000 ops/s pipelined from one thread and 90,000 ops/s in batches."
    rows = {row.name: {name: str(cell) for name, cell in row.cells.items()} for row in comparison_results(figures).rows}
    assert rows["put throughput, batched"] == {"etcd": "3.00 x", "pipe": "0.80 x"}
    assert rows["put latency, p50"]["relay"] == "1.20 x"


@pytest.mark.parametrize("installed", [True, False])
def test_a_notebook_shows_tables_and_pictures(report: Report, installed: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if installed:
        pytest.importorskip("matplotlib")
    else:
        monkeypatch.setitem(sys.modules, "matplotlib", None)
    report.repeats = [{name: repeat[name] for name in ("single", "kills")} for repeat in report.repeats]
    shown = NotebookReport(report.surroundings, report.settings, report.repeats)._repr_html_()
    assert shown.count("<table>") == 2
    assert shown.count("<img") == (3 if installed else 0)
    assert ("pip install" in shown) is not installed


@pytest.mark.long
@pytest.mark.parametrize("section", list(SECTIONS))
def test_a_run_of_one_section_has_a_page_too(section: str, tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    alone = Report(SURROUNDINGS, plan_settings_as_json(Plan()), [{section: everything(1.0)[section]}])
    assert f'<h2 id="{section}">' in write_report(alone, tmp_path).read_text()


def test_growth_is_told_against_the_fewest_machines(report: Report) -> None:
    growth = report.sections["shards"]
    found = {figure.name: figure.value for figure in growth.figures()}
    assert found["12.puts_of_3"] == pytest.approx(4.0)
    assert "4.00 x" in text(growth.table())


def test_a_caller_has_the_keys_of_one_group() -> None:
    for groups in (1, 4):
        callers = keys_per_caller(16_000, groups)
        assert len(callers) == CALLERS_PER_SHARD * groups
        assert all(len({initial_shard_for_key(key_name(key), groups) for key in keys}) == 1 for keys in callers)
        assert len({key for keys in callers for key in keys}) == len(callers) * KEYS_PER_CALL


def test_an_average_is_that_of_the_traces_around_a_percentile() -> None:
    traces = [Trace("put", *([0.0] * 8), answer=float(place)) for place in range(100, 0, -1)]
    assert span_breakdowns(traces)["p50"].total == pytest.approx(50.5)
    assert span_breakdowns(traces)["p99"].total == pytest.approx(99.5)
    assert [*span_breakdowns(traces[:99])] == ["p50"]


def test_a_loss_is_said_first(report: Report) -> None:
    report.repeats = [{"packed": replace(throughput(1.0), verification=Verification(lost=1)).results()}]
    assert "Acknowledged writes were lost" in render_page(report, [])


def test_an_early_end_is_said_first(report: Report) -> None:
    report.ended_early = "in section kills: OSError: no <room>"
    page = render_page(report, [])
    assert "The run ended early in section kills: OSError: no &lt;room&gt;." in page


def test_a_loss_under_one_workload_is_a_loss(report: Report) -> None:
    good = throughput(1.0)
    lost = workload_results({"A": good, "D": replace(good, workload="D", verification=Verification(lost=3))})
    assert not lost.intact
    assert "3 of 100" in text(lost.table())
    assert {"A.rate", "D.rate", "D.update.p99"} <= {figure.name for figure in lost.figures()}


def test_the_knee_is_where_the_power_is_highest(report: Report) -> None:
    found = report.figures()
    assert (found["offered.knee"].values[0], found["offered.saturation"].values[0]) == (5e4, 7e4)


def test_replay_is_the_slope(report: Report) -> None:
    assert report.figures()["recovery.replay"].median == pytest.approx(400_000)


def test_aims_are_judged(report: Report) -> None:
    report.repeats = [everything(1.0)]
    judged = {
        aim.label: (aim.measured_value(report), aim.bound.is_met(aim.measured_value(report) or 0)) for aim in TARGETS
    }
    assert judged["batches of 120 puts / etcd"] == (pytest.approx(3.0), False)
    assert judged["peak batched puts / etcd peak"] == (pytest.approx(3.0), False)
    assert judged["pipelined puts from one thread / pipe"] == (pytest.approx(0.8), True)
    assert judged["puts from {callers} threads, closed loop"] == (9_000, False)
    assert judged["batched linearizable reads / batched puts"] == (pytest.approx(5.0), True)
    assert judged["write bandwidth, 5 and 7 nodes / 3 nodes"] == (pytest.approx(6 * 5 / (9 * 3)), True)
    assert judged["import rayraft / import ray"] == (pytest.approx(0.1), True)
    assert judged["rayraft --help / import ray"] == (pytest.approx(0.7), False)
    assert None not in [measured for measured, _ in judged.values()]
    assert "not measured" in text(targets_table(Report(SURROUNDINGS, plan_settings_as_json(Plan()))))


def judgement(report: Report, what: str) -> str:
    """Return the last cell of an aim's row."""
    table = targets_table(report)
    rows = zip(*(column.cells for column in table.columns), strict=True)
    return next(str(last) for name, *_, last in rows if str(name).endswith(what))


@pytest.mark.parametrize(
    ("what", "plan", "missing"),
    [
        ("pipelined puts from one thread", Plan(nodes=5), "3 nodes"),
        ("pipelined puts from one thread", Plan(value_size=1000), "256-byte values"),
        ("pipelined puts from one thread", Plan(settings=Settings(fsync=False)), "synced writes"),
        ("pipelined puts from one thread", Plan(settings=Settings(channels=False)), "links"),
        ("pipelined puts from one thread", Plan(settings=Settings(links=False)), "links"),
        ("pipelined puts from one thread", Plan(seconds=0.5, nodes=1), "3 nodes, 2 seconds or more"),
        ("threads, closed loop", Plan(callers=8), "64 callers"),
        ("peak batched puts / etcd peak", Plan(records=1000), "16,000 records or more"),
        ("peak batched puts / etcd peak", Plan(batch=10), "8 batches of 2,000"),
        ("sequential put, p99 / relay", Plan(sequential=20), "600 commands or more"),
        ("write bandwidth, 5 and 7 nodes / 3 nodes", Plan(group_sizes=(3, 5)), "groups of 3, 5 and 7"),
    ],
)
def test_an_aim_is_judged_only_at_its_settings(report: Report, what: str, plan: Plan, missing: str) -> None:
    assert judgement(report, what) in ("[green]yes[/]", "[bold red]no[/]")
    report.settings = plan_settings_as_json(plan)
    assert f"not evaluated: requires {missing}" in judgement(report, what)


def test_an_aim_on_several_machines_is_not_judged(report: Report) -> None:
    report.surroundings = {**SURROUNDINGS, "machines": ["4 CPUs", "4 CPUs"]}
    assert "one machine" in judgement(report, "pipelined puts from one thread")


def test_peers_have_three_nodes_that_sync_whatever_the_others_have(report: Report) -> None:
    report.settings = plan_settings_as_json(Plan(nodes=5, settings=Settings(fsync=False)))
    assert judgement(report, "peak batched puts / etcd peak") == "[bold red]no[/]"


def test_an_aim_is_judged_by_the_median_of_the_repeats(report: Report) -> None:
    report.repeats = [{"single": throughput(rate).results()} for rate in (60_000.0, 70_000.0, 10_000.0)]
    assert judgement(report, "pipelined puts from one thread") == "[green]yes[/]"


def test_an_aim_without_its_peer_says_so(report: Report) -> None:
    report.repeats = [{"peers": results_by_system(256, [], {"rayraft": "this"}, {"etcd": "no etcd"})}]
    assert judgement(report, "peak batched puts / etcd peak") == "etcd is not installed"
    assert judgement(report, "peak batched puts / PySyncObj peak") == ""
    one, pair = latency(0.001), (0.1, 0.1)
    times = coordination_results(one, one, None, "kazoo is not installed", one, [0.02], 1.0, 1.0, 1.0, 1.0, pair, pair)
    report.repeats = [{"coordination": times}]
    assert judgement(report, "lock and unlock / kazoo on ZooKeeper") == "kazoo is not installed"
    report.repeats = [
        {"workflows": workflow_results(500, {"rayraft": [1.0]}, {"rayraft": [1.0]}, "DBOS is not installed")}
    ]
    assert judgement(report, "runs/s / DBOS") == "DBOS is not installed"


def test_the_words_of_the_floors_are_explained_where_they_are_printed(report: Report) -> None:
    tables = [section.table() for section in report.sections.values()] + [targets_table(report)]
    for table in tables:
        shown = " ".join(text(table).split())
        terms = {
            "baseline": baselines.BASELINE_FOOTNOTE,
            "relay": baselines.RELAY_BASELINE_FOOTNOTE,
            "pipe": baselines.PIPE_BASELINE_FOOTNOTE,
            "target": TARGETS_FOOTNOTE,
        }
        for word, explanation in terms.items():
            assert (explanation in shown) == (word in re.findall(r"\w+", shown)), shown


def test_the_same_shapes_for_all() -> None:
    shapes = scenarios(Plan())
    assert set(shapes["batches of 120"].values()) == {LoadShape(8, 120)}
    assert shapes["best batch"]["rayraft"] == LoadShape(8, 2000)
    assert len(set(shapes["1000 singly"].values())) == 1
