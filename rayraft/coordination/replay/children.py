"""Records a workflow's operations on other runs, so that a replay reuses their outcomes."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable
from concurrent.futures import CancelledError
from typing import TYPE_CHECKING, Any

from rayraft.client.waiting import SyncOrAsync, Timeouts, WaitGenerator, wait_async
from rayraft.client.waiting import wait as take_steps
from rayraft.coordination.journal import CURRENT_WORKFLOW_SCOPE, Branch
from rayraft.coordination.outcomes import Outcome, pack_error
from rayraft.coordination.replay.calls import history_entry_for_outcome
from rayraft.coordination.replay.execution import HistorySlot
from rayraft.coordination.replay.history import HistoryEntry
from rayraft.coordination.replay.recording import EFFECT, WAIT
from rayraft.coordination.replay.results import RecordedResult
from rayraft.errors import BadCall
from rayraft.machine.arguments import pickle_value

if TYPE_CHECKING:
    from rayraft.coordination.flow import Flow


def _claim_history_slot(scope: Branch, flow: Flow, method: str, *, has_effect: bool = True) -> HistorySlot:
    run = scope.run
    claim = run.claim_history_slot(scope, f"Flow.{method}", (flow.name,), {}, is_step=False, has_effect=has_effect)
    run.cancellation.raise_before_call(claim)
    return claim


def perform_recorded_operation(
    flow: Flow, method: str, operation: Callable[[], WaitGenerator[Any]], *, has_effect: bool = True
) -> WaitGenerator[Any]:
    """Perform an operation on a run. Inside a workflow, the operation is recorded as a step."""
    scope = CURRENT_WORKFLOW_SCOPE.get()
    if not isinstance(scope, Branch):
        return (yield from operation())
    claim = _claim_history_slot(scope, flow, method, has_effect=has_effect)

    async def perform(steps: WaitGenerator[Any]) -> HistoryEntry:
        try:
            outcome = Outcome(await wait_async(steps))
        except Exception as error:
            outcome = Outcome(error=error)
        return history_entry_for_outcome(claim, outcome)[0]

    if claim.entry is None:
        scope.run.recorder.start(claim.key, EFFECT, perform(operation()))
    return (yield RecordedResult(claim))


def send_from_run(scope: Branch, flow: Flow, message: bytes, rejection: BadCall) -> WaitGenerator[None]:
    """Send a message exactly once, by delivering and recording it in the same command."""
    run, claim = scope.run, _claim_history_slot(scope, flow, "send")

    def write(entry: HistoryEntry) -> WaitGenerator[HistoryEntry | None]:
        args = flow.name, message, entry.key, entry.call, entry.header, entry.data
        sent = yield from run.recorder.send(run.coordinator.send_from_run, *args)
        if sent is None:
            return (yield from run.recorder.write(entry._replace(succeeded=False, data=pack_error(rejection))))
        return entry if sent else None

    if claim.entry is None:
        run.recorder.record_in_background(claim.make_entry(True, pickle_value(None)), write)
    yield _UninterruptibleResult(claim)


class _UninterruptibleResult(RecordedResult):
    def result(self, timeout: float | None = None) -> Any:
        branch = self._branch()
        assert branch is not None
        self.run.wait(branch, self.is_recorded)
        return self.deliver(branch).get()


class ChildResult(RecordedResult):
    """The future for the outcome of another run."""

    def __init__(self, scope: Branch, flow: Flow) -> None:
        self._history_slot, self._flow = (
            _claim_history_slot(scope, flow, "result", has_effect=flow._function is not None),
            flow,
        )
        super().__init__(self._history_slot)
        if flow._coordinator.name == self.run.coordinator.name:
            self.run.awaited_runs[self.key] = flow.name
        if self._history_slot.entry is None and not (flow._is_started and flow._code):
            flow._pack_code(self.run, required=False)

    def _run_child(self) -> WaitGenerator[Outcome]:
        try:
            return (
                yield from self._flow._run_to_completion(Timeouts(None, self._flow._coordinator._timeout_s), self.run)
            )
        except BadCall as error:
            return Outcome(error=error)

    def _history_entry_for(self, outcome: Outcome) -> HistoryEntry:
        entry, outcome = history_entry_for_outcome(self._history_slot, outcome)
        self.outcome = outcome if self._flow._function is not None and not self._flow._is_started else None
        return entry

    def _is_cascaded_cancellation(self, outcome: Outcome) -> bool:
        """Return whether the child ended because of a cancellation that the parent has not seen yet."""
        return (
            isinstance(outcome.error, CancelledError)
            and bool(self.run.cancellation.reason)
            and not self.run.root_branch.is_cancelled
        )

    def start(self) -> ChildResult:
        """Wait for the child in the background."""

        async def finish() -> HistoryEntry:
            if self._is_cascaded_cancellation(outcome := await wait_async(self._run_child())):
                await self.run.cancellation.delivered_to_root
            return self._history_entry_for(outcome)

        if self._history_slot.entry is None:
            self.run.recorder.start(self.key, WAIT, finish())
        return self

    def wait_blocking(self, timeout: float | None) -> Outcome:
        """Wait for the child in this thread, executing it here if it was not started on Ray's workers."""
        run, claim, flow = self.run, self._history_slot, self._flow
        if claim.entry is None and timeout is None and flow._function is not None and not flow._is_started:
            context = contextvars.copy_context()
            context.run(CURRENT_WORKFLOW_SCOPE.set, None)
            if self._is_cascaded_cancellation(outcome := context.run(take_steps, self._run_child())):
                run.cancellation.raise_at(claim.branch, claim.key)
            run.recorder.record(self._history_entry_for(outcome))
        else:
            self.start()
        try:
            if run.wait_with_recorded_timeout(
                claim.branch, self.is_recorded, timeout, error := self._timeout_error(timeout)
            ):
                return Outcome(error=error)
        finally:
            self._stop_waiting()
        return self.deliver(claim.branch)

    async def wait_in_task(self, timeout: float | None) -> Outcome:
        """Wait for the child in an asyncio task."""

        async def outcome() -> Outcome:
            try:
                return Outcome(await self.start())
            except Exception as error:
                return Outcome(error=error)

        try:
            return await (outcome() if timeout is None else asyncio.wait_for(outcome(), timeout))
        except asyncio.TimeoutError as error:
            expired = self._timeout_error(timeout)
            expired.__context__ = error
            return Outcome(error=expired)
        finally:
            self._stop_waiting()

    def _timeout_error(self, timeout: float | None) -> TimeoutError:
        return TimeoutError(f"the run {self._flow.name!r} is not done within {timeout} s")

    def _stop_waiting(self) -> None:
        if (operation := self.run.recorder.operations.get(self.key)) is not None:
            operation.cancel()


def child_result(scope: Branch, flow: Flow, timeout: float | None) -> WaitGenerator[Outcome]:
    result = ChildResult(scope, flow)
    outcome: Outcome = yield SyncOrAsync(lambda: result.wait_blocking(timeout), lambda: result.wait_in_task(timeout))
    return outcome
