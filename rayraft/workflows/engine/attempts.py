"""Retries a step. The count of its attempts and the end of its backoff survive crashes and suspensions."""

import asyncio
import json
import traceback
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from rayraft.client.waiting import SyncOrAsync, Waitable, WaitGenerator
from rayraft.coordination.workflow_scope import ThisStep
from rayraft.errors import BadCall, FlowStopped, NonRetryableError
from rayraft.machine.coordination.retries import LONGEST_REST, backoff
from rayraft.machine.coordination.runs import BACKOFF
from rayraft.util.uptime import uptime
from rayraft.workflows.engine.activity import StepAttempt
from rayraft.workflows.engine.execution import HistorySlot
from rayraft.workflows.engine.history import HistoryEntry
from rayraft.workflows.engine.suspension import Suspension
from rayraft.workflows.outcomes import Outcome

if TYPE_CHECKING:
    from rayraft.workflows.steps import StepFunction

MAX_STEP_CRASHES: Final = 3  # crashes of a remote step's process that are tolerated before the step fails
MAX_ERROR_TEXT: Final = 500  # characters in a `StepAttempt`


class AttemptCount(NamedTuple):
    """The data of a step's `BACKOFF` entry. It is stored as a JSON array."""

    attempt: int  # the latest that may have started
    failures: int = 0
    crashes: int = 0
    error_text: str = ""
    next_retry: float | None = None  # a wall-clock time, during a backoff


def stored_attempts(step: StepFunction[Any, Any], claim: HistorySlot) -> AttemptCount | None:
    """Return what earlier executions have counted. Arguments are ignored, or changing ones would retry forever."""
    entry = claim.branch.run.history.entries.get(BACKOFF + claim.key)
    return AttemptCount(*json.loads(entry.data)) if entry is not None and entry.call == step.name else None


class StepRetrier:
    """The attempts of one call to a step. Each retry is stored before it starts, and so is each backoff."""

    def __init__(self, step: StepFunction[Any, Any], claim: HistorySlot, may_suspend: Callable[[], bool]) -> None:
        self._step, self._claim, self._run = step, claim, claim.branch.run
        self._may_suspend = may_suspend
        self._stopped: asyncio.Future[Any] | None = None

    def run(self, attempt: Callable[[ThisStep], Waitable], may_start: Callable[[], Any]) -> WaitGenerator[Outcome]:
        """Attempt the step until it succeeds or may not be retried.

        In a cancelled run, each attempt and each backoff first waits for the result of ``may_start()``.
        """
        run, claim = self._run, self._claim
        stored = stored_attempts(self._step, claim) if run.history.loaded_size else None
        count = stored or AttemptCount(claim.attempt - 1)
        while True:
            if run.cancellation.reason and not (yield may_start()):
                return Outcome(error=asyncio.CancelledError())
            run.raise_if_stopped()
            if count.next_retry is not None:
                yield from self._back_off(count, count.next_retry)
                count = count._replace(next_retry=None)
                continue
            count = AttemptCount(count.attempt + 1, *count[1:])
            run.steps.running[claim.key] = claim.call, uptime()
            try:
                if count.attempt > 1:
                    self._report(count)
                    yield from self._store(count)
                    if run.cancellation.reason and not (yield may_start()):  # the reply may have brought it
                        return Outcome(error=asyncio.CancelledError())
                outcome: Outcome = yield attempt(ThisStep(run.name, claim.call, count.attempt, run.fence))
                if outcome.error is None:
                    return outcome
                if run.is_crash(outcome.error) and outcome.data is None:
                    raise run.stop_as_crashed(outcome.error)
                self._report(count := _with_failure(count, outcome.error))
                if not self._is_retried(count, outcome.error):
                    return outcome
                if delay := self._delay(count.failures + count.crashes):
                    yield from self._store(count := count._replace(next_retry=run.backend.now() + delay))
            finally:
                del run.steps.running[claim.key]

    def _is_retried(self, count: AttemptCount, error: BaseException) -> bool:
        step = self._step
        if not isinstance(error, Exception) or isinstance(error, (BadCall, NonRetryableError, *step.non_retryable)):
            return False
        return count.failures <= step.retries and count.crashes <= max(MAX_STEP_CRASHES, step.retries)

    def _delay(self, failed: int) -> float:
        if (interval := self._step.interval_seconds) is None:
            return backoff(failed)
        return min(max(LONGEST_REST, interval), interval * self._step.backoff_rate ** min(failed - 1, 100))

    def _report(self, count: AttemptCount, next_retry: float | None = None) -> None:
        claim = self._claim
        self._run.steps.attempts[claim.key] = StepAttempt(claim.call, count.attempt, count.error_text, next_retry)

    def _store(self, count: AttemptCount) -> WaitGenerator[None]:
        """Overwrite the entry of a step that has failed. The workflow never sees it, so it has no sequence number."""
        run = self._run
        if not run.history.rules.durable_backoff or not (count.failures or count.crashes):
            return
        entry = HistoryEntry(BACKOFF + self._claim.key, self._step.name, data=json.dumps(count).encode())
        try:
            yield from run.recorder.write(entry)
        except Exception as error:  # the workflow must not mistake it for the step's error
            raise run.stop_as_crashed(error) from error.__cause__
        run.raise_if_stopped()

    def _back_off(self, count: AttemptCount, until: float) -> WaitGenerator[None]:
        run, key, branch = self._run, self._claim.key, self._claim.branch
        may_suspend = run.history.rules.durable_backoff and self._may_suspend()
        self._report(count, until)
        with run.history.lock:
            if may_suspend:
                run.suspender.waits[key] = Suspension(until)
            run.steps.retry_times[key] = until
            run.history.notify()
        is_cancelled = partial(run.cancellation.is_undelivered, branch)
        try:
            yield SyncOrAsync(
                partial(run.wait, branch, is_cancelled, until=until, may_suspend=may_suspend),
                partial(
                    self._sleep_in_background if key in run.recorder.operations else run.backend.sleep_until, until
                ),
            )
        finally:
            with run.history.lock:  # a suspension either precedes this, or sees that the step is active
                run.suspender.waits.pop(key, None)
                del run.steps.retry_times[key]
            if run.stop_exception is None:
                self._report(count)

    async def _sleep_in_background(self, until: float) -> None:
        """Wait until a time, or until the execution stops, which does not cancel its remote steps."""
        run = self._run
        self._stopped = self._stopped or asyncio.wrap_future(run.history.commit_future(self._claim.key))
        while run.stop_exception is None and (left := run.backend.seconds_to_wait(until)) > 0:
            await asyncio.wait([self._stopped], timeout=left)


def _with_failure(count: AttemptCount, error: BaseException) -> AttemptCount:
    text = "".join(traceback.format_exception_only(error)).strip()[:MAX_ERROR_TEXT]
    is_crash = isinstance(error, FlowStopped)
    return AttemptCount(count.attempt, count.failures + (not is_crash), count.crashes + is_crash, text)
