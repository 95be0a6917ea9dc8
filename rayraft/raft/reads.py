"""ReadIndex: linearizable reads without a log entry (thesis §6.4).

A read is safe at index ``i`` once a quorum has confirmed, after the read arrived, that the leader still leads and
``i`` was its commit index then. Reads that arrive together share one round of confirmations.
"""

from __future__ import annotations

from collections import deque
from typing import Any

import msgspec

from rayraft.raft.types import NodeId

FOREVER = float("inf")
NO_READ = 0  # the id of a request that only wants to hear from the leader


class ReadState(msgspec.Struct, frozen=True):
    """Reads, by their tokens, that may be answered from any state at or after ``index``."""

    index: int
    tokens: list[Any]


class RemoteRead(msgspec.Struct, frozen=True):
    """A follower's request for an index, as a token at the leader."""

    node: NodeId
    id: int


class ReadRounds:
    """A leader's reads that wait for confirmation.

    1. A read joins the next round, never one whose heartbeats were already sent.
    2. Round ids ascend by one; confirming a round confirms every earlier one.
    3. At most ``max_open`` rounds are under way, so that under load many reads share each of them.
    """

    __slots__ = ("_last_id", "_max_open", "_open", "waiting")

    def __init__(self, max_open: int = 2) -> None:
        self._max_open = max_open
        self.waiting: list[Any] = []  # they have joined no round yet
        self._open: deque[ReadState] = deque()  # the last one has the id ``_last_id``
        self._last_id = 0

    def add(self, token: Any) -> None:
        self.waiting.append(token)

    def begin(self, commit: int) -> int | None:
        """Open a round at index ``commit`` for the waiting reads; return its id, or None if it cannot start now."""
        if not self.waiting or len(self._open) >= self._max_open:
            return None
        self._last_id += 1
        self._open.append(ReadState(commit, self.waiting))
        self.waiting = []
        return self._last_id

    @property
    def pending_id(self) -> int:
        """Return the newest round that is not confirmed, or 0. Heartbeats repeat it: a lost one only delays reads."""
        return self._last_id if self._open else 0

    def confirm(self, upto: int) -> list[ReadState]:
        """Return the reads of every round up to ``upto``, because a quorum has confirmed them."""
        confirmed = []
        while self._open and self._last_id - len(self._open) < upto:
            confirmed.append(self._open.popleft())
        return confirmed

    def drop_all(self) -> list[Any]:
        """Return the tokens of all reads, none of which can be confirmed because leadership is gone."""
        tokens = [token for round_ in self._open for token in round_.tokens] + self.waiting
        self._open.clear()
        self.waiting = []
        return tokens

    def check(self) -> None:
        assert len(self._open) <= self._max_open, "3: bounded"


class ForwardedReads:
    """A follower's reads, for which the leader gives the index.

    1. A read waits for the answer to a request that was sent after the read arrived.
    2. One request is under way at a time, and is repeated until it is answered; reads that arrive meanwhile share the
       next one.
    """

    __slots__ = ("_last_id", "asked", "repeat_at", "waiting")

    def __init__(self, first_id: int) -> None:
        """``first_id`` must be above every id that an earlier process of this node may have used."""
        self._last_id = first_id
        self.waiting: list[Any] = []
        self.asked: list[Any] = []
        self.repeat_at = FOREVER

    def add(self, token: Any) -> None:
        self.waiting.append(token)

    def request(self, now: float, patience: float) -> int | None:
        """Return the id of the request to send now: a new one, or one without an answer for ``patience`` seconds."""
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
            return None  # a repeated answer
        tokens, self.asked, self.repeat_at = self.asked, [], FOREVER
        return ReadState(index, tokens)

    def drop_all(self) -> list[Any]:
        """Return the tokens of all reads that wait, because the leader is gone."""
        tokens, self.asked, self.waiting, self.repeat_at = self.asked + self.waiting, [], [], FOREVER
        return tokens
