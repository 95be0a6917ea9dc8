"""ReadIndex: linearizable reads without a log entry (thesis §6.4).

A read is safe at the leader's commit index once a quorum has confirmed the leader's authority after the read arrived.
Reads that arrive together share one confirmation round.
"""

from collections import deque
from typing import Any

import msgspec

from rayraft.raft.types import NodeId

FOREVER = float("inf")
MAX_PIPELINE_DEPTH = 512  # the most messages that are added to a pipeline to cover a round trip
FORWARD_INTERVAL_SECONDS = 0.001  # a follower's reads wait at most this long for the response to its previous request
WAKE_LEADER_REQUEST_ID = 0  # the ID of a request whose only purpose is to wake the leader
NO_ROUND = 0  # the IDs of read rounds start at 1


class ReadState(msgspec.Struct, frozen=True):
    """The tokens of reads that may be served from any state at or after ``index``."""

    index: int
    tokens: list[Any]


class FollowerReadToken(msgspec.Struct, frozen=True):
    """The leader's token for a follower's ReadIndex request."""

    node: NodeId
    id: int


class ReadRounds:
    """A leader's reads that are waiting for confirmation.

    1. A read joins the next round, never one whose heartbeats have already been sent.
    2. Round IDs are consecutive, and confirming a round confirms all earlier rounds.
    3. No round starts while ``max_in_flight`` plus ``extra_rounds`` are in flight, so under load many reads share each
       round.
    """

    __slots__ = ("_in_flight", "_last_round_id", "_max_in_flight", "extra_rounds", "reads_awaiting_round")

    def __init__(self, max_in_flight: int = 2) -> None:
        self._max_in_flight = max_in_flight
        self.extra_rounds = 0  # covers the network round trip, so that a read need not wait for an earlier round
        self.reads_awaiting_round: list[Any] = []  # reads that have not joined a round yet
        self._in_flight: deque[ReadState] = deque()  # the last round has the ID ``_last_round_id``
        self._last_round_id = NO_ROUND

    def add(self, token: Any) -> None:
        """Queue a read for the next round."""
        self.reads_awaiting_round.append(token)

    def begin_round(self, commit: int) -> int | None:
        """Start a round at index ``commit`` for the waiting reads. Return its ID, or None if none can start."""
        if not self.reads_awaiting_round:
            return None
        if len(self._in_flight) >= self._max_in_flight + self.extra_rounds:
            return None
        self._last_round_id += 1
        self._in_flight.append(ReadState(commit, self.reads_awaiting_round))
        self.reads_awaiting_round = []
        return self._last_round_id

    @property
    def pending_round_id(self) -> int:
        """Return the newest unconfirmed round, or `NO_ROUND`. Heartbeats repeat it, so a lost one only delays reads."""
        return self._last_round_id if self._in_flight else NO_ROUND

    def confirm(self, upto: int) -> list[ReadState]:
        """Remove and return the reads of all rounds up to ``upto``, which a quorum has confirmed."""
        confirmed = []
        while self._in_flight:
            oldest_round_id = self._last_round_id - len(self._in_flight) + 1
            if oldest_round_id > upto:
                break
            confirmed.append(self._in_flight.popleft())
        return confirmed

    def drop_all(self) -> list[Any]:
        """Drop all reads after leadership is lost, and return their tokens."""
        tokens = [token for round_ in self._in_flight for token in round_.tokens]
        tokens += self.reads_awaiting_round
        self._in_flight.clear()
        self.reads_awaiting_round = []
        return tokens

    def check(self) -> None:
        assert len(self._in_flight) <= self._max_in_flight + MAX_PIPELINE_DEPTH, "3: bounded"


class ForwardedReads:
    """A follower's reads that are waiting for a read index from the leader.

    1. A read waits for the response to a request that was sent after the read arrived.
    2. Request IDs are consecutive, so a response also answers all earlier requests. Only the newest one is resent.
    3. While a request is in flight, the next one follows after `FORWARD_INTERVAL_SECONDS` at the earliest. Reads that
       arrive in the meantime share it.
    """

    __slots__ = ("_last_request_id", "_last_sent_at", "in_flight", "resend_at", "unsent_reads")

    def __init__(self, first_id: int) -> None:
        """Number the requests after ``first_id``, which must be far from the IDs of this node's earlier processes."""
        self._last_request_id = first_id
        self._last_sent_at = 0.0
        self.unsent_reads: list[Any] = []
        self.in_flight: deque[list[Any]] = deque()  # the reads of each request; the last has ``_last_request_id``
        self.resend_at = FOREVER  # when `request_id_to_send` has something to send

    def add(self, token: Any) -> None:
        """Queue a read for the next request."""
        self.unsent_reads.append(token)

    def request_id_to_send(self, now: float, timeout: float) -> int | None:
        """Return the ID of the request to send now, if any, and record it as sent.

        It is a new request for the unsent reads, or else the newest one again, after ``timeout`` seconds. While a
        request is in flight, this also sets ``resend_at`` to when the caller should ask again.
        """
        has_new_request = bool(self.unsent_reads) and len(self.in_flight) < MAX_PIPELINE_DEPTH
        if not has_new_request and not self.in_flight:
            return None
        if self.in_flight:  # keep a distance from the previous request (invariant 3)
            wait = timeout
            if has_new_request:
                wait = min(FORWARD_INTERVAL_SECONDS, timeout)
            self.resend_at = self._last_sent_at + wait
            if now < self.resend_at:
                return None
        if has_new_request:
            self.in_flight.append(self.unsent_reads)
            self.unsent_reads = []
            self._last_request_id += 1
        self._last_sent_at = now
        self.resend_at = now + timeout
        return self._last_request_id

    def on_response(self, id: int, index: int) -> ReadState | None:
        """Return the reads of request ``id`` and all earlier ones, to be served at ``index``. None if it is stale."""
        later_requests = self._last_request_id - id  # how many were sent after it, and so stay in flight
        if not 0 <= later_requests < len(self.in_flight):
            return None  # a duplicate response, or one for an earlier process
        tokens: list[Any] = []
        while len(self.in_flight) > later_requests:
            tokens += self.in_flight.popleft()
        if not self.in_flight:
            self.resend_at = FOREVER
        return ReadState(index, tokens)

    def drop_all(self) -> list[Any]:
        """Drop all reads after a leader change, and return their tokens."""
        tokens = [token for reads in self.in_flight for token in reads]
        tokens += self.unsent_reads
        self.in_flight = deque()
        self.unsent_reads = []
        self.resend_at = FOREVER
        return tokens
