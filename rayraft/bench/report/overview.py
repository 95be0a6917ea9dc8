"""The comparison of group sizes that a report opens with, combined over the repeats."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from statistics import median
from typing import Any, Final, TypeAlias

from rayraft.bench.report.exports import Repeats
from rayraft.bench.report.metrics import Metric, Series, Unit
from rayraft.bench.report.results import Results, Row
from rayraft.bench.report.sizes import LOWER_BOUND_MARK, sizes_results
from rayraft.bench.report.wording import counted
from rayraft.bench.section_keys import split_size

Size: TypeAlias = Mapping[str, Any]
MEASURED_KEYS: Final = ("p50", "p99", "peak", "quorum_round_trip", "sync")
MAIN_FIGURES: Final = ("p50", "p99", "rate")  # the last part of their names
MAX_COLUMNS: Final = 6
SIMILAR_FACTOR: Final = 1.1  # figures within this factor of each other count as about the same


def median_sizes(repeats: Repeats) -> list[Size]:
    """Return what the `curve` section measured at each size, as medians. Empty if it did not record that."""
    measured: dict[int, list[Size]] = {}
    for curve in (repeat["curve"] for repeat in repeats if "curve" in repeat):
        for size in curve.details.get("sizes", ()):
            measured.setdefault(size["nodes"], []).append(size)
    return [_median_size(measured[nodes]) for nodes in sorted(measured)]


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


def trends(sizes: Sequence[Size]) -> Iterator[str]:
    """Yield one sentence on how latency changes from each size to the next, and one on throughput."""
    if len(sizes) < 2:
        return
    if all(size["p50"] for size in sizes):
        yield f"Latency (p50) {_steps(sizes, 'p50')}.{_latency_parts(sizes[-1])}"
    if all(size["peak"] for size in sizes):
        doubt = f" Peaks marked {LOWER_BOUND_MARK} are lower bounds, so the group's own trend may differ."
        yield f"Peak throughput {_steps(sizes, 'peak')}." + doubt * any(size["is_lower_bound"] for size in sizes)


def _latency_parts(size: Size) -> str:
    """Return a sentence that puts the measured waits beside the latency, or an empty string without them."""
    if size["quorum_round_trip"] is None:
        return ""
    waits = {"the quorum round trip": size["quorum_round_trip"], "a sync": size["sync"]}
    shares = [
        f"{name} equals {seconds / size['p50']:.0%} of it" for name, seconds in waits.items() if seconds is not None
    ]
    return f" With {size['nodes']} nodes, {', and '.join(shares)}."


def _steps(sizes: Sequence[Size], key: str) -> str:
    return ", and ".join(
        f"{_change(larger[key] / smaller[key])} from {smaller['nodes']} to {larger['nodes']} nodes"
        for smaller, larger in pairwise(sizes)
    )


def _change(factor: float) -> str:
    if factor > SIMILAR_FACTOR:
        return f"rises by {factor - 1:.0%}"
    if factor < 1 / SIMILAR_FACTOR:
        return f"falls by {1 - factor:.0%}"
    return "stays about the same"
