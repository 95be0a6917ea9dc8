"""Apply each request exactly once, by caching the replies that a client may retry for (thesis §6.3).

The session table is replicated state: it is the same on every replica at a given index, and snapshots include it.
"""

import hashlib
from collections import deque
from heapq import heapify, heappop, heappush, heapreplace

import msgspec

from rayraft.machine.wire.requests import KEPT_REPLY_RULES, WRONG_SHARD_REPLY, RequestHeader, Status, reply

DEFAULT_TTL_MS = 3_600_000  # part of the protocol, so it must never be a per-replica setting
_NOT_SAVED = -1  # in place of a field that an older version did not save
SWEEP_INTERVAL_MS, SILENT_INTERVALS = 20_000, 3  # see invariant 2 of `SessionTable`
DROPPED_REPLY = reply(
    Status.SESSION_EXPIRED,
    b"this command was applied, but its result is lost: the group had no new command from this client for over a "
    b"minute, and dropped the largest results of silent clients to free memory, or a replay gave other results. "
    b"Read the state instead of repeating it",
)


class Session(msgspec.Struct, array_like=True):
    last_applied_request: int = 0  # the highest applied request number; there are no gaps
    replies: dict[int, bytes] = msgspec.field(default_factory=dict)
    last_used: int = 0  # the log time of its creation or its last applied request
    ttl: int = DEFAULT_TTL_MS
    last_reply_confirmed: int = _NOT_SAVED  # the client has all replies up to this number
    hit_wrong_shard: bool = False  # a request went to the wrong shard, so all later ones are rejected too

    @property
    def deadline(self) -> int:
        """The last log time at which the session is alive."""
        return self.last_used + self.ttl


class SessionTableSnapshot(msgspec.Struct, array_like=True, omit_defaults=True):
    time: int
    sessions: list[tuple[int, Session]]
    archive: bytes = b""  # the `ArchiveState`
    environment: tuple[int, dict[str, str]] | None = None  # a term and its leader's packages; likewise ignored
    digest_tag: str = ""  # the tag under which the rows on disk were hashed; likewise ignored
    rules: int = 0  # likewise ignored
    observer: bytes = b""  # from `CommandObserver.dump`; likewise ignored
    hashes_linearly: bool = False  # likewise ignored


class SessionTable:
    """The open sessions, least recently used first.

    A client numbers its session's requests 1, 2, 3, … and *confirms* replies by sending, with each request, the number
    up to which it has received them all. *Log time* is the latest time that a leader has written into an applied entry.

    1. A request is applied only if its number follows the last one applied in its session, so exactly once and in
       order.
    2. Replies that the client has not confirmed are cached, so a retry gets the original reply. If the cache exceeds
       ``max_reply_bytes``, a *sweep* drops the largest replies of sessions that were silent for `SILENT_INTERVALS`
       intervals between sweeps. Only an entry starts a sweep, so an outage of any length counts as one interval. The
       other sessions keep everything: their clients limit what they have in flight (`CallLane`).
    3. There are at most ``max_sessions`` sessions, and the least recently used is evicted first. Recency comes from the
       log, never from a local clock, so every replica evicts the same session.
    4. A session that is idle for longer than its TTL expires. Both the time in ms (``time``) and the TTL also come from
       the log. ``_expiry_heap`` has one entry per session, no later than its deadline, so no batch has to scan all
       sessions.
    """

    __slots__ = (
        "_expiry_heap",
        "_max_reply_bytes",
        "_max_sessions",
        "_sessions",
        "_sweep_times",
        "_total_reply_bytes",
        "hashes_linearly",
        "rules",
        "time",
    )

    def __init__(self, max_sessions: int = 10_000, max_reply_bytes: int = 64 << 20) -> None:
        self._max_sessions = max_sessions
        self._max_reply_bytes = max_reply_bytes
        self._total_reply_bytes = 0
        self._sweep_times = deque([0], maxlen=SILENT_INTERVALS + 1)  # not saved: a restarted node keeps replies longer
        self._sessions: dict[int, Session] = {}
        self._expiry_heap: list[tuple[int, int]] = []  # a heap of (time, session)
        # The version of command behavior (`CommandBatch.rules`) in the last entry. It is kept here to be saved with
        # the table, but is not in the digest, because logged digests were computed without it.
        self.rules = 0
        self.hashes_linearly = False  # likewise from the last `CommandBatch`
        self.time = 0

    def __len__(self) -> int:
        return len(self._sessions)

    def advance_time(self, time: int) -> None:
        """Advance log time, which never moves backward, and expire idle sessions."""
        self.time = max(self.time, time)
        while self._expiry_heap:
            earliest_deadline, session = self._expiry_heap[0]
            if earliest_deadline >= self.time:
                break
            known = self._sessions.get(session)
            if known is not None and known.deadline >= self.time:  # used since its heap entry was added
                heapreplace(self._expiry_heap, (known.deadline, session))
            else:  # it has expired, or is already closed
                heappop(self._expiry_heap)
                self.close(session)
        if self.time >= self._sweep_times[-1] + SWEEP_INTERVAL_MS:
            self._sweep_times.append(self.time)
            if self._total_reply_bytes > self._max_reply_bytes and self.rules >= KEPT_REPLY_RULES:
                self._sweep()

    def _sweep(self) -> None:
        """Drop the largest replies of silent sessions until the cache fits."""
        candidates = [
            (len(answer), session, number)
            for session, known in self._sessions.items()
            if known.last_used < self._sweep_times[0]
            for number, answer in known.replies.items()
        ]
        for size, session, number in sorted(candidates, reverse=True):
            if self._total_reply_bytes <= self._max_reply_bytes:
                break
            del self._sessions[session].replies[number]
            self._total_reply_bytes -= size

    def open(self, session: int, ttl: int = 0) -> None:
        """Open a session with a new ID (`session_id`).

        It expires ``ttl`` ms of log time after its last use. 0 means `DEFAULT_TTL_MS`.
        """
        opened = Session(last_used=self.time, ttl=ttl or DEFAULT_TTL_MS, last_reply_confirmed=0)
        self._sessions[session] = opened
        heappush(self._expiry_heap, (opened.deadline, session))
        while len(self._sessions) > self._max_sessions:
            least_recently_used = next(iter(self._sessions))
            self.close(least_recently_used)
        if len(self._expiry_heap) > 2 * self._max_sessions:  # most entries belong to closed sessions
            self._rebuild_expiry_heap()

    def close(self, session: int) -> bool:
        """Remove a session and return whether it existed. Its stale heap entry is harmless."""
        if (known := self._sessions.pop(session, None)) is not None:
            self._total_reply_bytes -= _reply_bytes(known)
        return known is not None

    def drop_replies(self) -> None:
        for known in self._sessions.values():
            known.replies.clear()
        self._total_reply_bytes = 0

    def close_all(self) -> None:
        for session in list(self._sessions):
            self.close(session)

    def last_applied_request(self, session: int) -> int | None:
        """Return a session's highest applied request number, or None if the session is unknown."""
        known = self._sessions.get(session)
        return None if known is None else known.last_applied_request

    def reply_without_applying(self, header: RequestHeader) -> bytes | None:
        """Return the reply if the request must not be applied, or None if it is next in its session."""
        known = self._sessions.get(header.session)
        if known is None:
            return reply(Status.SESSION_EXPIRED)
        # After a request for another shard's keys, only repeats are answered: a later one must not overtake it.
        if known.hit_wrong_shard and header.number > known.last_applied_request:
            return WRONG_SHARD_REPLY
        if header.number == known.last_applied_request + 1:
            return None
        if header.number > known.last_applied_request:
            return reply(Status.OUT_OF_ORDER)
        cached = known.replies.get(header.number)
        if cached:
            return cached
        if header.number > known.last_reply_confirmed and self.rules >= KEPT_REPLY_RULES:
            return DROPPED_REPLY
        return reply(Status.SESSION_EXPIRED)  # a late duplicate, or the reply was evicted

    def reject_wrong_shard(self, session: int) -> bytes:
        """Reject a request for another shard's keys, and all later requests in its session. Return the reply.

        The client resends them to the owning shard. If this shard applied a later request first, calls on the same key
        could be reordered.
        """
        self._sessions[session].hit_wrong_shard = True
        return WRONG_SHARD_REPLY

    def cache_reply(self, header: RequestHeader, answer: bytes) -> None:
        """Cache the reply to an applied request, and drop the replies that the client has confirmed."""
        session = self._sessions.pop(header.session)
        self._sessions[header.session] = session  # move it to the most recently used end
        session.last_applied_request = header.number
        session.last_used = self.time
        session.last_reply_confirmed = max(session.last_reply_confirmed, header.last_reply_received)

        replies = session.replies  # in request order
        while replies:
            oldest = next(iter(replies))
            if oldest > header.last_reply_received:
                break
            self._total_reply_bytes -= len(replies.pop(oldest))
        replies[header.number] = answer
        self._total_reply_bytes += len(answer)
        if self._total_reply_bytes > self._max_reply_bytes:
            self._evict_replies()

    def _evict_replies(self) -> None:
        """Under older rules, evict the least recently used replies until the cache fits, or one session has all."""
        if self.rules >= KEPT_REPLY_RULES:
            return
        holders = [known for known in self._sessions.values() if known.replies]
        for known in holders[:-1]:
            if self._total_reply_bytes <= self._max_reply_bytes:
                break
            self._total_reply_bytes -= _reply_bytes(known)
            known.replies.clear()

    def dump(
        self,
        archive: bytes = b"",
        environment: tuple[int, dict[str, str]] | None = None,
        digest_tag: str = "",
        observer: bytes = b"",
    ) -> bytes:
        """Encode the table for a snapshot. The arguments are stored beside it (`SessionTableSnapshot`)."""
        sessions = list(self._sessions.items())
        if not (environment or digest_tag or self.rules or observer):  # the later fields all have their defaults
            return msgspec.msgpack.encode((self.time, sessions, archive))
        snapshot = SessionTableSnapshot(
            self.time, sessions, archive, environment, digest_tag, self.rules, observer, self.hashes_linearly
        )
        return msgspec.msgpack.encode(snapshot)

    def load(self, data: bytes) -> SessionTableSnapshot:
        """Replace the sessions with the result of `dump`, and return it decoded."""
        dump = msgspec.msgpack.decode(data, type=SessionTableSnapshot)
        self.time = dump.time
        self.rules = dump.rules
        self.hashes_linearly = dump.hashes_linearly
        self._sessions = dict(dump.sessions)
        for _, known in dump.sessions:
            if known.last_reply_confirmed == _NOT_SAVED:  # the replies that are no longer cached count as confirmed
                first_cached = min(known.replies, default=known.last_applied_request + 1)
                known.last_reply_confirmed = first_cached - 1
        self._total_reply_bytes = sum(map(_reply_bytes, self._sessions.values()))
        self._evict_replies()
        self._rebuild_expiry_heap()
        return dump

    def _rebuild_expiry_heap(self) -> None:
        self._expiry_heap = [(known.deadline, session) for session, known in self._sessions.items()]
        heapify(self._expiry_heap)

    def digest(self) -> bytes:
        """Return a hash of what is equal on all replicas: which replies a client may retry for, not their bytes.

        Equal results may pickle to different bytes and sizes. Do not change this format: logs contain digests, and a
        node replaying an older log would conclude that it has diverged.
        """
        summaries = []
        for session, state in self._sessions.items():
            unconfirmed = list(range(state.last_reply_confirmed + 1, state.last_applied_request + 1))
            summaries.append((session, state.last_applied_request, unconfirmed, state.last_used, state.ttl))
        encoded = msgspec.msgpack.encode((self.time, summaries))
        return hashlib.blake2b(encoded, digest_size=16).digest()

    def check(self) -> None:
        """Raise AssertionError unless the invariants hold."""
        assert len(self._sessions) <= self._max_sessions, "3: the number of sessions is bounded"
        assert sum(map(_reply_bytes, self._sessions.values())) == self._total_reply_bytes, "2: the total is accurate"

        heap_times = {session: time for time, session in self._expiry_heap}
        assert len(heap_times) == len(self._expiry_heap) <= 2 * self._max_sessions + 1, "4: one heap entry per session"
        for session, known in self._sessions.items():
            assert known.last_used <= self.time <= known.deadline, "4: no session outlives its TTL"
            assert heap_times[session] <= known.deadline, "4: no heap entry is later than its deadline"
            confirmed, applied = known.last_reply_confirmed, known.last_applied_request
            assert 0 <= confirmed <= applied, "2: only applied requests are confirmed"
            assert all(confirmed < number <= applied for number in known.replies), "2: no confirmed reply is cached"


def _reply_bytes(session: Session) -> int:
    """Return the total size of a session's cached replies."""
    return sum(map(len, session.replies.values()))
