"""Group commit across clients: the requests of concurrent callers share one log entry, or one ReadIndex round.

A batch costs the group far more than a request in it. A caller that has just received its reply usually sends its next
request at once, so the leader waits for those callers before it starts the next batch.

A *hold* is the whole time for which queued requests wait: first for the batch in flight, and then for its callers. The
second part is *collecting*. A hold ends when the requests are *released* as the next batch. Commands and reads each
have a `Collector`, and the two are *siblings*. A *crowd* of callers that mix both kinds would fill neither, so its
reads join the batches of its commands, and their round travels with the entry.
"""

from collections.abc import Hashable

from rayraft.raft.raft import Raft
from rayraft.raft.reads import FOREVER
from rayraft.replica.leader_locality import RoundTrips, quorum_round_trip

# Collecting lasts half as long as a batch, within these bounds. Each caller that joins extends it by less than a batch
# of its own would cost, so callers that pause between their calls cannot prolong it.
MIN_COLLECT_SECONDS = 0.001
MAX_COLLECT_SECONDS = 0.003
SECONDS_PER_CALLER = 0.0003
MIN_GAINED_CALLERS = 3  # fewer do not repay a wait
# A batch of this size has spread its cost. Waiting for more would leave all callers idle while it commits.
MAX_COLLECTED_CALLERS = 20
RAY_CALL_TIME_SCALE = 12  # without links, everything takes about this much longer
MAX_HOLD_SECONDS = 0.03
MAX_HELD_BYTES = 128 << 10  # a larger batch gains more from pipelining than from growing
MAX_BACKOFF_BATCHES = 64
CROWD = 8  # with fewer callers, reads keep their own batches, and the leader wakes for each one that returns
STEP_SECONDS = 0.001
MAX_LINK_ROUND_TRIP_SECONDS = 0.0008  # as the kernel measures it, whatever the load
MAX_HEARTBEAT_ROUND_TRIP_SECONDS = 0.02  # this includes waits for a CPU, and without links, for Ray


def is_quorum_near(raft: Raft, link_round_trips: RoundTrips) -> bool:
    """Return whether a leader should keep one batch in flight. A slow network needs its pipeline instead."""
    responsive_round_trips = {
        node: link_round_trips.get(node, 0.0)  # without a link, only the heartbeat's round trip counts
        for node in raft.responsive_peers
        if raft.progress[node].round_trip.seconds <= MAX_HEARTBEAT_ROUND_TRIP_SECONDS
    }
    round_trip = quorum_round_trip(raft.id, responsive_round_trips, raft.configuration.voters)
    return round_trip <= MAX_LINK_ROUND_TRIP_SECONDS


class Collector:
    """Decides when the queued requests of one kind become a batch. Its owner adds to ``callers`` and ``size``.

    1. A lone caller is never held.
    2. Requests wait for the batch in flight, and then until its callers are back or arrivals slow down.
    3. No request is held for longer than `MAX_HOLD_SECONDS`, times ``time_scale``.
    4. If collecting gains too few callers, it backs off exponentially and waits only for the batch in flight.
    """

    def __init__(self, sibling: Collector | None = None) -> None:
        self.is_enabled = False
        self.time_scale = 1  # multiplies the time limits; see `RAY_CALL_TIME_SCALE`
        self.callers: set[Hashable] = set()  # those with a queued request
        self.sibling = sibling  # for the other kind, with which a caller may return instead
        if sibling is not None:
            sibling.sibling = self
        self.size = 0  # the bytes queued
        self.due_at = FOREVER  # when to call `holds` again, if nothing arrives
        self.awaits_crowd = False  # whether more than `CROWD` callers are still expected
        self.crowd_size = CROWD
        self.has_crowd = False  # whether the last two batches had more callers than that
        self.shared_until = 0.0  # in the future while there are concurrent callers

        # The callers of the last three batches.
        self._last: set[Hashable] = set()
        self._second_last: set[Hashable] = set()
        self._third_last: set[Hashable] = set()
        self._released_at = 0.0  # when the last batch was released
        self._batch_seconds = 0.0  # how long a recent batch was in flight
        self._held_since = FOREVER  # when the queued requests began to wait, if they have

        # Collecting: the wait for the last batch's callers, which begins when that batch has completed.
        self._collect_deadline = 0.0  # before any extension
        self._awaited: set[Hashable] = set()  # the callers that are not back yet
        self._initial_callers = 0  # how many there were when collecting began; 0 until then
        self._backoff = 0  # grows while collecting gains too little
        self._batches_to_skip = 0  # before collecting is tried again

    def holds(self, now: float, is_in_flight: bool) -> bool:
        """Return whether the queued requests should wait. Otherwise record them as the next batch.

        ``is_in_flight`` is whether the last batch has yet to complete.
        """
        is_holding = self.due_at != FOREVER  # only a hold sets a due time
        # A shortcut for a lone caller: no batch is in flight, the last one had at most one caller, and no hold is on.
        may_wait = is_in_flight or len(self._last) > 1 or is_holding
        if may_wait and self._should_wait(now, is_in_flight):
            return True

        # Release the queued requests.
        self._third_last = self._second_last
        self._second_last = self._last
        self._last = self.callers
        self.has_crowd = may_wait and self.is_enabled and len(self._last | self._second_last) > self.crowd_size
        self.callers = set()
        self.size = 0
        self._released_at = now
        return False

    def _should_wait(self, now: float, is_in_flight: bool) -> bool:
        """Start, extend or end the hold on the queued requests. Return whether they are held."""
        is_lone_caller = len(self._last) <= 1 and len(self.callers | self._last) <= 1
        held_since = min(self._held_since, now)  # ``now`` if the hold only starts
        latest_release = held_since + MAX_HOLD_SECONDS * self.time_scale
        may_hold = self.is_enabled and not is_lone_caller and self.size < MAX_HELD_BYTES and now < latest_release
        if may_hold:
            hold_until = latest_release  # while the batch is in flight, only invariant 3 limits the hold
            if not is_in_flight:
                hold_until = self._collect_until(now)
            if now < hold_until:
                self._held_since = held_since
                self.due_at = min(hold_until, latest_release)
                self.shared_until = latest_release
                return True
        self._stop_holding()
        return False

    def _collect_until(self, now: float) -> float:
        """Return when collecting ends unless more callers join, or ``now`` if it is over."""
        if not self._initial_callers:  # collecting has not begun
            is_worthwhile = self._begin_collecting(now)
            if not is_worthwhile:
                return now
        self._awaited -= self.callers
        # The missing callers may have returned with the other kind of request. If the sibling holds enough callers for
        # that, both stop waiting, or each could wait for the callers that the other one holds.
        if self._awaited and self.sibling is not None and len(self._awaited) <= len(self.sibling.callers):
            self._awaited.clear()
            self.sibling._awaited.clear()
        gained_callers = len(self.callers) - self._initial_callers
        deadline = self._collect_deadline + gained_callers * SECONDS_PER_CALLER * self.time_scale
        missing_callers = min(len(self._awaited), MAX_COLLECTED_CALLERS - len(self.callers))
        if missing_callers > 0 and now < deadline:
            self.awaits_crowd = missing_callers > CROWD
            return deadline

        # Collecting is over. Back off if it timed out with little gain, and otherwise recover (invariant 4).
        if missing_callers > 0 and gained_callers < MIN_GAINED_CALLERS:
            self._backoff = min(2 * self._backoff + 1, MAX_BACKOFF_BATCHES)
            self._batches_to_skip = self._backoff // 2
        else:
            self._backoff //= 4
        return now

    def _begin_collecting(self, now: float) -> bool:
        """Choose which callers of the last batch to wait for, and how long. Return whether any is worth it."""
        if self._batches_to_skip:  # backing off (invariant 4)
            self._batches_to_skip -= 1
            return False
        since_last_batch = now - self._released_at
        if since_last_batch > 2 * MAX_HOLD_SECONDS * self.time_scale:  # its callers would be back by now
            return False
        if self._held_since != FOREVER:  # requests were waiting for the batch, so it has only just completed
            self._batch_seconds = since_last_batch
        seconds = min(self._batch_seconds / 2, MAX_COLLECT_SECONDS)
        seconds = max(seconds, MIN_COLLECT_SECONDS * self.time_scale)
        self._collect_deadline = now + seconds
        self._initial_callers = len(self.callers)

        # One call from elsewhere must not slow down an otherwise lone caller. So if there have been few callers,
        # only those that have called repeatedly are expected back.
        earlier_callers = self._second_last | self._third_last
        expected = self._last
        if len(earlier_callers) <= 2:
            expected = expected & earlier_callers
        self._awaited = expected - self.callers
        return bool(self._awaited and self.callers)

    def _stop_holding(self) -> None:
        self._held_since = self.due_at = FOREVER
        self._initial_callers = 0
        self.awaits_crowd = False

    def clear(self) -> None:
        """Forget the queued requests, which have been rejected."""
        self.callers = set()
        self.size = 0
        self._last = set()
        self.has_crowd = False
        self._stop_holding()

    def check(self) -> None:
        assert self.due_at == FOREVER or len(self.callers | self._last) > 1, "1: a lone caller is held"
        assert self.due_at <= self._held_since + MAX_HOLD_SECONDS * self.time_scale, "3: a hold is too long"
        assert self._batches_to_skip <= MAX_BACKOFF_BATCHES, "4: the backoff is unbounded"
