"""Connect to an object of this Ray cluster by its name."""

from __future__ import annotations

from typing import cast

from rayraft.client.config import ClientConfig
from rayraft.client.handle import Handle, group_of
from rayraft.errors import NoSuchGroup
from rayraft.ray.admin.cluster import Cluster, connect
from rayraft.ray.client.connection import run_with_timeout
from rayraft.ray.discovery.names import is_shard, list_groups, shard_numbers_in
from rayraft.ray.session import is_connected


def connect_by_name(name: str, config: ClientConfig | None, timeout_s: float) -> Handle:
    """Return a handle to an object of this Ray cluster, sharded or not."""
    return run_with_timeout(lambda: _connect_by_name(name, config, timeout_s), timeout_s)


def _connect_by_name(name: str, config: ClientConfig | None, timeout_s: float) -> Handle:
    try:
        handle = connect(name, timeout=timeout_s, config=config)
    except NoSuchGroup:
        if not is_connected() or not shard_numbers_in(list_groups(), name):
            raise
    else:
        if is_shard(name) or cast("Cluster", group_of(handle))._shard_count == 1:
            return handle
        handle.close()
    from rayraft.ray.sharding.cluster import connect_sharded  # it imports the admin operations

    return connect_sharded(name, config or ClientConfig(), timeout_s)
