"""A node gets a new actor under its old name. Its peers and clients find that one."""

import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.raft.types import NodeId
from rayraft.ray.admin.actors import create_host
from rayraft.ray.admin.cluster import find_cluster
from rayraft.ray.discovery.names import actor_names
from rayraft.ray.process.hosting.handle import HostedNode
from rayraft.ray.spec import NodeReport
from tests.ray.support import signal_node
from tests.support import until

pytestmark = pytest.mark.cluster


@pytest.fixture
def taken_port() -> Iterator[int]:
    with socket.create_server(("", 0)) as listener:
        yield listener.getsockname()[1]


def recreate_host(groups: list[str], node: NodeId) -> None:
    """Replace the actor that hosts ``node`` of these groups, and wait until the nodes know their leaders."""
    actors = [find_cluster(group).actor(node) for group in groups]
    assert isinstance(actors[0], HostedNode)
    specs, names = ray.get([actor.spec.remote() for actor in actors]), set(actor_names())
    ray.kill(actors[0], no_restart=True)
    until(lambda: names - set(actor_names()), what="the end of the actor")
    create_host(specs)
    for group in groups:
        until(lambda group=group: knows_leader(group, node), f"a leader for node {node}")


def knows_leader(group: str, node: NodeId) -> bool:
    report = find_cluster(group).status().get(node)
    return isinstance(report, NodeReport) and report.replica is not None and bool(report.replica.leader)


def test_shards_without_a_free_port_serve_through_a_new_host_and_a_failover(
    ray_cluster: None, tmp_path: Path, taken_port: int
) -> None:
    """The election timeout exceeds the calls' timeout, so the followers must notice each death themselves."""
    settings = rayraft.Settings(link_ports=(taken_port, taken_port), election_timeout=60.0)
    options: dict[str, Any] = {"allow_colocated": True, "supervise": False, "settings": settings}
    kv: Any = rayraft.start(rayraft.KeyValue, name="relayed", shards=2, data_dir=tmp_path, **options)
    keys = [f"key {number}" for number in range(8)]
    try:
        kv.options(chunked=True).put_many(dict.fromkeys(keys, bytes(200_000)))
        [idle, *_] = {1, 2, 3} - {group.leader() for group in kv.cluster.groups.values()}
        recreate_host(["relayed#0", "relayed#1"], idle)
        shard = rayraft.connect("relayed#0")
        signal_node(shard, shard.cluster.leader())  # now a quorum needs the new host
        for key in keys:
            kv.put(key, 1)
        assert dict(kv.scan()) == dict.fromkeys(keys, 1)
    finally:
        rayraft.connect("relayed").cluster.shutdown()
