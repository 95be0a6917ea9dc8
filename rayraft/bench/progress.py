"""Progress display: a bar with throughput and remaining time on a terminal, periodic lines elsewhere."""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final, TypeAlias, TypeVar

from rich.console import Console
from rich.progress import BarColumn, Progress, SpinnerColumn, TextColumn, TimeRemainingColumn

from rayraft.util.console import format_rate

T = TypeVar("T")
LINE_INTERVAL_SECONDS: Final = 5.0
BAR_INTERVAL_SECONDS: Final = 0.1
RATE_WINDOW_SECONDS: Final = 1.0  # window for the current throughput
MIN_FRACTION_FOR_ESTIMATE: Final = 0.1  # before that, startup dominates the elapsed time

ProgressCallback: TypeAlias = Callable[[float, str], None]  # receives the progress and the formatted throughput


class Phase:
    """A long-running task whose progress is displayed every ``every`` seconds."""

    def __init__(self, show: ProgressCallback, every: float) -> None:
        self._progress_callback, self._interval, self._next_update = show, every, time.monotonic() + every
        self._progress_samples: deque[tuple[float, float]] = deque([(time.monotonic(), 0)])

    def advance(self, done: float, operations: float | None = None) -> None:
        """Set the progress to ``done``. The throughput shown counts ``operations``, which defaults to ``done``."""
        now, count = time.monotonic(), done if operations is None else operations
        if now < self._next_update:
            return
        self._next_update = now + self._interval
        while len(self._progress_samples) > 1 and self._progress_samples[0][0] < now - RATE_WINDOW_SECONDS:
            self._progress_samples.popleft()
        then, before = self._progress_samples[0]
        self._progress_samples.append((now, count))
        rate = format_rate((count - before) / (now - then)) if count and now > then else ""
        self._progress_callback(done, rate.replace("/s", " ops/s"))


class ProgressDisplay:
    """Displays a sequence of phases on a console."""

    def __init__(self, console: Console) -> None:
        self.console = console

    def print_line(self, line: str) -> None:
        """Print a permanent line."""
        self.console.print(line, highlight=False)

    def track(self, title: str, items: Sequence[T]) -> Iterator[T]:
        """Yield the items, advancing a phase by one for each."""
        with self.phase(title, len(items)) as phase:
            for done, item in enumerate(items, 1):
                yield item
                phase.advance(done, operations=0)  # the rate of rounds is not a throughput

    @contextlib.contextmanager
    def enter_with_progress(self, title: str, context: contextlib.AbstractContextManager[T]) -> Iterator[T]:
        """Enter ``context``, displaying its setup as a phase."""
        with contextlib.ExitStack() as stack:
            with self.phase(title):
                entered = stack.enter_context(context)
            yield entered

    @contextlib.contextmanager
    def phase(self, title: str, total: float | None = None) -> Iterator[Phase]:
        if not self.console.is_terminal:
            self.print_line(f"{title} …")
            yield Phase(self._progress_line_printer(total), LINE_INTERVAL_SECONDS)
            return
        rate = TextColumn("{task.fields[rate]}", justify="right")
        columns = (SpinnerColumn(), TextColumn("{task.description}"), BarColumn(30), rate, TimeRemainingColumn())
        # `bench_session` has already redirected stdout.
        quiet = {"transient": True, "redirect_stdout": False, "redirect_stderr": False}
        with Progress(*columns, console=self.console, **quiet) as progress:  # type: ignore[arg-type]
            task = progress.add_task(title, total=total, rate="")
            yield Phase(lambda done, rate: progress.update(task, completed=done, rate=rate), BAR_INTERVAL_SECONDS)

    def _progress_line_printer(self, total: float | None) -> ProgressCallback:
        begin = time.monotonic()

        def show(done: float, rate: str) -> None:
            fraction = min(done / total, 1) if total else 0
            cells = [f"{fraction:4.0%}" if total else "", rate]
            if fraction >= MIN_FRACTION_FOR_ESTIMATE:
                cells.append(f"{(time.monotonic() - begin) * (1 / fraction - 1):.0f} s left")
            self.print_line("".join(f"  {cell}" for cell in cells if cell))

        return show
