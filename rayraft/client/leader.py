"""How a client knows the leader: nodes that do not lead name it, and watches report every change.

Their answers name the members too, so that the client looks up a new node before it needs it. Later Ray's head, which
knows where the node is, may be away.
"""

from __future__ import annotations

import random
import struct
from collections.abc import Callable, Collection, Sequence
from functools import partial
from math import inf
from typing import NamedTuple

from rayraft.client.endpoints import Endpoints
from rayraft.machine.requests import Status, decode_hint
from rayraft.raft.types import NO_NODE, NodeId

MAX_WATCHES = 3  # nodes watched at once, so that a survivor reports a new leader
SILENCE = 10.0  # seconds for which a node that did not answer gets no call that another one can serve
RETRY_AFTER = 0.1  # seconds before a node that did not answer is watched again
AT_ONCE = 1.0  # seconds: a node that answers a watch sooner and has no news has no room for it
LONGEST_PAUSE = 5.0  # seconds before a node without room for watches is asked again
REFRESH_AFTER = 0.5  # seconds before a lost node is looked up: an election and the calls that wait for it come first


class View(NamedTuple):
    """What a node knows of the group, for its clients."""

    term: int = 0
    leader: NodeId = NO_NODE
    members: tuple[NodeId, ...] = ()

    def encode(self) -> bytes:
        return struct.pack(f"<{2 + len(self.members)}Q", self.term, self.leader, *self.members)

    @classmethod
    def decode(cls, data: bytes) -> View:
        term, leader, *members = struct.unpack(f"<{len(data) // 8}Q", data)
        return cls(term, leader, tuple(members))


class LeaderTracker:
    """Knows the leader and chooses the node for each request. It is not thread-safe: call it under the owner's lock.

    1. The known term never goes back. Within a term the leader, once known, does not change (election safety).
    2. A node that failed to answer is not asked again before another one was asked.
    """

    def __init__(self, endpoints: Endpoints, rng: random.Random) -> None:
        self._endpoints = endpoints
        self._rng = rng
        self.term = 0
        self.leader: NodeId = NO_NODE
        self._suspect: NodeId = NO_NODE
        self._silent: dict[NodeId, float] = {}  # nodes whose last call failed, and until when to avoid them
        self._nodes: Sequence[NodeId] = ()
        self._watch_due: dict[NodeId, float] = {}  # the watched nodes, and when to watch each of them again
        self._watched_since: dict[NodeId, float] = {}
        self._turned_away: dict[NodeId, int] = {}  # how often in a row a node had no room for a watch
        self._guess = 0
        self._choose_watched()

    def _choose_watched(self) -> None:
        """Go on watching nodes that are still there, and add others at random, so that clients watch different ones."""
        self._nodes = self._endpoints.nodes
        kept = {node: due for node, due in self._watch_due.items() if node in self._nodes}
        others = [node for node in self._nodes if node not in kept]
        self._rng.shuffle(others)
        self._watch_due = kept | dict.fromkeys(others[: MAX_WATCHES - len(kept)], 0.0)

    def _learn(self, term: int, leader: NodeId) -> bool:
        """Note what a node says about the leader. Return whether another leader is known now."""
        if term < self.term or leader == NO_NODE:
            return False
        if leader not in self._endpoints.nodes:
            self._endpoints.refresh()
            return False
        if term == self.term and self.leader == leader:
            self._suspect = NO_NODE  # another node says that it leads, so try it again
            return False
        self.term, self.leader, self._suspect = term, leader, NO_NODE
        return True

    def answered(self, node: NodeId) -> None:
        """Note that ``node`` has served a call, and so leads."""
        if self.leader == NO_NODE:
            self.leader = node
        if self._suspect == node:
            self._suspect = NO_NODE

    def suspect(self, node: NodeId) -> None:
        """Note that a call to ``node`` failed, or that it says that it does not lead."""
        if node == self.leader:
            self._suspect = node

    def failed(self, node: NodeId, now: float) -> None:
        """Note that a call to ``node`` broke or had no answer in time."""
        self._silent[node] = now + SILENCE
        self.suspect(node)

    def refused(self, node: NodeId, answer: bytes | BaseException, now: float) -> bool:
        """Note an answer that serves no call. Return whether another leader is known now."""
        if isinstance(answer, BaseException):
            self.failed(node, now)
            return False
        self._silent.pop(node, None)
        if answer[0] != Status.NOT_LEADER:
            return False
        self.suspect(node)
        leader, term = decode_hint(answer[1:])
        return self._learn(term, leader)

    def target(self, now: float) -> NodeId:
        """Return the leader, or any other node if it is not known or did not answer: that node may name it."""
        if self.leader != NO_NODE and self.leader != self._suspect:
            return self.leader
        return self._anyone(now, but={self._suspect})

    def reader(self, now: float, too_stale: Collection[NodeId]) -> NodeId:
        """Return a node for a query that any one can answer: the leader if the states of others were ``too_stale``."""
        if too_stale and self.target(now) == self.leader and self.leader not in too_stale:
            return self.leader
        return self._anyone(now, but=too_stale)

    def _anyone(self, now: float, but: Collection[NodeId]) -> NodeId:
        """Return each node in turn. Avoid those in ``but`` and those that failed lately, if there are others."""
        known = self._endpoints.nodes
        answering = [node for node in known if self._silent.get(node, 0.0) <= now]
        nodes = (
            [node for node in answering if node not in but]
            or [node for node in known if node not in but]
            or answering
            or known
        )
        self._guess += 1
        return nodes[self._guess % len(nodes)]

    def send_watches(self, now: float, done: Callable[[NodeId, bytes | BaseException], None]) -> float:
        """Send the watches that are due, and return when the next one is. ``done`` must pass answers to `watched`."""
        if self._endpoints.nodes is not self._nodes:
            self._choose_watched()
        for node in [node for node, due in self._watch_due.items() if due <= now]:
            self._watch_due[node], self._watched_since[node] = inf, now
            self._endpoints.watch(node, self.term, self.leader, partial(done, node))
        return min(self._watch_due.values(), default=inf)

    def watched(self, node: NodeId, answer: bytes | BaseException, now: float) -> bool:
        """Note the answer to a watch. Return whether another leader is known now."""
        if isinstance(answer, BaseException):
            self._ask_again(node, now + RETRY_AFTER)
            self.failed(node, now)
            self._endpoints.refresh(REFRESH_AFTER)
            return False
        self._silent.pop(node, None)
        view = View.decode(answer)
        if not set(view.members).issubset(self._endpoints.nodes):
            self._endpoints.refresh()
        news = self._learn(view.term, view.leader)
        # A node that answers without news has no room for watches: ask it again, but not at once.
        self._ask_again(node, now if news else now + self._pause(node, now))
        return news

    def _pause(self, node: NodeId, now: float) -> float:
        """Return how long to wait, longer each time that a node answers at once: hundreds of clients may ask it."""
        at_once = now - self._watched_since.get(node, 0.0) < AT_ONCE
        times = self._turned_away[node] = self._turned_away.get(node, 0) + 1 if at_once else 0
        return min(RETRY_AFTER * 2.0**times, LONGEST_PAUSE)

    def _ask_again(self, node: NodeId, due: float) -> None:
        if node in self._watch_due:  # otherwise the members have changed meanwhile
            self._watch_due[node] = due
