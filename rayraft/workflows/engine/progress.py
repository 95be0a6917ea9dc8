"""Tells the coordinator what an executing run is doing and waiting for, so that an operator can see it."""

import time
from typing import TYPE_CHECKING, Any, Final

from rayraft.client.results import unlogged
from rayraft.machine.coordination.runs import TIME_FORMAT
from rayraft.util.locks import new_lock
from rayraft.util.uptime import uptime

if TYPE_CHECKING:
    from rayraft.client.results import Result
    from rayraft.workflows.engine.execution import RunExecution

MAX_LISTED: Final = 10  # steps, and waits of each kind
MAX_ATTEMPTS_PER_REPORT: Final = 2000


class ProgressReporter:
    """Reports the progress of one execution whenever it differs from the previous report. Thread-safe."""

    def __init__(self) -> None:
        self._lock = new_lock()  # keeps the reports in order
        self._reported: tuple[list[str], list[str]] | None = [], []
        self._reported_attempts: dict[str, Any] = {}
        self._previous_waits: set[str] = set()

    def report(self, run: RunExecution, long_step_seconds: float) -> Result | None:
        """Send the long-running steps, the new attempts and the waits that outlasted the previous call, if changed."""
        with self._lock:
            steps = [call for call, since in [*run.steps.running.values()] if uptime() - since >= long_step_seconds]
            doing = steps[:MAX_LISTED]
            current = _describe_waits(run)
            attempts = self._new_attempts(run)
            waits = [each for each in current if each in self._previous_waits]
            self._previous_waits = {*current}
            if run.is_over or (not attempts and (doing, waits) == self._reported):
                return None
            self._reported = doing, waits
            self._reported_attempts |= attempts
            reply: Result = run.coordinator.note_progress.remote(run.ticket, doing, attempts, waits)
            return unlogged(reply)

    def resend(self) -> None:
        """Make the next report complete, because the previous one may be lost."""
        with self._lock:
            self._reported, self._reported_attempts = None, dict.fromkeys(self._reported_attempts)

    def _new_attempts(self, run: RunExecution) -> dict[str, Any]:
        """Return the unreported attempts. A step that failed once and is not retried needs no report."""
        changed = [
            (key, [*each])
            for key, each in run.steps.attempts.copy().items()
            if (each.attempt > 1 or each.next_retry is not None or key in self._reported_attempts)
            and self._reported_attempts.get(key) != [*each]
        ]
        return dict(changed[-MAX_ATTEMPTS_PER_REPORT:])


def _describe_waits(run: RunExecution) -> list[str]:
    """Describe the retries, timers and runs that a run waits for. The coordinator knows if it waits for a message."""
    retries = sorted(
        (each.next_retry, f"attempt {each.attempt + 1} of {each.call}")
        for each in run.steps.attempts.copy().values()
        if each.next_retry is not None
    )
    pauses = run.suspender.waits.copy()
    deadlines = {
        key: each.until for key, each in pauses.items() if each.until is not None and key not in run.steps.attempts
    }
    timers = sorted((run.suspender.timer_deadlines | deadlines).values())
    awaited = {key: name for key, name in run.children.awaited.copy().items() if key not in run.history.entries}
    names = [name for key, name in awaited.items() if key in run.recorder.operations]
    if not (names or retries or timers or pauses or run.steps.running):
        names = [*awaited.values()][-1:]  # a child that executes in the workflow's thread has no operation
    return [
        *_abbreviate([what + _format_time(at) for at, what in retries[:MAX_LISTED]], len(retries), "retries"),
        *_abbreviate([f"a timer{_format_time(at)}" for at in timers[:MAX_LISTED]], len(timers), "timers"),
        *_abbreviate([f"run {name!r}" for name in names[:MAX_LISTED]], len(names), "runs"),
    ]


def _abbreviate(listed: list[str], total: int, noun: str) -> list[str]:
    return [*dict.fromkeys(listed), *([f"more {noun}"] if total > len(listed) else [])]


def _format_time(at: float) -> str:
    return time.strftime(TIME_FORMAT, time.gmtime(min(at, 1e11)))  # a timeout may be infinite
