"""The times at which operations completed, in bounded memory."""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from operator import add
from typing import Final

from rayraft.bench.report.summary import Summary

FINEST_SLOT_SECONDS: Final = 0.001
MAX_SLOTS: Final = 1 << 14


class Timeline(Summary):
    """The number of events in each slot of time since ``origin``, and the times of the first and the last.

    When a run outgrows `MAX_SLOTS`, the slots become twice as long.
    """

    def __init__(self, origin: float = 0.0) -> None:
        super().__init__()
        self.origin, self.slot_seconds = origin, FINEST_SLOT_SECONDS
        self._counts, self._firsts, self._lasts = array("q"), array("d"), array("d")

    def edges(self) -> list[float]:
        """Return the first and last time of each slot, in order. They bound every gap that is longer than a slot."""
        return [time for _, first, last in self._slots() for time in (first, last)]

    def rates(self, origin: float, bucket: float) -> list[tuple[float, float]]:
        """Return (seconds since ``origin``, events per second) for each time bucket, including empty ones."""
        counts = Counter[int]()
        for count, first, last in self._slots():
            # A slot's events are taken to be evenly spaced.
            at, step, placed = math.floor((first - origin) / bucket), (last - first) / max(1, count - 1), 0
            while step and (end := origin + (at + 1) * bucket) <= last:
                before = min(count - 1, math.ceil((end - first) / step))
                counts[at] += before - placed
                at, placed = at + 1, before
            counts[at] += count - placed
        return [(at * bucket, counts[at] / bucket) for at in range(min(counts), max(counts) + 1)] if counts else []

    def _slots(self) -> Iterator[tuple[int, float, float]]:
        self._fold_pending()
        return (slot for slot in zip(self._counts, self._firsts, self._lasts, strict=True) if slot[0])

    def _fold(self, samples: list[float], weight: int) -> None:
        times, at = sorted(samples), 0
        while (last_slot := self._slot_of(times[-1])) >= MAX_SLOTS:
            self._coarsen()
        self._grow(last_slot + 1)
        while at < len(times):
            slot = self._slot_of(times[at])
            end = bisect_left(times, self.origin + (slot + 1) * self.slot_seconds, at + 1)
            self._counts[slot] += (end - at) * weight
            self._firsts[slot] = min(self._firsts[slot], times[at])
            self._lasts[slot] = max(self._lasts[slot], times[end - 1])
            at = end

    def _slot_of(self, time: float) -> int:
        return max(0, int((time - self.origin) / self.slot_seconds))

    def _grow(self, slots: int) -> None:
        if (missing := slots - len(self._counts)) > 0:
            self._counts += array("q", [0]) * missing
            self._firsts += array("d", [math.inf]) * missing
            self._lasts += array("d", [-math.inf]) * missing

    def _coarsen(self) -> None:
        self._grow(len(self._counts) + len(self._counts) % 2)
        self._counts = array("q", map(add, self._counts[::2], self._counts[1::2]))
        self._firsts = array("d", map(min, self._firsts[::2], self._firsts[1::2]))
        self._lasts = array("d", map(max, self._lasts[::2], self._lasts[1::2]))
        self.slot_seconds *= 2
