"""Long polls of the change feed. Each requests events from the leader and is retried until it gets a response."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import TypeAlias

import msgspec

from rayraft.client.config import ClientConfig
from rayraft.client.download import FETCH_SECONDS
from rayraft.client.endpoints import Endpoints
from rayraft.client.leader import LeaderTracker
from rayraft.client.retry import Retried
from rayraft.client.uptime import uptime
from rayraft.machine.feed import News, Poll, decode_news, encode
from rayraft.machine.requests import Status
from rayraft.machine.shards import Elsewhere
from rayraft.raft.types import NO_NODE

LONGEST = 45.0  # seconds without a response before a poll is resent; a node responds within 30 s
GONE_SECONDS = 10.0  # grace period for a group that was shut down to restart before its polls fail

OnNews: TypeAlias = Callable[[News | BaseException], None]


class OpenPoll(Retried):
    """A poll awaiting its response."""

    request: bytes
    on_news: OnNews
    sent: float = 0.0  # `uptime` when it was last sent


@dataclass(slots=True, eq=False)
class Polls:
    """The pending polls of one client. Call its methods with the client's lock held.

    1. Each poll either gets exactly one response or is cancelled.
    2. Each poll waits at the node that this client believes to be the leader.
    """

    _endpoints: Endpoints
    _tracker: LeaderTracker
    _config: ClientConfig
    _lock: threading.RLock
    _wake: Callable[[], None]
    _open: dict[OpenPoll, None] = field(default_factory=dict)
    _gone_since: float = inf

    def add(self, poll: Poll, on_news: OnNews) -> Callable[[], None]:
        """Send a poll and return a function that cancels it.

        ``on_response`` receives the response or an error, on any thread and without the lock held.
        """
        opened = OpenPoll(encode(msgspec.structs.replace(poll, pieces=True)), on_news)
        self._open[opened] = None
        self._send(opened)
        self._wake()

        def withdraw() -> None:
            with self._lock:
                self._open.pop(opened, None)

        return withdraw

    def end(self) -> list[OpenPoll]:
        """Remove and return the pending polls, which will get no response."""
        polls, self._open = list(self._open), {}
        return polls

    def send_due(self, now: float) -> float:
        """Send the polls that are due and return when to run again."""
        leader = self._tracker.leader
        for poll in list(self._open):
            has_moved = poll.node not in (NO_NODE, leader) and self._tracker.target(now) == leader
            if poll in self._open and (poll.due <= now or (has_moved and poll.download is None)):
                self._send(poll)
        return min((poll.due for poll in self._open), default=inf)

    def in_vain(self, now: float) -> list[OpenPoll]:
        """Return the polls to fail because the group was shut down and the grace period has passed."""
        self._gone_since = inf if self._endpoints.gone is None else min(self._gone_since, now)
        return self.end() if now - self._gone_since > GONE_SECONDS else []

    def _send(self, poll: OpenPoll) -> None:
        now = time.monotonic()
        poll.attempt += 1
        done = partial(self._on_answer, poll, poll.attempt)
        if poll.download is not None and not poll.download.is_lost:
            poll.node, poll.due = poll.download.node, now + self._config.attempt_timeout + FETCH_SECONDS
            if (call := self._endpoints.query(poll.node, poll.download.fetch(), done)) is not None:
                call.detach()
            return
        poll.download, poll.node, poll.due = None, self._tracker.target(now), now + LONGEST
        poll.sent = uptime()
        self._endpoints.poll(poll.node, poll.request, done)

    def _on_answer(self, poll: OpenPoll, attempt: int, answer: bytes | BaseException) -> None:
        with self._lock:
            if poll not in self._open or poll.attempt != attempt:
                return
            pieces = None
            if isinstance(answer, bytes) and answer[0] == Status.PIECE:
                if (pieces := poll.on_piece(poll.node, answer)) is None:
                    self._wake()
                    return
            elif not isinstance(answer, bytes) or answer[0] not in (Status.OK, Status.ELSEWHERE):
                if isinstance(answer, bytes):
                    poll.download = None
                self._tracker.refused(poll.node, answer, time.monotonic())
                poll.back_off(self._config)
                self._wake()
                return
            del self._open[poll]
            self._tracker.answered(poll.node)
        if answer[0] == Status.ELSEWHERE:
            poll.on_news(Elsewhere())
        else:
            poll.on_news(_news(answer[1:] if pieces is None else b"".join(pieces), uptime() - poll.sent))


def _news(answer: bytes, took: float) -> News:
    """Decode a response that arrived ``took`` seconds after its request, making ``trust`` relative to now."""
    news = decode_news(answer)
    return news if news.trust is None else msgspec.structs.replace(news, trust=news.trust - took)
