"""Plot throughput and latency against the number of nodes."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from rayraft.bench.report.metrics import LOWER_BOUND_MARK, Unit
from rayraft.bench.report.overview import Size
from rayraft.lab.plot_style import (
    LATENCY_COLOR,
    TEXT_COLOR,
    THROUGHPUT_COLOR,
    figure_to_png,
    format_axis,
    new_figure,
    style_axes,
)

if TYPE_CHECKING:
    from matplotlib.axes import Axes

WIDTH: Final = 4.2  # inches
HEIGHT: Final = 4.6
HEADROOM: Final = 1.25  # above the highest point, for its label


def draw_sizes(sizes: Sequence[Size]) -> bytes:
    """Return a PNG with the peak throughput above one caller's latency. Both axes start at zero."""
    drawing = new_figure(WIDTH, HEIGHT)
    throughput, latency = drawing.subplots(2, 1, sharex=True)
    peak_style = "o" if any(size["is_lower_bound"] for size in sizes) else "o-"  # a line would suggest a trend
    _draw_line(throughput, sizes, "peak", Unit.PER_SECOND, peak_style, THROUGHPUT_COLOR, 6)
    _draw_line(latency, sizes, "p99", Unit.SECONDS, "^:", TEXT_COLOR, 6)
    _draw_line(latency, sizes, "p50", Unit.SECONDS, "o-", LATENCY_COLOR, -13)
    _finish_panel(throughput, "Peak throughput: higher is better", Unit.PER_SECOND)
    _finish_panel(latency, "Latency of one put: lower is better", Unit.SECONDS)
    counts = [size["nodes"] for size in sizes]
    latency.set_xticks(counts)
    latency.tick_params(axis="x", length=0, pad=16)  # leaves room for the label of a p50 near zero
    latency.set_xlim(min(counts) - 0.7, max(counts) + 0.7)
    latency.set_xlabel("Number of nodes", color=TEXT_COLOR)
    if latency.lines:
        latency.legend(frameon=False, fontsize=8, loc="best", ncols=2)
    return figure_to_png(drawing)


def _draw_line(axes: Axes, sizes: Sequence[Size], key: str, unit: Unit, style: str, color: str, offset: int) -> None:
    """Draw one figure of each size, with its value ``offset`` points above."""
    shown = [size for size in sizes if size[key]]
    if not shown:
        return
    counts = [size["nodes"] for size in shown]
    axes.plot(counts, [size[key] for size in shown], style, color=color, markersize=4, label=key)
    for size in shown:
        mark = f"{LOWER_BOUND_MARK} " * (key == "peak" and size["is_lower_bound"])
        axes.annotate(
            mark + unit.display(size[key]),
            (size["nodes"], size[key]),
            xytext=(0, offset),
            textcoords="offset points",
            ha="center",
            fontsize=8,
            color=color,
        )


def _finish_panel(axes: Axes, title: str, unit: Unit) -> None:
    axes.set_title(title, loc="left", fontsize=10, color=TEXT_COLOR)
    axes.set_ylim(0, axes.get_ylim()[1] * HEADROOM)
    format_axis(axes.yaxis, unit.display)
    style_axes(axes)
