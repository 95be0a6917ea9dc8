"""Group commit across clients: the requests of concurrent callers share one log entry, or one ReadIndex round.

A batch costs the group far more than a request in it. A caller that has just received its reply usually sends its next
request at once, so the leader waits for those callers before it starts the next batch.
"""

from __future__ import annotations

from collections.abc import Hashable

from rayraft.raft.raft import Raft
from rayraft.raft.reads import FOREVER
from rayraft.replica.leader_locality import RoundTrips, quorum_round_trip

# Collecting lasts half as long as a batch, within these bounds. Each caller that joins extends it by less than a batch
# of its own would cost, so callers that pause between their calls cannot prolong it.
MIN_COLLECT_SECONDS, MAX_COLLECT_SECONDS, SECONDS_PER_CALLER = 0.001, 0.003, 0.0003
MIN_GAINED_CALLERS = 3  # fewer do not repay a wait
# A batch of this size has spread its cost. Waiting for more would leave all callers idle while it commits.
MAX_COLLECTED_CALLERS = 20
RAY_CALL_TIME_SCALE = 12  # without links, everything takes about this much longer
MAX_HOLD_SECONDS = 0.03
MAX_HELD_BYTES = 128 << 10  # a larger batch gains more from pipelining than from growing
MAX_BACKOFF_BATCHES = 64
CROWD, STEP_SECONDS = 8, 0.001  # with more callers to come, the leader sleeps in steps instead of waking for each
MAX_LINK_ROUND_TRIP_SECONDS = 0.0008  # as the kernel measures it, whatever the load
MAX_HEARTBEAT_ROUND_TRIP_SECONDS = 0.02  # this includes waits for a CPU, and without links, for Ray


def is_quorum_near(raft: Raft, link_round_trips: RoundTrips) -> bool:
    """Return whether a leader should keep one batch in flight. A slow network needs its pipeline instead."""
    near = {
        node: link_round_trips.get(node, 0.0)
        for node in raft.responsive_peers
        if raft.progress[node].round_trip.seconds <= MAX_HEARTBEAT_ROUND_TRIP_SECONDS
    }
    return quorum_round_trip(raft.id, near, raft.configuration.voters) <= MAX_LINK_ROUND_TRIP_SECONDS


class Collector:
    """Decides when the queued requests of one kind become a batch. Its owner adds to ``callers`` and ``size``.

    1. A lone caller is never held.
    2. Requests wait for the batch in flight, and then until its callers are back or arrivals slow down.
    3. No request is held for longer than `MAX_HOLD_SECONDS`, times ``time_scale``.
    4. If collecting gains too few callers, it backs off exponentially and waits only for the batch in flight.
    """

    def __init__(self) -> None:
        self.is_enabled, self.time_scale = False, 1
        self.callers: set[Hashable] = set()  # those with a queued request
        self.sibling: Collector | None = None  # for the other kind, with which a caller may return instead
        self.size = 0  # the bytes queued
        self.due_at = FOREVER  # when to call `holds` again, if nothing arrives
        self.awaits_crowd = False
        self.shared_until = 0.0  # in the future while there are concurrent callers
        self._last: set[Hashable] = set()  # the callers of the last batch
        self._second_last: set[Hashable] = set()
        self._third_last: set[Hashable] = set()
        self._released_at = 0.0
        self._held_since = FOREVER
        self._collect_deadline = self._batch_seconds = 0.0
        self._awaited: set[Hashable] = set()
        self._initial_callers = 0  # when collecting began; 0 until then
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
        limit = min(self._held_since, now) + MAX_HOLD_SECONDS * self.time_scale
        if self.is_enabled and not is_lone and self.size < MAX_HELD_BYTES and now < limit:
            until = limit if is_in_flight else self._collect_until(now)
            if now < until:
                self._held_since, self.due_at = min(self._held_since, now), min(until, limit)
                self.shared_until = limit
                return True
        self._stop_holding()
        return False

    def _collect_until(self, now: float) -> float:
        """Return when collecting ends unless more callers join, or ``now`` if it is over."""
        if not self._initial_callers and not self._begin_collecting(now):
            return now
        self._awaited -= self.callers
        if self._awaited and self.sibling is not None and len(self._awaited) <= len(self.sibling.callers):
            self._awaited.clear()  # each would otherwise wait for the callers that the other one holds
            self.sibling._awaited.clear()
        gained = len(self.callers) - self._initial_callers
        until = self._collect_deadline + gained * SECONDS_PER_CALLER * self.time_scale
        missing = min(len(self._awaited), MAX_COLLECTED_CALLERS - len(self.callers))
        if missing > 0 and now < until:
            self.awaits_crowd = missing > CROWD
            return until
        if missing > 0 and gained < MIN_GAINED_CALLERS:
            self._backoff = min(2 * self._backoff + 1, MAX_BACKOFF_BATCHES)
            self._batches_to_skip = self._backoff // 2
        else:
            self._backoff //= 4
        return now

    def _begin_collecting(self, now: float) -> bool:
        """Return whether any caller of the last batch is worth waiting for."""
        if self._batches_to_skip or now - self._released_at > 2 * MAX_HOLD_SECONDS * self.time_scale:
            self._batches_to_skip = max(self._batches_to_skip - 1, 0)
            return False
        if self._held_since != FOREVER:  # the batch has only just completed
            self._batch_seconds = now - self._released_at
        seconds = max(min(self._batch_seconds / 2, MAX_COLLECT_SECONDS), MIN_COLLECT_SECONDS * self.time_scale)
        self._collect_deadline, self._initial_callers = now + seconds, len(self.callers)
        # One call from elsewhere must not slow down an otherwise lone caller.
        earlier = self._second_last | self._third_last
        self._awaited = (self._last if len(earlier) > 2 else self._last & earlier) - self.callers
        return bool(self._awaited and self.callers)

    def _stop_holding(self) -> None:
        self._held_since = self.due_at = FOREVER
        self._initial_callers, self.awaits_crowd = 0, False

    def clear(self) -> None:
        """Forget the queued requests, which have been rejected."""
        self.callers, self.size, self._last = set(), 0, set()
        self._stop_holding()

    def check(self) -> None:
        assert self.due_at == FOREVER or len(self.callers | self._last) > 1, "1: a lone caller is held"
        assert self.due_at <= self._held_since + MAX_HOLD_SECONDS * self.time_scale, "3: a hold is too long"
        assert self._batches_to_skip <= MAX_BACKOFF_BATCHES, "4: the backoff is unbounded"
