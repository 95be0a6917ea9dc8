"""Leader discovery: followers redirect the client to the leader, and watches report every change.

A watch is a long poll that a node answers with its `View` when the term, the leader or the membership changes.

Watch responses also list the members, so the client can look up a new node before it needs it. By then the Ray head,
which resolves node addresses, may be down.
"""

import random
import struct
from collections.abc import Callable, Collection, Sequence
from functools import partial
from math import inf
from typing import NamedTuple

from rayraft.client.endpoints import Endpoints
from rayraft.machine.wire.requests import Status, decode_leader_hint
from rayraft.raft.types import NO_NODE, NodeId
from rayraft.util.backoff import Backoff

MAX_WATCHED_NODES = 3  # nodes watched at once, so that a survivor reports a new leader
AVOID_FAILED_NODE_SECONDS = 10.0  # seconds to avoid an unresponsive node for calls that another node can serve
WATCH_RETRY_SECONDS = 0.1  # seconds before an unresponsive node is watched again
# A faster watch response with no change means that the node is at its watch limit.
IMMEDIATE_RESPONSE_SECONDS = 1.0
MAX_WATCH_BACKOFF = 5.0  # seconds before retrying a node that is at its watch limit, or whose group was shut down
REFRESH_DELAY_SECONDS = 0.5  # seconds before looking up a lost node, so that the election and pending calls go first
_DUE_NOW = 0.0  # a time that has always passed
_AWAITING_RESPONSE = inf  # the due time of a node's next watch while one is pending


class View(NamedTuple):
    """A node's view of the group, as reported to clients."""

    term: int = 0
    leader: NodeId = NO_NODE
    members: tuple[NodeId, ...] = ()

    def encode(self) -> bytes:
        numbers = (self.term, self.leader, *self.members)
        return struct.pack(f"<{len(numbers)}Q", *numbers)

    @classmethod
    def decode(cls, data: bytes) -> View:
        term, leader, *members = struct.unpack(f"<{len(data) // 8}Q", data)
        return cls(term, leader, tuple(members))


class LeaderTracker:
    """Tracks the leader and picks the node for each request. Not thread-safe: use it under the owner's lock.

    1. The known term never decreases. Within a term, the leader does not change once known (election safety).
    2. A node that failed to reply is not retried until another node has been tried.
    """

    def __init__(self, endpoints: Endpoints, rng: random.Random) -> None:
        self._endpoints = endpoints
        self._rng = rng
        self.term = 0
        self.leader: NodeId = NO_NODE
        self.suspected_node: NodeId = NO_NODE  # the known leader, if it has just failed or denied being the leader
        self._avoid_until: dict[NodeId, float] = {}  # nodes whose last call failed, and until when to avoid them
        self._nodes: Sequence[NodeId] = ()  # the members when the watched nodes were chosen
        self._watch_due: dict[NodeId, float] = {}  # the watched nodes, and when to watch each of them again
        self._watched_since: dict[NodeId, float] = {}  # when each node's latest watch was sent
        self._watch_backoffs: dict[NodeId, Backoff] = {}  # the nodes that declined their last watch or were shut down
        self._round_robin = 0
        self._choose_watched_nodes()

    def _choose_watched_nodes(self) -> None:
        """Keep watching the remaining nodes and add others at random, so that clients spread across nodes."""
        self._nodes = self._endpoints.nodes
        retained = {node: due for node, due in self._watch_due.items() if node in self._nodes}
        others = [node for node in self._nodes if node not in retained]
        self._rng.shuffle(others)
        added = others[: MAX_WATCHED_NODES - len(retained)]
        self._watch_due = retained | dict.fromkeys(added, _DUE_NOW)

    def _update_leader(self, term: int, leader: NodeId) -> bool:
        """Record the leader that a node reported. Return whether the known leader changed."""
        if term < self.term or leader == NO_NODE:
            return False
        if leader not in self._endpoints.nodes:  # it cannot be called until it has been looked up
            self._endpoints.refresh()
            return False
        if term == self.term and self.leader == leader:
            self.suspected_node = NO_NODE  # another node confirms this leader, so try it again
            return False
        # One statement, so that Ctrl-C cannot leave the new term with the old leader.
        self.term, self.leader = term, leader
        self.suspected_node = NO_NODE
        return True

    def record_success(self, node: NodeId) -> None:
        """Record that ``node`` served a call and is therefore the leader."""
        if self.leader == NO_NODE:
            self.leader = node
        if self.suspected_node == node:
            self.suspected_node = NO_NODE

    def suspect_node(self, node: NodeId) -> None:
        """Record that a call to ``node`` failed, or that it is not the leader."""
        if node == self.leader:
            self.suspected_node = node

    def record_failure(self, node: NodeId, now: float) -> None:
        """Record that a call to ``node`` failed or timed out."""
        self._avoid_until[node] = now + AVOID_FAILED_NODE_SECONDS
        self.suspect_node(node)

    def record_rejection(self, node: NodeId, reply: bytes | BaseException, now: float) -> bool:
        """Record an unsuccessful reply. Return whether the known leader changed."""
        if isinstance(reply, BaseException):
            self.record_failure(node, now)
            # The watches of a group that was shut down back off, so they would notice a restart too late for a caller.
            if self._endpoints.shutdown_error is not None:
                self._endpoints.refresh(REFRESH_DELAY_SECONDS)
            return False
        self._avoid_until.pop(node, None)
        status = reply[0]
        if status != Status.NOT_LEADER:
            return False
        self.suspect_node(node)
        leader, term = decode_leader_hint(reply[1:])
        return self._update_leader(term, leader)

    def target_node(self, now: float) -> NodeId:
        """Return the leader or, if it is unknown or unresponsive, another node that may redirect to it."""
        if self.leader != NO_NODE and self.leader != self.suspected_node:
            return self.leader
        return self._next_node(now, exclude={self.suspected_node})

    def read_target_node(self, now: float, too_stale: Collection[NodeId]) -> NodeId:
        """Return a node for a query that any node can serve. Prefer the leader if other nodes were ``too_stale``."""
        if too_stale and self.target_node(now) == self.leader and self.leader not in too_stale:
            return self.leader
        return self._next_node(now, exclude=too_stale)

    def _next_node(self, now: float, exclude: Collection[NodeId]) -> NodeId:
        """Pick nodes round-robin, avoiding those in ``exclude`` and those that failed recently if possible."""
        known = self._endpoints.nodes
        answering = [node for node in known if self._avoid_until.get(node, 0.0) <= now]
        nodes: Sequence[NodeId] = [node for node in answering if node not in exclude]
        if not nodes:
            nodes = [node for node in known if node not in exclude]
        if not nodes:  # all are excluded
            nodes = answering or known
        self._round_robin += 1
        return nodes[self._round_robin % len(nodes)]

    def send_watches(self, now: float, done: Callable[[NodeId, bytes | BaseException], None]) -> float:
        """Send the due watches and return when the next is due. ``done`` must forward to `on_watch_response`."""
        if self._endpoints.nodes is not self._nodes:  # a lookup has replaced the list of members
            self._choose_watched_nodes()
        due_nodes = [node for node, due in self._watch_due.items() if due <= now]
        for node in due_nodes:
            self._watch_due[node] = _AWAITING_RESPONSE
            self._watched_since[node] = now
            self._endpoints.watch(node, self.term, self.leader, partial(done, node))
        return min(self._watch_due.values(), default=inf)

    def on_watch_response(self, node: NodeId, response: bytes | BaseException, now: float) -> bool:
        """Record the response to a watch. Return whether the known leader changed."""
        if isinstance(response, BaseException):
            if self._endpoints.shutdown_error is None:
                self._schedule_watch(node, now + WATCH_RETRY_SECONDS)
            else:  # the group was shut down, so the failures may never end
                self._schedule_watch(node, now + self._next_watch_delay(node))
            self.record_failure(node, now)
            self._endpoints.refresh(REFRESH_DELAY_SECONDS)
            return False
        self._avoid_until.pop(node, None)
        view = View.decode(response)
        if not set(view.members).issubset(self._endpoints.nodes):  # look up a new member before it is needed
            self._endpoints.refresh()
        changed = self._update_leader(view.term, view.leader)
        if changed:
            self._schedule_watch(node, now)
        else:  # the node may be at its watch limit, so retry after a delay
            self._schedule_watch(node, now + self._watch_backoff(node, now))
        return changed

    def _watch_backoff(self, node: NodeId, now: float) -> float:
        """Return a delay that doubles with each immediate response, since hundreds of clients may be polling."""
        if now - self._watched_since.get(node, 0.0) >= IMMEDIATE_RESPONSE_SECONDS:
            self._watch_backoffs.pop(node, None)
            return WATCH_RETRY_SECONDS
        return self._next_watch_delay(node)

    def _next_watch_delay(self, node: NodeId) -> float:
        backoff = self._watch_backoffs.setdefault(node, Backoff(2 * WATCH_RETRY_SECONDS, MAX_WATCH_BACKOFF))
        return backoff.next_delay()

    def _schedule_watch(self, node: NodeId, due: float) -> None:
        if node in self._watch_due:  # otherwise the membership has changed
            self._watch_due[node] = due
