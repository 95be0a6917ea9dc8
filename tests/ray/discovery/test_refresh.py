"""`refresh` and its older name `look_again`, with Ray's actor lookups stubbed out."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from rayraft.errors import NoSuchGroup
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.sharding.cluster import ShardedCluster

both_names = pytest.mark.parametrize("method", ["refresh", "look_again"])


@both_names
def test_cluster_refresh_picks_up_added_and_removed_nodes(monkeypatch: pytest.MonkeyPatch, method: str) -> None:
    cluster = Cluster("bank", {1: "one", 2: "two"})
    monkeypatch.setattr("rayraft.ray.admin.group.find_nodes", lambda name: {1: "one", 3: "three"})
    assert list(cluster.nodes) == [1, 2]
    getattr(cluster, method)()
    assert list(cluster.nodes) == [1, 3]


@both_names
def test_sharded_cluster_refresh_discards_the_cached_routing_table(
    monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    cluster, table = ShardedCluster("bank"), SimpleNamespace()
    vars(cluster)["_parts"] = table, 1, b""
    monkeypatch.setattr("rayraft.ray.sharding.cluster.list_groups", dict)
    assert cluster.table() is table
    getattr(cluster, method)()
    with pytest.raises(NoSuchGroup):
        cluster.table()
