"""Records a workflow's operations on other runs, so that a replay reuses their outcomes."""

import asyncio
import contextvars
from collections.abc import Callable
from concurrent.futures import CancelledError
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from rayraft.client.handle import Handle, is_same_group
from rayraft.client.waiting import LazyOperation, SyncOrAsync, Waitable, WaitGenerator, wait_async
from rayraft.client.waiting import wait as take_steps
from rayraft.errors import BadCall, CommandTimeout, Overloaded, SessionExpired
from rayraft.machine.pickling.arguments import pickle_value
from rayraft.util.parameters import Duration, normalize_arguments
from rayraft.workflows.engine.branch import CURRENT_WORKFLOW_SCOPE, Branch
from rayraft.workflows.engine.execution import HistorySlot, RunExecution
from rayraft.workflows.engine.history import HistoryEntry
from rayraft.workflows.engine.recording import EFFECT, WAIT
from rayraft.workflows.engine.results import RecordedResult
from rayraft.workflows.engine.step_calls import history_entry_for_outcome
from rayraft.workflows.outcomes import Outcome, pack_error
from rayraft.workflows.values.call_identity import NO_RECEIVER, Receiver, call_hash

if TYPE_CHECKING:
    from rayraft.workflows.flow import ChildFlow, Flow


class ParentCall(NamedTuple):
    """A workflow's call that submits another run or waits for it."""

    run: RunExecution
    is_cleanup: bool  # the workflow makes it to clean up after its cancellation

    @classmethod
    def of(cls, claim: HistorySlot) -> ParentCall:
        run = claim.branch.run
        return cls(run, bool(run.cancellation.reason) and not run.cancellation.is_undelivered(claim.branch))

    def shares_group(self, group: Handle) -> bool:
        return is_same_group(group, self.run.coordinator)

    def may_suspend(self, group: Handle) -> bool:
        """Return whether the coordinator can resume the workflow when the other run ends."""
        return self.run.host.is_worker and self.shares_group(group)


def _claim_history_slot(
    scope: Branch, flow: Flow, method: str, *, has_effect: bool = True, arguments: Receiver = NO_RECEIVER
) -> HistorySlot:
    run = scope.run
    claim = run.claim_history_slot(
        scope, f"Flow.{method}", (flow.name,), {}, receiver=arguments, is_step=False, has_effect=has_effect
    )
    run.cancellation.raise_before_call(claim)
    run.keep_order(claim, ("run", flow.name))
    if has_effect:  # an outcome that was recorded before this call may be outdated
        claim.branch.child_results.pop(id(flow), None)
    return claim


def _hash_arguments(run: RunExecution, flow: ChildFlow) -> Receiver:
    is_schedule = run.name.startswith("schedule:")  # an update changes the arguments of the runs that it has started
    if flow.call is None or not run.history.rules.hashes_child_arguments or is_schedule:
        return NO_RECEIVER
    _, args, kwargs = flow.call
    return Receiver.of(lambda convert: call_hash("", args, dict(sorted(kwargs.items())), convert=convert).hash.hex())


def _until_answered(idempotent: Callable[[], WaitGenerator[Any]]) -> WaitGenerator[Any]:
    """Repeat an operation during an outage, which the workflow would take for the other run's error."""
    while True:
        with suppress(CommandTimeout, Overloaded, SessionExpired):
            return (yield from idempotent())


def _record(claim: HistorySlot, name: str, steps: WaitGenerator[Any]) -> None:
    async def perform() -> HistoryEntry:
        return history_entry_for_outcome(claim, await Outcome.of(wait_async(steps)))[0]

    claim.branch.started_calls["run", name] = [claim.key]
    claim.branch.run.recorder.start(claim.key, EFFECT, perform())


def perform_recorded_operation(
    flow: Flow, method: str, operation: Callable[[], WaitGenerator[Any]], *, has_effect: bool = True
) -> WaitGenerator[Any]:
    """Perform an operation on a run. Inside a workflow, the operation is recorded as a step."""
    scope = CURRENT_WORKFLOW_SCOPE.get()
    if not isinstance(scope, Branch):
        return (yield from operation())
    claim = _claim_history_slot(scope, flow, method, has_effect=has_effect)
    if claim.entry is None:
        _record(claim, flow.name, operation())
    return (yield RecordedResult(claim))


def start_child(scope: Branch, flow: ChildFlow, delay: float) -> WaitGenerator[None]:
    """Start a child. A replay submits it again only if it was retried with its parent, to supply the current code."""
    run = scope.run
    flow.remember_arguments(arguments := _hash_arguments(run, flow))
    claim = _claim_history_slot(scope, flow.reference, "start", arguments=arguments)
    call = ParentCall.of(claim)

    def submission() -> WaitGenerator[None]:
        return _until_answered(flow.submission(delay, call))

    if claim.entry is None:
        _record(claim, flow.name, submission())
    elif call.shares_group(flow.coordinator):
        if run.children.held is None:
            run.children.held = {*take_steps(run.recorder.call_with_retries(run.coordinator.held_children, run.name))}
        if flow.name in run.children.held:
            with suppress(BadCall):  # the child resumes with its stored code when the workflow waits for it
                take_steps(submission())
    yield RecordedResult(claim)


def send_from_run(scope: Branch, flow: Flow, message: bytes, rejection: BadCall) -> WaitGenerator[None]:
    """Send a message exactly once, by delivering and recording it in the same command."""
    run, claim = scope.run, _claim_history_slot(scope, flow, "send")

    def write(entry: HistoryEntry) -> WaitGenerator[HistoryEntry | None]:
        args = flow.name, message, entry.key, entry.call, entry.header, entry.data
        sent = yield from run.recorder.send(run.coordinator.send_from_run, *args)
        if sent is None:
            return (yield from run.recorder.write(entry._replace(succeeded=False, data=pack_error(rejection))))
        return entry if sent else None

    def send() -> None:
        if run.stop_exception is None:
            run.recorder.record_in_background(claim.make_entry(True, pickle_value(None)), write)

    if claim.entry is None:
        run.gate.call_when_admitted(claim.key, send)
    yield _UninterruptibleResult(claim)


class _UninterruptibleResult(RecordedResult):
    @normalize_arguments
    def result(self, timeout: Duration | None = None) -> Any:
        branch = self._branch()
        assert branch is not None
        self.run.wait(branch, self.is_recorded, awaits_calls=True)
        return self.deliver(branch).get()


class ChildResult(RecordedResult):
    """The future for the outcome of another run."""

    def __init__(self, scope: Branch, flow: ChildFlow) -> None:
        arguments = flow.started_arguments or _hash_arguments(scope.run, flow)
        claim = _claim_history_slot(
            scope, flow.reference, "result", has_effect=flow.call is not None, arguments=arguments
        )
        super().__init__(claim)
        self._history_slot, self._flow, self.parent_call = claim, flow, ParentCall.of(claim)
        self._is_in_background = False
        if self.parent_call.shares_group(flow.coordinator):
            self.run.children.awaited[self.key] = flow.name
        if claim.entry is None and flow.is_inline:
            flow.pack_code(self.run)

    @classmethod
    def of(cls, scope: Branch, flow: ChildFlow) -> ChildResult:
        """Return the future for a run. All waits share one history entry until the workflow has read the outcome."""
        if not scope.run.history.rules.shares_child_waits:
            return cls(scope, flow)
        branch = scope.run.branches.current(scope, first_call=flow.name.encode)
        result = branch.child_results.get(id(flow.reference))
        if result is None:
            result = cls(scope, flow)
            result._history_slot.branch.child_results[id(flow.reference)] = result
        return result

    def deliver(self, branch: Branch | None) -> Outcome:
        self._unshare()
        return super().deliver(branch)

    def _unshare(self) -> None:
        shared = self._history_slot.branch.child_results
        if shared.get(id(self._flow.reference)) is self:
            del shared[id(self._flow.reference)]

    def _run_child(self) -> WaitGenerator[Outcome]:
        run, flow = self.run, self._flow
        try:
            outcome: Outcome = yield from _until_answered(lambda: flow.run_to_completion(self))
        except BadCall as error:
            return Outcome(error=error)
        if isinstance(outcome.error, CancelledError) and not run.cancellation.reason:
            # The child's end may overtake the notification that its parent is cancelled.
            answers = yield from run.recorder.call_with_retries(run.coordinator.answers, [run.ticket])
            run.update(answers.get(run.ticket) or ())
        return outcome

    def wait_in_line(self, acquire: Callable[..., WaitGenerator[Any]]) -> WaitGenerator[Any]:
        """Return the response to ``acquire(on_queued=...)``. The workflow may be suspended while that is queued."""
        run = self.run
        if not self.parent_call.may_suspend(self._flow.coordinator):
            return (yield from acquire())

        def on_queued() -> None:
            run.suspender.await_run(self.key, self._flow.name)
            run.history.notify()

        def acquiring() -> WaitGenerator[Any]:
            try:
                response = yield from acquire(on_queued=on_queued)
            finally:
                with run.history.lock:
                    run.suspender.waits.pop(self.key, None)
            if run.stop_exception is not None:  # no child may begin to execute after the suspension
                if isinstance(response, RunExecution):
                    response.abandon()
                raise run.stop_execution()
            return response

        return (yield from acquiring()) if self._is_in_background else self._block_on(acquiring())

    def _block_on(self, steps: WaitGenerator[Any]) -> Any:
        """Take steps in the background, because a thread can be suspended only in `RunExecution.wait`."""
        run, outcomes = self.run, list[Outcome]()

        async def work() -> None:
            outcomes.append(await Outcome.of(wait_async(steps)))

        def has_ended() -> bool:
            return self.key not in run.recorder.operations

        run.recorder.start(self.key, WAIT, work())
        with run.history.lock:  # an immediate response must not cost the run its worker slot
            run.history.lock.wait_for(lambda: has_ended() or self.key in run.suspender.waits)
        run.wait(self._history_slot.branch, has_ended, may_suspend=True)
        if not outcomes:
            raise run.stop_execution()
        return outcomes.pop().get()

    def _history_entry_for(self, outcome: Outcome) -> HistoryEntry:
        entry, outcome = history_entry_for_outcome(self._history_slot, outcome)
        self.outcome = outcome if self._flow.is_inline else None
        return entry

    def _is_cascaded_cancellation(self, outcome: Outcome) -> bool:
        """Return whether the child ended because of a cancellation that the parent has not seen yet."""
        return (
            isinstance(outcome.error, CancelledError)
            and bool(self.run.cancellation.reason)
            and not self.run.branches.root.is_cancelled
        )

    def start(self) -> ChildResult:
        """Wait for the child in the background."""

        async def finish() -> HistoryEntry:
            if self._is_cascaded_cancellation(outcome := await wait_async(self._run_child())):
                await self.run.cancellation.delivered_to_root
            return self._history_entry_for(outcome)

        was_started, self._is_in_background = self._is_in_background, True  # before the background loop reads it
        if self._history_slot.entry is None and not was_started:
            self.run.recorder.start(self.key, WAIT, finish())
        return self

    def start_waiting(self, timeout: float | None) -> Waitable:
        """Like `start`, but return a wait of its own, which ends the background work unless another has begun that."""
        is_shared = self._is_in_background
        if not is_shared:
            self._unshare()
        self.start()
        return SyncOrAsync(
            partial(self._wait_in_thread, timeout, is_shared), partial(self._wait_in_task, timeout, is_shared)
        )

    def wait_blocking(self, timeout: float | None) -> Outcome:
        """Wait for the child in this thread, executing it here if it was not started on Ray's workers."""
        run, claim, flow = self.run, self._history_slot, self._flow
        is_shared = self._is_in_background
        is_inline = flow.is_inline and not is_shared
        if claim.entry is None and timeout is None and is_inline:
            run.gate.block(claim)
            context = contextvars.copy_context()
            context.run(CURRENT_WORKFLOW_SCOPE.set, None)
            if self._is_cascaded_cancellation(outcome := context.run(take_steps, self._run_child())):
                run.cancellation.raise_at(claim.branch, claim.key)
            run.recorder.record(self._history_entry_for(outcome))
        else:
            self.start()
        return self._wait_in_thread(timeout, is_shared)

    def _wait_in_thread(self, timeout: float | None, is_shared: bool) -> Outcome:
        claim, error = self._history_slot, self._timeout_error(timeout)
        try:
            if self.run.wait_with_recorded_timeout(claim.branch, self.is_recorded, timeout, error):
                return Outcome(error=error)
        finally:
            if not is_shared:
                self._stop_waiting()
        return self.deliver(claim.branch)

    async def _wait_in_task(self, timeout: float | None, is_shared: bool) -> Outcome:
        try:
            return await (Outcome.of(self) if timeout is None else asyncio.wait_for(Outcome.of(self), timeout))
        except TimeoutError as error:
            expired = self._timeout_error(timeout)
            expired.__context__ = error
            return Outcome(error=expired)
        finally:
            if not is_shared:
                self._stop_waiting()

    def _timeout_error(self, timeout: float | None) -> TimeoutError:
        return TimeoutError(f"the run {self._flow.name!r} is not done within {timeout} s")

    def _stop_waiting(self) -> None:
        self._unshare()
        if (operation := self.run.recorder.operations.get(self.key)) is not None:
            operation.cancel()


def child_result(scope: Branch, flow: ChildFlow, timeout: float | None) -> WaitGenerator[Outcome]:
    result = ChildResult.of(scope, flow)
    outcome: Outcome = yield LazyOperation(
        partial(result.wait_blocking, timeout), partial(result.start_waiting, timeout)
    )
    return outcome
