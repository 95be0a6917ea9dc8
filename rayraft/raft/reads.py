"""ReadIndex: linearizable reads without a log entry (thesis §6.4).

A read is safe at the leader's commit index once a quorum has confirmed the leader's authority after the read arrived.
Reads that arrive together share one confirmation round.
"""

from __future__ import annotations

from collections import deque
from typing import Any

import msgspec

from rayraft.raft.types import NodeId

FOREVER = float("inf")
NO_READ = 0  # the ID of a request whose only purpose is to wake the leader


class ReadState(msgspec.Struct, frozen=True):
    """The tokens of reads that may be served from any state at or after ``index``."""

    index: int
    tokens: list[Any]


class RemoteRead(msgspec.Struct, frozen=True):
    """The leader's token for a follower's ReadIndex request."""

    node: NodeId
    id: int


class ReadRounds:
    """A leader's reads that are waiting for confirmation.

    1. A read joins the next round, never one whose heartbeats have already been sent.
    2. Round IDs are consecutive, and confirming a round confirms all earlier rounds.
    3. At most ``max_in_flight`` rounds are in flight, so under load many reads share each round.
    """

    __slots__ = ("_last_id", "_max_open", "_open", "waiting")

    def __init__(self, max_open: int = 2) -> None:
        self._max_open = max_open
        self.waiting: list[Any] = []  # reads that have not joined a round yet
        self._open: deque[ReadState] = deque()  # the last round has the ID ``_last_id``
        self._last_id = 0

    def add(self, token: Any) -> None:
        self.waiting.append(token)

    def begin(self, commit: int) -> int | None:
        """Start a round at index ``commit`` for the waiting reads. Return its ID, or None if none can start."""
        if not self.waiting or len(self._open) >= self._max_open:
            return None
        self._last_id += 1
        self._open.append(ReadState(commit, self.waiting))
        self.waiting = []
        return self._last_id

    @property
    def pending_id(self) -> int:
        """Return the newest unconfirmed round, or 0. Every heartbeat repeats it, so a lost one only delays reads."""
        return self._last_id if self._open else 0

    def confirm(self, upto: int) -> list[ReadState]:
        """Remove and return the reads of all rounds up to ``upto``, which a quorum has confirmed."""
        confirmed = []
        while self._open and self._last_id - len(self._open) < upto:
            confirmed.append(self._open.popleft())
        return confirmed

    def drop_all(self) -> list[Any]:
        """Drop all reads after leadership is lost, and return their tokens."""
        tokens = [token for round_ in self._open for token in round_.tokens] + self.waiting
        self._open.clear()
        self.waiting = []
        return tokens

    def check(self) -> None:
        assert len(self._open) <= self._max_open, "3: bounded"


class ForwardedReads:
    """A follower's reads that are waiting for a read index from the leader.

    1. A read waits for the response to a request that was sent after the read arrived.
    2. One request is in flight at a time, and it is resent until the leader responds. Reads that arrive in the meantime
       share the next request.
    """

    __slots__ = ("_last_id", "asked", "repeat_at", "waiting")

    def __init__(self, first_id: int) -> None:
        """``first_id`` must exceed every ID that an earlier process of this node may have used."""
        self._last_id = first_id
        self.waiting: list[Any] = []
        self.asked: list[Any] = []
        self.repeat_at = FOREVER

    def add(self, token: Any) -> None:
        self.waiting.append(token)

    def request(self, now: float, patience: float) -> int | None:
        """Return the ID of the request to send now, if any. A request is resent after ``timeout`` seconds."""
        if self.asked:
            if now < self.repeat_at:
                return None
        elif self.waiting:
            self.asked, self.waiting = self.waiting, []
            self._last_id += 1
        else:
            return None
        self.repeat_at = now + patience
        return self._last_id

    def answered(self, id: int, index: int) -> ReadState | None:
        if id != self._last_id or not self.asked:
            return None  # a duplicate response
        tokens, self.asked, self.repeat_at = self.asked, [], FOREVER
        return ReadState(index, tokens)

    def drop_all(self) -> list[Any]:
        """Drop all reads after a leader change, and return their tokens."""
        tokens, self.asked, self.waiting, self.repeat_at = self.asked + self.waiting, [], [], FOREVER
        return tokens
