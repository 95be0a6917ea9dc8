"""Lifelines: dedicated connections that let nodes detect this process's exit immediately.

They carry no other traffic, and this process never closes them. They are reopened if the network drops them. They are
first opened once `rayraft.this_process` has been called, because until then no object can be waiting for this process
to exit.
"""

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

from rayraft.client.process.identity import has_process_name, on_process_name_assigned, this_process
from rayraft.errors import NoSuchGroup
from rayraft.links.frames import Kind
from rayraft.links.link import Link
from rayraft.machine.api.change_feed import POLL_FROM_CURRENT_POSITION, Poll, encode
from rayraft.raft.types import NodeId
from rayraft.ray.client.callers import NodeCaller, RayClientCaller
from rayraft.ray.client.connection import RayClientConnection, current_connection, inherit_connection
from rayraft.ray.context import ray_is_up, ray_shutdown_error
from rayraft.ray.discovery.binding import running_name
from rayraft.ray.discovery.names import NodeKey, find_nodes, node_handle, object_name_of, shard_name, shard_number_of
from rayraft.ray.discovery.resolver import ActorResolver
from rayraft.ray.pending import PendingCall
from rayraft.util.locks import new_lock
from rayraft.util.per_process import PerProcess

log = logging.getLogger("rayraft")
LIFELINE_CHECK_INTERVAL_SECONDS = 1.0  # interval between checks for missing lifelines
KEEPALIVE_SECONDS = 10.0  # interval between keepalive remote calls while a lifeline is down
NODE_PRESUMED_REMOVED_SECONDS = 600.0  # a node with no actor for this long counts as removed rather than moving


class Lifeline:
    """A dedicated connection whose closing signals to one node that this process has exited.

    It outlives this process's clients, so it looks up the node's new actor itself if the node moves.
    """

    def __init__(self, key: NodeKey, handle: Any, wake: Callable[[], None]) -> None:
        self._node_key, self._wake = key, wake
        self._ray_client = current_connection()
        self.actor = ActorResolver(inherit_connection(self._find_actor, may_block=True), wake, handle)
        self._caller = self._new_caller()
        self._link: Link | None = None
        self._next_keepalive = time.monotonic() + KEEPALIVE_SECONDS
        self._actor_missing_since: float | None = None

    @property
    def is_open(self) -> bool:
        return self._link is not None and not self._link.lost

    @property
    def is_obsolete(self) -> bool:
        """Whether the node has had no actor for `NODE_PRESUMED_REMOVED_SECONDS`, or Ray Client has disconnected."""
        if self._ray_client is not None and not self._ray_client.is_open:
            return True
        since = self._actor_missing_since
        return since is not None and not self.is_open and time.monotonic() - since > NODE_PRESUMED_REMOVED_SECONDS

    def update_handle(self, handle: Any) -> None:
        """Use the handle that a client has just looked up."""
        self._actor_missing_since = None
        self.actor.update(handle)

    def reconnect(self) -> None:
        """Start connecting, unless already connected or backing off."""
        handle = self.actor.handle
        if self._caller.handle != handle:
            self._caller.close()
            self._caller = self._new_caller()
        if self.is_open:
            return
        self._caller.handle = handle  # from the current Ray session
        if self._actor_missing_since is not None:
            self.actor.on_call_failed()
        self._caller.open_link()
        if time.monotonic() >= self._next_keepalive:  # links are disabled or blocked
            self._next_keepalive = time.monotonic() + KEEPALIVE_SECONDS
            keepalive = encode(Poll("", POLL_FROM_CURRENT_POSITION, f"@{this_process()}", exact=True, state=False))
            if self._ray_client is None:
                PendingCall(handle.poll.remote(keepalive), self._on_keepalive_reply).detach()
            else:
                self._ray_client.call(lambda: handle.poll.remote(keepalive), self._on_keepalive_reply)

    def _find_actor(self) -> Any:
        if not ray_is_up():  # a lookup would start a new Ray cluster
            raise ray_shutdown_error()
        try:
            handle = node_handle(running_name(self._node_key[0]), self._node_key[1])
        except ValueError:
            self._actor_missing_since = self._actor_missing_since or time.monotonic()
            raise
        self._actor_missing_since = None
        return handle

    def _new_caller(self) -> NodeCaller:
        if self._ray_client is not None:
            return RayClientCaller(self.actor.handle, self._ray_client, self.actor.on_call_failed)
        return NodeCaller(self.actor.handle, self._on_link, self.actor.on_call_failed)

    def _on_keepalive_reply(self, answer: Any) -> None:
        if isinstance(answer, BaseException):
            self.actor.on_call_failed()

    def _on_link(self, link: Link) -> None:
        self._link = link
        if link.call(Kind.LIFELINE, this_process().encode(), lambda _: self._wake()) is None:
            self._wake()


class Lifelines:
    """All lifelines of this process. A background thread reopens closed ones immediately."""

    def __init__(self) -> None:
        self._lifeline_by_node: dict[tuple[NodeKey, RayClientConnection | None], Lifeline] = {}
        self._wakeup = threading.Event()
        self._lock = new_lock()
        self._thread: threading.Thread | None = None

    def add_nodes(self, group: str, handles: Mapping[NodeId, Any]) -> None:
        """Keep a connection open to each of these nodes, once `rayraft.this_process` has been called."""
        connection = current_connection()  # several clusters may have a group with this name
        with self._lock:
            for node, handle in handles.items():
                key = (group, node), connection
                if (line := self._lifeline_by_node.get(key)) is not None:
                    line.update_handle(handle)
                else:
                    self._lifeline_by_node[key] = Lifeline((group, node), handle, self._wakeup.set)
        if connection is not None and shard_number_of(group):
            self._add_first_shard(object_name_of(group), connection)
        if has_process_name():
            self.start_reconnect_thread()

    def _add_first_shard(self, name: str, connection: RayClientConnection) -> None:
        """No machine can report on a process behind Ray Client, and any other shard may be removed."""
        first = shard_name(name, 0)
        with self._lock:
            groups = {group for (group, _), each in self._lifeline_by_node if each is connection}
        if groups.isdisjoint({name, first}):
            with contextlib.suppress(NoSuchGroup):  # the next lookup of the other shard tries again
                self.add_nodes(first, find_nodes(running_name(first)))

    def start_reconnect_thread(self) -> None:
        self._wakeup.set()
        with self._lock:
            if self._thread is None and self._lifeline_by_node:
                self._thread = threading.Thread(target=self._run, name="rayraft-lifelines", daemon=True)
                self._thread.start()

    def _run(self) -> None:
        while True:
            self._wakeup.wait(LIFELINE_CHECK_INTERVAL_SECONDS)
            self._wakeup.clear()
            with self._lock:
                self._lifeline_by_node = {
                    key: line for key, line in self._lifeline_by_node.items() if not line.is_obsolete
                }
                lines = list(self._lifeline_by_node.items())
            for (key, connection), line in lines:
                try:
                    if connection is not None or ray_is_up():
                        line.reconnect()
                except Exception as error:  # Ray is shutting down, or the node is permanently lost
                    log.debug("no lifeline to %s: %s", key, error)


lifelines = PerProcess(Lifelines)
on_process_name_assigned(lambda: lifelines().start_reconnect_thread())
