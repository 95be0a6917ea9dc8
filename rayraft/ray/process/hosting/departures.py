"""The Ray head's record of the nodes that have left each host. It stands in for a host that does not respond.

Records are keyed by actor ID, which survives a restart of the host and, unlike its name, is never reused.
"""

from typing import Any

from rayraft.raft.types import NodeId
from rayraft.ray.private import actor_id, try_kv_store

KV_NAMESPACE = "rayraft-departures"  # one key per node, so that concurrent departures overwrite nothing


def record_departure(host: Any, group: str, node: NodeId) -> None:
    try_kv_store("put", _key_prefix(host) + f"{group}:{node}".encode(), b"", namespace=KV_NAMESPACE)


def departed_nodes(host: Any) -> set[tuple[str, NodeId]]:
    return {(group, int(node)) for _, group, node in (key.decode().split(":") for key in _keys(host))}


def forget_departures(host: Any) -> None:
    for key in _keys(host):
        try_kv_store("del", key, namespace=KV_NAMESPACE)


def _keys(host: Any) -> list[bytes]:
    return try_kv_store("list", _key_prefix(host), namespace=KV_NAMESPACE) or []


def _key_prefix(host: Any) -> bytes:
    return f"{actor_id(host).hex()}:".encode()
