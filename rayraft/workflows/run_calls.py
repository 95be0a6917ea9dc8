"""The coordinator's calls that read, cancel, rewind and delete runs."""

from collections.abc import Iterator
from typing import Any

from rayraft.client.handle import Handle
from rayraft.client.waiting import LazyCall, WaitGenerator
from rayraft.coordination.coordinator_check import check_coordinator
from rayraft.errors import BadCall
from rayraft.machine.coordination.runs import DONE


class RunCalls:
    def __init__(self, group: Handle) -> None:
        self._group = check_coordinator(group)

    def outcome(self, name: str) -> WaitGenerator[Any]:
        """Return a run's outcome or None, its traceback and its cancellation reason. Return None for an unknown run."""
        return (yield LazyCall(self._group.run_outcome, name))

    def cancel(self, name: str, cleanup: bool) -> WaitGenerator[bool]:
        return bool((yield LazyCall(self._group.cancel_run, name, cleanup)))

    def rewind(self, name: str, entries: int, discards_messages: bool) -> WaitGenerator[bool]:
        """Rewind a run. Raise BadCall if that would skip a cleanup."""
        group = self._group
        while not (yield LazyCall(group.rewind_run, name, entries, discards_messages)):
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

    def delete(self, name: str, caller: str, discards_messages: bool) -> WaitGenerator[Any]:
        """Delete a run. Return whether it was deleted, or the name of a run other than ``caller`` that needs it."""
        return (yield LazyCall(self._group.delete_run, name, caller, discards_messages))

    def delete_many(self, names: list[str], state: str, caller: str, discards_messages: bool = False) -> int:
        """Like `delete`, for those runs that are in ``state``. Return how many were deleted."""
        return int(self._group.forget_runs(names, state, caller, discards_messages))

    def statuses(self, prefix: str, states: tuple[str, ...], after: str, page_size: int) -> Iterator[tuple[str, Any]]:
        while page := self._group.list_runs(prefix, states, after, page_size):
            yield from page.items()
            if len(page) < page_size:
                return
            after = next(reversed(page))

    def counts(self, prefix: str) -> dict[str, int]:
        return self._group.count_runs(prefix)  # type: ignore[no-any-return]
