"""Calls with ``durability="archive"``: a second client whose replies wait until the group has archived them."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from rayraft.client.client import Client, KeepAlive
from rayraft.client.endpoints import Endpoints, GatewayRoute, PendingReply, ReplyCallback
from rayraft.client.process.owner import CallOwner
from rayraft.client.reads import Reads
from rayraft.client.requests.lane import CallLane, SentRequest
from rayraft.errors import BadConfiguration, RayraftError
from rayraft.machine.wire.archived_calls import ArchivedCall, envelop
from rayraft.machine.wire.spans import LeaderSteps
from rayraft.machine.wire.wait_polls import WAIT_POLL_PREFIX
from rayraft.raft.types import NodeId

QUORUM, ARCHIVE = "quorum", "archive"
# Requests in flight. With several, a new call usually joins the next upload instead of waiting for an earlier reply.
MIN_WINDOW = 4


def check_durability(durability: object, reads: Reads) -> None:
    """Raise BadConfiguration if ``durability`` is invalid or conflicts with ``reads``."""
    if durability not in (QUORUM, ARCHIVE):
        raise BadConfiguration(f"durability must be {QUORUM!r} or {ARCHIVE!r}, not {durability!r}")
    if durability == ARCHIVE and reads.from_any_node:
        raise BadConfiguration(
            f"read={reads.consistency.name.lower()!r} cannot be combined with durability='archive', because only the "
            "leader knows what is archived: use read='linearizable' or read='lease', or durability='quorum'"
        )


@dataclass(frozen=True, slots=True)
class ArchivedEndpoints:
    """Wraps each call in the envelope of `rayraft.machine.wire.archived_calls`."""

    _inner: Endpoints

    @property
    def gateway(self) -> GatewayRoute | None:
        return self._inner.gateway

    @property
    def nodes(self) -> Sequence[NodeId]:
        return self._inner.nodes

    @property
    def shutdown_error(self) -> RayraftError | None:
        return self._inner.shutdown_error

    def refresh(self, delay_s: float = 0.0) -> None:
        self._inner.refresh(delay_s)

    def submit(self, node: NodeId, request: bytes, done: ReplyCallback) -> PendingReply | None:
        return self._inner.query(node, envelop(ArchivedCall.COMMAND, request), done)

    def submit_traced(
        self, node: NodeId, request: bytes, done: ReplyCallback, on_steps: Callable[[LeaderSteps], None]
    ) -> PendingReply | None:
        return self.submit(node, request, done)  # nodes report no latency spans for an enveloped call

    def query(self, node: NodeId, queries: bytes, done: ReplyCallback) -> PendingReply | None:
        return self._inner.query(node, envelop(ArchivedCall.QUERY, queries), done)

    def watch(self, node: NodeId, term: int, leader: NodeId, done: ReplyCallback) -> None:
        self._inner.watch(node, term, leader, done)

    def poll(self, node: NodeId, poll: bytes, done: ReplyCallback) -> PendingReply | None:
        reveals_state = not poll.startswith(WAIT_POLL_PREFIX)
        return self._inner.poll(node, envelop(ArchivedCall.POLL, poll) if reveals_state else poll, done)

    def close(self) -> None:
        """Leave the links open, because they belong to the parent client."""


class ArchivedClient(Client):
    """A client with its own session on its parent's links, so that other callers never queue behind its calls.

    1. It closes with its parent, which stays open while this client has pending calls.
    2. It shares its parent's lock, so either client may call the other.
    3. A caller that switches between the two clients first waits for its calls in the other (``other_level``).
    """

    def __init__(self, parent: Client) -> None:
        config = parent.config
        config = replace(config, window=max(config.window, min(MIN_WINDOW, config.max_window)))
        super().__init__(ArchivedEndpoints(parent.endpoints), config, parent.session.clock, lock=parent.lock)
        self._parent, self.on_unreachable = parent, parent.on_unreachable
        self.other_level = parent
        parent.other_level = self
        self._close_reason, self.backlog.new_call_error = parent._close_reason, parent.backlog.new_call_error

    def _replacement(self, timeout_s: float, owner: CallOwner | None) -> Client:
        return archived_client(self._parent._replacement(timeout_s, owner))

    def hold(self) -> KeepAlive:
        return self._parent.hold()

    def _on_wrong_shard(self, lane: CallLane, refused: SentRequest) -> None:
        self.on_keys_moved = self._report_keys_moved if self._parent.on_keys_moved else None
        super()._on_wrong_shard(lane, refused)

    def _report_keys_moved(self, _: Client) -> None:
        """Report the parent, because the router drains and replaces both clients together."""
        assert self._parent.on_keys_moved is not None
        self._parent.on_keys_moved(self._parent)


def archived_client(client: Client) -> Client:
    """Return the client whose calls to the same group get a reply only once they are archived.

    It is created on first use and closes with ``client``.
    """
    if isinstance(client, ArchivedClient):
        return client
    if (sibling := client.archived_sibling) is not None and not sibling.closed:
        return sibling
    with client.lock:
        sibling = client.archived_sibling
        if sibling is None or (sibling.closed and client.backlog.new_call_error is None):
            if not client.closed:
                client.thread.start()  # it closes both clients once they are unused
            sibling = client.archived_sibling = ArchivedClient(client)
        return sibling
