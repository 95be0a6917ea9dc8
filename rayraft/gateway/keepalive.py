"""Keepalives for a process outside the cluster, which has no lifelines.

They start once `rayraft.this_process` has been called, and outlive the process's handles. Without them, a group would
declare the process dead, delete its owned keys and call its `rayraft.on_process_exit` callbacks.
"""

import threading
import time
from collections.abc import Iterable
from math import inf

from rayraft.client.endpoints import NetworkCall, PendingReply
from rayraft.client.process.identity import has_process_name, on_process_name_assigned, this_process
from rayraft.gateway.connection import GatewayConnection, connection_to
from rayraft.gateway.endpoints import GatewayEndpoints
from rayraft.gateway.protocol import Target
from rayraft.gateway.tokens import Credentials
from rayraft.gateway.url import GatewayAddress
from rayraft.machine.api.change_feed import POLL_FROM_CURRENT_POSITION, Poll, decode_poll_response, encode
from rayraft.machine.wire.requests import Status
from rayraft.raft.types import NodeId
from rayraft.util.locks import new_lock
from rayraft.util.per_process import PerProcess, current_process

MAX_INTERVAL_SECONDS, MIN_INTERVAL_SECONDS = 10.0, 0.25
RETRY_SECONDS = 1.0
KEEPALIVES_PER_LEASE = 8
GROUP_PRESUMED_GONE_SECONDS = 600.0


class GroupKeepalive:
    """The keepalives for one group. Each goes to all nodes, so that it needs no knowledge of the leader."""

    def __init__(self, connection: GatewayConnection, target: Target, nodes: Iterable[NodeId]) -> None:
        self._address, self._credentials = connection.address, connection.credentials
        self._target, self._nodes = target, tuple(nodes)
        self._endpoints: GatewayEndpoints | None = None  # keeps the connection open, so it is created when needed
        self._sent_at, self._interval = -inf, RETRY_SECONDS
        self._was_answered = bool(self._nodes)  # otherwise they are looked up at once
        self._calls: list[PendingReply | None] = []  # the latest keepalive to each node
        self._lease_interval = RETRY_SECONDS
        self.seen_at = time.monotonic()  # when the group was last not known to be shut down

    def send_if_due(self, now: float) -> None:
        if now < self._sent_at + self._interval:
            return
        # A slow reply causes no retry. Regular keepalives continue, because the lease would expire without them.
        if now < self._sent_at + self._lease_interval and any(
            isinstance(call, NetworkCall) and call.is_in_transit(0.0) for call in self._calls
        ):
            return
        if self._endpoints is None:
            self._endpoints = GatewayEndpoints(
                connection_to(self._address, self._credentials), self._target, self._nodes
            )
        endpoints = self._endpoints
        if endpoints.shutdown_error is None:
            self.seen_at = now
        if not self._was_answered:  # the leader may be a new member
            endpoints.refresh()
        self._sent_at, self._interval, self._was_answered = now, min(self._interval, RETRY_SECONDS), False
        poll = encode(Poll("", POLL_FROM_CURRENT_POSITION, f"@{this_process()}", exact=True, state=False))
        self._calls = [endpoints.poll(node, poll, self._on_reply) for node in endpoints.nodes]

    def _on_reply(self, answer: bytes | BaseException) -> None:
        if isinstance(answer, bytes) and answer[0] == Status.OK:
            lease = decode_poll_response(answer[1:]).trust or inf
            self._interval = max(MIN_INTERVAL_SECONDS, min(MAX_INTERVAL_SECONDS, lease / KEEPALIVES_PER_LEASE))
            self._lease_interval, self._was_answered = self._interval, True


class Keepalives:
    """All keepalives of this process, and their thread."""

    def __init__(self) -> None:
        self._groups: dict[tuple[GatewayAddress, Credentials, Target], GroupKeepalive] = {}
        self._lock, self._process = new_lock(), current_process()
        self._thread: threading.Thread | None = None

    def add(self, endpoints: GatewayEndpoints) -> None:
        """Keep a group informed. A shard may be removed and pass on its owned keys, so inform the first shard too."""
        connection, target = endpoints.connection, endpoints.target
        self._add(connection, target, endpoints.nodes)
        name, _, shard_number = target.group.partition("#")
        if shard_number:
            self._add(connection, target._replace(group=f"{name}#0"), ())
        if has_process_name():
            self.start()

    def _add(self, connection: GatewayConnection, target: Target, nodes: Iterable[NodeId]) -> None:
        with self._lock:
            key = connection.address, connection.credentials, target
            self._groups.setdefault(key, GroupKeepalive(connection, target, nodes))

    def start(self) -> None:
        with self._lock:
            if self._thread is not None or not self._groups:
                return
            self._thread = threading.Thread(target=self._run, name="rayraft-keepalives", daemon=True)
        self._thread.start()  # under gevent this yields, and the lock may be a native one

    def _run(self) -> None:
        while True:
            self._process.park_if_inherited()
            now = time.monotonic()
            with self._lock:
                groups = [*self._groups.items()]
            for key, group in groups if has_process_name() else ():
                group.send_if_due(now)
                if now - group.seen_at > GROUP_PRESUMED_GONE_SECONDS:
                    with self._lock:
                        del self._groups[key]
            time.sleep(MIN_INTERVAL_SECONDS)


keepalives = PerProcess(Keepalives)
on_process_name_assigned(lambda: keepalives().start())
