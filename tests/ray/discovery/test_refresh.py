"""`refresh`, with Ray's actor lookups stubbed out."""

from types import SimpleNamespace

import pytest

from rayraft.errors import NoSuchGroup
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.sharding.cluster import ShardedCluster


def test_cluster_refresh_picks_up_added_and_removed_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster("bank", {1: "one", 2: "two"})
    monkeypatch.setattr("rayraft.ray.admin.group.find_nodes", lambda name: {1: "one", 3: "three"})
    assert list(cluster.nodes) == [1, 2]
    cluster.refresh()
    assert list(cluster.nodes) == [1, 3]


def test_sharded_cluster_refresh_discards_the_cached_routing_table(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, table = ShardedCluster("bank"), SimpleNamespace()
    vars(cluster)["_parts"] = table, 1, b""
    monkeypatch.setattr("rayraft.ray.sharding.cluster.list_groups", dict)
    assert cluster.table() is table
    cluster.refresh()
    with pytest.raises(NoSuchGroup):
        cluster.table()
