"""Polls of the feed: each asks the leader for events, and is repeated until it is answered."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from typing import TypeAlias

import msgspec

from rayraft.client.config import ClientConfig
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
        opened = OpenPoll(encode(poll), on_news)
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
            if poll in self._open and (poll.due <= now or has_moved):
                self._send(poll)
        return min((poll.due for poll in self._open), default=inf)

    def in_vain(self, now: float) -> list[OpenPoll]:
        """Return the polls to fail, because the group was shut down a while ago."""
        self._gone_since = inf if self._endpoints.gone is None else min(self._gone_since, now)
        return self.end() if now - self._gone_since > GONE_SECONDS else []

    def _send(self, poll: OpenPoll) -> None:
        now = time.monotonic()
        poll.attempt += 1
        attempt, poll.node, poll.due = poll.attempt, self._tracker.target(now), now + LONGEST
        poll.sent = uptime()
        self._endpoints.poll(poll.node, poll.request, lambda answer: self._on_answer(poll, attempt, answer))

    def _on_answer(self, poll: OpenPoll, attempt: int, answer: bytes | BaseException) -> None:
        with self._lock:
            if poll not in self._open or poll.attempt != attempt:
                return
            if not isinstance(answer, bytes) or answer[0] not in (Status.OK, Status.ELSEWHERE):
                self._tracker.refused(poll.node, answer, time.monotonic())
                poll.back_off(self._config)
                self._wake()
                return
            del self._open[poll]
            self._tracker.answered(poll.node)
        poll.on_news(_news(answer[1:], uptime() - poll.sent) if answer[0] == Status.OK else Elsewhere())


def _news(answer: bytes, took: float) -> News:
    """Decode an answer that came ``took`` seconds after its question. ``trust`` counts from now on."""
    news = decode_news(answer)
    return news if news.trust is None else msgspec.structs.replace(news, trust=news.trust - took)
