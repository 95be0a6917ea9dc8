"""Plot throughput and latency against the number of nodes."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from rayraft.bench.report.metrics import Series, Unit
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

type Curve = Mapping[int, Series]  # by number of nodes
WIDTH: Final = 4.2  # inches
HEIGHT: Final = 4.6
HEADROOM: Final = 1.25  # above the highest point, for its label


def draw_sizes(counts: Sequence[int], figures: Mapping[str, Series]) -> bytes:
    """Return a PNG with the peak throughput above one caller's latency. Both axes start at zero."""
    drawing = new_figure(WIDTH, HEIGHT)
    throughput, latency = drawing.subplots(2, 1, sharex=True)
    peak, p99, p50 = (
        {nodes: series for nodes in counts if (series := figures.get(f"curve.sizes.{nodes}.{key}"))}
        for key in ("peak", "p99", "p50")
    )
    peak_style = "o" if any(one.is_lower_bound for one in peak.values()) else "o-"  # a line would suggest a trend
    _draw_line(throughput, peak, "peak", peak_style, THROUGHPUT_COLOR, 6)
    _draw_line(latency, p99, "p99", "^:", TEXT_COLOR, 6)
    _draw_line(latency, p50, "median", "o-", LATENCY_COLOR, -13)
    _finish_panel(throughput, "Peak throughput: higher is better", Unit.PER_SECOND)
    _finish_panel(latency, "Latency of one put: lower is better", Unit.SECONDS)
    latency.set_xticks(counts)
    latency.tick_params(axis="x", length=0, pad=16)  # leaves room for the label of a p50 near zero
    latency.set_xlim(min(counts) - 0.7, max(counts) + 0.7)
    latency.set_xlabel("Number of nodes", color=TEXT_COLOR)
    if latency.lines:
        latency.legend(frameon=False, fontsize=8, loc="best", ncols=2)
    return figure_to_png(drawing)


def _draw_line(axes: Axes, curve: Curve, label: str, style: str, color: str, offset: int) -> None:
    """Draw one figure of each size, with its value ``offset`` points above."""
    if not curve:
        return
    axes.plot([*curve], [series.median for series in curve.values()], style, color=color, markersize=4, label=label)
    for nodes, series in curve.items():
        axes.annotate(
            series.formatted_median,
            (nodes, series.median),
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
