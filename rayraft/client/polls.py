"""Polls of the feed: each asks the leader for events, and is repeated until it is answered."""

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
from rayraft.client.lane import Retried
from rayraft.client.leader import LeaderTracker
from rayraft.client.uptime import uptime
from rayraft.machine.feed import News, Poll, decode_news, encode
from rayraft.machine.requests import Status
from rayraft.machine.shards import Elsewhere
from rayraft.raft.types import NO_NODE

LONGEST = 45.0  # seconds without an answer, after which a poll is sent again: a node answers each one within 30 s
GONE_SECONDS = 10.0  # after which polls of a group that was shut down fail: it may be started again

OnNews: TypeAlias = Callable[[News | BaseException], None]


class OpenPoll(Retried):
    """A poll without an answer."""

    request: bytes
    on_news: OnNews
    sent: float = 0.0  # when it was sent last, by `uptime`


@dataclass(slots=True, eq=False)
class Polls:
    """The open polls of one client. Call its methods with the client's lock held.

    1. Each poll is answered once, or withdrawn.
    2. It waits at the node that leads as far as this client knows.
    """

    _endpoints: Endpoints
    _tracker: LeaderTracker
    _config: ClientConfig
    _lock: threading.RLock
    _wake: Callable[[], None]
    _open: dict[OpenPoll, None] = field(default_factory=dict)
    _gone_since: float = inf

    def add(self, poll: Poll, on_news: OnNews) -> Callable[[], None]:
        """Send a poll, and return a function that withdraws it.

        ``on_news`` gets its answer, or why there will be none, in any thread and without the lock.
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
        """Return the open polls, which get no answer any more."""
        polls, self._open = list(self._open), {}
        return polls

    def send_due(self, now: float) -> float:
        """Send what is due, and return when to call this again."""
        leader = self._tracker.leader
        for poll in list(self._open):
            has_moved = poll.node not in (NO_NODE, leader) and self._tracker.target(now) == leader
            if poll in self._open and (poll.due <= now or (has_moved and poll.download is None)):
                self._send(poll)
        return min((poll.due for poll in self._open), default=inf)

    def in_vain(self, now: float) -> list[OpenPoll]:
        """Return the polls to fail, because the group was shut down a while ago."""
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
    """Decode an answer that came ``took`` seconds after its question. ``trust`` counts from now on."""
    news = decode_news(answer)
    return news if news.trust is None else msgspec.structs.replace(news, trust=news.trust - took)
