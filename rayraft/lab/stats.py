"""Percentiles, gaps and throughput computed from raw samples. All times are in seconds."""

import math
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

clock: Final = time.perf_counter


def nearest_rank(p: float, count: int) -> int:
    """Return the rank, from 1, of percentile ``p`` among ``count`` values."""
    return max(1, math.ceil(round(p * count / 100, 6)))


def percentile(ordered: Sequence[float], p: float) -> float:
    """Return the ``p``-th percentile of sorted values, by the nearest-rank method."""
    return ordered[nearest_rank(p, len(ordered)) - 1] if ordered else math.nan


def min_samples(p: float) -> int:
    """Return the number of samples that percentile ``p`` needs. With fewer, it would just be the maximum."""
    return 1 if p == 100 else math.ceil(round(100 / (100 - p), 6))


def longest_gap(times: Iterable[float], begin: float, end: float) -> tuple[float, float]:
    """Return the length and start of the longest gap in ``times``, counting ``begin`` and ``end`` as events."""
    points = [begin, *sorted(time for time in times if begin < time < end), end]
    return max((later - earlier, earlier) for earlier, later in pairwise(points))


def rates_per_bucket(times: Iterable[float], origin: float, bucket: float) -> list[tuple[float, float]]:
    """Return (seconds since ``origin``, events per second) for each time bucket, including empty ones."""
    counts = Counter(math.floor((time - origin) / bucket) for time in times)
    return [(at * bucket, counts[at] / bucket) for at in range(min(counts), max(counts) + 1)] if counts else []
