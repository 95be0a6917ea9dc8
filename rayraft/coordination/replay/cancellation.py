"""Delivers a run's cancellation to its workflow function, at a position that every replay repeats."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rayraft.client.waiting import WaitableFuture
from rayraft.coordination.journal import Branch, RunCancelled
from rayraft.coordination.replay.failures import is_cleaning_up
from rayraft.coordination.replay.history import HistoryEntry
from rayraft.coordination.replay.recording import STEP
from rayraft.machine.coordination.runs import CANCELLATION, TIMED_OUT

if TYPE_CHECKING:
    from rayraft.coordination.replay.execution import HistorySlot, RunExecution


class Cancellation:
    """The cancellation state of one execution."""

    def __init__(self, run: RunExecution, reason: str) -> None:
        self._run = run
        self.reason = reason  # empty unless the run is cancelled
        self.errors: list[BaseException] = []  # those that were raised in the workflow
        self.has_returned = False  # then it is too late for a cleanup, and the steps in flight finish
        self.delivered_to_root = WaitableFuture()

    def request(self, reason: str) -> None:
        self.reason = reason
        self._run.host.release_slot()  # the run's current step may hang
        self._run.history.notify()

    def is_undelivered(self, branch: Branch) -> bool:
        """Return whether the run is cancelled, but this thread or task has not seen that or started cleaning up."""
        if not self.reason or branch.is_cancelled or (branch.is_task and self._run.root_branch.is_cancelled):
            return False
        return not is_cleaning_up(self._run.host.exception_being_handled)

    def raise_at(self, branch: Branch, position: str, *, is_live: bool = True) -> None:
        """Raise the run's cancellation if the workflow should be cancelled at this history position.

        On replay, that is the position where the cancellation was recorded. A new cancellation is raised only if
        ``is_live``, meaning that the position is not being replayed.
        """
        if self.reason and position and self.occurs_at(branch, position, is_live=is_live):
            raise self.deliver(branch)

    def raise_before_call(self, claim: HistorySlot) -> None:
        """Raise the run's cancellation before a call starts. A new cancellation does not affect recorded calls."""
        if self.reason:
            is_live = claim.entry is None and self.is_undelivered(claim.branch)
            self.raise_at(claim.branch, claim.key, is_live=is_live)

    def occurs_at(self, branch: Branch, position: str, *, is_live: bool) -> bool:
        if branch.is_task or branch.is_cancelled:
            return False
        entry = self._run.history.entries.get(CANCELLATION + branch.path)
        if entry is None and is_live and not self.has_returned:
            entry = self._run.recorder.record(
                HistoryEntry(CANCELLATION + branch.path, "cancel", data=position.encode())
            )
        return entry is not None and entry.data == position.encode()

    def deliver(self, branch: Branch) -> RunCancelled:
        """Return the exception that cancels a workflow thread or task.

        In the workflow's main thread, remote steps and child runs end first.
        """
        branch.is_cancelled = True
        self._run.history.unreplayed_keys.pop(CANCELLATION + branch.path, None)
        if branch is self._run.root_branch:
            self.delivered_to_root.resolve(None)
            steps = self._run.recorder.cancel_operations(STEP)
            self._run.host.await_children(self._run)
            self._run.wait(
                branch, lambda: self._run.recorder.operations.keys().isdisjoint(steps) and self._run.history.is_settled
            )
        verb = "has timed out" if self.reason == TIMED_OUT else "was cancelled"
        self.errors.append(error := RunCancelled(f"the run {self._run.name!r} {verb}"))
        return error
