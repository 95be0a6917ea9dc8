"""Percentiles, gaps and throughput computed from raw samples. All times are in seconds."""

from __future__ import annotations

import math
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

clock: Final = time.perf_counter
HISTOGRAM_PRECISION_BITS: Final = 11


def percentile(ordered: Sequence[float], p: float) -> float:
    """Return the ``p``-th percentile of sorted values, by the nearest-rank method."""
    return ordered[max(1, math.ceil(p * len(ordered) / 100)) - 1] if ordered else math.nan


def min_samples(p: float) -> int:
    """Return the number of samples that percentile ``p`` needs. With fewer, it would just be the maximum."""
    return 1 if p == 100 else math.ceil(round(100 / (100 - p), 6))


def histogram(ordered: Sequence[float]) -> Counter[int]:
    """Count sorted durations by nanoseconds, rounded down to three significant digits as in HdrHistogram."""
    counts, at = Counter[int](), 0
    while at < len(ordered):
        nanoseconds = max(0, round(ordered[at] * 1e9))
        shift = max(0, nanoseconds.bit_length() - HISTOGRAM_PRECISION_BITS)
        low = nanoseconds >> shift << shift
        end = bisect_left(ordered, (low + (1 << shift)) / 1e9, at + 1)
        counts[low] += end - at
        at = end
    return counts


def longest_gap(times: Iterable[float], begin: float, end: float) -> tuple[float, float]:
    """Return the length and start of the longest gap in ``times``, counting ``begin`` and ``end`` as events."""
    points = [begin, *sorted(time for time in times if begin < time < end), end]
    return max((later - earlier, earlier) for earlier, later in pairwise(points))


def rates_per_bucket(times: Iterable[float], origin: float, bucket: float) -> list[tuple[float, float]]:
    """Return (seconds since ``origin``, events per second) for each time bucket, including empty ones."""
    counts = Counter(math.floor((time - origin) / bucket) for time in times)
    return [(at * bucket, counts[at] / bucket) for at in range(min(counts), max(counts) + 1)] if counts else []
