"""Connect the client of an unsharded group to its shards, once it has any (`rayraft.sharding.redirect`)."""

from functools import partial
from importlib import import_module

from rayraft.client.client import Client
from rayraft.client.config import ClientConfig
from rayraft.client.process.provider import DEFAULT_TIMEOUT_S
from rayraft.ray.client.connection import inherit_connection
from rayraft.ray.context import require_ray
from rayraft.ray.discovery.binding import Binding
from rayraft.ray.discovery.names import is_shard
from rayraft.sharding.handle import ShardedHandle
from rayraft.sharding.redirect import redirect_when_sharded


def follow_object(client: Client, name: str, cluster_id: str) -> Client:
    """Make ``client`` follow its group's keys, unless ``name`` asks for a single shard."""
    if is_shard(name):
        return client
    connect = inherit_connection(partial(_connect, name, cluster_id, client.config), may_block=True)
    return redirect_when_sharded(client, connect)


def _connect(name: str, cluster_id: str, config: ClientConfig) -> ShardedHandle:
    require_ray()
    sharding = import_module("rayraft.ray.sharding.cluster")  # it builds on the handles of single groups
    binding = Binding(name, cluster_id, follows_successors=True)
    handle: ShardedHandle = sharding.connect_sharded(name, config, DEFAULT_TIMEOUT_S, binding)
    return handle
