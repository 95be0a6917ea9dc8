"""Plot results as PNGs narrow enough for a small screen."""

import math
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from itertools import cycle
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeGuard

from rayraft.bench.report.curve_plot import draw_curves, draw_offered
from rayraft.bench.report.metrics import Metric, Unit
from rayraft.bench.report.report import Report
from rayraft.bench.report.results import Results, Row
from rayraft.bench.report.sizes_plot import draw_sizes
from rayraft.bench.section_keys import split_size
from rayraft.client.trace import SPAN_LABELS, STEPS
from rayraft.lab.plot_style import (
    COLORS,
    EVENT_COLORS,
    GRID_COLOR,
    MIN_RATIO_FOR_LOG_SCALE,
    TEXT_COLOR,
    draw_throughput,
    figure_to_png,
    format_axis,
    new_figure,
    style_axes,
)
from rayraft.machine.wire.spans import FOLLOWER_SPANS
from rayraft.util.console import format_duration
from rayraft.util.text import counted

if TYPE_CHECKING:
    from matplotlib.axes import Axes

# The units that get their own panel, and the panel titles.
PANEL_TITLES: Final = {
    Unit.SECONDS: "Latency: lower is better",
    Unit.PER_SECOND: "Throughput: higher is better",
    Unit.BYTES: "Size: lower is better",
}
WIDTH, ROW_HEIGHT, LABEL_WIDTH = 6.4, 0.3, 34  # inches, inches, characters per line of a row label
OVERVIEW_PLOT: Final = "by-group-size"
LEGEND_COLUMNS: Final = 4
TABLE_ONLY_COLUMNS: Final = ("p95", "p99.9", "min", "max")  # plotted only if a row has nothing else
SPAN_COLORS: Final = {step: f"C{number}" for number, step in enumerate(STEPS)}  # from matplotlib's default cycle
TOTAL_ROWS: Final = ("total", "rayraft, untraced", "etcd, sequential")  # the longest bars of a breakdown
MIN_SPAN_FRACTION_FOR_LABEL: Final = 0.07  # fraction of the total; a narrower span is too small for its label


class Plot(NamedTuple):
    name: str
    caption: str
    png: bytes


def plot_report(report: Report) -> Iterator[Plot]:
    """Plot the results of each section, plus any timeline. The plots of a section's group sizes share their axes."""
    sizes = [size for repeat in _repeats_as_json(report, "curve") for size in repeat.get("sizes", ())]
    if counts := sorted({size["nodes"] for size in sizes}):
        caption = "Throughput and latency against the number of nodes"
        yield Plot(OVERVIEW_PLOT, caption, draw_sizes(counts, report.figures()))
    for name, last in report.sections.items():
        results = report.results(name)
        section, nodes = split_size(name)
        compared = {key: report.results(key) for key in report.sections if split_size(key)[0] == section}
        size = f", {counted(nodes, 'node')}" if nodes else ""
        label = section + size
        if last.is_user_method:
            section = ""
        if section == "curve":
            yield Plot(name, results.title, draw_curves(_repeats_as_json(report, name)))
        elif section == "open-loop":
            if name == next(iter(compared)):  # one plot has all sizes
                by_size = {_voters(report, key): _repeats_as_json(report, key) for key in compared}
                yield Plot(name, "Latency against throughput of open-loop puts", draw_offered(by_size))
        elif section == "breakdown":
            caption = "Sequential put latency by span, averaged around each percentile."
            yield Plot(name, caption, draw_breakdown(results, size, [*compared.values()]))
        elif drawn := draw_section_results(results, label, [*compared.values()]):
            yield Plot(name, results.title, drawn)
        if len(near := _around_kill(last)) > 1:
            events = [(time, event) for time, event in last.details["events"] if time <= 2.0]
            highest = max(rate for other in compared.values() for _, rate in _around_kill(other))
            title = f"Throughput during leader failover{size}"
            kill = draw_timeline(near, events, title, "Time since the kill (s)", highest)
            yield Plot(f"{name}-timeline", "Sequential put throughput around the last leader kill.", kill)


def _repeats_as_json(report: Report, name: str) -> list[dict[str, Any]]:
    return [repeat[name].as_json() for repeat in report.repeats if name in repeat]


def _voters(report: Report, name: str) -> int:
    groups = report.groups(name)
    return groups[0].voters if groups else split_size(name)[1] or report.settings["nodes"]


def _around_kill(results: Results) -> list[tuple[float, float]]:
    return [(time, rate) for time, rate in results.details.get("timeline", ()) if -0.5 <= time <= 2.0]


def _add_legend(axes: Axes) -> None:
    """Place the legend above the axes, where it covers no data and adds no width."""
    axes.legend(
        frameon=False, fontsize=8, loc="lower right", bbox_to_anchor=(1.02, 0.98), ncols=LEGEND_COLUMNS, columnspacing=1
    )


# --- throughput over time ---------------------------------------------------------------------------------------------


def draw_timeline(
    rates: Sequence[tuple[float, float]],
    events: Sequence[tuple[float, str]],
    title: str,
    x_label: str,
    highest: float = 0.0,
) -> bytes:
    """Return a PNG of (time, ops/s) points, with a vertical line for each event. The axis includes ``highest``."""
    drawing = new_figure(10.0, 4.2, title)
    axes: Axes = drawing.subplots()
    style_axes(axes)
    draw_throughput(axes, rates, "Throughput (ops/s)")
    if highest:
        axes.set_ylim(0, highest * 1.08)
    for (time, event), color in zip(events, cycle(EVENT_COLORS), strict=False):
        axes.axvline(time, color=color, linewidth=1, linestyle=(0, (4, 2)), label=f"{event}, {time:.2f} s")
    axes.set_xlabel(x_label, color=TEXT_COLOR)
    if events:
        _add_legend(axes)
    return figure_to_png(drawing)


# --- section results --------------------------------------------------------------------------------------------------


def draw_section_results(results: Results, title: str = "", compared: Sequence[Results] = ()) -> bytes | None:
    """Return a PNG with one bar panel per unit, on axes that also fit ``compared``, or None if there is no data."""
    panels = [
        (unit, rows, columns)
        for unit in PANEL_TITLES
        if (selection := _rows_with_unit(results, unit))
        for rows, columns in [selection]
    ]
    if not panels:
        return None
    heights = [1 + sum(max(1, len(columns) * 0.55) for _ in rows) for _, rows, columns in panels]
    drawing = new_figure(WIDTH, 0.6 + 0.45 * len(panels) + ROW_HEIGHT * sum(heights), title)
    every = drawing.subplots(len(panels), 1, squeeze=False, height_ratios=heights)
    for (axes,), (unit, rows, columns) in zip(every, panels, strict=True):
        _draw_bars(axes, unit, rows, columns, [value for one in (results, *compared) for value in _values(one, unit)])
    return figure_to_png(drawing)


def _values(results: Results, unit: Unit) -> list[float]:
    """Return the lengths of the bars in a panel."""
    rows, columns = _rows_with_unit(results, unit) or ([], [])
    cells = [row.cells.get(column) for _, row in rows for column in columns]
    return [cell.value for cell in cells if _has_bar(cell, unit)]


def _rows_with_unit(results: Results, unit: Unit) -> tuple[list[tuple[str, Row]], list[str]] | None:
    """Return the rows (labeled with their headings) and the columns that have metrics in ``unit``."""
    heading, rows, columns = "", [], dict[str, None]()
    for row in results.rows:
        if not row.name.startswith(" "):
            heading = row.name.partition(" (")[0]
        cells = [column for column, cell in row.cells.items() if _has_bar(cell, unit)]
        cells = [column for column in cells if column.rpartition(" ")[2] not in TABLE_ONLY_COLUMNS] or cells
        if cells:
            rows.append((f"{heading}: {row.name.strip()}" if row.name.startswith(" ") else row.name, row))
            columns.update(dict.fromkeys(cells))
    return (rows, [*columns]) if rows else None


def _has_bar(cell: Metric | str | None, unit: Unit) -> TypeGuard[Metric]:
    return isinstance(cell, Metric) and cell.unit is unit and cell.value > 0


def _bar_label(cell: Metric | str) -> str:
    return f"{cell} (n={cell.samples:,})" if isinstance(cell, Metric) and cell.samples else str(cell)


def _draw_bars(
    axes: Axes, unit: Unit, rows: Sequence[tuple[str, Row]], columns: Sequence[str], scale: Sequence[float]
) -> None:
    """Draw a panel whose axis fits the values in ``scale``."""
    width = 0.84 / len(columns)
    for number, (column, color) in enumerate(zip(columns, COLORS, strict=False)):
        cells = [(at, row.cells.get(column)) for at, (_, row) in enumerate(rows)]
        shown = {at: cell.value for at, cell in cells if _has_bar(cell, unit)}
        if shown:
            positions = [at + (number - (len(columns) - 1) / 2) * width for at in shown]
            bars = axes.barh(positions, [*shown.values()], width * 0.9, color=color, label=column)
            texts = [_bar_label(rows[at][1].cells[column]) for at in shown]
            axes.bar_label(bars, texts, fontsize=7, color=TEXT_COLOR, padding=2)
    if max(scale) > MIN_RATIO_FOR_LOG_SCALE * min(scale):
        axes.set_xscale("log")
        axes.set_xlabel("log scale", fontsize=8, color=TEXT_COLOR)
        axes.set_xlim(min(scale) / 2, max(scale) * 20)
    else:
        axes.set_xlim(0, max(scale) * 1.45)
    labels = [textwrap.fill(name, LABEL_WIDTH, break_long_words=False, break_on_hyphens=False) for name, _ in rows]
    axes.set_yticks(range(len(rows)), labels)
    axes.invert_yaxis()
    format_axis(axes.xaxis, unit.display)
    style_axes(axes, grid="x")
    has_legend = len(columns) > 1 or columns[0] in TABLE_ONLY_COLUMNS
    legend_rows = math.ceil(len(columns) / LEGEND_COLUMNS) if has_legend else 0
    # Above the legend.
    axes.set_title(PANEL_TITLES[unit], loc="left", fontsize=9, color=TEXT_COLOR, pad=6 + 14 * legend_rows)
    if has_legend:
        _add_legend(axes)


# --- latency breakdown ------------------------------------------------------------------------------------------------


def draw_breakdown(breakdown: Results, title_suffix: str = "", compared: Sequence[Results] = ()) -> bytes:
    """Return a PNG of the leader and follower spans of sequential puts, next to untraced and etcd totals."""
    drawing = new_figure(10, 5.2, f"Put latency breakdown{title_suffix}")
    spans_of_one_caller = breakdown.rows[1].cells
    percentiles = {name: cell for name, cell in spans_of_one_caller.items() if name in ("p50", "p99")}
    for (axes,), percentile in zip(drawing.subplots(len(percentiles), 1, squeeze=False), percentiles, strict=True):
        count = getattr(percentiles[percentile], "samples", None)
        durations = _span_durations(breakdown, percentile)
        leader = {span: durations[SPAN_LABELS[span]] for span in STEPS}
        lanes: dict[str, Mapping[str, float]] = {f"traced, {format_duration(durations['total'])}": leader}
        follower = {
            span: durations[name]
            for span in FOLLOWER_SPANS
            if (name := f"follower, in parallel: {SPAN_LABELS[span]}") in durations
        }
        begins = [0.0]
        if follower:  # the follower's lane ends when the leader starts to apply the entry
            lanes["follower, in parallel"] = follower
            before = [span for span in STEPS if span not in ("apply", "answer")]
            begins.append(max(0.0, sum(leader[span] for span in before) - sum(follower.values())))
        for who, name in (("untraced", "rayraft, untraced"), ("etcd", "etcd, sequential")):
            if name in durations:
                lanes[f"{who}, {format_duration(durations[name])}"] = {"": durations[name]}
                begins.append(0.0)
        for lane, (begin, spans) in enumerate(zip(begins, lanes.values(), strict=True)):
            for span, seconds in spans.items():
                name = SPAN_LABELS.get(span, "")
                color, label = SPAN_COLORS.get(span, GRID_COLOR), name if lane == 0 else ""
                axes.barh(lane, seconds, 0.62, begin, color=color, alpha=0.6, edgecolor="white", label=label)
                if seconds > MIN_SPAN_FRACTION_FOR_LABEL * durations["total"]:
                    text = name.replace(" ", "\n")
                    axes.text(begin + seconds / 2, lane, text, ha="center", va="center", fontsize=8, color=TEXT_COLOR)
                begin += seconds
        everyone = [_span_durations(one, percentile) for one in (breakdown, *compared)]
        axes.set_xlim(0, 1.05 * max(each.get(name, 0.0) for each in everyone for name in TOTAL_ROWS))
        axes.set_yticks(range(len(lanes)), [*lanes])
        axes.invert_yaxis()
        about = f" of {count:,} traced puts" if count else ""
        axes.set_title(f"{percentile} latency{about}: lower is better", loc="left", fontsize=10, color=TEXT_COLOR)
        style_axes(axes, grid="x")
        format_axis(axes.xaxis, Unit.SECONDS.display)
    drawing.legend(*axes.get_legend_handles_labels(), loc="outside lower center", ncols=len(STEPS), fontsize=8)
    return figure_to_png(drawing)


def _span_durations(breakdown: Results, percentile: str) -> dict[str, float]:
    durations: dict[str, float] = {}
    for row in breakdown.rows:  # the rows for sequential puts come first
        if isinstance(cell := row.cells.get(percentile), Metric) and not math.isnan(cell.value):
            durations.setdefault(row.name.strip(), cell.value)
    return durations
