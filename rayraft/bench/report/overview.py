"""The comparison of group sizes that a report opens with, combined over the repeats."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from statistics import median
from typing import Any, Final

from rayraft.bench.report.compare import SIGNIFICANCE_LEVEL, min_p_value, min_repeats, p_value
from rayraft.bench.report.exports import Repeats
from rayraft.bench.report.host import host_warnings
from rayraft.bench.report.metrics import Metric, Series, Unit
from rayraft.bench.report.results import Results, Row
from rayraft.bench.report.sizes import sizes_results
from rayraft.bench.section_keys import split_size
from rayraft.util.text import counted

type Size = Mapping[str, Any]
MEASURED_KEYS: Final = ("p50", "p99", "peak", "quorum_round_trip", "sync")
MAIN_FIGURES: Final = ("p50", "p99", "rate")  # the last part of their names
MAX_COLUMNS: Final = 6
TREND_SUBJECTS: Final = {"p50": "latency (p50)", "peak": "peak throughput"}


def median_sizes(repeats: Repeats) -> list[Size]:
    """Return what the `curve` section measured at each size, as medians. Empty if it did not record that."""
    return [*map(_median_size, _repeats_by_size(repeats).values())]


def _repeats_by_size(repeats: Repeats) -> dict[int, list[Size]]:
    measured: dict[int, list[Size]] = {}
    for curve in (repeat["curve"] for repeat in repeats if "curve" in repeat):
        for size in curve.details.get("sizes", ()):
            measured.setdefault(size["nodes"], []).append(size)
    return dict(sorted(measured.items()))


def _median_size(repeats: Sequence[Size]) -> Size:
    size = dict(repeats[-1])
    for key in MEASURED_KEYS:
        values = [each[key] for each in repeats if each[key] is not None]
        size[key] = median(values) if values else None
    for key in ("limit", "leader"):
        size[key] = " or ".join(dict.fromkeys(each[key] for each in repeats))
    size["is_lower_bound"] = any(each["is_lower_bound"] for each in repeats)
    return size


def overview_results(repeats: Repeats, figures: Mapping[str, Series]) -> Results | None:
    """Return a table with one row per group size, or None if the run compared none."""
    sizes = median_sizes(repeats)
    results = sizes_results(sizes) if sizes else _main_figures_by_size(figures)
    if not results.rows:
        return None
    sources = [one for repeat in repeats for name, one in repeat.items() if name == "curve" or not sizes]
    disturbed = {path.nodes for one in sources for path in one.paths if path.changes}
    counts = [size["nodes"] for size in sizes] or _listed_sizes(figures)
    rows = [
        row._replace(name=f"{row.name} (disturbed)") if nodes in disturbed else row
        for nodes, row in zip(counts, results.rows, strict=True)
    ]
    medians = f" (medians of {len(repeats)} repeats)" * (len(repeats) > 1)
    return replace(results, title=results.title + medians, rows=rows)


def _listed_sizes(figures: Mapping[str, Series]) -> list[int]:
    return sorted({nodes for name in figures if (nodes := split_size(name.partition(".")[0])[1])})


def _main_figures_by_size(figures: Mapping[str, Series]) -> Results:
    """Return the first latencies and rates of the sections that ran once per size."""
    cells: dict[int, dict[str, Metric]] = {nodes: {} for nodes in _listed_sizes(figures)}
    sections = {split_size(name.partition(".")[0])[0] for name in figures}
    columns: dict[str, set[str]] = {section: set() for section in sections}
    for name, series in figures.items():
        key, _, figure = name.partition(".")
        section, nodes = split_size(key)
        is_main = figure.rpartition(".")[2] in MAIN_FIGURES and series.unit in (Unit.SECONDS, Unit.PER_SECOND)
        if not nodes or not is_main:
            continue
        if len(columns[section]) < max(1, MAX_COLUMNS // len(sections)):
            columns[section].add(figure)
        if figure in columns[section]:
            label = f"{section}.{figure}"
            cells[nodes][label] = Metric("", series.median, series.unit, series.more_is_better)
    rows = [Row(counted(nodes, "node"), own) for nodes, own in cells.items()] if any(cells.values()) else []
    return Results("Main figures by group size", rows, first_header="size")


def trends(repeats: Repeats, surroundings: Mapping[str, Any]) -> Iterator[str]:
    """Yield how latency and throughput change from each size to the next, or else why the run cannot say."""
    measured = _repeats_by_size(repeats)
    if len(measured) < 2:
        return
    if reason := _why_no_trend(repeats, surroundings):
        yield f"This run cannot show a trend between the sizes: {reason}."
    else:
        for smaller, larger in pairwise(measured):
            pair = measured[smaller], measured[larger]
            changes = (f"{words} {_change(*pair, key)}" for key, words in TREND_SUBJECTS.items())
            yield f"From {smaller} to {larger} nodes, {', and '.join(changes)}."
    yield from _latency_parts(_median_size(measured[max(measured)]))


def _why_no_trend(repeats: Repeats, surroundings: Mapping[str, Any]) -> str:
    if any(host_warnings(surroundings)):
        return "the machine was busy with other work"
    if any(repeat["curve"].disturbance for repeat in repeats if "curve" in repeat):
        return "a group was disturbed"
    if len(repeats) < min_repeats():
        return f"it takes {min_repeats()} repeats to tell a change from noise, so add --repeats {min_repeats()}"
    return ""


def _change(smaller: Sequence[Size], larger: Sequence[Size], key: str) -> str:
    """Describe a change between the repeats of two sizes, by the test that `rayraft bench compare` uses."""
    if key == "peak" and any(size["is_lower_bound"] for size in (*smaller, *larger)):
        return "cannot be compared, because a peak is only a lower bound"
    before = [size[key] for size in smaller if size[key]]
    after = [size[key] for size in larger if size[key]]
    if min_p_value(len(before), len(after)) >= SIGNIFICANCE_LEVEL:
        return "was measured too few times to compare"
    if p_value(before, after) >= SIGNIFICANCE_LEVEL:
        return "shows no significant change"
    change = median(after) / median(before) - 1
    return f"{'rises' if change > 0 else 'falls'} by {abs(change):.0%}"


def _latency_parts(size: Size) -> Iterator[str]:
    """Yield a sentence that puts the measured waits beside the latency, if there are any."""
    if size["quorum_round_trip"] is None or not size["p50"]:
        return
    waits = {"the quorum round trip": size["quorum_round_trip"], "a sync": size["sync"]}
    shares = [f"{name} equals {seconds / size['p50']:.0%}" for name, seconds in waits.items() if seconds is not None]
    yield f"With {size['nodes']} nodes, {' and '.join(shares)} of a put's median latency."
