"""The interface through which a client reaches the nodes. Only its implementation knows Ray."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, TypeAlias

from rayraft.errors import RayraftError
from rayraft.machine.steps import LeaderSteps
from rayraft.raft.types import NodeId

Done: TypeAlias = Callable[[bytes | BaseException], None]


class Pending(Protocol):
    """A call under way. Its answer is handed over only after `wait` or `detach` was called."""

    def wait(self, timeout_s: float) -> None:
        """Receive the answer in this thread if it comes soon, and within ``timeout_s`` seconds; else do as `detach`."""
        ...

    def detach(self) -> None:
        """Have another thread receive the answer when it comes."""
        ...


class Endpoints(Protocol):
    """The nodes of a group. Each call returns at once.

    ``done`` gets the answer later, in any thread, or an exception if the outcome is not known.
    """

    @property
    def nodes(self) -> Sequence[NodeId]:
        """The nodes that are known now, in ascending order. There is at least one."""
        ...

    @property
    def gone(self) -> RayraftError | None:
        """The error that says that the group was shut down, or None while one of its nodes may still answer."""
        ...

    def refresh(self, delay_s: float = 0.0) -> None:
        """Look up the nodes again in ``delay_s`` seconds, in the background: members or processes may have changed."""
        ...

    def submit(self, node: NodeId, request: bytes, done: Done) -> Pending | None:
        """Send commands. Return None if the caller need not call `Pending.wait` or `Pending.detach`."""
        ...

    def submit_traced(
        self, node: NodeId, request: bytes, done: Done, on_steps: Callable[[LeaderSteps], None]
    ) -> Pending | None:
        """Do as `submit`. If the node tells its steps, ``on_steps`` gets them before ``done`` gets the answer."""
        ...

    def query(self, node: NodeId, queries: bytes, done: Done) -> Pending | None:
        """Send queries. Return the same as `submit`."""
        ...

    def watch(self, node: NodeId, term: int, leader: NodeId, done: Done) -> None:
        """Get an encoded `View` when the node knows another leader, term or members, or after a while."""
        ...

    def poll(self, node: NodeId, poll: bytes, done: Done) -> None:
        """Send a poll of the feed (`rayraft.machine.feed`). The answer comes when there is news, or after a while."""
        ...

    def close(self) -> None:
        """Disconnect from the nodes. No more calls are made, and those under way need not be answered."""
        ...
