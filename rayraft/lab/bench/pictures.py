"""Plot results as PNGs narrow enough for a small screen."""

from __future__ import annotations

import io
import math
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from itertools import cycle
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from rayraft.client.trace import STEPS
from rayraft.console import format_duration
from rayraft.lab.bench.figures import Figure, Unit
from rayraft.lab.bench.report import Report
from rayraft.lab.bench.results import Results, Row
from rayraft.machine.steps import OF_FOLLOWER

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure as Drawing

INK: Final = "#24292f"
FAINT: Final = "#d0d7de"
THROUGHPUT: Final = "#0969da"
LATENCY: Final = "#8250df"
EVENT_COLOURS: Final = ("#cf222e", "#1a7f37", "#9a6700", "#bf3989", "#57606a")
COLOURS: Final = (THROUGHPUT, LATENCY, *EVENT_COLOURS)
TITLE: Final[dict[str, Any]] = {"x": 0.01, "ha": "left", "fontsize": 12, "fontweight": "bold", "color": INK}
# The units that get their own panel, and the panel titles.
DRAWN: Final = {
    Unit.SECONDS: "Latency: lower is better",
    Unit.PER_SECOND: "Throughput: higher is better",
    Unit.BYTES: "Size: lower is better",
}
WIDTH, ROW_HEIGHT, LETTERS = 6.4, 0.3, 34  # inches, inches, characters per line of a row label
LEGEND_COLUMNS: Final = 4
FAR: Final = 30  # use a log scale when the largest value exceeds the smallest by this factor
STEP_COLOURS: Final = {step: f"C{number}" for number, step in enumerate(STEPS)}  # from matplotlib's default cycle
WRITTEN_FROM: Final = 0.07  # fraction of the total; a narrower span is too small for its label


class Picture(NamedTuple):
    name: str
    caption: str
    png: bytes


def pictures(report: Report) -> Iterator[Picture]:
    """Plot the results of each section, plus a timeline for the sections that recorded one."""
    for name, last in report.sections.items():
        results = report.results(name)
        if name == "anatomy":
            yield Picture(name, "Sequential put latency by span, averaged around each percentile.", draw_steps(results))
        elif drawn := draw(results):
            yield Picture(name, results.title, drawn)
        if len(timeline := last.details.get("timeline", ())) > 1:
            near = [(time, rate) for time, rate in timeline if -0.5 <= time <= 2.0]
            events = [(time, event) for time, event in last.details["events"] if time <= 2.0]
            kill = draw_timeline(near, events, "Throughput during leader failover", "Time since the kill (s)")
            yield Picture(f"{name}-timeline", "Sequential put throughput around the last leader kill.", kill)


# --- shared helpers ---------------------------------------------------------------------------------------------------


def new_drawing(width: float, height: float, title: str = "") -> Drawing:
    """Return an empty matplotlib figure, sized in inches. Raises ImportError if matplotlib is missing."""
    try:
        import matplotlib  # noqa: F401
        from matplotlib.backends.backend_agg import FigureCanvasAgg
        from matplotlib.figure import Figure
    except ImportError as error:
        raise ImportError("plots need matplotlib: pip install 'rayraft[plot]'") from error
    # Avoid pyplot: its figures are process-global, and it would select a backend in the user's notebook.
    drawing = Figure(figsize=(width, height), facecolor="white", layout="constrained")
    FigureCanvasAgg(drawing)
    if title:
        drawing.suptitle(title, **TITLE)
    return drawing


def png(drawing: Drawing) -> bytes:
    file = io.BytesIO()
    drawing.savefig(file, format="png", dpi=120)
    return file.getvalue()


def clean(axes: Axes, grid: Literal["x", "y"] = "y") -> None:
    """Apply the minimal axis style. ``grid`` selects the axis that gets grid lines."""
    axes.spines[["top", "right"]].set_visible(False)
    axes.spines[["left", "bottom"]].set_color(FAINT)
    axes.tick_params(colors=INK, labelsize=8, length=3)
    axes.grid(axis=grid, color=FAINT, linewidth=0.6)
    axes.set_axisbelow(True)


def _scale(axis: Any, unit: Unit) -> None:
    from matplotlib.ticker import LogLocator, MaxNLocator, NullFormatter

    is_log, (low, high) = axis.get_scale() == "log", axis.get_view_interval()
    steps = (1, 2, 5) if is_log and high < FAR * low else (1,)
    axis.set_major_locator(LogLocator(subs=steps, numticks=7) if is_log else MaxNLocator(5))
    axis.set_minor_formatter(NullFormatter())
    axis.set_major_formatter(lambda value, _: unit.show(value) if value else "0")


def _legend(axes: Axes) -> None:
    """Place the legend above the axes, where it covers no data and adds no width."""
    axes.legend(
        frameon=False, fontsize=8, loc="lower right", bbox_to_anchor=(1.02, 0.98), ncols=LEGEND_COLUMNS, columnspacing=1
    )


# --- throughput over time ---------------------------------------------------------------------------------------------


def draw_rates(axes: Axes, rates: Sequence[tuple[float, float]], label: str) -> None:
    """Draw (time, throughput) points as a step plot."""
    times, heights = zip(*rates, strict=True)
    axes.fill_between(times, heights, step="post", color=THROUGHPUT, alpha=0.15, linewidth=0)
    axes.step(times, heights, where="post", color=THROUGHPUT, linewidth=1.4)
    axes.set_ylim(0, max(heights) * 1.08 or 1)
    axes.set_ylabel(label, color=INK)
    axes.yaxis.set_major_formatter(lambda rate, _: f"{rate:,.0f}" if rate >= 10 or rate == int(rate) else f"{rate:g}")


def draw_timeline(
    rates: Sequence[tuple[float, float]], events: Sequence[tuple[float, str]], title: str, clock: str
) -> bytes:
    """Return a PNG of (time, ops/s) points, with a vertical line for each event."""
    drawing = new_drawing(10.0, 4.2, title)
    axes: Axes = drawing.subplots()
    clean(axes)
    draw_rates(axes, rates, "Throughput (ops/s)")
    for (time, event), colour in zip(events, cycle(EVENT_COLOURS), strict=False):
        axes.axvline(time, color=colour, linewidth=1, linestyle=(0, (4, 2)), label=f"{event}, {time:.2f} s")
    axes.set_xlabel(clock, color=INK)
    if events:
        _legend(axes)
    return png(drawing)


# --- section results --------------------------------------------------------------------------------------------------


def draw(results: Results) -> bytes | None:
    """Return a PNG with one bar panel per unit, or a line plot over ``x``. Return None if there is no data."""
    if results.x:
        return _lines(results, results.x)
    panels = [(unit, rows, columns) for unit in DRAWN if (found := _of(results, unit)) for rows, columns in [found]]
    if not panels:
        return None
    heights = [1 + sum(max(1, len(columns) * 0.55) for _ in rows) for _, rows, columns in panels]
    drawing = new_drawing(WIDTH, 0.3 + 0.45 * len(panels) + ROW_HEIGHT * sum(heights))
    every = drawing.subplots(len(panels), 1, squeeze=False, height_ratios=heights)
    for (axes,), panel in zip(every, panels, strict=True):
        _bars(axes, *panel)
    return png(drawing)


def _of(results: Results, unit: Unit) -> tuple[list[tuple[str, Row]], list[str]] | None:
    """Return the rows (labeled with their headings) and the columns that have metrics in ``unit``."""
    heading, rows, columns = "", [], dict[str, None]()
    for row in results.rows:
        if not row.name.startswith(" "):
            heading = row.name.partition(" (")[0]
        cells = [column for column, cell in row.cells.items() if isinstance(cell, Figure) and cell.unit is unit]
        cells = [column for column in cells if column not in ("p95", "min", "max")] or cells
        if cells:
            rows.append((f"{heading}: {row.name.strip()}" if row.name.startswith(" ") else row.name, row))
            columns.update(dict.fromkeys(cells))
    return (rows, [*columns]) if rows else None


def _bars(axes: Axes, unit: Unit, rows: Sequence[tuple[str, Row]], columns: Sequence[str]) -> None:
    width, seen = 0.84 / len(columns), list[float]()
    for number, (column, colour) in enumerate(zip(columns, COLOURS, strict=False)):
        found = [(at, row.cells.get(column)) for at, (_, row) in enumerate(rows)]
        shown = {
            at: cell.value for at, cell in found if isinstance(cell, Figure) and cell.unit is unit and cell.value > 0
        }
        if shown:
            seen += shown.values()
            ats = [at + (number - (len(columns) - 1) / 2) * width for at in shown]
            bars = axes.barh(ats, [*shown.values()], width * 0.9, color=colour, label=column)
            axes.bar_label(bars, [*map(unit.show, shown.values())], fontsize=7, color=INK, padding=2)
    if not seen:
        return
    if max(seen) > FAR * min(seen):
        axes.set_xscale("log")
        axes.set_xlim(min(seen) / 2, max(seen) * 6)
    else:
        axes.set_xlim(0, max(seen) * 1.25)
    labels = [textwrap.fill(name, LETTERS, break_long_words=False, break_on_hyphens=False) for name, _ in rows]
    axes.set_yticks(range(len(rows)), labels)
    axes.invert_yaxis()
    _scale(axes.xaxis, unit)
    clean(axes, grid="x")
    legend_rows = math.ceil(len(columns) / LEGEND_COLUMNS) if len(columns) > 1 else 0
    axes.set_title(DRAWN[unit], loc="left", fontsize=9, color=INK, pad=6 + 14 * legend_rows)  # above the legend
    if len(columns) > 1:
        _legend(axes)


def _lines(results: Results, x: str) -> bytes:
    """Plot p50 and p99 against column ``x``."""
    drawing = new_drawing(WIDTH, 3.8)
    axes: Axes = drawing.subplots()
    for column, colour in (("p50", THROUGHPUT), ("p99", LATENCY)):
        pairs = [(row.cells.get(x), row.cells.get(column)) for row in results.rows]
        points = sorted((a.value, b.value) for a, b in pairs if isinstance(a, Figure) and isinstance(b, Figure))
        axes.plot(*zip(*points, strict=True), color=colour, marker="o", markersize=3, label=column)
    axes.set_yscale("log")
    clean(axes)
    _scale(axes.yaxis, Unit.SECONDS)
    axes.xaxis.set_major_formatter(lambda rate, _: f"{rate:,.0f}")
    axes.set_ylabel(DRAWN[Unit.SECONDS], color=INK)
    axes.set_xlabel("Achieved throughput (ops/s)", color=INK)
    _legend(axes)
    return png(drawing)


# --- latency breakdown ------------------------------------------------------------------------------------------------


def draw_steps(anatomy: Results) -> bytes:
    """Return a PNG of the leader and follower spans of sequential puts, next to untraced and etcd totals."""
    drawing = new_drawing(10, 5.2, "Put latency breakdown")
    for axes, percentile in zip(drawing.subplots(2, 1), ("p50", "p99"), strict=True):
        found: dict[str, float] = {}
        for row in anatomy.rows:  # the rows for sequential puts come first
            if isinstance(cell := row.cells.get(percentile), Figure):
                found.setdefault(row.name.strip(), cell.value)
        leader = {step: found[step] for step in STEPS}
        lanes: dict[str, Mapping[str, float]] = {f"traced, {format_duration(found['total'])}": leader}
        follower = {step: found[name] for step in OF_FOLLOWER if (name := f"follower, in parallel: {step}") in found}
        begins = [0.0]
        if follower:  # the follower's lane ends when the leader starts to apply the entry
            lanes["follower, in parallel"] = follower
            before = [step for step in STEPS if step not in ("apply", "answer")]
            begins.append(max(0.0, sum(leader[step] for step in before) - sum(follower.values())))
        for who, name in (("untraced", "rayraft, untraced"), ("etcd", "etcd, sequential")):
            if name in found:
                lanes[f"{who}, {format_duration(found[name])}"] = {"": found[name]}
                begins.append(0.0)
        for lane, (begin, steps) in enumerate(zip(begins, lanes.values(), strict=True)):
            for name, seconds in steps.items():
                colour, label = STEP_COLOURS.get(name, FAINT), name if lane == 0 else ""
                axes.barh(lane, seconds, 0.62, begin, color=colour, alpha=0.6, edgecolor="white", label=label)
                if seconds > WRITTEN_FROM * found["total"]:
                    axes.text(begin + seconds / 2, lane, name, ha="center", va="center", fontsize=8, color=INK)
                begin += seconds
        axes.set_yticks(range(len(lanes)), [*lanes])
        axes.invert_yaxis()
        axes.set_title(f"{percentile} latency: lower is better", loc="left", fontsize=10, color=INK)
        clean(axes, grid="x")
        _scale(axes.xaxis, Unit.SECONDS)
    drawing.legend(*axes.get_legend_handles_labels(), loc="outside lower center", ncols=len(STEPS), fontsize=8)
    return png(drawing)
