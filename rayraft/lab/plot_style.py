"""The colors, figures and axes that all plots share."""

import io
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, Literal

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure as Drawing

TEXT_COLOR: Final = "#24292f"
GRID_COLOR: Final = "#d0d7de"
THROUGHPUT_COLOR: Final = "#0969da"
LATENCY_COLOR: Final = "#8250df"
EVENT_COLORS: Final = ("#cf222e", "#1a7f37", "#9a6700", "#bf3989", "#57606a")
COLORS: Final = (THROUGHPUT_COLOR, LATENCY_COLOR, *EVENT_COLORS)
TITLE_STYLE: Final[dict[str, Any]] = {
    "x": 0.01,
    "ha": "left",
    "fontsize": 12,
    "fontweight": "bold",
    "color": TEXT_COLOR,
}
MIN_RATIO_FOR_LOG_SCALE: Final = 30  # use a log scale when the largest value exceeds the smallest by this factor


def new_figure(width: float, height: float, title: str = "") -> Drawing:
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
        drawing.suptitle(title, **TITLE_STYLE)
    return drawing


def figure_to_png(drawing: Drawing) -> bytes:
    file = io.BytesIO()
    drawing.savefig(file, format="png", dpi=120)
    return file.getvalue()


def style_axes(axes: Axes, grid: Literal["x", "y"] = "y") -> None:
    """Apply the minimal axis style. ``grid`` selects the axis that gets grid lines."""
    axes.spines[["top", "right"]].set_visible(False)
    axes.spines[["left", "bottom"]].set_color(GRID_COLOR)
    axes.tick_params(colors=TEXT_COLOR, labelsize=8, length=3)
    axes.grid(axis=grid, color=GRID_COLOR, linewidth=0.6)
    axes.set_axisbelow(True)


def format_axis(axis: Any, display: Callable[[float], str]) -> None:
    """Give an axis a few ticks that suit its scale, labeled by ``display``."""
    from matplotlib.ticker import LogLocator, MaxNLocator, NullFormatter

    is_log, (low, high) = axis.get_scale() == "log", axis.get_view_interval()
    steps = (1, 2, 5) if is_log and high < MIN_RATIO_FOR_LOG_SCALE * low else (1,)
    axis.set_major_locator(LogLocator(subs=steps, numticks=7) if is_log else MaxNLocator(5))
    axis.set_minor_formatter(NullFormatter())
    axis.set_major_formatter(lambda value, _: display(value) if value else "0")


def draw_throughput(axes: Axes, rates: Sequence[tuple[float, float]], label: str) -> None:
    """Draw (time, throughput) points as a step plot."""
    times, heights = zip(*rates, strict=True)
    axes.fill_between(times, heights, step="post", color=THROUGHPUT_COLOR, alpha=0.15, linewidth=0)
    axes.step(times, heights, where="post", color=THROUGHPUT_COLOR, linewidth=1.4)
    axes.set_ylim(0, max(heights) * 1.08 or 1)
    axes.set_ylabel(label, color=TEXT_COLOR)
    axes.yaxis.set_major_formatter(lambda rate, _: f"{rate:,.0f}" if rate >= 10 or rate == int(rate) else f"{rate:g}")
