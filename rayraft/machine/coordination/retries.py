"""Retries of failed work: exponential backoff, dead-lettering and failure records."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from heapq import heappop, heappush
from math import inf
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from rayraft.machine.api.context import now
from rayraft.machine.coordination.places import PrimitiveState, process_of

if TYPE_CHECKING:
    from rayraft.machine.coordination.coordinator import Coordinator

AT_ONCE: Final = 2  # this many failures are treated as transient and retried immediately
WAKE_AT_ONCE: Final = 1000  # items per command, so that many simultaneous deadlines do not block the group
FIRST_REST, LONGEST_REST = 0.25, 600.0  # backoff bounds in seconds; each backoff doubles the previous one
# An error keeps its last MAX_ERROR characters. Once MANY items have failed, it keeps MAX_LINE of its last line.
MAX_ERROR, MAX_LINE, MANY = 2_000, 200, 1_000

Failure: TypeAlias = tuple[int, str, str, float]  # (failure count, last error, its process, its time)


def backoff(failures: int) -> float:
    """Return the backoff in seconds after this many failures."""
    return min(LONGEST_REST, FIRST_REST * 2 ** min(failures - AT_ONCE - 1, 30)) if failures > AT_ONCE else 0.0


class Retrying(PrimitiveState, kw_only=True):  # kw_only puts these fields after those of a subclass
    """The retry logic shared by queues, ledgers and runs. An item is the key of a unit of work.

    1. Work that has failed more than `AT_ONCE` times backs off exponentially (``resting``), and other work goes first.
    2. Work that reaches its worker's failure limit is dead-lettered (``aside``) until it is retried or dropped.
    3. Every delayed item with a finite deadline has an entry in ``deadlines``.
    """

    aside: dict[Any, None] = {}
    deadlines: list[tuple[float, int, Any]] = []  # a heap over ``resting``, possibly with stale entries
    failures: dict[Any, Failure] = {}
    limits: dict[str, int] = {}  # ticket -> failures before its work is dead-lettered; 0 for never
    resting: dict[Any, float] = {}  # item -> the end of its backoff or delay
    rests: int = 0  # a tiebreaker for ``deadlines``, because items may not be comparable

    def leave(self, ticket: str, coord: Coordinator, error: str | None = None, *, begun: bool = True) -> None:
        """Stop waiting, or release work. ``error`` counts a failure, and ``begun=False`` undoes the attempt."""
        raise NotImplementedError

    def wake(self, coord: Coordinator) -> None:
        """Requeue the items whose delay has elapsed."""
        raise NotImplementedError

    def retry(self, names: Sequence[Hashable], items: str | None, coord: Coordinator) -> int:
        """Retry the named items now, or all failed items without ``names``. Return how many were retried."""
        raise NotImplementedError

    def drop(self, name: Hashable, coord: Coordinator) -> bool:
        """Discard an item and notify its worker. Return whether it existed."""
        raise NotImplementedError

    def _set_back(self, item: Any, ticket: str, error: str) -> bool:
        """Record a failure. Return whether the item should be requeued immediately."""
        times = self.failures[item][0] + 1 if item in self.failures else 1
        kept = error[-MAX_ERROR:] if len(self.failures) < MANY else error.rstrip().rpartition("\n")[2][:MAX_LINE]
        self.failures[item] = times, kept, process_of(ticket), now()
        limit = self.limits.pop(ticket, 0)
        if limit and times >= limit:
            self.aside[item] = None
            return False
        if times > AT_ONCE:
            self._rest(item, backoff(times))
        return times <= AT_ONCE

    def _rest(self, item: Any, seconds: float) -> None:
        self.rests += 1
        due = self.resting[item] = now() + seconds
        heappush(self.deadlines, (due, self.rests, item))

    def _rested(self) -> Iterator[Any]:
        """Remove and yield up to `WAKE_AT_ONCE` items whose delay has elapsed. The next timer continues."""
        for _ in range(WAKE_AT_ONCE):
            if (due := self.next_deadline) is None or due > now():
                return
            item = heappop(self.deadlines)[2]
            del self.resting[item]
            yield item

    def _end_own_backoff(self, item: Any, ticket: str) -> bool:
        """End an item's backoff or dead-letter status if the owner of ``ticket`` caused it. Return whether it did."""
        if item not in self.failures or self.failures[item][2] != process_of(ticket):
            return False
        was_set_back = item in self.resting or item in self.aside
        self.resting.pop(item, None)
        self.aside.pop(item, None)
        return was_set_back

    def _clear(self, item: Any) -> None:
        """Clear an item's backoff, dead-letter status and failure record."""
        self.resting.pop(item, None)
        self.aside.pop(item, None)
        self.failures.pop(item, None)

    @property
    def next_deadline(self) -> float | None:
        """The earliest deadline. Use this only in commands, because it discards stale heap entries."""
        while self.deadlines and self.resting.get(self.deadlines[0][2]) != self.deadlines[0][0]:
            heappop(self.deadlines)
        return self.deadlines[0][0] if self.deadlines else None

    def failed(self) -> list[list[Any]]:
        """Return a record for each failed item. The last field is the number of seconds until its next attempt."""
        found = []
        for item in self._failed():
            rests = None if item in self.aside else max(0.0, self.resting[item] - now())
            found.append([*self._id_and_value(item), *self.failures[item], rests])
        return found

    def _id_and_value(self, item: Any) -> tuple[Any, Any]:
        return item, item

    def _failed(self) -> list[Any]:
        """Return the dead-lettered items, then those that are backing off after a failure."""
        return [*self.aside, *(item for item in self.resting if item in self.failures)]

    def check(self) -> None:
        assert not self.aside.keys() & self.resting.keys(), "2: set aside, or at rest"
        assert self.aside.keys() <= self.failures.keys(), "2: for a reason"
        deadlines = {(item, due) for due, _, item in self.deadlines}
        assert all(due == inf for _, due in self.resting.items() - deadlines), "3: each rest has its end"
