"""One lock or job of a run: the commands that request, check and release it."""

import sys
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from rayraft.client.handle import is_same_group
from rayraft.client.process.interrupts import wait_for
from rayraft.client.waiting import WaitableFuture, WaitGenerator
from rayraft.client.waiting import wait as take_steps
from rayraft.coordination.held import Holding, HoldingRequest
from rayraft.coordination.mailbox import Mailbox
from rayraft.coordination.mailbox import request as request_for_process
from rayraft.coordination.payloads import warn_of_unreadable_job
from rayraft.errors import Unreadable
from rayraft.machine.coordination.holdings import (
    FINISHED,
    HOLDING,
    INTERRUPTED,
    LOST,
    REQUEUED,
    UNLOCKED,
    WITHDRAWN,
    run_ticket,
)
from rayraft.machine.coordination.retries import MAX_ERROR
from rayraft.machine.pickling.arguments import pickle_value
from rayraft.util.uptime import uptime
from rayraft.workflows.effects.releases import IN_A_STEP
from rayraft.workflows.engine.branch import CURRENT_WORKFLOW_SCOPE, Branch
from rayraft.workflows.engine.results import RecordedResult
from rayraft.workflows.foreign_jobs import copy_job, forward_jobs

if TYPE_CHECKING:
    from rayraft.workflows.engine.execution import HistorySlot, RunExecution

_ENDS_BY_COMMAND: Final = {"finish": FINISHED, "put_back": WITHDRAWN}


class RunGrant(Holding):
    """A run's request for a lock or job, as one execution sees it. The user's `Held`, `Job` or `Part` delegates to it.

    Another coordinator does not know the run, so there this process holds the grant (``foreign``) on its behalf.
    """

    def __init__(self, run: RunExecution, mailbox: Mailbox, key: str, request: HoldingRequest) -> None:
        self._run, self.key, self.request = run, key, request
        self.is_foreign = not is_same_group(request.coordinator, run.coordinator)
        self.foreign: Holding | None = None
        self._job_copy: Sequence[Any] = ()  # of a foreign job, for the run to keep once it is finished
        self.holding: weakref.ref[Holding] | None = None  # the user's `Held`, `Job` or `Part`
        self.tokens: list[tuple[str, int]] = []  # for each reacquisition, the last step before it and the new token
        record = run.history.entries.get(HOLDING + key)
        self.end = b"" if record is None else record.data  # how the history says that it ended; empty until it has
        self._has_ended_in_step = record is not None and record.call.endswith(IN_A_STEP)
        self.is_queued = self._is_released = self._is_withdrawn = False
        self._changed = WaitableFuture()
        super().__init__(mailbox, run_ticket(run.name, key), request.ttl, uptime())
        if self.is_foreign or self.end:
            mailbox.untrack_holding(self.ticket)

    @property
    def is_foreign_job(self) -> bool:
        return self.is_foreign and self.request.command == "take"

    def current_token(self, first: int) -> int:
        """Return the fencing token. Steps that are replayed after a retry see the one that they ran with."""
        unreplayed = self._run.history.unreplayed_keys
        return next((token for step, token in reversed(self.tokens) if step not in unreplayed), first)

    # --- requesting ---------------------------------------------------------------------------------------------------

    def obtain(self, until: float | None, *, is_cleanup: bool, job: Sequence[Any] = ()) -> WaitGenerator[Any]:
        """Return the grant, `INTERRUPTED`, or a false value if there is no grant by the wall-clock time ``until``.

        ``job`` may contain the ID of the job to take.
        """
        backend = self._run.backend
        if self.is_foreign:
            return (yield from self._obtain_foreign(None if until is None else until - backend.now(), is_cleanup, job))
        while True:
            wait = not self._is_withdrawn and (until is None or backend.now() < until)
            try:
                if (response := (yield from self._send_request(wait, is_cleanup, job))) is not None:
                    return response
            except Unreadable as error:  # only that job fails
                reason = f"Unreadable: {error}"[:MAX_ERROR]
                yield from self._run.recorder.call_with_retries(self._run.coordinator.fail, self.ticket, reason)
                warn_of_unreadable_job(self.request.place.partition("/")[2], error)
                if job:
                    return False
                continue
            while not self._changed.done() and (until is None or backend.now() < until):
                with suppress(TimeoutError):
                    yield self._changed.with_timeout(None if until is None else backend.seconds_to_wait(until))

    def poll(self) -> WaitGenerator[Any]:
        """Like `obtain`, but return at once, and keep the run's position in the wait queue."""
        return self._obtain_foreign(0.0, True) if self.is_foreign else self._send_request(True, True)

    def _send_request(self, wait: bool, is_cleanup: bool, job: Sequence[Any] = ()) -> WaitGenerator[Any]:
        run, request = self._run, self.request
        self._changed, self.was_lost = WaitableFuture(), False
        self._mailbox.track_holding(self)
        self._start_ttl(uptime())
        args = self.key, request.command, request.place, request.arguments(wait), wait, is_cleanup, job
        if not (reply := (yield from run.recorder.send(run.coordinator.request_in_run, *args))):
            raise run.stop_execution()
        response, reason = reply
        if reason:
            run.cancellation.request(reason)
        self.is_queued = response is None
        self.was_lost |= response == INTERRUPTED
        return response

    def _obtain_foreign(self, timeout: float | None, is_cleanup: bool, job: Sequence[Any] = ()) -> WaitGenerator[Any]:
        request = self.request
        if self.is_foreign_job:
            yield from forward_jobs(self._run.coordinator, request.coordinator.name)
        since = uptime()

        def make(ticket: str, response: Any) -> Any:
            if response:
                self._job_copy = copy_job(request, response) if self.is_foreign_job else ()
                self.foreign = Holding(Mailbox.for_handle(request.coordinator), ticket, request.ttl, since)
            return response

        limit = None if timeout is None else max(0.0, timeout)
        command, args = request.command, request.arguments(limit != 0)
        if job:
            command, args = "retake", (command, job, args)
        response = yield from request_for_process(request.coordinator, command, request.place, limit, *args, make=make)
        if self.foreign is not None:
            if self._is_released or (self._run.cancellation.reason and not is_cleanup):
                self.foreign._end("put_back")
                return INTERRUPTED
            yield from self.foreign.catch_up(since)
        return response

    def put_back_foreign(self) -> None:
        """Give a job back to another coordinator, and wait until it is in its queue."""
        if self.foreign is not None:
            self.foreign._end("put_back")
            take_steps(self.foreign._mailbox.flush(self.request.coordinator))
            self.foreign = None

    def update(self, answer: Any) -> None:
        self._changed.resolve(None)

    # --- ownership ----------------------------------------------------------------------------------------------------

    def lose(self) -> None:
        self.was_lost = True
        self._changed.resolve(None)
        if self.holding is not None and (holding := self.holding()) is not None and holding._lost is not None:
            holding._lost.set()
            self._run.history.notify()  # wakes `_pause`

    @property
    def sure_until(self) -> float:
        return super().sure_until if self.foreign is None else self.foreign.sure_until

    @property
    def is_lost(self) -> bool:
        if self.was_lost or self.end == LOST or self._is_released:
            return self.was_lost or self.end == LOST
        if self._run.is_over:  # another worker may be executing the critical section
            return True
        if self.foreign is not None:
            return self.foreign.is_lost
        return self._mailbox.lease.is_expired() or uptime() >= self.until

    def observe(self, name: str, check: Callable[[], bool]) -> bool:
        """Return the result of a check. In the workflow function, record it, so that a replay takes the same path."""
        return self._observe(name, lambda _: check())

    def observe_wait(self, wait: Callable[[Callable[[float], bool] | None], bool]) -> bool:
        """Like `observe`, for a wait that the run's cancellation interrupts. It receives the function to block with."""
        return self._observe("lost.wait", lambda claim: wait(None if claim is None else partial(self._pause, claim)))

    def _pause(self, claim: HistorySlot, seconds: float) -> bool:
        """Block until the run's state changes, for at most ``seconds``. Return whether the grant is lost."""
        run, version = self._run, self._run.history.version
        if not self.is_lost:
            if run.stop_exception is not None:
                raise run.stop_execution()
            run.cancellation.raise_at(claim.branch, claim.key)
            wait_for(partial(run.history.wait_for_change, version), seconds)
        return self.is_lost

    def _observe(self, name: str, check: Callable[[HistorySlot | None], bool]) -> bool:
        run, scope = self._run, CURRENT_WORKFLOW_SCOPE.get()
        if not isinstance(scope, Branch) or scope.run is not run:
            return check(None)
        claim = run.claim_history_slot(scope, name, (self.request.place,), {}, has_effect=False)
        run.failures.query_keys.add(claim.key)
        run.cancellation.raise_before_call(claim)
        if claim.entry is None:
            run.gate.block(claim)
            with CURRENT_WORKFLOW_SCOPE.set(None):
                run.recorder.record(claim.make_entry(True, pickle_value(check(claim))))
        return bool(RecordedResult(claim).deliver(claim.branch).get())

    def restart_ttl(self) -> bool:
        """Return whether the TTL had not expired."""
        held, since = self.foreign or self, uptime()
        if not take_steps(self._run.recorder.call_with_retries(self.request.coordinator.renew, held.ticket, self.ttl)):
            return False
        held._start_ttl(since)
        return True

    # --- releasing ----------------------------------------------------------------------------------------------------

    def release(self, command: str, *args: Any) -> bool:
        """End the request with a coordinator command, and return whether that has finished a job.

        Do nothing while a suspension or a crash unwinds the workflow. This blocks even in a coroutine, so that no
        cancellation separates the command from its result.
        """
        run = self._run
        if self._is_released or run.stop_exception is not None or run.is_crash(sys.exc_info()[1]):
            return False
        self._is_released = True
        if not self.end:
            end = _ENDS_BY_COMMAND.get(command, UNLOCKED if self.request.is_lock else REQUEUED)
            end = LOST if self.foreign is not None and self.foreign.is_lost else end
            arguments = self._job_copy if end == FINISHED else args
            self.end = take_steps(self._send_release(self.key, end, command, arguments))
            if not self.end:
                raise run.stop_execution()
        if self.foreign is not None:  # after the end record, so that a crash redelivers a job instead of losing it
            self.foreign._end(command, *args)
            take_steps(self.foreign._mailbox.flush(self.request.coordinator))
        run.holdings.on_release(self)
        # A replay skips the step that has ended it, unless a crash or a retry repeats that step.
        is_repeated = self._has_ended_in_step and run.holdings.releases.caller_position() != IN_A_STEP
        return self.end == FINISHED and not is_repeated

    def _send_release(self, *release: Any) -> WaitGenerator[Any]:
        run = self._run
        return run.recorder.send(run.coordinator.release_at, *release, run.holdings.releases.caller_position())

    def withdraw(self) -> None:
        """Give up waiting, or release the grant and mark it as lost."""
        self._is_withdrawn = True
        if self.holding is not None:
            self.release("leave")
        elif self.is_foreign:
            Mailbox.for_handle(self.request.coordinator).withdraw(self.request.place)
        self.lose()

    def close(self) -> None:
        """Free what belongs to this process."""
        self.ended = True
        self._mailbox.untrack_holding(self.ticket, self)
        if self.foreign is not None:
            self.foreign._end("leave" if self.holding is not None else "put_back")
