"""Show the progress of a long operation on standard error."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rayraft.cli.common import stderr_console
from rayraft.util.console import plain


@contextmanager
def progress_line(prefix: str = "") -> Iterator[Callable[[str], None]]:
    """Yield a function that updates a single line on a terminal, and otherwise prints one line per update."""
    if not stderr_console.is_terminal:
        yield lambda text: stderr_console.print(plain(prefix + text))
        return
    with stderr_console.status("") as status:
        yield lambda text: status.update(plain(prefix + text))
