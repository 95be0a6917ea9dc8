"""Two groups with the same name on a real Ray cluster: neither one's disks nor its handles affect the other."""

from __future__ import annotations

import os
import pickle
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.ray.names import actor_names, find_nodes, find_supervisor
from rayraft.storage.recovery import plan_recovery, recover
from tests.ray.support import report
from tests.support import until

pytestmark = [pytest.mark.cluster, pytest.mark.long]
Start = Callable[..., Any]


def pickled(handle: Any) -> Any:
    return pickle.loads(pickle.dumps(handle))


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_a_node_rejects_a_foreign_disk_and_leaves_it_unchanged(start_group: Start, tmp_path: Path) -> None:
    start_group(rayraft.KeyValue, "swapped", data_dir=tmp_path / "staging").cluster.shutdown()
    kv, directory = start_group(rayraft.KeyValue, "swapped"), tmp_path / "swapped" / "node-3"
    pid = until(lambda: report(kv, 3)).pid
    os.kill(pid, signal.SIGSTOP)
    directory.rename(tmp_path / "detached")
    (tmp_path / "staging" / "node-3").rename(directory)
    before = contents(directory)
    os.kill(pid, signal.SIGKILL)
    until(lambda: isinstance(getattr(report(kv, 3), "error", None), rayraft.WrongDirectory))
    new = kv.cluster.replace_node(3)
    assert len({ray.get(kv.cluster.actor(node).spec.remote()).cluster_id for node in (1, new)}) == 1
    kv.cluster.shutdown()
    with pytest.raises(rayraft.WrongDirectory, match=f"excludes {directory}"):
        start_group(rayraft.KeyValue, "swapped")
    assert contents(directory) == before


@pytest.mark.parametrize("shards", [None, 2])
def test_old_handles_do_not_reach_an_unrelated_group(start_group: Start, tmp_path: Path, shards: int | None) -> None:
    def start(data: str) -> Any:
        return start_group(rayraft.KeyValue, "reused", nodes=1, shards=shards, data_dir=tmp_path / data)

    old = start("old")
    connected, passed = rayraft.connect("reused").options(timeout_s=1.0), pickled(old)
    passed.put("key", "old")
    old.cluster.shutdown()
    old.cluster.shutdown()
    new = start("new")
    with pytest.raises(rayraft.WrongGroup):
        passed.put("key", "old")
    with pytest.raises(rayraft.CommandTimeout):
        connected.put("key", "old")
    operations: list[Callable[[Any], Any]] = [
        lambda cluster: cluster.shutdown(),
        lambda cluster: cluster.status(),
        lambda cluster: cluster.scale(3),
        lambda cluster: cluster.restart_nodes(allow_downtime=True),
        lambda cluster: cluster.upgrade(rayraft.KeyValue),
        lambda cluster: cluster.take_snapshot(),
        lambda cluster: cluster.backup(tmp_path / "backup"),
        lambda cluster: cluster.flush_archive(),
        lambda cluster: cluster.reshard(3) if shards else cluster.add_node(),
        lambda cluster: cluster.rebalance() if shards else cluster.skip_command(),
        lambda cluster: cluster.supervision(),
    ]
    for handle in (old, connected, passed):
        for operation in operations:
            with pytest.raises(rayraft.WrongGroup):
                operation(handle.cluster)
    assert pickled(new).get("key") is None
    new.cluster.shutdown()
    start("old")
    assert passed.get("key") == "old"
    old.cluster.shutdown()
    with pytest.raises(rayraft.NoSuchGroup):
        rayraft.connect("reused")


def test_a_new_group_does_not_inherit_a_supervisor(start_group: Start, tmp_path: Path) -> None:
    start_group(rayraft.KeyValue, "orphan", nodes=1, supervise=True, data_dir=tmp_path / "old")
    ray.kill(find_nodes("orphan")[1], no_restart=True)
    until(lambda: "orphan:1" not in actor_names())
    start_group(rayraft.KeyValue, "orphan", nodes=1)
    until(lambda: find_supervisor("orphan") is None, "the exit of the old supervisor", timeout_s=20.0)


def test_old_handles_can_call_a_recovered_group_but_not_shut_it_down(start_group: Start, tmp_path: Path) -> None:
    old = start_group(rayraft.KeyValue, "recovered")
    connected = rayraft.connect("recovered")
    old.put("key", 1)
    old.cluster.wait_until_equal()  # node 1 need not be in the quorum, and a shutdown does not wait for a stalled node
    old.cluster.shutdown()
    for lost in ("node-2", "node-3"):
        shutil.rmtree(tmp_path / "recovered" / lost)
    recover(plan_recovery([tmp_path / "recovered" / "node-1"]))
    start_group(rayraft.KeyValue, "recovered", nodes=1)
    assert (connected.get("key"), pickled(old).get("key")) == (1, 1)
    with pytest.raises(rayraft.WrongGroup, match="recovered from it"):
        old.cluster.shutdown()


@pytest.mark.parametrize("source", ["backup", "archive", "start"])
def test_old_handles_can_call_a_restored_group_but_not_shut_it_down(
    start_group: Start, tmp_path: Path, source: str
) -> None:
    old = start_group(rayraft.KeyValue, "restored", nodes=1, archive=tmp_path / "archive")
    connected, new = rayraft.connect("restored"), tmp_path / "new"
    old.put("key", 1)
    old.cluster.backup(tmp_path / "backup")
    old.cluster.shutdown()
    if source == "start":
        start_group(rayraft.KeyValue, "restored", nodes=1, data_dir=new, archive=tmp_path / "archive")
    else:
        rayraft.restore(tmp_path / source, name="restored", nodes=1, data_dir=new, supervise=False)
    assert (connected.get("key"), pickled(old).get("key")) == (1, 1)
    with pytest.raises(rayraft.WrongGroup, match="restored or recovered"):
        old.cluster.shutdown()


THREE_RAY_CLUSTERS = """
import sys, pytest, ray, rayraft

def start(data):
    ray.shutdown()
    ray.init(address="local", num_cpus=1, include_dashboard=False, log_to_driver=False)
    return rayraft.start(rayraft.KeyValue, name="kv", nodes=1, data_dir=f"{sys.argv[1]}/{data}", supervise=False)

old = start("old")
new = start("new")
for operation in (old.cluster.status, old.cluster.shutdown):
    pytest.raises(rayraft.WrongGroup, operation)
new.put("key", 1)
start("new")
assert new.cluster.leader() == 1
new.cluster.shutdown()
pytest.raises(rayraft.NoSuchGroup, rayraft.connect, "kv")
"""


@pytest.mark.slow
def test_a_handle_reaches_only_its_own_group_in_another_ray_cluster(tmp_path: Path) -> None:
    command = [sys.executable, "-c", THREE_RAY_CLUSTERS, str(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr


def test_a_shard_of_another_object_with_the_same_name_is_refused(start_group: Start, tmp_path: Path) -> None:
    for place in ("staging", "production"):
        start_group(rayraft.KeyValue, "mixed", nodes=1, shards=2, data_dir=tmp_path / place).cluster.shutdown()
    (tmp_path / "production" / "shard-1").rename(tmp_path / "detached")
    (tmp_path / "staging" / "shard-1").rename(tmp_path / "production" / "shard-1")
    rayraft.forget("mixed")  # as in a new Ray cluster
    with pytest.raises(rayraft.WrongDirectory, match="belong to different objects"):
        start_group(rayraft.KeyValue, "mixed", nodes=1, shards=2, data_dir=tmp_path / "production")
