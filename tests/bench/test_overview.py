"""A report opens with one row per group size, and says once what a reader must know."""

from dataclasses import replace
from typing import Any

import pytest

from rayraft.bench.notebook import NotebookReport
from rayraft.bench.plan import Plan
from rayraft.bench.report.groups import GroupDescription
from rayraft.bench.report.html_report import render_page
from rayraft.bench.report.metrics import duration_metric
from rayraft.bench.report.overview import median_sizes, overview_results
from rayraft.bench.report.paths import CallPath
from rayraft.bench.report.plots import OVERVIEW_PLOT, Plot, plot_report
from rayraft.bench.report.report import plan_settings_as_json
from rayraft.bench.report.results import Results, Row
from rayraft.bench.report.sizes import TITLE
from rayraft.bench.report.sizes_plot import draw_sizes
from tests.bench.support import SURROUNDINGS, everything


def size(nodes: int, p50: float | None, peak: float, **changes: Any) -> dict[str, Any]:
    return {
        "nodes": nodes,
        "machines": nodes,
        "p50": p50,
        "p99": p50 and p50 * 1.2,
        "peak": peak,
        "is_lower_bound": False,
        "leader": "m2",
        "leader_is_with_client": False,
        "quorum_round_trip": 0.02 if nodes > 1 else None,
        "sync": 0.001,
        "limit": "the leader's CPU",
        **changes,
    }


def curve(*sizes: dict[str, Any], **changes: Any) -> dict[str, Results]:
    example = everything(1.0)["curve"]
    return {"curve": replace(example, details={**example.details, "sizes": [*sizes]}, **changes)}


def report_of(*repeats: dict[str, Results], **surroundings: Any) -> NotebookReport:
    return NotebookReport({**SURROUNDINGS, **surroundings}, plan_settings_as_json(Plan()), [*repeats])


def page_of(report: NotebookReport, *plots: str) -> str:
    return render_page(report, [Plot(name, f"plot of {name}", b"") for name in plots]).partition("<script")[0]


def sequential(p50: float) -> Results:
    return Results("Latency", [Row("put", {"p50": duration_metric("commit.p50", p50)})])


SIZES = (size(1, 0.02, 9000), size(3, 0.04, 6000), size(5, 0.041, 3000))


def test_page_opens_with_the_table_of_sizes_and_text_ends_with_it() -> None:
    report = report_of(curve(*SIZES))
    page = page_of(report, "curve", OVERVIEW_PLOT)
    marks = (TITLE, "<table", f"plot of {OVERVIEW_PLOT}", "<h2", "plot of curve")
    assert sorted(marks, key=page.index) == [*marks]
    assert repr(report).index("open-loop puts") < repr(report).index(TITLE)


@pytest.mark.long
def test_notebook_opens_with_the_table_of_sizes_and_puts_each_plot_below_its_heading() -> None:
    pytest.importorskip("matplotlib")
    shown = report_of(curve(*SIZES) | {"deposit": sequential(0.1)})._repr_html_()
    opening, *sections = shown.split("<h3>")
    assert opening.index(TITLE) < opening.index("<table") < opening.index("<img")
    assert [(each.partition("<")[0], each.count("<img")) for each in sections] == [("curve", 1), ("deposit", 1)]


def test_sizes_are_medians_of_the_repeats_that_finished_them() -> None:
    limited = size(1, None, 1000, is_lower_bound=True, limit="the callers")
    one, three = median_sizes([curve(size(3, 0.5, 10), limited), curve(size(1, 0.1, 5000)), curve(size(1, 0.3, 2000))])
    assert (one["p50"], one["peak"], one["quorum_round_trip"]) == (pytest.approx(0.2), 2000, None)
    assert (one["is_lower_bound"], one["limit"]) == (True, "the callers or the leader's CPU")
    assert three == size(3, 0.5, 10)


def test_run_without_sizes_has_no_overview() -> None:
    assert overview_results([curve()], {}) is None
    assert TITLE not in page_of(report_of(curve()))


def test_only_the_disturbed_size_is_marked() -> None:
    paths = [CallPath(3, (), (), changes=("node 2 on m3 was lost",)), CallPath(5, (), ())]
    overview = overview_results([curve(*SIZES, paths=paths)], {})
    assert overview is not None
    assert [row.name for row in overview.rows] == ["1 node", "3 nodes (disturbed)", "5 nodes"]


@pytest.mark.long
def test_plot_of_sizes_needs_no_latency() -> None:
    pytest.importorskip("matplotlib")
    assert draw_sizes([size(3, None, 0)]).startswith(b"\x89PNG")


def test_section_at_several_sizes_opens_with_all_of_them_and_not_with_the_first_plot() -> None:
    report = report_of({"sequential@1": sequential(0.001), "sequential@3": sequential(0.003)})
    opening = page_of(report, "sequential@1", "sequential@3").partition("<h2")[0]
    assert "<img" not in opening
    assert "1&nbsp;node</td><td>1.00&nbsp;ms</td>" in opening
    assert "3&nbsp;nodes</td><td>3.00&nbsp;ms</td>" in opening


@pytest.mark.long
def test_plot_of_one_size_names_it(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("matplotlib")
    monkeypatch.setattr("rayraft.bench.report.plots.figure_to_png", lambda figure: figure.get_suptitle().encode())
    assert [plot.png for plot in plot_report(report_of({"sequential@1": sequential(0.1)}))] == [b"sequential, 1 node"]


def test_page_gives_advice_about_the_load_generator_once_and_describes_a_group_once() -> None:
    warnings = [f"The load generator was the bottleneck ({load})." for load in ("puts", "gets")]
    group = GroupDescription(1, 3, 0, 0, [["1"], ["2"], ["3"]], 3)
    section = replace(sequential(0.1), warnings=[*warnings, "Calls failed."], groups=[group])
    page = page_of(report_of({"pipelined": section, "batched": section}))
    opening, _, details = page.partition("<h2")
    assert "bottleneck" not in opening
    assert opening.count("Calls failed.") == 2
    assert page.count("To load it from several processes") == 1
    assert all(warning in details for warning in warnings)
    assert page.count(str(group)) == 1


def test_heading_names_the_machines_but_a_comparison_ignores_their_names() -> None:
    report = report_of(curve(), hostname="head", machines_by_name={"a": "1 CPU", "b": "1 CPU", "c": "8 CPUs"})
    heading = report.heading()
    assert dict(heading)["this machine"].startswith("head: 2 cores")
    assert [text for label, text in heading if label == "Ray machines"] == ["a, b: 1 CPU each", "c: 8 CPUs"]
    assert report.compare(report_of(curve(), hostname="other")).differences == []
