"""Progress display: a bar with throughput and remaining time on a terminal, periodic lines elsewhere."""

import contextlib
import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, TypeVar

from rich.console import Console, RenderableType
from rich.progress import BarColumn, Progress, SpinnerColumn, TextColumn, TimeRemainingColumn
from rich.progress_bar import ProgressBar
from rich.table import Table

from rayraft.bench.report.results import Results
from rayraft.util.console import format_rate

T = TypeVar("T")
LINE_INTERVAL_SECONDS: Final = 5.0
BAR_INTERVAL_SECONDS: Final = 0.1
RATE_WINDOW_SECONDS: Final = 1.0  # window for the current throughput
MIN_FRACTION_FOR_ESTIMATE: Final = 0.1  # before that, startup dominates the elapsed time

type ProgressCallback = Callable[[float, str], None]  # receives the progress and the formatted throughput


class Phase:
    """A long-running task whose progress is displayed every ``every`` seconds."""

    def __init__(self, show: ProgressCallback, every: float) -> None:
        self._progress_callback, self._interval, self._next_update = show, every, time.monotonic() + every
        self._progress_samples: deque[tuple[float, float]] = deque([(time.monotonic(), 0)])
        self._last_count = 0.0

    def advance(self, done: float, operations: float | None = None) -> None:
        """Set the progress to ``done``. The throughput shown counts ``operations``, which defaults to ``done``."""
        now, count = time.monotonic(), done if operations is None else operations
        if count < self._last_count:  # the phase has begun another load, as after a warm-up
            self._progress_samples = deque([(now, count)])
        self._last_count = count
        if now < self._next_update:
            return
        self._next_update = now + self._interval
        while len(self._progress_samples) > 1 and self._progress_samples[0][0] < now - RATE_WINDOW_SECONDS:
            self._progress_samples.popleft()
        then, before = self._progress_samples[0]
        self._progress_samples.append((now, count))
        rate = format_rate((count - before) / (now - then)) if count and now > then else ""
        self._progress_callback(done, rate.replace("/s", " ops/s"))


class Countdown:
    """Estimates the time left in a series of similar steps: from ``expected`` at first, then from the finished ones."""

    def __init__(self, steps: int, expected: float) -> None:
        self._steps = steps
        self._finished = 0
        self._seconds_per_step = expected
        self._began = self._step_began = time.monotonic()

    def finish_step(self) -> None:
        self._finished += 1
        self._step_began = time.monotonic()
        self._seconds_per_step = (self._step_began - self._began) / self._finished

    @property
    def seconds_left(self) -> float:
        later = self._steps - self._finished - 1
        current = max(0.0, self._seconds_per_step - (time.monotonic() - self._step_began))
        return max(1.0, current + later * self._seconds_per_step)

    @property
    def fraction_done(self) -> float:
        elapsed = time.monotonic() - self._began
        return elapsed / (elapsed + self.seconds_left)

    def __str__(self) -> str:
        minutes, seconds = divmod(math.ceil(self.seconds_left), 60)
        return f"about {minutes} min {seconds:02d} s left" if minutes else f"about {seconds} s left"


class _ProgressWithOverview(Progress):
    """A phase's bar, below whatever ``overview`` yields at each refresh."""

    def __init__(self, overview: Callable[[], Iterable[RenderableType]], *columns: Any, **options: Any) -> None:
        self._overview = overview  # the base class already renders in its constructor
        super().__init__(*columns, **options)

    def get_renderables(self) -> Iterable[RenderableType]:
        yield from self._overview()
        yield from super().get_renderables()


class ProgressDisplay:
    """Displays a sequence of phases on a console."""

    def __init__(self, console: Console) -> None:
        self.console = console
        self.finished_so_far: Results | None = None  # what the report keeps if the current section ends early
        self.current_countdown: Countdown | None = None
        self.current_preview: Table | None = None
        self.on_keep: Callable[[Results], None] = lambda results: None

    def keep(self, results: Results) -> None:
        """Record what the current section has finished."""
        self.finished_so_far = results
        self.on_keep(results)

    @contextlib.contextmanager
    def countdown(self, steps: int, expected_seconds_per_step: float) -> Iterator[Countdown]:
        """Show the time left in the whole block beside each of its phases."""
        self.current_countdown = Countdown(steps, expected_seconds_per_step)
        try:
            yield self.current_countdown
        finally:
            self.current_countdown = None
            self.current_preview = None

    def preview(self, table: Table) -> None:
        """Show the results so far, in a `countdown`. On a terminal, they replace the previous ones."""
        self.current_preview = table
        if not self.console.is_terminal:
            self.console.print(table)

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
            time_left = f" ({self.current_countdown})" if self.current_countdown else ""
            self.print_line(f"{title} …{time_left}")
            yield Phase(self._progress_line_printer(total), LINE_INTERVAL_SECONDS)
            return
        rate = TextColumn("{task.fields[rate]}", justify="right")
        columns = (SpinnerColumn(), TextColumn("{task.description}"), BarColumn(30), rate, TimeRemainingColumn())
        # `bench_session` has already redirected stdout.
        quiet = {"transient": True, "redirect_stdout": False, "redirect_stderr": False}
        with _ProgressWithOverview(self._overview, *columns, console=self.console, **quiet) as progress:
            task = progress.add_task(title, total=total, rate="")
            yield Phase(lambda done, rate: progress.update(task, completed=done, rate=rate), BAR_INTERVAL_SECONDS)

    def _overview(self) -> Iterator[RenderableType]:
        if self.current_preview is not None:
            yield self.current_preview
        if countdown := self.current_countdown:
            line = Table.grid(padding=(0, 1))
            line.add_row(ProgressBar(1.0, countdown.fraction_done, width=40), str(countdown))
            yield line

    def _progress_line_printer(self, total: float | None) -> ProgressCallback:
        begin = time.monotonic()

        def show(done: float, rate: str) -> None:
            fraction = min(done / total, 1) if total else 0
            cells = [f"{fraction:4.0%}" if total else "", rate]
            if fraction >= MIN_FRACTION_FOR_ESTIMATE:
                cells.append(f"{(time.monotonic() - begin) * (1 / fraction - 1):.0f} s left")
            self.print_line("".join(f"  {cell}" for cell in cells if cell))

        return show
