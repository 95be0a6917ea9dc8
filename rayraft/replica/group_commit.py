"""Group commit across clients: the requests of concurrent callers share one log entry, or one ReadIndex round.

A batch costs the group far more than a request in it. A caller that has just received its reply usually sends its next
request at once, so the leader waits for those callers before it starts the next batch.
"""

from __future__ import annotations

from collections.abc import Hashable

from rayraft.raft.raft import Raft
from rayraft.raft.reads import FOREVER
from rayraft.replica.locality import RoundTrips, quorum_round_trip

MIN_STEP_SECONDS, MAX_STEP_SECONDS = 0.001, 0.004  # a step is half the duration of a batch, within these bounds
MAX_HOLD_SECONDS = 0.03
MAX_HELD_BYTES = 128 << 10  # a larger batch gains more from pipelining than from growing
MAX_BACKOFF_BATCHES = 64
CROWD = 8  # with more callers still to come, waking for each costs more than sleeping through a step
MAX_LINK_ROUND_TRIP_SECONDS = 0.0008  # as the kernel measures it, whatever the load
MAX_HEARTBEAT_ROUND_TRIP_SECONDS = 0.02  # this includes waits for a CPU, and without links, for Ray


def is_quorum_near(raft: Raft, link_round_trips: RoundTrips) -> bool:
    """Return whether a leader should keep one batch in flight. A slow network needs its pipeline instead."""
    near = {
        node: link_round_trips.get(node, 0.0)
        for node in raft.responsive_peers
        if raft.progress[node].round_trip <= MAX_HEARTBEAT_ROUND_TRIP_SECONDS
    }
    return quorum_round_trip(raft.id, near, raft.configuration.voters) <= MAX_LINK_ROUND_TRIP_SECONDS


class Collector:
    """Decides when the queued requests of one kind become a batch. Its owner adds to ``callers`` and ``size``.

    1. A lone caller is never held.
    2. Requests are held while the previous batch is in flight, and then while each step brings back one of its callers.
    3. No request is held for longer than `MAX_HOLD_SECONDS`.
    4. If most of the awaited callers do not return, it backs off exponentially and waits only for the batch in flight.
    """

    def __init__(self) -> None:
        self.is_enabled = False
        self.callers: set[Hashable] = set()  # those with a queued request
        self.size = 0  # the bytes queued
        self.due_at = FOREVER  # when to call `holds` again, if nothing arrives
        self.awaits_crowd = False
        self.shared_until = 0.0  # in the future while there are concurrent callers
        self._last: set[Hashable] = set()  # the callers of the last batch
        self._second_last: set[Hashable] = set()
        self._third_last: set[Hashable] = set()
        self._released_at = 0.0
        self._held_since = FOREVER
        self._step = MIN_STEP_SECONDS
        self._awaited: set[Hashable] = set()
        self._awaited_at_first = 0  # 0 until the previous batch has completed
        self._backoff = self._batches_to_skip = 0

    def holds(self, now: float, is_in_flight: bool) -> bool:
        """Return whether the queued requests should wait. Otherwise they are the next batch."""
        if (is_in_flight or len(self._last) > 1 or self.due_at != FOREVER) and self._should_wait(now, is_in_flight):
            return True
        self._third_last, self._second_last, self._last = self._second_last, self._last, self.callers
        self.callers, self.size, self._released_at = set(), 0, now
        return False

    def _should_wait(self, now: float, is_in_flight: bool) -> bool:
        is_lone = len(self._last) <= 1 and len(self.callers | self._last) <= 1
        limit = min(self._held_since, now) + MAX_HOLD_SECONDS
        if self.is_enabled and not is_lone and self.size < MAX_HELD_BYTES and now < limit:
            until = limit if is_in_flight else self._collect_until(now)
            if now < until:
                self._held_since, self.due_at = min(self._held_since, now), min(until, limit)
                self.shared_until = now + MAX_HOLD_SECONDS
                return True
        self._stop_holding()
        return False

    def _collect_until(self, now: float) -> float:
        """Return the end of the current step, or ``now`` if no caller is worth waiting for."""
        if not self._awaited_at_first:
            if self._batches_to_skip or now - self._released_at > 2 * MAX_HOLD_SECONDS:
                self._batches_to_skip = max(self._batches_to_skip - 1, 0)
                return now
            if self._held_since != FOREVER:  # the batch has only just completed
                self._step = min(max((now - self._released_at) / 2, MIN_STEP_SECONDS), MAX_STEP_SECONDS)
            regulars = self._last & (self._second_last | self._third_last)
            self._awaited = regulars - self.callers
            self._awaited_at_first = len(self._awaited)
        elif self._awaited.isdisjoint(self.callers):
            if now >= self.due_at and 2 * len(self._awaited) >= self._awaited_at_first:
                self._backoff = min(2 * self._backoff + 1, MAX_BACKOFF_BATCHES)
                self._batches_to_skip = self._backoff // 2
            return self.due_at
        else:
            self._awaited -= self.callers
            if not self._awaited:
                self._backoff //= 2
        self.awaits_crowd = len(self._awaited) > CROWD
        return now + self._step if self._awaited else now

    def _stop_holding(self) -> None:
        self._held_since = self.due_at = FOREVER
        self._awaited_at_first, self.awaits_crowd = 0, False

    def clear(self) -> None:
        """Forget the queued requests, which have been rejected."""
        self.callers, self.size, self._last = set(), 0, set()
        self._stop_holding()

    def check(self) -> None:
        assert self.due_at == FOREVER or len(self.callers | self._last) > 1, "1: a lone caller is held"
        assert self.due_at <= self._held_since + MAX_HOLD_SECONDS, "3: a request is held for too long"
        assert self._batches_to_skip <= MAX_BACKOFF_BATCHES, "4: the backoff is unbounded"
