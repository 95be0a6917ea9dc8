"""Acquires locks and jobs for a run, so that they outlive its executions and a replay never acquires them twice."""

import queue
import weakref
from collections.abc import Callable
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from rayraft.client.handle import is_same_group
from rayraft.client.waiting import SyncOrAsync, WaitGenerator, wait_async
from rayraft.client.waiting import wait as take_steps
from rayraft.coordination.held import HoldingRequest, format_fence
from rayraft.coordination.workflow_scope import HoldingT, StopExecution
from rayraft.machine.coordination.holdings import (
    HOLDING,
    INTERRUPTED,
    NEEDED_BY_CLEANUP,
    REMOVAL,
    WITHDRAWN,
    are_sequential,
)
from rayraft.machine.hashing.content import content_of
from rayraft.workflows.effects.grants import RunGrant
from rayraft.workflows.effects.releases import ReleaseTracker
from rayraft.workflows.engine.branch import Branch
from rayraft.workflows.engine.history import HistoryEntry
from rayraft.workflows.engine.recording import WAIT
from rayraft.workflows.engine.results import RecordedResult, entry_future
from rayraft.workflows.engine.suspension import Suspension
from rayraft.workflows.foreign_jobs import forward_jobs
from rayraft.workflows.outcomes import pack_error
from rayraft.workflows.values.call_identity import call_hash

if TYPE_CHECKING:
    from rayraft.coordination.mailbox import Mailbox
    from rayraft.workflows.engine.execution import HistorySlot, RunExecution

_REACQUIRE: Final = "reacquire"


def _job_hash(job: list[Any], request: HoldingRequest) -> bytes:
    """Identify a job by its value as well as its ID, because an empty queue restarts its numbers.

    `Queue.get` reveals no ID, and a cancellation may have requeued its job under another.
    """
    ids = () if request.removes else job[2:]
    return call_hash("", (job[0], *ids), {}, convert=content_of).hash


class RunHoldings:
    """The locks and jobs that one execution has requested.

    The response to a request is a history entry. A replay passes a recorded grant only if the history also has its end
    record, or the run holds it. Otherwise the run has been retried, and acquires it again. A cancelled run skips the
    wait for a lock, but starts no call in a critical section that it has entered that way.

    A grant stays with the run when its `Holding` is garbage collected, because a replay cannot repeat that timing.
    """

    def __init__(self, run: RunExecution, mailbox: Mailbox) -> None:
        self._run, self._mailbox = run, mailbox
        self._open: dict[RunGrant, None] = {}
        self._contended: dict[RunGrant, int] = {}  # the lock's size, for each request that waits behind the run's own
        self.releases = ReleaseTracker(run)
        self._reacquisitions: dict[str, list[HistoryEntry]] | None = None  # by end record
        self._latest_fences: dict[str, str] = {}  # of the reacquired locks, by each of their earlier fences
        self._skipped: dict[RunGrant, None] = {}  # the open locks that a cancelled run has not reacquired
        self._reacquiring: dict[RunGrant, None] = {}
        self._has_foreign_jobs = False

    @property
    def needs_process(self) -> bool:
        """Whether the run has a request in flight, or holds something of another coordinator."""
        return any(grant.foreign or not (grant.holding or grant.is_queued) for grant in [*self._open])

    @property
    def is_reacquiring(self) -> bool:
        """Whether the replay waits for a lock."""
        return any(key.startswith(HOLDING) for key in [*self._run.recorder.operations])

    @property
    def has_undelivered_lock(self) -> bool:
        """Whether a task has reacquired a lock but has not resumed, as when a synchronous call blocks its loop."""
        return bool(self._reacquiring) and not self.is_reacquiring

    @property
    def postpones_cancellation(self) -> bool:
        """Whether a task must get past a reacquisition first, so that its cleanup follows its recorded steps.

        It cannot if another task of the run has the lock, because only the cancellation makes that task release it.
        """
        held = {each.request.place for each in [*self._open] if each.holding and each not in self._skipped}
        return any(each.request.place not in held for each in [*self._reacquiring])

    def acquire(
        self, scope: Branch, request: HoldingRequest, make: Callable[[str, Any], HoldingT | None]
    ) -> WaitGenerator[HoldingT | None]:
        """Return ``make(ticket, response)``, or None if nothing is granted. An empty queue raises `queue.Empty`."""
        run, response = self._run, INTERRUPTED
        while response == INTERRUPTED:
            claim = run.claim_history_slot(scope, request.command, (request.place,), {}, has_effect=False)
            if request.removes:
                claim = claim._replace(call=f"{REMOVAL}{request.place!r})")
            grant = RunGrant(run, self._mailbox, claim.key, request)
            self._open[grant] = None
            self._has_foreign_jobs |= grant.is_foreign_job
            response = yield from self._await_response(claim, grant)
            if grant.end == WITHDRAWN:
                response = INTERRUPTED
            elif response and response != INTERRUPTED and claim.entry is not None:
                if request.is_lock:
                    yield from self._resume_lock(claim, grant, response)
                else:
                    response = self._resume_job(claim, grant, response)
            if not response or response == INTERRUPTED:
                self._close(grant)
        if (holding := make(f"{grant.ticket}/view", response)) is not None:
            holding._delegate_to(grant)
            grant.holding = weakref.ref(holding)
            self.releases.on_enter(grant.key, request.place)
        return holding

    def _await_response(self, claim: HistorySlot, grant: RunGrant) -> WaitGenerator[Any]:
        run, timeout, result = self._run, grant.request.timeout, RecordedResult(claim)
        timer, _ = run.next_decision(claim.branch)
        until = None if timeout is None else run.deadline_for(timer, timeout)
        try:
            run.cancellation.raise_before_call(claim)
            if claim.entry is None:
                is_cleanup = run.cancellation.is_cleanup(claim.branch) or run.cancellation.has_returned
                self._note_contention(grant)
                run.recorder.start(claim.key, WAIT, self._response_entry(claim, grant, until, is_cleanup))
                if until is not None:
                    run.suspender.timer_deadlines[timer] = until
                self._allow_suspension(claim.key, grant)
            return (yield result)
        except BaseException as error:
            if result.outcome is None:
                if (operation := run.recorder.operations.get(claim.key)) is not None:
                    operation.cancel()
                grant.release("put_back")
                raise
            self._close(grant)
            run.failures.record_failure(None, claim.branch, claim.key, timer)  # a retry gets a new deadline
            if isinstance(error, queue.Empty) and grant.request.is_lock:
                return None
            raise
        finally:
            run.suspender.waits.pop(claim.key, None)
            run.suspender.timer_deadlines.pop(timer, None)
            self._contended.pop(grant, None)

    def _allow_suspension(self, key: str, grant: RunGrant) -> None:
        if not grant.is_foreign or grant in self._contended:  # the latter only to detect a deadlock
            self._run.suspender.waits[key] = Suspension(None, requests=(grant.key,))

    async def _response_entry(
        self, claim: HistorySlot, grant: RunGrant, until: float | None, is_cleanup: bool
    ) -> HistoryEntry:
        try:
            if grant.request.prepare is not None:
                await wait_async(grant.request.prepare())
            response = await wait_async(grant.obtain(until, is_cleanup=is_cleanup))
        except Exception as error:
            return claim.make_entry(False, pack_error(error))
        if not response and until is not None:  # a failure, so that a retry waits again
            return claim.make_entry(False, pack_error(queue.Empty()))
        return claim.make_entry(True, self._run.classes.dumps(response))

    # --- deadlocks ----------------------------------------------------------------------------------------------------

    def _grants_of(self, request: HoldingRequest) -> list[RunGrant]:
        """Return the run's requests for the same lock that only the run can end."""
        return [
            each
            for each in [*self._open]
            if each.request.place == request.place
            and is_same_group(each.request.coordinator, request.coordinator)
            and not (each.end or each.was_lost or each.ttl or each in self._skipped)
        ]

    def _note_contention(self, grant: RunGrant) -> None:
        request = grant.request
        if not request.is_lock or request.timeout is not None:
            return
        size = request.size
        if request.amount + sum(each.request.amount for each in self._grants_of(request) if each is not grant) > size:
            if request.is_resizable:
                summary = take_steps(self._run.recorder.call_with_retries(request.coordinator.look, request.place))
                size = (summary or {}).get("size", size)
            self._contended[grant] = size

    def deadlocked_lock(self) -> str:
        """Return the name of a lock if the run waits for nothing but locks that it holds itself, or else ""."""
        suspender, contended = self._run.suspender, {**self._contended}
        if not contended or suspender.timer_deadlines or {*suspender.waits} != {each.key for each in contended}:
            return ""
        for grant, size in contended.items():
            held = sum(each.request.amount for each in self._grants_of(grant.request) if each.holding)
            if not held or held + grant.request.amount <= size:
                return ""
        return grant.request.place

    def halt_on_deadlock(self, place: str) -> StopExecution:
        return self._run.halt(
            f"the run {self._run.name!r} would wait forever for {place!r}, which it holds itself. A run keeps a lock "
            "until it releases it or ends, even if it discards the result of acquire(). Use `with`, or keep that "
            "result and call its release(), then call run.retry()",
            [],
        )

    # --- replaying a grant --------------------------------------------------------------------------------------------

    def _resume_lock(self, claim: HistorySlot, grant: RunGrant, token: int) -> WaitGenerator[None]:
        grant.tokens = [self._run.classes.loads(entry.data) for entry in self._reacquisitions_of(grant)]
        yield from self._reacquire(claim, grant, grant.tokens[-1][1] if grant.tokens else token)
        for each in (token, *(earlier for _, earlier in grant.tokens))[:-1]:
            fence = partial(format_fence, grant.request.coordinator, grant.request.place)
            self._latest_fences[fence(each)] = fence(grant.tokens[-1][1])

    def latest_fence(self, fence: str) -> str:
        """Return the fence that the same ``acquire`` has had since the last retry. Any other fence is unchanged."""
        return self._latest_fences.get(fence, fence)

    def _reacquire(self, claim: HistorySlot, grant: RunGrant, token: int) -> WaitGenerator[None]:
        """Wait until the run holds the lock, unless the critical section is only replayed or the run is cancelled."""
        run = self._run
        if grant.end or (current := take_steps(grant.poll())) in (INTERRUPTED, token):
            return
        key = f"{HOLDING}{grant.key}#{run.fence.rpartition(':')[2]}"
        last_step = next((each for each in reversed(run.gate.unreplayed_steps) if are_sequential(each, grant.key)), "")
        is_needed = HOLDING + grant.key + NEEDED_BY_CLEANUP in run.history.entries

        def make_entry(response: Any) -> HistoryEntry:
            grant.tokens.append((last_step, response if response and response != INTERRUPTED else token))
            return HistoryEntry(key, _REACQUIRE, data=run.classes.dumps(grant.tokens[-1]))

        async def reacquire() -> HistoryEntry:
            obtaining = wait_async(grant.obtain(None, is_cleanup=True))
            response = await (obtaining if is_needed else run.cancellation.until_requested(obtaining))
            if not response and run.cancellation.reason and not is_needed:
                self._skipped[grant] = None
            return make_entry(response)

        if current:
            run.recorder.record(make_entry(current))
            return
        if run.cancellation.reason and not is_needed:
            self._skipped[grant] = None
            return
        run.recorder.start(key, WAIT, reacquire())
        self._allow_suspension(key, grant)
        self._reacquiring[grant] = None
        try:
            in_thread = partial(run.wait, claim.branch, lambda: key in run.history.entries, may_suspend=True)
            yield SyncOrAsync(in_thread, partial(entry_future, run, key))
            run.raise_if_stopped()
        except BaseException:
            grant.release("leave")
            raise
        finally:
            del self._reacquiring[grant]
            run.suspender.waits.pop(key, None)

    def require_locks(self) -> None:
        """Before a cleanup call, restart the execution if it has skipped a lock. The next replay waits for that."""
        if skipped := [*self._skipped]:
            for grant in skipped:
                self._run.recorder.record(HistoryEntry(HOLDING + grant.key + NEEDED_BY_CLEANUP, "cleanup"))
            raise self._run.stop_execution()

    def _reacquisitions_of(self, grant: RunGrant) -> list[HistoryEntry]:
        with self._run.history.lock:
            if self._reacquisitions is None:
                self._reacquisitions = {}
                for key, entry in self._run.history.entries.items():
                    if key.startswith(HOLDING) and entry.call == _REACQUIRE:
                        self._reacquisitions.setdefault(key.partition("#")[0], []).append(entry)
            return self._reacquisitions.get(HOLDING + grant.key, [])

    def _resume_job(self, claim: HistorySlot, grant: RunGrant, job: list[Any]) -> Any:
        """Return the recorded job if the run holds it or can take it again, or `INTERRUPTED` to take another."""
        run = self._run
        if grant.end:
            return job
        ids = grant.request.seal_ids(job[2:] or job[:1])  # a job's ID, or a part's key
        # A cancellation has put a removed job at the front, and another coordinator may have given it a new ID.
        for wanted in (ids, []) if grant.is_foreign and grant.request.removes else (ids,):
            grant.put_back_foreign()
            current = take_steps(grant.obtain(0.0, is_cleanup=True, job=wanted))
            if current == INTERRUPTED:
                return job
            if current and _job_hash(current, grant.request) == _job_hash(job, grant.request):
                return job
        queries = [key for key in [*run.history.unreplayed_keys] if run.history.entries[key].is_query]
        if not any(are_sequential(key, grant.key) for key in [*run.gate.unreplayed_steps, *queries]):
            grant.release("put_back")
            return INTERRUPTED
        grant.put_back_foreign()  # before the failure is visible, so that a retry finds the queue in order
        take_steps(run.recorder.call_with_retries(run.coordinator.put_back, grant.ticket))
        raise run.halt(
            f"the run {run.name!r} no longer holds its job from {grant.request.place!r}, and cannot take it again: "
            "another worker has it, or it is done, cancelled or backing off. run.retry() takes the next job instead, "
            "and repeats all later steps",
            [claim.key, *run.history.unreplayed_keys],
        )

    # --- releasing ----------------------------------------------------------------------------------------------------

    def withdraw(self, place: str) -> None:
        """End the run's waits for a primitive, and release its holdings there."""
        for grant in [*self._open]:
            if grant.request.place == place:
                grant.withdraw()

    def on_release(self, grant: RunGrant) -> None:
        self._close(grant)
        self.releases.on_release(grant.key)

    def _close(self, grant: RunGrant) -> None:
        self._open.pop(grant, None)
        self._skipped.pop(grant, None)
        grant.close()

    def close(self) -> None:
        """Free what belongs to this process. The run keeps its holdings."""
        for grant in [*self._open]:
            self._close(grant)
        if self._has_foreign_jobs and self._run.cancellation.reason:  # the end of its cleanup has given them back
            Context().run(take_steps, forward_jobs(self._run.coordinator))  # which a parent must not record
