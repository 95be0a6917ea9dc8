"""A latency histogram whose size depends on the range of the durations, not on their number."""

from __future__ import annotations

import math
import threading
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import accumulate
from typing import Final

from rayraft.lab.bench.report.stats import nearest_rank

PRECISION_BITS: Final = 11  # three significant digits, as in HdrHistogram
MAX_PENDING_SAMPLES: Final = 128  # counting samples in bulk is faster, and this many do not stall other threads

_counting: Final = threading.Lock()  # shared by all histograms, so that they can be pickled


def _dropped_bits(nanoseconds: int) -> int:
    return max(0, nanoseconds.bit_length() - PRECISION_BITS)


class Histogram:
    """Durations in seconds, with an exact count, sum and maximum. Several threads may add to it at once.

    Args:
        buckets: The number of samples by nanoseconds, at any precision.
        total, highest: The exact sum and maximum of those samples, in seconds.
    """

    def __init__(self, buckets: Mapping[int, int] | None = None, total: float = 0.0, highest: float = 0.0) -> None:
        self._buckets, self._total, self._highest = Counter[int](), total, highest
        self._pending: list[float] = []
        for nanoseconds, count in (buckets or {}).items():
            if count:
                shift = _dropped_bits(nanoseconds)
                self._buckets[nanoseconds >> shift << shift] += count

    def add(self, seconds: float) -> None:
        self._pending.append(seconds)
        if len(self._pending) >= MAX_PENDING_SAMPLES:
            self._count_pending(wait=False)

    def extend(self, durations: Iterable[float]) -> None:
        self._pending += [*durations]
        if len(self._pending) >= MAX_PENDING_SAMPLES:
            self._count_pending(wait=False)

    def merge(self, other: Histogram) -> None:
        """Add the samples of ``other``. No thread may be adding to either."""
        self._buckets.update(other.buckets)
        self._total += other.total
        self._highest = max(self._highest, other.highest)

    @classmethod
    def merged(cls, parts: Iterable[Histogram]) -> Histogram:
        merged = cls()
        for part in parts:
            merged.merge(part)
        return merged

    def __len__(self) -> int:
        with _counting:
            return self._buckets.total() + len(self._pending)

    @property
    def buckets(self) -> Counter[int]:
        """The number of samples by the lowest number of nanoseconds in their bucket."""
        self._count_pending()
        return self._buckets

    @property
    def total(self) -> float:
        self._count_pending()
        return self._total

    @property
    def highest(self) -> float:
        self._count_pending()
        return self._highest

    def percentiles(self, wanted: Iterable[float]) -> list[float]:
        """Return percentiles by the nearest-rank method. Each is the top of its bucket, so at most 0.1% too high."""
        lows = sorted(self.buckets)
        ranks = [*accumulate(self._buckets[low] for low in lows)]
        found = (lows[bisect_left(ranks, nearest_rank(p, ranks[-1]))] for p in wanted)
        return [min((low + (1 << _dropped_bits(low))) / 1e9, self._highest) for low in found]

    def _count_pending(self, wait: bool = True) -> None:
        if not _counting.acquire(wait):  # a caller that waited here would not be sending load
            return
        try:
            samples = self._pending[:]
            del self._pending[: len(samples)]  # other threads may have appended since the copy
            self._total += math.fsum(samples)
            self._highest = max(self._highest, max(samples, default=0.0))
            whole = [int(seconds * 1e9) if seconds > 0 else 0 for seconds in samples]
            self._buckets.update(
                [at >> shift << shift if (shift := at.bit_length() - PRECISION_BITS) > 0 else at for at in whole]
            )
        finally:
            _counting.release()
