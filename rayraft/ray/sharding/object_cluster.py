"""The admin interface to an object that was started without shards, and may be sharded at any time."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from operator import methodcaller
from typing import Any

from rayraft.errors import NoSuchGroup, WrongVersion
from rayraft.ray.admin.cluster import Cluster, find_cluster, shut_down
from rayraft.ray.admin.deadlines import deadline
from rayraft.ray.admin.group import serving_leader
from rayraft.ray.discovery.names import (
    is_shard,
    list_groups,
    object_name_of,
    several_shards_error,
    shard_name,
    shard_numbers_in,
)
from rayraft.ray.sharding.cluster import ShardedCluster

PROBE_SECONDS = 1.0  # if no leader responds in time, the running actors also count as evidence of shards
_SHARDED_ONLY = frozenset({"groups", "machines", "numbers", "rebalance", "routes", "table"})


def _operation(name: str) -> Any:
    """Return a method that checks whether the object is sharded before it acts."""

    @functools.wraps(getattr(Cluster, name))
    def method(self: ObjectCluster, *args: Any, **kwargs: Any) -> Any:
        return getattr(self._current(), name)(*args, **kwargs)

    return method


def _inspection(name: str) -> Any:
    """Return a read-only method. The reports that it fetches anyway show whether the object is sharded."""

    @functools.wraps(getattr(Cluster, name))
    def method(self: ObjectCluster, *args: Any, **kwargs: Any) -> Any:
        result = getattr(self._first, name)(*args, **kwargs)
        return result if self._shard_count == 1 else getattr(self._all_shards(), name)(*args, **kwargs)

    return method


class ObjectCluster(Cluster):
    """Acts as a `Cluster` while the object has one shard, and as a `ShardedCluster` while it has several.

    Each call decides anew, because any process can reshard the object. This is a proxy: whatever it does not define
    itself is read from, written to and run on the first shard's `Cluster`. It is a subclass only for `isinstance`.
    """

    __slots__ = ("_first",)
    _first: Cluster

    def __init__(self, first: Cluster) -> None:
        object.__setattr__(self, "_first", first)

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Cluster]]:
        return methodcaller("operator"), (self._first,)

    def __getattribute__(self, name: str) -> Any:
        first = object.__getattribute__(self, "_first")
        is_own = name not in vars(first) and (name.startswith("__") or name in vars(ObjectCluster))
        return object.__getattribute__(self, name) if is_own else getattr(first, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._first, name, value)

    def __delattr__(self, name: str) -> None:
        delattr(self._first, name)

    def __dir__(self) -> list[str]:
        return dir(self._first)

    def __getattr__(self, name: str) -> Any:
        # A group that was never resharded lacks these attributes, which is how programs detect shards.
        if name in _SHARDED_ONLY and (shards := self._all_shards()).table().version:
            return getattr(shards, name)
        raise AttributeError(f"'Cluster' object has no attribute {name!r}", name=name, obj=self)

    def __iter__(self) -> Iterator[Cluster]:
        return iter(self._all_shards())

    def operator(self) -> Cluster:
        return self

    def _all_shards(self) -> ShardedCluster:
        cluster = ShardedCluster(object_name_of(self._name))
        cluster._binding = self._binding
        return cluster

    def _current(self) -> Cluster | ShardedCluster:
        has_leader = False
        with contextlib.suppress(NoSuchGroup, WrongVersion), deadline(PROBE_SECONDS):  # the operation reports these
            has_leader = serving_leader(self._first.quick_reports()) is not None
        is_sharded = self._shard_count > 1 or (not has_leader and _has_numbered_shards(self._name))
        return self._all_shards() if is_sharded else self._first

    status = _inspection("status")
    method_stats = _inspection("method_stats")
    leader = _inspection("leader")
    archive_status = _inspection("archive_status")
    configuration = _inspection("configuration")

    backup = _operation("backup")
    flush_archive = _operation("flush_archive")
    restart_nodes = _operation("restart_nodes")
    scale = _operation("scale")
    take_snapshot = _operation("take_snapshot")
    upgrade = _operation("upgrade")

    # With several shards, these ask the caller to choose one.
    add_node = _operation("add_node")
    digests = _operation("digests")
    prefer_leader = _operation("prefer_leader")
    remove_node = _operation("remove_node")
    replace_node = _operation("replace_node")
    retry_command = _operation("retry_command")
    set_members = _operation("set_members")
    skip_command = _operation("skip_command")
    transfer_leadership = _operation("transfer_leadership")
    wait_until_equal = _operation("wait_until_equal")

    def reshard(self, shards: int, **options: Any) -> None:
        """Change the number of shards without downtime. See `ShardedCluster.reshard`."""
        self._all_shards().reshard(shards, **options)

    def shutdown(self, *args: Any, **kwargs: Any) -> bool:
        """Shut down the object, including shards that no longer hold keys. See `Cluster.shutdown`."""
        if not _has_numbered_shards(self._name):
            return self._first.shutdown(*args, **kwargs)
        try:
            return self._all_shards().shutdown(*args, **kwargs)
        finally:
            self._close_clients()

    @functools.wraps(Cluster.destroy)
    def destroy(self, *args: Any, **kwargs: Any) -> None:
        try:
            self._all_shards().destroy(*args, **kwargs)
        except BaseException:
            self._close_clients()
            raise
        self._close_clients("destroyed")


Cluster._object_cluster_class = ObjectCluster


def _has_numbered_shards(name: str) -> bool:
    return bool(shard_numbers_in(list_groups(), name))


def find_object(name: str) -> Cluster | ShardedCluster:
    """Return the admin interface to a running object as it is now, or to one shard such as ``kv#1``.

    Raises NoSuchGroup.
    """
    running = list_groups()
    if name not in running and shard_numbers_in(running, name):
        return ShardedCluster(name)
    group = find_cluster(name, running)
    return group if is_shard(name) else ObjectCluster(group)._current()


def find_groups(name: str) -> list[Cluster]:
    """Return every group that ``name`` stands for. Raises NoSuchGroup if one is not running."""
    found = find_object(name)
    return [*found] if isinstance(found, ShardedCluster) else [found]


def find_only_group(name: str) -> Cluster:
    """Return the only group that ``name`` stands for. Raises NoSuchGroup if there are none or several."""
    running = list_groups()
    if shard_numbers_in(running, name) == [0]:  # its nodes need not respond
        return find_cluster(shard_name(name, 0), running)
    first, *others = find_groups(name)
    if others:
        raise several_shards_error(name)
    return first


def shut_down_object(name: str, timeout_s: float | None) -> bool:
    """Shut down whatever is running under ``name``, and return whether it got a snapshot. Raises NoSuchGroup."""
    if _has_numbered_shards(name):
        return ShardedCluster(name)._shut_down(timeout_s)
    return shut_down(name, timeout_s)
