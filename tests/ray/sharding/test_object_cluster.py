"""How names and admin calls find the shards of an object in the root layout."""

import pickle
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from rayraft.archive.chain import Chain
from rayraft.archive.inspection import find_chains
from rayraft.archive.ownership import create_archive
from rayraft.archive.urls import open_bucket
from rayraft.machine.sharding.routing_table import Table
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.discovery.names import Groups, display_name, resolve_group, shard_numbers_in
from rayraft.ray.sharding import object_cluster
from rayraft.ray.sharding.cluster import ShardedCluster
from rayraft.ray.spec import NodeState
from rayraft.sharding.layout import ShardLayout
from tests.cli.support import replica, report


@pytest.mark.parametrize(("first", "directory"), [("kv", "/data"), ("kv#0", "/data/shard-0")])
def test_layouts_differ_only_in_the_first_shard(first: str, directory: str) -> None:
    layout, running = ShardLayout.of_first_shard(first), dict.fromkeys([first, "kv#1", "other"])
    assert [layout.group(0), layout.group(1)] == [first, "kv#1"]
    assert [layout.location("/data", 0), layout.location("/data", 1)] == [directory, "/data/shard-1"]
    assert layout.base(directory) == layout.base("/data/shard-1", 1) == "/data"
    assert (shard_numbers_in(running, "kv"), resolve_group(running, "kv#0")) == ([0, 1], first)
    assert [display_name(running, group) for group in running] == ["kv#0", "kv#1", "other"]


@pytest.mark.parametrize("method", ["backup", "flush_archive", "restart_nodes", "scale", "take_snapshot", "upgrade"])
def test_each_call_finds_out_whether_the_object_is_sharded(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = pickle.loads(pickle.dumps(Cluster("kv", {}).operator()))
    monkeypatch.setattr(Cluster, method, lambda self: "one")
    monkeypatch.setattr(ShardedCluster, method, lambda self: "all")

    def call(role: str, shard_count: int, *running: str) -> Any:
        reply = replace(report(1, NodeState.RUNNING, None, replica(role, 1, 1)), shard_count=shard_count)
        monkeypatch.setattr("rayraft.ray.admin.group.call_all", lambda *_: {1: reply})
        monkeypatch.setattr(object_cluster, "list_groups", lambda: dict.fromkeys(["kv", *running]))
        return getattr(cluster, method)()

    assert call("leader", 1) == call("follower", 1) == "one"
    assert call("follower", 1, "kv#1") == "all"  # it has not replayed the reshard yet
    assert call("leader", 2) == call("follower", 1) == "all"  # the other shard is down
    assert call("leader", 1, "kv#1") == "one"  # the empty shard still has clients


def test_every_view_reads_and_writes_the_attributes_of_the_first_shard() -> None:
    first = Cluster("kv", {})
    view = first.operator()
    view._shard_count = 7
    assert first._shard_count == first.operator()._shard_count == pickle.loads(pickle.dumps(view))._shard_count == 7
    assert isinstance(view, Cluster)
    assert "found" in dir(view)
    assert b"ObjectCluster" not in pickle.dumps(view)
    for method in "quick_reports", "backup", "reshard":
        with patch.object(view, method) as fake:
            assert getattr(first.operator(), method) is fake
        assert getattr(view, method) is not fake


def test_attributes_of_a_sharded_object_appear_with_the_first_reshard(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, table = Cluster("kv", {}).operator(), Table.first(1)
    monkeypatch.setattr(ShardedCluster, "table", lambda self: table)
    assert not hasattr(cluster, "numbers")
    table = table.resized(2)
    assert hasattr(cluster, "numbers")


def test_archive_commands_find_shards_below_the_first_shards_archive(tmp_path: Path) -> None:
    for group, path in {"kv": tmp_path, "kv#2": tmp_path / "shard-2"}.items():
        create_archive(Chain(open_bucket(str(path))), group, "id", 0.0, "Class", None, 1)
    assert [chain.newest_object() is not None for chain in find_chains(str(tmp_path))] == [True, False, True]


def test_first_shard_does_not_bind_the_other_shards_in_the_middle_of_an_operation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Once it has shut down, the others could not be verified, and a shutdown by name would spare them."""
    monkeypatch.setattr("rayraft.ray.sharding.cluster.find_nodes", lambda *_: {})
    monkeypatch.setattr("rayraft.ray.admin.group.call_all", lambda *_: {})
    monkeypatch.setattr("rayraft.ray.admin.group.cluster_id_in", lambda _: "id")
    first, second = ShardedCluster("kv")._shards([0, 1], Groups({("kv", 1), ("kv#1", 1)}, {}))
    first.quick_reports()
    assert not second._binding.cluster_id
