"""Work that fails: how long it rests, when it is set aside, and what there is to know of it."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from rayraft.machine.coordination.places import NamedPlace, process_of
from rayraft.machine.moment import now

if TYPE_CHECKING:
    from rayraft.machine.coordination.coordinator import Coordinator

AT_ONCE: Final = 2  # so many failures are taken for accidents: the work comes back at once
FIRST_REST, LONGEST_REST = 0.25, 600.0  # seconds; each rest is twice as long as the one before
# How much is kept of an error: so many characters at its end, and of its last line alone where that many have failed.
MAX_ERROR, MAX_LINE, MANY = 2_000, 200, 1_000

Failure: TypeAlias = tuple[int, str, str, float]  # how often it has failed; the last error, its process and its time


def backoff(failures: int) -> float:
    """Return for how many seconds work rests that has failed so often."""
    return min(LONGEST_REST, FIRST_REST * 2 ** min(failures - AT_ONCE - 1, 30)) if failures > AT_ONCE else 0.0


class Retrying(NamedPlace, kw_only=True):  # which puts these fields behind those of a subclass
    """What queues, ledgers and runs have in common. An item is whatever names a piece of work there.

    1. Work that has failed more than `AT_ONCE` times steps aside: it rests, longer each time, and others go first.
    2. Work that has failed as often as its worker allows is set aside, until somebody wants it tried again or dropped.
    3. What rests has its time in ``deadlines``.
    """

    aside: dict[Any, None] = {}
    deadlines: list[tuple[float, int, Any]] = []  # a heap of ``resting``, and perhaps of some that rest no more
    failures: dict[Any, Failure] = {}
    limits: dict[str, int] = {}  # by ticket: after how many failures to set the work aside; 0: never
    resting: dict[Any, float] = {}  # until when
    rests: int = 0  # numbers the deadlines, because items cannot always be compared

    def leave(self, ticket: str, coord: Coordinator, error: str | None = None, *, begun: bool = True) -> None:
        """Give up, or give work back, perhaps because of an error, or because nobody has begun with it."""
        raise NotImplementedError

    def wake(self, coord: Coordinator) -> None:
        """Let what has rested long enough come back."""
        raise NotImplementedError

    def retry(self, names: Sequence[Hashable], items: str | None, coord: Coordinator) -> int:
        """Have work tried again now; without ``names`` all that has failed. Return how much there was."""
        raise NotImplementedError

    def drop(self, name: Hashable, coord: Coordinator) -> bool:
        """Have nobody do a piece of work any more. Who works on it is told. Return whether it was there."""
        raise NotImplementedError

    def _set_back(self, item: Any, ticket: str, error: str) -> bool:
        """Note a failure. Return whether the work comes back at once."""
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
        """Yield what has rested long enough, and does not rest any more."""
        while (due := self.next_deadline) is not None and due <= now():
            item = heappop(self.deadlines)[2]
            del self.resting[item]
            yield item

    def _clear(self, item: Any) -> None:
        """End the rest of an item, and forget that it has failed."""
        self.resting.pop(item, None)
        self.aside.pop(item, None)
        self.failures.pop(item, None)

    @property
    def next_deadline(self) -> float | None:
        """When the next rest is over. This is for commands: it forgets rests that were ended before."""
        while self.deadlines and self.resting.get(self.deadlines[0][2]) != self.deadlines[0][0]:
            heappop(self.deadlines)
        return self.deadlines[0][0] if self.deadlines else None

    def failed(self) -> list[list[Any]]:
        """Return what people want to know of work that has failed; last, in how many seconds it is tried again."""
        found = []
        for item in self._failed():
            rests = None if item in self.aside else max(0.0, self.resting[item] - now())
            found.append([*self._id_and_value(item), *self.failures[item], rests])
        return found

    def _id_and_value(self, item: Any) -> tuple[Any, Any]:
        return item, item

    def _failed(self) -> list[Any]:
        """Return the items that were set aside, and those that rest because they have failed."""
        return [*self.aside, *(item for item in self.resting if item in self.failures)]

    def check(self) -> None:
        assert not self.aside.keys() & self.resting.keys(), "2: set aside, or at rest"
        assert self.aside.keys() <= self.failures.keys(), "2: for a reason"
        deadlines = {(item, due) for due, _, item in self.deadlines}
        assert self.resting.items() <= deadlines, "3: each rest has its end"
