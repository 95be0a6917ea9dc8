"""Connect to an object that runs: in one group, or spread over several."""

from __future__ import annotations

from rayraft.client.config import ClientConfig
from rayraft.client.handle import DEFAULT_TIMEOUT_S, Handle
from rayraft.errors import NoSuchGroup
from rayraft.ray import cluster
from rayraft.ray.names import list_groups, shards_in
from rayraft.ray.session import is_connected
from rayraft.ray.spread.cluster import connect_sharded


def connect(name: str, *, timeout_s: float = DEFAULT_TIMEOUT_S, config: ClientConfig | None = None) -> Handle:
    """Return a handle to an object that runs, from any program, task, actor or notebook of the Ray cluster.

    If this process is not connected to Ray, it connects to the cluster at RAY_ADDRESS or to one on this machine. It
    never starts one.

    Args:
        name: The name that `rayraft.start` was given.
        timeout_s: How long calls of the handle wait at most.
        config: See `ClientConfig`.

    Raises NoSuchGroup, and NoQuorum if none of its nodes answers.
    """
    try:
        return cluster.connect(name, timeout_s=timeout_s, config=config)
    except NoSuchGroup:
        if not is_connected() or not shards_in(list_groups(), name):
            raise
    return connect_sharded(name, config or ClientConfig(), timeout_s)
