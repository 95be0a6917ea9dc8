"""The wake-up times of suspended runs, ordered by wall-clock time so that a clock correction moves none of them."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import heappop, heappush
from math import inf
from typing import TypeAlias

Wakeup: TypeAlias = tuple[float, int, str]  # (wall-clock time, tiebreaker, run)


class WakeupHeap:
    """The runs that wait for a wall-clock time. Their deadline in ``resting`` is infinite; removing it ends the wait.

    1. The heap contains the latest entry of each such run, and possibly stale entries.
    """

    def __init__(self, resting: dict[str, float]) -> None:
        self._resting = resting
        self._heap: list[Wakeup] = []
        self._latest: dict[str, Wakeup] = {}

    def add(self, name: str, until: float, turn: int) -> None:
        if len(self._heap) > 2 * len(self._resting):
            self._heap = sorted(self)
            self._latest = {entry[2]: entry for entry in self._heap}
        self._resting[name] = inf
        entry = self._latest[name] = max(-inf, until), turn, name  # NaN would break the order
        heappush(self._heap, entry)

    def _is_valid(self, entry: Wakeup) -> bool:
        return self._resting.get(entry[2]) == inf and self._latest.get(entry[2]) is entry

    def first(self) -> Wakeup | None:
        while self._heap and not self._is_valid(self._heap[0]):
            entry = heappop(self._heap)
            if self._latest.get(entry[2]) is entry:
                del self._latest[entry[2]]
        return self._heap[0] if self._heap else None

    def __iter__(self) -> Iterator[Wakeup]:
        return filter(self._is_valid, self._heap)

    def check(self) -> None:
        waiting = [name for name, due in self._resting.items() if due == inf]
        assert sorted(name for *_, name in self) == sorted(waiting), "1: one entry per run"
