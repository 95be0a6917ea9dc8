"""The Ray cluster's record of each group, which survives a shutdown or the loss of all the group's machines.

Records are kept in the Ray head's key-value store. While the head is unreachable, nothing is recorded, and callers rely
on the nodes and their disks alone.
"""

import pickle
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from rayraft.errors import StorageError
from rayraft.raft.types import NO_NODE, NodeId
from rayraft.ray.discovery.names import NAMESPACE, object_name_of, shard_name
from rayraft.ray.machines.placement import Machine, Place
from rayraft.ray.private import try_kv_store
from rayraft.ray.spec import NodeSpec
from rayraft.storage.guards.identity import read_identity
from rayraft.versions import between_versions

_call_kv_store: Callable[..., Any] = partial(try_kv_store, namespace=NAMESPACE)


@between_versions
@dataclass(frozen=True, slots=True)
class GroupRecord:
    """Where the members of a group last ran."""

    template: NodeSpec  # any member's spec, without the class, which every disk stores
    cluster_id: str
    places: Mapping[NodeId, Place]
    ray_nodes: Mapping[NodeId, tuple[str, ...]]  # the Ray node IDs of each member's machine; they change on restart

    def __post_init__(self) -> None:
        # The templates of older versions have no cluster ID.
        object.__setattr__(self, "template", replace(self.template, cluster_id=self.cluster_id))


def make_record(
    template: NodeSpec, cluster_id: str, places: Mapping[NodeId, Place], up: Sequence[Machine]
) -> GroupRecord:
    """Return the record of a group whose members are at ``places``."""
    ray_nodes = {
        node: tuple(ray_node for machine in up if machine.is_at(place) for ray_node in machine.ray_nodes)
        for node, place in places.items()
    }
    return GroupRecord(replace(template, machine=b""), cluster_id, dict(places), ray_nodes)


def save_record(record: GroupRecord) -> None:
    for data_dir in ("", record.template.data_dir):
        _call_kv_store("put", _key(record.template.group, data_dir), pickle.dumps(record))


def find_record(group: str, data_dir: str = "") -> GroupRecord | None:
    """Return the record of the group that used ``data_dir``, or by default of the latest group with this name."""
    data = _call_kv_store("get", _key(group, data_dir))
    record: GroupRecord | None = pickle.loads(data) if data else None
    return record


def with_group_record(spec: NodeSpec) -> NodeSpec:
    """Bring the spec with which Ray restarts an actor up to date, in the two cases that are worth a call to the head.

    The spec of an older version lacks the cluster ID, and the disk of a group that began with one node may predate the
    others. A node with a blank disk is left alone, because the record may still describe an earlier group.
    """
    try:
        identity = read_identity(spec.directory)
    except StorageError:  # the node reports it
        return spec
    if identity is None or (spec.cluster_id and len(identity.voters) != 1):
        return spec
    record = find_record(spec.group, spec.data_dir)
    if record is None or spec.cluster_id not in ("", record.cluster_id):
        return spec
    return replace(spec, cluster_id=record.cluster_id, highest_node_id=max(record.places, default=NO_NODE))


def forget_latest_record(group: str) -> None:
    """Record that the latest group with this name is a new one, which has no record yet."""
    _call_kv_store("del", _key(group, ""))


def forget_other_layout(group: str) -> None:
    """Record that ``group``, if it is a first shard, supersedes an object with the same name in the other layout."""
    name = object_name_of(group)
    if group in (name, shard_name(name, 0)):
        forget_latest_record(shard_name(name, 0) if group == name else name)


def forget_records(name: str) -> int:
    """Delete the records of the object ``name`` and its shards, and return how many were deleted."""
    keys = [
        key
        for key in _call_kv_store("list", name.encode()) or ()
        if object_name_of(key.decode().partition(":")[0]) == name
    ]
    for key in keys:
        _call_kv_store("del", key)
    return len(keys)


def _key(group: str, data_dir: str) -> bytes:
    return f"{group}:{data_dir}".encode(errors="backslashreplace")
