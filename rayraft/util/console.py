"""Console output for the CLI and benchmarks: tables, and numbers formatted with units."""

import math
import re
import sys
import textwrap
from collections.abc import Iterable
from typing import Any, Final

from rich.box import SIMPLE_HEAD
from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.table import Table
from rich.text import Text

from rayraft.util.text import printable_lines

NON_TERMINAL_WIDTH = 120  # columns when stdout is not a terminal
TABLE_HEADER_WIDTH: Final = 9  # for numeric columns


class TextConsole(Console):
    """A console that never turns ``:100:`` into an emoji, and sends no control sequences but its own."""

    def __init__(self, **options: Any) -> None:
        super().__init__(emoji=False, **options)

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        for segment in super().render(renderable, options):
            yield segment if segment.control else Segment(printable_lines(segment.text), segment.style)


def plain(text: str, style: str = "") -> Text:
    """Return ``text`` in a form that Rich shows as it is, without interpreting markup."""
    return Text(printable_lines(text), style)


def make_console() -> Console:
    """Return a console on stdout. If stdout is not a terminal, the console is wide enough for every table."""
    return TextConsole(file=sys.stdout, width=None if sys.stdout.isatty() else NON_TERMINAL_WIDTH)


def make_table(title: str, *columns: str) -> Table:
    """Return an empty table with a text column followed by numeric columns."""
    result = Table(title=title, title_justify="left", title_style="bold", box=SIMPLE_HEAD, pad_edge=False)
    result.collapse_padding = True
    result.caption_justify, result.caption_style = "left", "dim"
    for position, column in enumerate(columns):
        # Wrapped headers let most tables fit 80 columns. Numbers fold, because a truncated number would be wrong.
        header = (
            "\n".join(textwrap.wrap(column, TABLE_HEADER_WIDTH, break_long_words=False, break_on_hyphens=False))
            if position
            else column
        )
        result.add_column(header, justify="right" if position else "left", overflow="fold")
    return result


def wrap_name(name: str, width: int) -> str:
    """Wrap a dotted name to ``width`` columns, breaking only after a dot. Show it in a ``no_wrap`` column."""
    lines = [""]
    for part in re.split(r"(?<=\.)", name):
        if lines[-1] and len(lines[-1]) + len(part) > width:
            lines.append("  ")
        lines[-1] += part
    return "\n".join(lines)


def format_rate(per_second: float) -> str:
    """Format a rate, such as ``74,000/s``. Rates below 100 get one decimal place."""
    if math.isnan(per_second):
        return "-"
    return f"{per_second:,.0f}/s" if per_second >= 100 else f"{per_second:.1f}/s"


def format_duration(seconds: float) -> str:
    """Format a duration with three significant digits: ``140 µs``, ``2.85 ms``, ``1.50 s``, ``2 min 05 s``."""
    if math.isnan(seconds):
        return "-"
    if seconds >= 59.95:
        minutes, rest = divmod(round(seconds), 60)
        return f"{minutes} min {rest:02d} s"
    for unit, scale in (("s", 1.0), ("ms", 1e3)):
        if seconds * scale >= 0.9995:
            return f"{_format_three_significant_digits(seconds * scale)} {unit}"
    return f"{_format_three_significant_digits(seconds * 1e6)} µs"


def format_size(size: float) -> str:
    """Format a number of bytes: ``512 B``, ``1.50 KiB``, ``64.0 MiB``."""
    if size < 1023.5:
        return f"{size:.0f} B"
    for unit in ("KiB", "MiB", "GiB"):
        size /= 1024
        if size < 1023.5:
            return f"{_format_three_significant_digits(size)} {unit}"
    return f"{_format_three_significant_digits(size / 1024)} TiB"


def _format_three_significant_digits(value: float) -> str:
    """Format a number with three significant digits and no exponent. Numbers above 999 keep all their digits."""
    for digits, limit in ((2, 9.995), (1, 99.95)):
        if value < limit:
            return f"{value:.{digits}f}"
    return f"{value:.0f}"
