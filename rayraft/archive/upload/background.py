"""Run the writer's slow requests beside its records, so that they delay neither the log nor the lease."""

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, NamedTuple

from rayraft.errors import ArchiveError
from rayraft.util.backoff import Backoff

# Starts a task, which never raises. The writer's next step should follow soon after the task ends.
type RunInBackground = Callable[[Callable[[], None]], None]


def run_inline(task: Callable[[], None]) -> None:
    task()


class RunningTask(NamedTuple):
    outcome: Future[Any]
    on_success: Callable[[Any], None]


class BackgroundLane:
    """Runs one task at a time, and backs off after a failure. Only the task itself runs on another thread.

    A task may outlive its writer's claim, so it must be as harmless as a request that arrives late.
    """

    def __init__(
        self, run: RunInBackground, clock: Callable[[], float], min_backoff: float, max_backoff: float
    ) -> None:
        self._run, self._clock, self._backoff = run, clock, Backoff(min_backoff, max_backoff)
        self._running: RunningTask | None = None
        self.error = ""  # why the last task failed

    @property
    def is_ready(self) -> bool:
        return self._running is None and self._clock() >= self._backoff.retry_at

    def start[T](self, task: Callable[[], T], on_success: Callable[[T], None]) -> None:
        assert self._running is None
        outcome: Future[T] = Future()
        self._running = RunningTask(outcome, on_success)

        def run() -> None:
            try:
                outcome.set_result(task())
            except Exception as error:
                outcome.set_exception(error)

        self._run(run)

    def collect(self) -> ArchiveError | None:
        """If the task has ended, call its ``on_success`` or return its error. Other exceptions are raised."""
        if self._running is None or not self._running.outcome.done():
            return None
        (outcome, on_success), self._running = self._running, None
        try:
            result = outcome.result()
        except ArchiveError as error:
            self._backoff.postpone(self._clock())
            self.error = str(error)
            return error
        self.error = ""
        on_success(result)
        return None

    def reset_backoff(self) -> None:
        """Call this once a whole job has succeeded, because its first tasks may succeed at every attempt."""
        self._backoff.reset()
        self.error = ""
