"""Delivers a run's cancellation to its workflow function, at a position that every replay repeats."""

import asyncio
from asyncio import _get_running_loop as running_loop
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Any

from rayraft.client.waiting import WaitableFuture
from rayraft.coordination.workflow_scope import RunCancelled
from rayraft.machine.coordination.runs import CANCELLATION, TIMED_OUT
from rayraft.workflows.engine.branch import Branch
from rayraft.workflows.engine.failures import is_cleaning_up
from rayraft.workflows.engine.history import HistoryEntry
from rayraft.workflows.engine.recording import STEP

if TYPE_CHECKING:
    from rayraft.workflows.engine.execution import HistorySlot, RunExecution


class Cancellation:
    """The cancellation state of one execution. Once ``reason`` is set, only calls that are `is_cleanup` start."""

    def __init__(self, run: RunExecution, reason: str) -> None:
        self._run = run
        self.reason = reason  # empty unless the run is cancelled
        self.errors: list[BaseException] = []  # those that were raised in the workflow
        self.delivered_to_root = WaitableFuture()
        # True if the function returned first, and False if the cancellation was raised first.
        self.is_too_late = WaitableFuture()
        self.has_returned = False  # then it is too late for a cleanup, and the function's remote steps finish
        self._waiters: list[WaitableFuture] = []
        self._latest_seq = 0  # of the recorded cancellations that this execution has raised

    def note_return(self) -> None:
        self.has_returned = True
        self.is_too_late.resolve(True)

    def request(self, reason: str) -> None:
        self.reason = reason
        self._run.host.release_slot()  # the run's current step may hang
        self._run.history.notify()
        for waiter in [*self._waiters]:
            waiter.resolve(None)

    async def until_requested(self, work: Awaitable[Any]) -> Any:
        """Return the result of ``work``, or cancel it and return None once the run is cancelled."""
        task, ended = asyncio.ensure_future(work), WaitableFuture()
        task.add_done_callback(lambda _: ended.resolve(None))
        self._waiters.append(ended)
        try:
            if not self.reason:
                await ended
            return task.result() if task.done() else None
        finally:
            self._waiters.remove(ended)
            task.cancel()

    def is_undelivered(self, branch: Branch) -> bool:
        """Return whether the run is cancelled, but this thread or task has not seen that or started cleaning up."""
        if not self.reason or branch.is_cancelled or branch.is_cleanup:
            return False
        return not is_cleaning_up(self._run.host.exception_being_handled)

    def is_cleanup(self, branch: Branch) -> bool:
        """Return whether the run is cancelled, and the call that this thread or task is making may start anyway."""
        return bool(self.reason) and not self.is_undelivered(branch)

    def raise_at(self, branch: Branch, position: str, *, is_live: bool = True) -> None:
        """Raise the run's cancellation if the workflow should be cancelled at this history position.

        On replay, that is the position where the cancellation was recorded. A new cancellation is raised only if
        ``is_live``, meaning that the position is not being replayed.
        """
        if self.reason and position and self.occurs_at(branch, position, is_live=is_live):
            raise self.deliver(branch)

    def raise_before_call(self, claim: HistorySlot) -> None:
        """Raise the run's cancellation before a call starts. A new cancellation waits for the replay."""
        if self.reason:
            is_live = claim.entry is None and claim.key not in self._run.gate.held and self.is_undelivered(claim.branch)
            self.raise_at(claim.branch, claim.key, is_live=is_live)
            if claim.entry is None:
                self._run.holdings.require_locks()

    def occurs_at(self, branch: Branch, position: str, *, is_live: bool) -> bool:
        if branch.is_cancelled:
            return False
        if is_live and branch.is_task and self.errors:
            is_live = self.is_undelivered(branch)
        entry = self._run.history.entries.get(CANCELLATION + branch.path)
        if entry is None and is_live and not self.has_returned:
            entry = self._run.recorder.record(
                HistoryEntry(CANCELLATION + branch.path, "cancel", data=position.encode())
            )
        if entry is None or entry.data != position.encode():
            return False
        if entry.seq < self._latest_seq and branch.is_task and not self.is_undelivered(branch):
            # After a crash, a later cancellation of another task has reached this one first. This call is its cleanup.
            branch.is_cancelled = True
            self._run.history.unreplayed_keys.pop(entry.key, None)
            return False
        self._latest_seq = max(self._latest_seq, entry.seq)
        return True

    def deliver(self, branch: Branch) -> RunCancelled:
        """Return the exception that cancels a workflow thread or task.

        In the workflow's main thread, remote steps and child runs end first. A task's main task is cancelled first.
        """
        branch.is_cancelled = True
        loop = self._run.branches.event_loops.get(running_loop()) if branch.is_task else None
        if loop is not None:
            loop.cancel_main_task()
        self._run.history.unreplayed_keys.pop(CANCELLATION + branch.path, None)
        if branch is self._run.branches.root:
            self.delivered_to_root.resolve(None)
            steps = self._run.recorder.cancel_operations(STEP)
            self._run.host.await_children(self._run)
            self._run.wait(
                branch, lambda: self._run.recorder.operations.keys().isdisjoint(steps) and self._run.history.is_settled
            )
        verb = "has timed out" if self.reason == TIMED_OUT else "was cancelled"
        error = RunCancelled(f"the run {self._run.name!r} {verb}")
        if not branch.is_task:  # a task may outlive a main task that has returned
            self.errors.append(error)
        self.is_too_late.resolve(False)
        return error
