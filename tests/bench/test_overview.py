"""A report opens with one column per group size, and says once what a reader must know."""

from dataclasses import replace
from typing import Any

import pytest

from rayraft.bench.notebook import NotebookReport
from rayraft.bench.plan import Plan
from rayraft.bench.report.answer import TITLE
from rayraft.bench.report.groups import GroupDescription
from rayraft.bench.report.html_report import render_page
from rayraft.bench.report.metrics import duration_metric
from rayraft.bench.report.paths import CallPath
from rayraft.bench.report.plots import OVERVIEW_PLOT, Plot, plot_report
from rayraft.bench.report.report import plan_settings_as_json
from rayraft.bench.report.results import Results, Row
from rayraft.bench.report.sizes_plot import draw_sizes
from tests.bench.support import SURROUNDINGS, everything


def curve(*counts: int, **changes: Any) -> dict[str, Results]:
    example = everything(1.0)["curve"]
    sizes = [{"nodes": nodes, "is_lower_bound": False} for nodes in counts]
    return {"curve": replace(example, details={**example.details, "sizes": sizes}, **changes)}


def report_of(*repeats: dict[str, Results], **surroundings: Any) -> NotebookReport:
    return NotebookReport({**SURROUNDINGS, **surroundings}, plan_settings_as_json(Plan()), [*repeats])


def page_of(report: NotebookReport, *plots: str) -> str:
    return render_page(report, [Plot(name, f"plot of {name}", b"") for name in plots]).partition("<script")[0]


def sequential(p50: float) -> Results:
    return Results("Latency", [Row("put", {"p50": duration_metric("commit.p50", p50)})])


SIZES = (1, 3, 5)


def test_page_and_text_open_with_the_table_of_sizes() -> None:
    report = report_of(curve(*SIZES))
    page = page_of(report, "curve", OVERVIEW_PLOT)
    marks = (TITLE, "<table", f"plot of {OVERVIEW_PLOT}", "<h2", "plot of curve")
    assert sorted(marks, key=page.index) == [*marks]
    assert repr(report).startswith(TITLE)


@pytest.mark.long
def test_notebook_opens_with_the_table_of_sizes_and_puts_each_plot_below_its_heading() -> None:
    pytest.importorskip("matplotlib")
    shown = report_of(curve(*SIZES) | {"deposit": sequential(0.1)})._repr_html_()
    opening, *sections = shown.split("<h3>")
    assert opening.index(TITLE) < opening.index("<table") < opening.index("<img")
    assert [(each.partition("<")[0], each.count("<img")) for each in sections] == [("curve", 1), ("deposit", 1)]


def test_run_without_sizes_has_no_overview() -> None:
    assert TITLE not in page_of(report_of(curve()))


def test_only_the_disturbed_size_is_marked() -> None:
    paths = [CallPath(3, (), (), changes=("node 2 on m3 was lost",)), CallPath(5, (), ())]
    assert report_of(curve(*SIZES, paths=paths)).answer().columns == ["1 node", "3 nodes (disturbed)", "5 nodes"]


@pytest.mark.long
def test_plot_of_sizes_needs_no_latency() -> None:
    pytest.importorskip("matplotlib")
    assert draw_sizes([3], {}).startswith(b"\x89PNG")


def test_section_at_several_sizes_opens_with_all_of_them_and_not_with_the_first_plot() -> None:
    report = report_of({"sequential@1": sequential(0.001), "sequential@3": sequential(0.003)})
    opening = page_of(report, "sequential@1", "sequential@3").partition("<h2")[0]
    assert "<img" not in opening
    assert "<th>1&nbsp;node</th><th>3&nbsp;nodes</th>" in opening
    assert "Commit latency, median</td><td>1.00&nbsp;ms</td><td>3.00&nbsp;ms</td>" in opening


@pytest.mark.long
@pytest.mark.parametrize("section", ["sequential", "breakdown", "failover"])
def test_plots_of_two_sizes_share_their_axes(section: str, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("matplotlib")

    def limits(figure: Any) -> Any:
        return [(axes.get_xscale(), axes.get_xlim(), axes.get_ylim()) for axes in figure.axes]

    monkeypatch.setattr("rayraft.bench.report.plots.figure_to_png", limits)
    fast, slow = everything(1.0)[section], everything(0.01)[section]
    if section == "failover":
        timeline = [(time, rate / 10) for time, rate in slow.details["timeline"]]
        slow = replace(slow, details={**slow.details, "timeline": timeline})
    drawn = [plot.png for plot in plot_report(report_of({f"{section}@1": fast, f"{section}@3": slow}))]
    assert drawn
    assert drawn[: len(drawn) // 2] == drawn[len(drawn) // 2 :]


@pytest.mark.long
def test_plot_of_one_size_names_it(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("matplotlib")
    monkeypatch.setattr("rayraft.bench.report.plots.figure_to_png", lambda figure: figure.get_suptitle().encode())
    assert [plot.png for plot in plot_report(report_of({"sequential@1": sequential(0.1)}))] == [b"sequential, 1 node"]


def test_page_gives_advice_about_the_load_generator_once_and_describes_a_group_once() -> None:
    warnings = [f"The load generator was the bottleneck ({load})." for load in ("puts", "gets")]
    group = GroupDescription(1, 3, 0, 0, [["1"], ["2"], ["3"]], 3)
    section = replace(sequential(0.1), warnings=[*warnings, "Calls failed."], groups=[group])
    section = replace(section, details={"width": 1, "batch": 1})
    page = page_of(report_of({"pipelined": section, "batched": section}))
    opening, _, details = page.partition("<h2")
    assert "bottleneck" not in opening
    assert opening.count("Calls failed.") == 2
    assert page.count("To load it from several processes") == 1
    assert all(warning in details for warning in warnings)
    assert opening.count(str(group)) == 1


def test_heading_names_the_machines_but_a_comparison_ignores_their_names() -> None:
    report = report_of(curve(), hostname="head", machines_by_name={"a": "1 CPU", "b": "1 CPU", "c": "8 CPUs"})
    heading = report.heading()
    assert dict(heading)["this machine"].startswith("head: 2 cores")
    assert [text for label, text in heading if label == "Ray machines"] == ["a, b: 1 CPU each", "c: 8 CPUs"]
    assert report.compare(report_of(curve(), hostname="other")).differences == []
