"""The Ray cluster's record of each group, which survives a shutdown or the loss of all the group's machines.

Records are kept in the Ray head's key-value store. While the head is unreachable, nothing is recorded, and callers rely
on the nodes and their disks alone.
"""

import pickle
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from rayraft.errors import NoSuchGroup, StorageError
from rayraft.raft.types import NO_NODE, NodeId
from rayraft.ray.discovery.names import NAMESPACE, SHARD_DIRECTORY_PREFIX, is_shard, object_name_of, shard_name
from rayraft.ray.machines.placement import Machine, Place
from rayraft.ray.private import try_kv_store
from rayraft.ray.spec import NodeSpec
from rayraft.storage.guards.identity import read_identity
from rayraft.versions import between_versions

_call_kv_store: Callable[..., Any] = partial(try_kv_store, namespace=NAMESPACE)
# Prefixes of an object's ``data_dir``, in the keys of what is recorded about the object as a whole.
_CHOICES, _DESTROYING = "choices:", "destroying:"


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


def locate_object(name: str, data_dir: str | None = None) -> tuple[str, GroupRecord | None]:
    """Return an object's ``data_dir``, by default its latest, and its first group's record. Raises NoSuchGroup."""
    first = shard_name(name, 0)
    if data_dir is not None:
        return data_dir, find_record(first, f"{data_dir}/{SHARD_DIRECTORY_PREFIX}0") or find_record(name, data_dir)
    record = find_record(first) or find_record(name)
    if record is None:
        raise NoSuchGroup(
            f"this Ray cluster has no record of {name!r}: it was destroyed, or has never run here. If it has data from "
            "another Ray cluster, pass its --data-dir to `rayraft start` or `rayraft destroy`"
        )
    directory = record.template.data_dir
    return str(Path(directory).parent) if is_shard(record.template.group) else directory, record


def save_start_choices(name: str, data_dir: str, settings: Any, supervise: bool) -> None:
    """Record the arguments of `start` that no disk stores."""
    _call_kv_store("put", _key(name, _CHOICES + data_dir), pickle.dumps((settings, supervise)))


def find_start_choices(name: str, data_dir: str) -> tuple[Any, bool] | None:
    data = _call_kv_store("get", _key(name, _CHOICES + data_dir))
    return pickle.loads(data) if data else None


def record_destroying(name: str, data_dir: str) -> None:
    _call_kv_store("put", _key(name, _DESTROYING + data_dir), b"1")


def is_destroying(name: str, data_dir: str) -> bool:
    return bool(_call_kv_store("get", _key(name, _DESTROYING + data_dir)))


def record_destroyed(name: str, first: GroupRecord) -> None:
    """Leave a tombstone for the object's handles, including those that have followed it through a restore."""
    for cluster_id in (first.cluster_id, *first.template.ancestors):
        _call_kv_store("put", _tombstone_key(name, cluster_id), b"1")


def was_destroyed(name: str, cluster_id: str) -> bool:
    return bool(_call_kv_store("get", _tombstone_key(name, cluster_id)))


def _tombstone_key(name: str, cluster_id: str) -> bytes:
    return _key("", f"destroyed:{name}:{cluster_id}")  # not among the records of the name, which is free again


def forget_destroyed(name: str, data_dir: str, groups: Iterable[tuple[str, str]]) -> None:
    """Delete the records of an object and of its ``groups``, which are names with directories."""
    for group, directory in reversed([*groups]):  # the first one leads another attempt to the rest
        _call_kv_store("del", _key(group, directory))
        if (latest := find_record(group)) is not None and latest.template.data_dir == directory:
            forget_latest_record(group)
    for prefix in (_CHOICES, _DESTROYING):
        _call_kv_store("del", _key(name, prefix + data_dir))


def with_group_record(spec: NodeSpec) -> NodeSpec:
    """Tell a restarted node of a group that began with one node about the others, which its disk may predate."""
    try:
        identity = read_identity(spec.directory)
    except StorageError:  # the node reports it
        return spec
    if identity is None or len(identity.voters) != 1:
        return spec
    record = find_record(spec.group, spec.data_dir)
    if record is None or record.cluster_id != spec.cluster_id:
        return spec
    return replace(spec, highest_node_id=max(record.places, default=NO_NODE))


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
