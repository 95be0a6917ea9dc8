"""A node gets a new actor under its old name. Its peers, clients and lifelines find that one."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.raft.types import NodeId
from rayraft.ray.client import lifelines
from rayraft.ray.cluster import find_cluster
from rayraft.ray.names import actor_names
from rayraft.ray.operate.actors import create_actor, create_host
from rayraft.ray.process.hosting.handle import HostedNode
from rayraft.ray.spec import NodeReport
from tests.ray.support import signal_node
from tests.support import until

pytestmark = [pytest.mark.cluster, pytest.mark.long]


@pytest.fixture
def taken_port() -> Iterator[int]:
    with socket.create_server(("", 0)) as listener:
        yield listener.getsockname()[1]


def recreate(groups: list[str], node: NodeId) -> None:
    """Replace the actor of ``node`` in these groups, and wait until it has caught up."""
    actors = [find_cluster(group).actor(node) for group in groups]
    specs, names = ray.get([actor.spec.remote() for actor in actors]), set(actor_names())
    ray.kill(actors[0], no_restart=True)
    until(lambda: names - set(actor_names()), what="the end of the actor")
    if isinstance(actors[0], HostedNode):
        create_host(specs)
    else:
        create_actor(specs[0])
    for group in groups:
        until(lambda group=group: knows_leader(group, node), f"a leader for node {node}", timeout_s=30.0)


def knows_leader(group: str, node: NodeId) -> bool:
    report = find_cluster(group).reports().get(node)
    return isinstance(report, NodeReport) and report.replica is not None and bool(report.replica.leader)


@pytest.mark.parametrize("links", [True, False], ids=["links", "ray-calls"])
@pytest.mark.parametrize("hosted", [False, True], ids=["plain", "hosted"])
def test_group_keeps_serving_while_every_actor_is_replaced_in_turn(
    ray_cluster: None, tmp_path: Path, taken_port: int, hosted: bool, links: bool
) -> None:
    name = f"moved-{hosted}-{links}"
    without = rayraft.Settings(link_ports=(taken_port, taken_port)) if hosted else rayraft.Settings(links=False)
    options: dict[str, Any] = {"settings": rayraft.Settings() if links else without}
    options |= {"shards": 2} if hosted else {}
    kv = rayraft.start(rayraft.KeyValue, name=name, data_dir=tmp_path, allow_colocated=True, supervise=False, **options)
    groups = [f"{name}#0", f"{name}#1"] if hosted else [name]
    try:
        for node in (1, 2, 3):
            recreate(groups, node)
            for key in range(8):
                kv.put(f"{node}-{key}", key)
        assert kv.count() == 24
    finally:
        rayraft.connect(name).cluster.shutdown()


def test_shard_fails_over_before_the_election_timeout_even_without_direct_tcp_links(
    ray_cluster: None, tmp_path: Path, taken_port: int
) -> None:
    """The election timeout exceeds the calls' timeout, so the followers must notice the death itself."""
    settings = rayraft.Settings(link_ports=(taken_port, taken_port), election_timeout=60.0)
    kv: Any = rayraft.start(
        rayraft.KeyValue, name="relayed", shards=2, data_dir=tmp_path, allow_colocated=True, settings=settings
    )
    try:
        kv.options(in_parts=True).put_many({f"key {key}": bytes(200_000) for key in range(8)})
        shard = rayraft.connect("relayed#0")
        signal_node(shard, shard.cluster.leader())
        for key in range(8):
            kv.put(f"key {key}", key)
    finally:
        kv.cluster.shutdown()


def test_keepalive_connection_reconnects_to_a_replaced_actor(start_group: Any) -> None:
    rayraft.this_process()
    kv = start_group(rayraft.KeyValue, "moved-lifeline", nodes=1)
    line = lifelines.lifelines()._lifeline_by_node[("moved-lifeline", 1), None]
    until(lambda: line.is_open, what="the lifeline")
    old = line._link
    recreate([kv.name], 1)
    until(lambda: line.is_open and line._link is not old, what="a lifeline to the new actor")
