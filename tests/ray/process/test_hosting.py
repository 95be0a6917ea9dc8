"""Nodes that share an actor: their processes end and come back alone, and each can leave for good."""

import contextlib
import multiprocessing
import os
import signal
import socket
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft.raft.types import NodeId
from rayraft.ray.discovery.names import Groups, actor_names, host_name, list_groups, nodes_in_host_name
from rayraft.ray.machines.placement import Place
from rayraft.ray.process.hash_seed import seed_variables
from rayraft.ray.process.hosting.departures import departed_nodes
from rayraft.ray.process.hosting.handle import HostedNode
from rayraft.ray.process.hosting.host import has_tombstone, write_tombstone
from rayraft.ray.process.hosting.pipe import PipeClosed, PipeEnd
from rayraft.ray.settings import Settings
from rayraft.ray.spec import NodeReport, NodeSpec, Vitals
from rayraft.ray.startup.launch import partition_into_hosts
from tests.support import until


def test_host_actor_name_encodes_its_nodes() -> None:
    nodes = [("kv#0", 1), ("kv#12", 3)]
    assert nodes_in_host_name(host_name(nodes)) == nodes
    assert not nodes_in_host_name("kv#0:1")
    assert not nodes_in_host_name("kv:supervisor")


def test_nodes_of_one_group_never_share_a_host_actor() -> None:
    def spec(group: int, node: NodeId, place: str) -> NodeSpec:
        return NodeSpec(f"kv#{group}", node, "", b"", Settings().replica_config(node), home=Place("", place))

    apart = [spec(group, node, f"m{node}") for group in range(3) for node in (1, 2)]
    assert [[(each.group, each.node_id) for each in host] for host in partition_into_hosts(apart)] == [
        [("kv#0", 1), ("kv#1", 1), ("kv#2", 1)],
        [("kv#0", 2), ("kv#1", 2), ("kv#2", 2)],
    ]
    crowded = [spec(group, node, "m1") for group in range(200) for node in (1, 2, 3)]
    hosts = partition_into_hosts(crowded)
    assert sum(map(len, hosts)) == 600
    assert all(len({each.group for each in host}) == len(host) <= 64 for host in hosts)


def test_lone_replicas_share_a_host_only_with_their_own_hash_seed() -> None:
    nodes = [1, 2, 1]  # the second shard's node was replaced
    config = Settings().replica_config(1)
    specs = [NodeSpec(f"kv#{shard}", node, "", b"", config, object_id="kv") for shard, node in enumerate(nodes)]
    hosts = partition_into_hosts(specs)
    assert hosts == [[specs[0], specs[2]], [specs[1]]]
    assert seed_variables(hosts[0]) == seed_variables([specs[0]]) != seed_variables(hosts[1])
    assert seed_variables(specs) == {"PYTHONHASHSEED": "random"}


def test_group_is_healthy_only_if_all_members_are_healthy_and_in_the_same_term() -> None:
    host: Any = "a host"
    vitals = Vitals(3, 1, (1, 2), well=True)

    def well(**changed: Any) -> bool:
        nodes = {("kv#0", 1): (host, vitals), ("kv#0", 2): (host, vitals._replace(**changed))}
        return Groups((), nodes).is_healthy("kv#0")

    assert well()
    assert not well(term=4)
    assert not well(well=False)
    assert not Groups((), {("kv#0", 1): (host, vitals)}).is_healthy("kv#0"), "a member is missing"
    assert not Groups([("kv#0", 2)], {("kv#0", 1): (host, vitals)}).is_healthy("kv#0"), "nobody knows of node 2"
    assert not Groups((), {("kv#0", 1): (host, None), ("kv#0", 2): (host, None)}).is_healthy("kv#0")


def test_tombstone_of_a_stopped_node_is_readable_after_an_earlier_torn_write(tmp_path: Path) -> None:
    one, eleven = (
        NodeSpec("kv#1", node, str(tmp_path / f"shard-1/node-{node}"), b"", Settings().replica_config(node))
        for node in (1, 11)
    )
    Path(eleven.directory).mkdir(parents=True)
    write_tombstone(eleven, "aaaa")
    with (tmp_path / "ended-nodes").open("ab") as file:
        file.write(b"cccc kv\0\0\0")  # after a loss of power
    write_tombstone(eleven, "bbbb")
    assert [has_tombstone(eleven, host) for host in ("aaaa", "bbbb", "cccc")] == [True, True, False]
    assert not has_tombstone(one, "aaaa")
    assert not os.listdir(eleven.directory), "a node can still be founded there"


class Ends:
    """Both ends of a line, each in threads of its own."""

    def __init__(self, request: pytest.FixtureRequest, **functions: Callable[..., Any]) -> None:
        pool = ThreadPoolExecutor(4)
        request.addfinalizer(lambda: pool.shutdown(wait=False))
        request.addfinalizer(self._close)
        near, far = multiprocessing.Pipe()
        self.pipe = far
        self.near = PipeEnd(near, lambda method: (None, functions[method]))
        self.far = PipeEnd(far, lambda method: (pool, functions[method]))
        self.threads = [threading.Thread(target=end.run, daemon=True) for end in (self.near, self.far)]
        for thread in self.threads:
            thread.start()

    def _close(self) -> None:
        with contextlib.suppress(OSError):  # the test may have closed the pipe
            self.cut()
        self.near.close()
        self.far.close()

    def cut(self) -> None:
        """End the pipe, as the end of a process does."""
        with socket.socket(fileno=os.dup(self.pipe.fileno())) as end:
            end.shutdown(socket.SHUT_RDWR)


def test_pipe_calls_work_in_both_directions_and_propagate_errors(request: pytest.FixtureRequest) -> None:
    def divide(one: int, other: int) -> float:
        return one / other

    ends = Ends(request, divide=divide, lock=threading.Lock)
    assert ends.near.call("divide", 6, 3).result(60.0) == 2.0
    assert ends.far.call("divide", 9, 3).result(60.0) == 3.0
    with pytest.raises(ZeroDivisionError):
        ends.near.call("divide", 1, 0).result(60.0)
    with pytest.raises(rayraft.RayraftError, match="lock"):
        ends.near.call("lock").result(60.0)  # it cannot be pickled


def test_pipe_handler_can_reply_later_by_returning_a_future(request: pytest.FixtureRequest) -> None:
    later = Future[int]()
    ends = Ends(request, later=lambda: later, now=lambda: 1)
    waiting = ends.far.call("later")
    assert ends.far.call("now").result(60.0) == 1
    later.set_result(2)
    assert waiting.result(60.0) == 2


def test_pipe_call_does_not_block_if_the_peer_is_not_reading(request: pytest.FixtureRequest) -> None:
    near, far = multiprocessing.Pipe()
    end = PipeEnd(near, lambda _: (None, print))
    with ThreadPoolExecutor(1) as pool, far:
        assert not pool.submit(end.call, "deliver", bytes(8 << 20)).result(20.0).done()
    end.close()


def test_pending_and_new_calls_raise_when_the_pipe_closes(request: pytest.FixtureRequest) -> None:
    asked, forever = threading.Event(), threading.Event()

    def wait() -> None:
        asked.set()
        forever.wait()

    ends = Ends(request, wait=wait)
    waiting = ends.near.call("wait")
    asked.wait()
    ends.cut()
    for call in (waiting, ends.near.call("wait")):
        with pytest.raises(PipeClosed):
            call.result(60.0)
    forever.set()


# --- on a Ray cluster -------------------------------------------------------------------------------------------------


def processes(kv: rayraft.Handle) -> dict[tuple[int, NodeId], int]:
    """Return the process of every node that serves."""
    return {
        (group, node): report.pid
        for group, reports in kv.cluster.status().items()  # type: ignore[attr-defined]
        for node, report in reports.items()
        if isinstance(report, NodeReport) and report.replica is not None
    }


@pytest.mark.cluster
def test_hosted_nodes_can_be_killed_restarted_and_replaced_individually(ray_cluster: None, tmp_path: Path) -> None:
    kv: Any = rayraft.start(rayraft.KeyValue, name="hosted", shards=3, data_dir=tmp_path, allow_colocated=True)
    kv.options(chunked=True).put_many({f"key {number}": number for number in range(100)})
    assert sorted(name for name in actor_names() if name.startswith("hosted:nodes")) == [
        f"hosted:nodes-0.{node}+1.{node}+2.{node}" for node in (1, 2, 3)
    ]
    before = processes(kv)
    assert len(set(before.values())) == 9

    os.kill(before[1, 2], signal.SIGKILL)
    until(lambda: processes(kv).get((1, 2), before[1, 2]) != before[1, 2], what="another process of the node")
    assert {node: pid for node, pid in processes(kv).items() if node != (1, 2)} == {
        node: pid for node, pid in before.items() if node != (1, 2)
    }, "the others go on"

    before = processes(kv)
    kv.cluster.restart_nodes()
    until(lambda: len(processes(kv)) == 9, what="all nodes")
    assert not set(processes(kv).values()) & set(before.values())
    assert kv.get("key 77") == 77

    group = kv.cluster.groups[2]
    new = group.replace_node(2, machine=next(iter(group.status().values())).home.value)
    assert list_groups()["hosted#2"] == [1, 3, new]
    assert list_groups()["hosted#1"] == [1, 2, 3]
    assert not isinstance(kv.cluster.groups[2].actor(new), HostedNode)
    for node in (2, 3):
        old = processes(kv)[1, node]  # `ray.kill` is asynchronous, so this process may still answer after it
        ray.kill(kv.cluster.groups[1].actor(node), no_restart=False)  # it ends the host, which Ray starts again
        until(lambda old=old: len({*processes(kv).values()} - {old}) == 9, what="all nodes")
    assert list_groups()["hosted#2"] == [1, 3, new], "the host has not started the old node again"
    assert kv.count() == 100
    host = list_groups().host("hosted#1", 2)
    assert departed_nodes(host) == {("hosted#2", 2)}
    kv.cluster.shutdown()
    assert not [name for name in actor_names() if name.startswith("hosted")]
