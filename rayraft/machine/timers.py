"""Scheduled calls of the object's methods, triggered by log time or by the exit of a process."""

from __future__ import annotations

from collections.abc import Collection
from heapq import heapify, heappop, heappush
from typing import Any, NamedTuple, TypeAlias

MAX_DUE = 1_000  # calls per log entry, so that the entry applies quickly


class Timer(NamedTuple):
    due: int  # log time in ms
    method: str
    call: bytes  # from `rayraft.machine.calls.encode_call`, with the arguments as they were when scheduled


class AtEnd(NamedTuple):
    process: str  # the call runs when this process exits (`rayraft.client.identity`)
    method: str
    call: bytes


Later: TypeAlias = Timer | AtEnd


class WithTimers(NamedTuple):
    """Wraps the state in a snapshot if any call was ever scheduled. ``timers`` holds the pending calls."""

    last: int
    timers: dict[int, Later]
    saved: Any


class Timers:
    """The pending scheduled calls. They are part of the replicated state.

    1. Timer numbers are never reused.
    2. ``_heap`` contains every timed call, and possibly canceled ones, which make up at most half of it.
    3. ``by_process`` maps each process to the numbers of the calls that wait for its exit.
    """

    __slots__ = ("_order", "ends", "last", "orders", "waiting")

    def __init__(self) -> None:
        self.last = 0
        self.waiting: dict[int, Later] = {}
        self._order: list[tuple[int, int]] = []  # a heap of (due, number)
        self.ends: dict[str, dict[int, None]] = {}
        self.orders = 0  # incremented whenever ``by_process`` grows; not part of the state

    def add(self, later: Later) -> int:
        self.last += 1
        self.waiting[self.last] = later
        if type(later) is Timer:
            heappush(self._order, (later.due, self.last))
        else:
            self.ends.setdefault(later[0], {})[self.last] = None  # type: ignore[arg-type]
            self.orders += 1
        return self.last

    def pop(self, number: int) -> Later | None:
        found = self.waiting.pop(number, None)
        if type(found) is AtEnd:
            calls = self.ends[found.process]
            del calls[number]
            if not calls:
                del self.ends[found.process]
        if len(self._order) > 2 * len(self.waiting) + 100:
            self._sort()
        return found

    @property
    def next_due(self) -> int | None:
        order = self._order
        while order and order[0][1] not in self.waiting:
            heappop(order)
        return order[0][0] if order else None

    def due(self, time: int) -> list[int]:
        """Return the numbers of up to `MAX_DUE_CALLS` calls that are due at ``time``, in order."""
        found: list[tuple[int, int]] = []
        while len(found) < MAX_DUE and (due := self.next_due) is not None and due <= time:
            found.append(heappop(self._order))
        for item in found:  # they stay pending until their log entry is applied
            heappush(self._order, item)
        return [number for _, number in found]

    def due_at_end(self, ended: Collection[str]) -> list[int]:
        """Return the numbers of up to `MAX_DUE_CALLS` calls that wait for one of these processes."""
        found: list[int] = []
        for process in ended:
            if (calls := self.ends.get(process)) is not None:
                found += calls
            if len(found) >= MAX_DUE:
                break
        return found[:MAX_DUE]

    def replace(self, last: int, waiting: dict[int, Later]) -> None:
        self.last, self.waiting = last, dict(waiting)
        self._sort()
        self.ends = {}
        self.orders += 1
        for number, later in self.waiting.items():
            if type(later) is AtEnd:
                self.ends.setdefault(later.process, {})[number] = None

    def _sort(self) -> None:
        self._order = [(later.due, number) for number, later in self.waiting.items() if type(later) is Timer]
        heapify(self._order)

    def summary(self) -> list[tuple[int, int | str, str]]:
        """Return the state that is equal on all nodes. Arguments are omitted because their pickles may differ."""
        return [(number, later[0], later.method) for number, later in sorted(self.waiting.items())]

    def check(self) -> None:
        timers = {(later.due, number) for number, later in self.waiting.items() if type(later) is Timer}
        assert not self.waiting or max(self.waiting) <= self.last, "1: numbers are never reused"
        assert timers <= set(self._order), "2: every timed call is in the heap"
        assert len(self._order) <= 2 * len(self.waiting) + 100, "2: canceled calls are bounded"
        ends = {(later.process, number) for number, later in self.waiting.items() if type(later) is AtEnd}
        assert ends == {(process, number) for process, calls in self.ends.items() for number in calls}, (
            "3: the process index is accurate"
        )
        assert all(self.ends.values()), "3: every indexed process has a call"
