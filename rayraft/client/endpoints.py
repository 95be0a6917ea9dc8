"""The interface through which a client reaches the nodes. Only its implementation depends on Ray."""

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol, runtime_checkable

from rayraft.errors import RayraftError
from rayraft.machine.wire.spans import LeaderSteps
from rayraft.raft.types import NodeId

type ReplyCallback = Callable[[bytes | BaseException], None]


class PendingReply(Protocol):
    """A call in flight. Its reply is delivered only after `wait` or `detach` is called.

    If it has a method ``interrupt``, that is called to end `wait` when the call completes in another way.
    """

    def wait(self, timeout_s: float) -> None:
        """Receive the reply on this thread if it arrives soon and within ``timeout_s``; otherwise `detach`."""
        ...

    def detach(self) -> None:
        """Leave the reply to a background thread, because the caller will not wait for it now."""
        ...


class GatewayRoute(Protocol):
    """What a client knows about the gateway that relays its calls. Both values may change after a reconnect."""

    @property
    def python(self) -> tuple[int, int]:
        """The cluster's Python version."""
        ...

    @property
    def outage(self) -> BaseException | None:
        """Why there is no connection to the gateway, if there is none."""
        ...


@runtime_checkable
class NetworkCall(Protocol):
    """A `PendingReply` on a connection that can tell a slow network from an unresponsive node."""

    def is_in_transit(self, timeout_s: float) -> bool:
        """Return whether the network may explain why the reply is late. ``timeout_s`` is the node's time to reply."""
        ...


class Endpoints(Protocol):
    """The nodes of a group. All methods return immediately.

    ``done`` is called later, on any thread, with the reply or with an exception if the outcome is unknown.
    """

    @property
    def gateway(self) -> GatewayRoute | None:
        """The gateway that relays the calls, or None if they go directly to the nodes. It never changes."""
        ...

    @property
    def nodes(self) -> Sequence[NodeId]:
        """The currently known nodes, in ascending order. Never empty."""
        ...

    @property
    def shutdown_error(self) -> RayraftError | None:
        """The error to raise if the group was shut down, or None while any node may still reply."""
        ...

    def refresh(self, delay_s: float = 0.0) -> None:
        """Look up the nodes in the background after ``delay_s`` seconds, in case members or processes changed."""
        ...

    def submit(self, node: NodeId, request: bytes, done: ReplyCallback) -> PendingReply | None:
        """Send commands. Return None if the caller need not call `PendingReply.wait` or `PendingReply.detach`."""
        ...

    def submit_traced(
        self, node: NodeId, request: bytes, done: ReplyCallback, on_steps: Callable[[LeaderSteps], None]
    ) -> PendingReply | None:
        """Like `submit`, but if the node reports latency spans, pass them to ``on_steps`` before calling ``done``."""
        ...

    def query(self, node: NodeId, queries: bytes, done: ReplyCallback) -> PendingReply | None:
        """Send queries. The return value is the same as for `submit`."""
        ...

    def watch(self, node: NodeId, term: int, leader: NodeId, done: ReplyCallback) -> None:
        """Long-poll for an encoded `View`, sent when the leader, term or members change, or on a timeout."""
        ...

    def poll(self, node: NodeId, poll: bytes, done: ReplyCallback) -> PendingReply | None:
        """Long-poll the change feed (`machine.api.change_feed`). The reply comes with new events or on a timeout.

        The returned call is already detached.
        """
        ...

    def close(self) -> None:
        """Disconnect from the nodes. No more calls follow, and calls in flight need not complete."""
        ...


@runtime_checkable
class MeasuredEndpoints(Protocol):
    """Endpoints that reach their nodes over a network whose delay they can measure."""

    def round_trips(self) -> Mapping[NodeId, float]:
        """Return the network round trip to each node for which it is known, in seconds and without service time."""
        ...
