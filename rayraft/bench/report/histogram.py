"""A latency histogram whose size depends on the range of the durations, not on their number."""

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import accumulate
from typing import Any, Final

from rayraft.bench.report.summary import Summary
from rayraft.lab.stats import nearest_rank

PRECISION_BITS: Final = 11  # three significant digits, as in HdrHistogram


def _dropped_bits(nanoseconds: int) -> int:
    return max(0, nanoseconds.bit_length() - PRECISION_BITS)


class Histogram(Summary):
    """Durations in seconds, with an exact count, sum and maximum. Several threads may add to it at once.

    Args:
        buckets: The number of samples by nanoseconds, at any precision.
        total, highest: The exact sum and maximum of those samples, in seconds.
    """

    def __init__(self, buckets: Mapping[int, int] | None = None, total: float = 0.0, highest: float = 0.0) -> None:
        super().__init__()
        self._buckets, self._total, self._highest = Counter[int](), total, highest
        for nanoseconds, count in (buckets or {}).items():
            if count:
                shift = _dropped_bits(nanoseconds)
                self._buckets[nanoseconds >> shift << shift] += count
        self._folded_count = self._buckets.total()

    def merge(self, other: Histogram) -> None:
        """Add the samples of ``other``. No thread may be adding to either."""
        self._buckets.update(other.buckets)
        self._folded_count += len(other)
        self._total += other.total
        self._highest = max(self._highest, other.highest)

    @classmethod
    def merged(cls, parts: Iterable[Histogram]) -> Histogram:
        merged = cls()
        for part in parts:
            merged.merge(part)
        return merged

    @property
    def buckets(self) -> Counter[int]:
        """The number of samples by the lowest number of nanoseconds in their bucket."""
        self._fold_pending()
        return self._buckets

    @property
    def total(self) -> float:
        self._fold_pending()
        return self._total

    @property
    def highest(self) -> float:
        self._fold_pending()
        return self._highest

    def as_json(self) -> dict[str, Any]:
        """Return the samples in the form that `etcd_load.go` prints."""
        return {"histogram": dict(self.buckets), "total": self.total, "max": self.highest}

    def percentiles(self, wanted: Iterable[float]) -> list[float]:
        """Return percentiles by the nearest-rank method. Each is the top of its bucket, so at most 0.1% too high."""
        lows = sorted(self.buckets)
        ranks = [*accumulate(self._buckets[low] for low in lows)]
        found = (lows[bisect_left(ranks, nearest_rank(p, ranks[-1]))] for p in wanted)
        return [min((low + (1 << _dropped_bits(low))) / 1e9, self._highest) for low in found]

    def _fold(self, samples: list[float], weight: int) -> None:
        self._total += math.fsum(samples) * weight
        self._highest = max(self._highest, max(samples))
        whole = [int(seconds * 1e9) if seconds > 0 else 0 for seconds in samples]
        lows = [at >> shift << shift if (shift := at.bit_length() - PRECISION_BITS) > 0 else at for at in whole]
        self._buckets.update(lows if weight == 1 else {low: n * weight for low, n in Counter(lows).items()})
