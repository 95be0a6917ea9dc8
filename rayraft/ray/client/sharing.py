"""Share one client among all handles passed to this process, for example as task arguments.

A process that runs many tasks connects once, uses one session, and batches the commands of its tasks. Unpickling a
handle does not connect. Ray holds a lock while it unpickles task arguments, and the thread that delivers replies needs
the same lock, so waiting for a reply there would deadlock.
"""

import threading
import time
from collections.abc import Mapping
from functools import partial
from typing import Any

from rayraft.client.client import Client, KeepAlive
from rayraft.client.config import ClientConfig
from rayraft.client.handle import ClientProvider
from rayraft.client.process.interrupts import wait_for
from rayraft.client.process.shared_clients import ClientKey, hold_shared_client, shared_clients
from rayraft.client.waiting import WaitableFuture
from rayraft.errors import ClientClosed, NoQuorum, NoSuchGroup
from rayraft.raft.types import NodeId
from rayraft.ray.client.connection import inherit_connection
from rayraft.ray.client.endpoints import RayEndpoints
from rayraft.ray.client.redirect import follow_object
from rayraft.ray.context import require_ray
from rayraft.ray.discovery.binding import Binding, running_name
from rayraft.ray.discovery.names import find_nodes
from rayraft.ray.session import connect_to_ray_for_handle

# A process connects once, which can take a second on a busy machine. A short timeout for polling must not cut that off.
MIN_CONNECT_SECONDS = 5.0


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
    timeout_s = max(timeout_s, MIN_CONNECT_SECONDS)
    deadline = time.monotonic() + timeout_s

    def connect() -> Client:
        binding = Binding(group, cluster_id, follows_successors=True)
        nodes = _find_nodes(group, binding, deadline - time.monotonic(), timeout_s)
        client = Client(RayEndpoints(group, nodes, binding), config, linger_s=config.linger)
        return follow_object(client, group, cluster_id)

    if (held := hold_shared_client(ClientKey(group, cluster_id, config), connect, timeout_s)) is None:
        raise _head_timeout_error(group, timeout_s)
    return held


def _find_nodes(group: str, binding: Binding, left_s: float, timeout_s: float) -> Mapping[NodeId, Any]:
    """Run `find_nodes` on another thread and wait up to ``left_s``, because Ray waits for its head forever."""
    lookup = WaitableFuture()

    def look_up() -> Mapping[NodeId, Any]:
        try:
            return binding.check(group, find_nodes(running_name(group)))
        except NoSuchGroup as error:
            raise binding.destroyed_error() or error from None

    def find() -> None:
        try:
            lookup.set_result(look_up())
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


def close_shared_clients(group: str, cluster_id: str = "") -> None:
    """Close this process's clients for a group that is shutting down."""
    for key, shared in shared_clients().copy().items():
        if shared.client and key.gateway is None and key.group == group and cluster_id in ("", key.cluster_id):
            shared.client.close(ClientClosed("this process shut the group down before the call completed"))
