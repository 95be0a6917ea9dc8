"""Keeps a replay from making new calls under a lock or job that the run has already released."""

import asyncio
import re
import sys
from typing import TYPE_CHECKING, Final, NamedTuple

from rayraft.coordination.workflow_scope import StopExecution, ThisStep
from rayraft.machine.coordination.holdings import HOLDING, REQUEUED, UNLOCKED
from rayraft.workflows.engine.branch import CURRENT_WORKFLOW_SCOPE, Branch, event_counter
from rayraft.workflows.engine.failures import RetryPlan, causes_of
from rayraft.workflows.engine.history import HistoryEntry

if TYPE_CHECKING:
    from rayraft.workflows.engine.execution import HistorySlot, RunExecution

# The endings of an end record's call. These are stored.
IN_A_STEP: Final = "in a step"
_AT_POSITION: Final = re.compile(r" at (.*):(\d+)\.(\d+)$")  # the path and position of a branch


def _gate_key(path: str, section: str) -> str:
    """Return a key under which the gate treats a release like a completed step of its branch."""
    return f"{path}:{HOLDING}{section}"


class _Interruption(NamedTuple):
    """The error that has ended a critical section."""

    error: BaseException
    branch: Branch | None
    event_number: int


class ReleaseTracker:
    """Where and why the critical sections of one execution end. A section is known by the key of its request.

    1. A recorded release is expected in exactly one branch, from the replay of its request until it is repeated.
    2. The `ReplayGate` waits only for expected releases.
    """

    def __init__(self, run: RunExecution) -> None:
        self._run = run
        self._interruptions: dict[str, _Interruption] = {}
        # The recorded releases that the replay has yet to reach: their position and primitive, by branch and section.
        self._expected: dict[str, dict[str, tuple[tuple[int, int], str]]] = {}
        self._expected_paths: dict[str, str] = {}  # by section

    def _calling_branch(self) -> Branch | None:
        scope = CURRENT_WORKFLOW_SCOPE.get()
        return self._run.branches.find(scope) if isinstance(scope, Branch) and scope.run is self._run else None

    def caller_position(self) -> str:
        """Describe where the caller is, for an end record. Return "" if a replay may release elsewhere."""
        if isinstance(sys.exc_info()[1], GeneratorExit):  # the garbage collector may be closing it
            return ""
        if (branch := self._calling_branch()) is not None:
            return "at {}:{}.{}".format(branch.path, *branch.position)
        return IN_A_STEP if isinstance(CURRENT_WORKFLOW_SCOPE.get(), ThisStep) else ""

    def on_enter(self, key: str, place: str) -> None:
        record = self._run.history.entries.get(HOLDING + key)
        if record is not None and record.data in (UNLOCKED, REQUEUED) and (at := _AT_POSITION.search(record.call)):
            self._expected.setdefault(at[1], {})[key] = (int(at[2]), int(at[3])), place
            self._expected_paths[key] = at[1]

    def on_release(self, key: str) -> None:
        with self._run.history.lock:
            if (path := self._expected_paths.pop(key, None)) is not None:
                del self._expected[path][key]
                self._run.gate.mark_replayed(_gate_key(path, key))
        if (error := sys.exc_info()[1]) is not None:
            self._interruptions[key] = _Interruption(error, self._calling_branch(), next(event_counter))

    def on_new_call(self, claim: HistorySlot) -> None:
        """Halt if the call's branch, or an ancestor, has passed a recorded release without repeating it.

        A subtask may have outlived the critical section, so its call waits for the replay of the release instead.
        """
        for branch in claim.branch.lineage() if self._expected_paths else ():
            with self._run.history.lock:
                for key, (position, _) in [*self._expected.get(branch.path, {}).items()]:
                    record = self._run.history.entries[HOLDING + key]
                    if branch.position > position:
                        raise self.halt(record, f"calls {claim.call} without reaching it")
                    if branch is not claim.branch:
                        self._run.gate.expect(_gate_key(branch.path, key), record)

    def halt(self, record: HistoryEntry, problem: str) -> StopExecution:
        """Halt because the replay does not reach an expected release."""
        key = record.key.removeprefix(HOLDING)
        _, place = self._expected[self._expected_paths[key]][key]
        return self._run.halt(
            f"the run {self._run.name!r} has already released its lock or job of {place!r}. A replay must repeat that "
            f"release, but the workflow now {problem}. Restore the code if it was edited, or call run.retry() to "
            "acquire it again",
            [record.key],
        )

    def ends_to_drop(self, error: BaseException, plan: RetryPlan) -> list[str]:
        """Return the keys of the end records that a retry after this error must drop.

        The error ends sections directly, and by cancelling other tasks. Such a cancellation does not name its cause,
        but only cleanup follows it.
        """
        causes, entries = {id(each) for each in causes_of(error)}, self._run.history.entries

        def is_undone(end: _Interruption) -> bool:
            if id(end.error) in causes:
                return True
            if end.branch is None or not isinstance(end.error, asyncio.CancelledError):
                return False
            later = end.branch.dependent_keys_after(end.event_number)
            return not any(key in entries and entries[key].is_call and key not in plan.cleanup_keys for key in later)

        return [HOLDING + key for key, end in [*self._interruptions.items()] if is_undone(end)]

    def check_invariants(self) -> None:
        expected = [(key, path) for path, sections in self._expected.items() for key in sections]
        assert sorted(expected) == sorted(self._expected_paths.items()), "1: expected in one branch"
        awaited = {key for key, entry in self._run.gate.unreplayed.items() if not entry.is_step}
        assert awaited <= {_gate_key(path, key) for key, path in expected}, "2: only expected releases are awaited"
