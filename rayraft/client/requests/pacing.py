"""Pace requests over a network with delay, so that concurrent callers do not wait for each other's round trips.

On a fast network a request's latency is all service time, and one request in flight is best: the calls that arrive in
the meantime share the next one. With network delay, the leader would be idle for most of that time. The client then
sends a request every `Pacer.interval` instead, so about ``latency / interval`` requests are in flight.

The requests are spaced in time rather than limited by a window, because a burst of calls would fill any window at once
and leave the next call waiting for a whole round trip.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf

from rayraft.machine.wire.requests import MAX_REQUESTS_IN_FLIGHT
from rayraft.raft.types import NodeId

MEASURE_EVERY_SECONDS = 0.25
MIN_NETWORK_DELAY_SECONDS = 0.0005  # below this, waiting for the previous reply costs less than an extra request
MIN_INTERVAL_SECONDS = 0.0003  # about the service time of a small request
REQUESTS_PER_ROUND_TRIP = MAX_REQUESTS_IN_FLIGHT // 2  # the rest of the window absorbs a rise in latency
LEADER_BYTES_PER_SECOND = 200 << 20  # more than a leader can commit, so the network never limits bulk throughput
MAX_QUEUEING_RATIO = 4  # the most by which the average queueing delay may exceed that of the latest reply
QUEUEING_SMOOTHING = 8  # roughly how many recent replies the queueing delay averages over


def network_delay(round_trips: Mapping[NodeId, float], node: NodeId) -> float:
    """Estimate the time that a request to ``node`` spends on the network, from the round trip to each node.

    The leader's round trip to its quorum cannot be measured from here. The client's round trip to the same followers
    stands in for it, and is exact when the client runs on the leader's machine.
    """
    followers = sorted(seconds for other, seconds in round_trips.items() if other != node)
    return round_trips.get(node, 0.0) + (followers[(len(followers) - 1) // 2] if followers else 0.0)


@dataclass(slots=True)
class Pacer:
    """Decides when one lane may send its next request.

    1. ``interval`` is 0 unless the network has a delay. Nothing is paced then.
    2. Otherwise it is at least the queueing delay, which is how far the latency exceeds its minimum. So a busy leader
       gets fewer and larger requests, and an idle one gets each call almost immediately.
    """

    interval: float = 0.0
    next_send_at: float = 0.0
    network_delay: float = 0.0
    min_latency: float = inf
    queueing_delay: float = 0.0

    def set_network_delay(self, seconds: float) -> None:
        if seconds < MIN_NETWORK_DELAY_SECONDS:
            seconds = 0.0
        if not self.network_delay / 1.25 <= seconds <= self.network_delay * 1.25:  # another leader, or another route
            self.min_latency, self.queueing_delay = inf, 0.0
        self.network_delay = seconds
        self._update_interval()

    def record_latency(self, seconds: float) -> None:
        """Record the time between sending a request and its reply."""
        self.min_latency = min(self.min_latency, seconds)
        # One stalled request, as during an election, must not hold back the following ones.
        excess = min(seconds - self.min_latency, self.network_delay + self.queueing_delay)
        self.queueing_delay += (excess - self.queueing_delay) / QUEUEING_SMOOTHING
        # A fast reply proves that the queue is gone, however long it was, as after a bulk load.
        self.queueing_delay = min(self.queueing_delay, MAX_QUEUEING_RATIO * excess + MIN_INTERVAL_SECONDS)
        self._update_interval()

    @property
    def bandwidth_delay_bytes(self) -> float:
        """The bytes that must be in flight just to cover the network delay."""
        return self.network_delay * LEADER_BYTES_PER_SECOND

    def _update_interval(self) -> None:
        shortest = max(MIN_INTERVAL_SECONDS, self.network_delay / REQUESTS_PER_ROUND_TRIP)
        self.interval = max(shortest, self.queueing_delay) if self.network_delay else 0.0

    def check(self) -> None:
        assert bool(self.interval) == bool(self.network_delay), "1: only a network with delay is paced"
        assert not self.interval or self.interval >= self.queueing_delay, "2: queueing slows the pace"
