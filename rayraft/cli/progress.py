"""Show the progress of a long operation on standard error."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.markup import escape

from rayraft.cli.common import stderr_console


@contextmanager
def progress_line(prefix: str = "") -> Iterator[Callable[[str], None]]:
    """Yield a function that updates a single line on a terminal, and otherwise prints one line per update."""
    if not stderr_console.is_terminal:
        yield lambda text: stderr_console.print(escape(prefix + text))
        return
    with stderr_console.status("") as status:
        yield lambda text: status.update(escape(prefix + text))
