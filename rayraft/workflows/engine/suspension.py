"""Suspends a run that only waits, so that it occupies no process."""

import time
from typing import TYPE_CHECKING, Final, NamedTuple

from rayraft.client.waiting import WaitGenerator
from rayraft.coordination.workflow_scope import StopExecution
from rayraft.workflows.engine.backend import CLOCK_CHECK_SECONDS
from rayraft.workflows.engine.failures import DEADLINE_SUFFIX
from rayraft.workflows.engine.history import HistoryEntry

if TYPE_CHECKING:
    from rayraft.workflows.engine.execution import RunExecution

SUSPEND_AFTER_SECONDS = 1.0  # how long a run waits in its thread before it is suspended
REPLAY_STEPS_PER_SECOND: Final = 100  # A long history extends that wait, because all of it is replayed on resumption.


class Suspension(NamedTuple):
    """A wait that needs no process: for a wall-clock time, a message, another run, a lock or a job."""

    until: float | None
    awaits_message: bool = False
    runs: tuple[str, ...] = ()
    requests: tuple[str, ...] = ()  # for locks and jobs, by history key


class Suspender:
    """The waits of one execution that can continue without its process."""

    def __init__(self, run: RunExecution) -> None:
        self._run = run
        self.waits: dict[str, Suspension] = {}
        self.timer_deadlines: dict[str, float] = {}  # wall-clock deadlines of timers and timeouts
        self._progress: tuple[int, float] | None = None  # once it awaits runs: the latest entry, and when it was seen

    def await_run(self, key: str, name: str) -> None:
        self._progress = self._progress or (0, 0.0)
        self.waits[key] = Suspension(None, runs=(name,))

    def time_to_suspend(self, idle_since: float) -> float:
        """Return the seconds until a workflow idle since ``idle_since`` may be suspended or should check again."""
        is_deadlocked = bool(self._run.holdings.deadlocked_lock())  # then `suspend` halts the run, in any process
        if not (self._run.host.is_worker or is_deadlocked) or not self.waits:
            return CLOCK_CHECK_SECONDS
        history = self._run.history
        grace_period = SUSPEND_AFTER_SECONDS + len(history.entries) / REPLAY_STEPS_PER_SECOND
        if self._progress is not None:  # checked first, because the rest takes time proportional to the waits
            if self._progress[0] != history.last_seq:
                self._progress = history.last_seq, time.monotonic()
            if (left := self._progress[1] + grace_period - time.monotonic()) > 0:
                return left
        pause = self._next_suspension()
        is_busy = (
            self._run.branches.in_executors
            or self._run.branches.busy_threads()
            or any(thread.is_alive() for thread in [*self._run.branches.user_threads])
            or not self._run.history.is_settled
            or (self._run.holdings.needs_process and not is_deadlocked)
            or (pause.awaits_message and self._run.inbox.holds_unread)  # it would be resumed at once
            or len(self._run.recorder.operations) > len(self.waits)  # spares the next comparison
            or {*self._run.recorder.operations} - {*self.waits}
        )
        ends_soon = pause.until is not None and pause.until - self._run.backend.now() <= grace_period
        if is_busy or ends_soon:
            return max(grace_period, 0.01)
        return idle_since + grace_period - time.monotonic() if pause.awaits_message or pause.requests else 0.0

    def _next_suspension(self) -> Suspension:
        pauses = [*self.waits.values()]
        times = [*self.timer_deadlines.values(), *(each.until for each in pauses if each.until is not None)]
        runs = tuple(dict.fromkeys(name for each in pauses for name in each.runs))
        requests = tuple(key for each in pauses for key in each.requests)
        return Suspension(min(times, default=None), any(each.awaits_message for each in pauses), runs, requests)

    def suspend(self) -> StopExecution:
        """Return the exception that suspends the run, freeing its process until its next pause ends."""
        if place := self._run.holdings.deadlocked_lock():
            return self._run.holdings.halt_on_deadlock(place)
        pause, deadlines, last_seq = self._next_suspension(), {**self.timer_deadlines}, self._run.history.last_seq
        knows_cancel = bool(self._run.cancellation.reason)
        markers = self._run.wait_markers()

        def then() -> WaitGenerator[None]:
            is_due = self._run.history.last_seq != last_seq or (
                pause.awaits_message and (yield from self._run.inbox.has_unread())
            )
            for key, due in deadlines.items():
                if key + DEADLINE_SUFFIX not in self._run.history.entries:
                    entry = HistoryEntry(key + DEADLINE_SUFFIX, "deadline", data=repr(due).encode())
                    yield from self._run.recorder.commit(self._run.history.assign_seq(entry), None)
            for marker in markers:
                yield from self._run.recorder.commit(self._run.history.assign_seq(marker), None)
            until = 0.0 if is_due else pause.until
            args = until, pause.awaits_message, self._run.backend.now(), knows_cancel, pause.runs, pause.requests
            yield from self._run.recorder.send(self._run.coordinator.pause_run, *args)

        return self._run.stop_execution(then())
