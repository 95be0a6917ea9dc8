"""Share one client among all handles passed to this process, for example as task arguments.

A process that runs many tasks connects once, uses one session, and batches the commands of its tasks. Unpickling a
handle does not connect. Ray holds a lock while it unpickles task arguments, and the thread that delivers replies needs
the same lock, so waiting for a reply there would deadlock.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from rayraft.client.client import Client, KeepAlive
from rayraft.client.config import ClientConfig
from rayraft.client.handle import ClientProvider
from rayraft.client.interrupts import wait_for
from rayraft.client.waiting import WaitableFuture
from rayraft.errors import ClientClosed, NoQuorum
from rayraft.raft.types import NodeId
from rayraft.ray.binding import Binding
from rayraft.ray.client.connection import inherit_connection
from rayraft.ray.client.endpoints import RayEndpoints
from rayraft.ray.context import require_ray
from rayraft.ray.names import find_nodes
from rayraft.ray.session import connect_to_ray_for_handle


@dataclass(slots=True)
class SharedClient:
    """The shared client for one group. ``lock`` is held during lookups on the Ray head, which may be slow."""

    lock: threading.Lock = field(default_factory=threading.Lock)
    client: Client | None = None


_shared_clients: dict[tuple[str, tuple[str, ClientConfig]], SharedClient] = {}  # by group, cluster ID and config
_lock = threading.Lock()  # protects only the dictionary


def shared_client_provider(group: str, config: ClientConfig, cluster_id: str = "") -> ClientProvider:
    return ClientProvider(partial(_acquire_client, group, config, cluster_id=cluster_id), config, shared=True)


def _acquire_client(
    group: str, config: ClientConfig, timeout_s: float, cluster_id: str = ""
) -> tuple[Client, KeepAlive]:
    """Return the shared client, creating it if needed, and keep it open even past `ClientConfig.linger`.

    Raises NoSuchGroup, NoQuorum if the Ray head does not respond within ``timeout_s`` seconds, and ClientClosed if this
    process has disconnected from Ray.
    """
    connect_to_ray_for_handle(group)
    require_ray()
    deadline = time.monotonic() + timeout_s
    with _lock:
        shared = _shared_clients.setdefault((group, (cluster_id, config)), SharedClient())
    if not wait_for(lambda seconds: shared.lock.acquire(timeout=seconds), timeout_s):
        raise _head_timeout_error(group, timeout_s)
    try:
        if shared.client is not None:
            if shared.client.is_drained:
                shared.client = shared.client.successor()
            with contextlib.suppress(ClientClosed):
                return shared.client, shared.client.hold()
        binding = Binding(group, cluster_id, follows_successors=True)
        nodes = _find_nodes(group, binding, deadline - time.monotonic(), timeout_s)
        _drop_closed_clients(shared)
        shared.client = client = Client(RayEndpoints(group, nodes, binding), config, linger_s=config.linger)
        return client, client.hold()
    finally:
        shared.lock.release()


def _find_nodes(group: str, binding: Binding, left_s: float, timeout_s: float) -> Mapping[NodeId, Any]:
    """Run `find_nodes` on another thread and wait up to ``left_s``, because Ray waits for its head forever."""
    lookup = WaitableFuture()

    def find() -> None:
        try:
            lookup.set_result(binding.check(group, find_nodes(group)))
        except BaseException as error:
            lookup.set_exception(error)

    threading.Thread(target=inherit_connection(find, may_block=True), name="rayraft-find", daemon=True).start()
    if not wait_for(lookup.wait_done, left_s):
        raise _head_timeout_error(group, timeout_s)
    return lookup.result()  # type: ignore[no-any-return]


def _head_timeout_error(group: str, timeout_s: float) -> NoQuorum:
    return NoQuorum(
        f"the Ray head did not locate the nodes of {group!r} within {timeout_s} s, so nothing was sent. Check that "
        "the head is up. (Ray cannot respond while it unpickles an object, so do not call the group in __setstate__)"
    )


def _drop_closed_clients(keep: SharedClient) -> None:
    """Drop the closed clients of other groups."""
    with _lock:
        for key, shared in list(_shared_clients.items()):
            if shared is not keep and shared.client is not None and shared.client.closed:
                del _shared_clients[key]


def _reset_after_fork() -> None:
    """Drop the parent's clients in a forked child, where their locks may never be released."""
    global _lock
    _lock = threading.Lock()
    _shared_clients.clear()


def close_shared_clients(group: str, cluster_id: str = "") -> None:
    """Close this process's clients for a group that is shutting down."""
    with _lock:
        clients = [
            shared.client
            for (name, (bound_to, _)), shared in _shared_clients.items()
            if name == group and cluster_id in ("", bound_to)
        ]
    for client in clients:
        if client is not None:
            client.close(ClientClosed("this process shut the group down before the call completed"))


os.register_at_fork(after_in_child=_reset_after_fork)
