"""The operations on runs whose commands differ between versions of `rayraft.Coordinator`."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from typing import Any

from rayraft.client.handle import Handle
from rayraft.client.waiting import LazyCall, WaitGenerator
from rayraft.coordination.features import features_of
from rayraft.errors import BadCall
from rayraft.machine.coordination.runs import DONE, RUNS
from rayraft.machine.coordination.workflows import Submission


class RunCalls:
    def __init__(self, group: Handle) -> None:
        self._group = group

    def submission_arguments(self, submission: Submission) -> list[Any]:
        """Return the arguments that carry a submission to ``begin_run`` or ``join_run``."""
        return [[*submission] if features_of(self._group).ownership else submission[:-1]]

    def outcome(self, name: str) -> WaitGenerator[Any]:
        """Return a run's outcome or None, its traceback and its cancellation reason. Return None for an unknown run."""
        return (yield LazyCall(self._group.run_outcome, name))

    def cancel(self, name: str, cleanup: bool) -> WaitGenerator[bool]:
        return bool((yield LazyCall(self._group.cancel_run, name, cleanup)))

    def rewind(self, name: str, entries: int) -> WaitGenerator[bool]:
        """Rewind a run. Raise BadCall if that would skip a cleanup."""
        group = self._group
        while not (yield LazyCall(group.rewind_run, name, entries)):
            if not features_of(group).holdings:
                return False
            if blockers := (yield LazyCall(group.rewind_blockers, name, entries)):
                names = ", ".join(map(repr, blockers[:5])) + f" and {len(blockers) - 5} more" * (len(blockers) > 5)
                raise BadCall(
                    f"rewinding {name!r} would skip the cleanup of {names}. Let each of these runs finish, or cancel() "
                    "it and wait for its result(), or terminate() it to skip its cleanup. Then rewind again"
                )
            record = yield from self.outcome(name)
            if not (record and record[0]) or record[0][0] == DONE:  # otherwise the last cleanup has just ended
                return False
        return True

    def delete(self, name: str, caller: str) -> WaitGenerator[Any]:
        """Delete a run. Return whether it was deleted, or the name of a run other than ``caller`` that needs it."""
        if features_of(self._group).ownership:
            return (yield LazyCall(self._group.delete_run, name, caller))
        return (yield LazyCall(self._group.forget_run, name, None))

    def delete_many(self, names: list[str], state: str, caller: str) -> int:
        """Like `delete`, for those runs that are in ``state``. Return how many were deleted."""
        return int(self._group.forget_runs(names, state, *([caller] if features_of(self._group).ownership else [])))

    def statuses(self, prefix: str, states: tuple[str, ...], after: str, page_size: int) -> Iterator[tuple[str, Any]]:
        while page := self._group.list_runs(prefix, states, after, page_size):
            yield from page.items()
            if len(page) < page_size:
                return
            after = next(reversed(page))

    def counts(self, prefix: str) -> dict[str, int]:
        return self._group.count_runs(prefix)  # type: ignore[no-any-return]


class LegacyRunCalls(RunCalls):
    """For a coordinator without `Features.lifecycle`."""

    def submission_arguments(self, submission: Submission) -> list[Any]:
        return []

    def outcome(self, name: str) -> WaitGenerator[Any]:
        return (stored := (yield LazyCall(self._group.run, name, sys.maxsize))) and [*stored[1:3], ""]

    def cancel(self, name: str, cleanup: bool) -> WaitGenerator[bool]:
        return bool((yield LazyCall(self._group.drop, RUNS, [name])))

    def rewind(self, name: str, entries: int) -> WaitGenerator[bool]:
        group = self._group
        return bool((yield LazyCall(group.forget_run, name, entries)) and (yield LazyCall(group.retry, RUNS, [name])))

    def statuses(self, prefix: str, states: tuple[str, ...], after: str, page_size: int) -> Iterator[tuple[str, Any]]:
        runs = sorted(self._group.runs(prefix, 0).items())
        return (run for run in runs if run[0] > after and (not states or run[1]["state"] in states))

    def counts(self, prefix: str) -> dict[str, int]:
        return dict(Counter(status["state"] for status in self._group.runs(prefix, 0).values()))


def run_calls(group: Handle) -> RunCalls:
    return RunCalls(group) if features_of(group).lifecycle else LegacyRunCalls(group)
