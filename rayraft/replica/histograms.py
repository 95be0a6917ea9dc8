"""Latency histograms for a replica. They are cheap enough to update on every operation."""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Sequence
from math import nan
from typing import Final

BUCKET_BOUNDS_SECONDS: Final = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0)  # seconds


class LatencyHistogram:
    """A histogram with one bucket per upper bound in `BUCKET_BOUNDS_SECONDS`, plus an overflow bucket.

    The buckets are not cumulative, so each duration is counted once.
    """

    __slots__ = ("counts", "sum")

    def __init__(self) -> None:
        self.counts = [0] * (len(BUCKET_BOUNDS_SECONDS) + 1)
        self.sum = 0.0

    def add(self, seconds: float, times: int = 1) -> None:
        self.counts[bisect_left(BUCKET_BOUNDS_SECONDS, seconds)] += times
        self.sum += seconds * times


def quantile(counts: Sequence[int], share: float) -> float:
    """Estimate the ``share`` quantile in seconds from the bucket counts. Return NaN if they are all zero."""
    rank = share * sum(counts)  # of the wanted duration, among those in the remaining buckets
    # The overflow bucket has no upper bound, so its durations count as the highest bound.
    upper_bounds = (*BUCKET_BOUNDS_SECONDS, BUCKET_BOUNDS_SECONDS[-1])
    lower = 0.0
    for upper, count in zip(upper_bounds, counts, strict=True):
        if count and rank <= count:
            return lower + (upper - lower) * rank / count  # interpolate within the bucket
        rank -= count
        lower = upper
    return nan


class ReplicaLatencies:
    """The commit, sync and apply latencies since this process started.

    1. Commit latency runs from the turn in which the leader proposes a request until it has applied it. Requests that
       were in flight when leadership was lost are not counted.
    """

    __slots__ = ("_clock", "apply", "commit", "in_flight_proposals", "sync")

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.commit = LatencyHistogram()
        self.sync = LatencyHistogram()
        self.apply = LatencyHistogram()
        # Proposals that are not applied yet, as (last index, time proposed, request count).
        self.in_flight_proposals: deque[tuple[int, float, int]] = deque()

    def on_applied(self, index: int, begin: float) -> float:
        """Record that the entries up to ``index`` have been applied since time ``begin``. Return the duration."""
        now = self._clock()
        seconds = now - begin
        self.apply.add(seconds)
        proposals = self.in_flight_proposals
        while proposals:
            last_index, proposed_at, request_count = proposals[0]
            if last_index > index:
                break
            proposals.popleft()
            self.commit.add(now - proposed_at, request_count)
        return seconds

    def drop_in_flight(self) -> None:
        """Discard the in-flight requests."""
        self.in_flight_proposals.clear()
