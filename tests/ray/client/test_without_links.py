"""With ``links=False``, Ray calls carry everything between clients and nodes."""

from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue

import pytest
import ray

import rayraft
from rayraft.machine.api.change_feed import decode_poll_response, encode
from rayraft.machine.wire.requests import Status
from rayraft.machine.wire.spare_polls import spare_poll
from rayraft.ray.admin.actors import create_actor
from rayraft.ray.discovery.names import actor_names
from rayraft.ray.process.service import concurrency_groups
from tests.ray.client.support import Parts, check_large_and_slow_queries
from tests.ray.recorded import Recorded
from tests.ray.support import assert_equal_states, report, running_nodes, signal_node
from tests.support import HANG_TIMEOUT, until


@pytest.fixture(scope="module")
def kv(start_shared: Callable[..., rayraft.Handle]) -> rayraft.Handle:
    settings = rayraft.Settings(links=False, snapshot_trailing=0)
    return start_shared(Parts, "unlinked", settings=settings, timeout=HANG_TIMEOUT)


def test_commands_are_applied_in_order_and_every_read_mode_sees_them(kv: rayraft.Handle) -> None:
    assert rayraft.get([kv.increment.remote("count") for _ in range(500)]) == [*range(1, 501)]
    store = Recorded(kv)
    for value in range(1, 6):
        store.put("key", value)
        assert store.get("key") == store.options(read="follower").get("key") == value
    store.assert_linearizable(at_least=15)


def test_trace_has_no_timings_of_the_nodes(kv: rayraft.Handle) -> None:
    traces: SimpleQueue[rayraft.Trace] = SimpleQueue()
    kv.options(trace=traces.put).put.remote("traced", 1).result()
    trace = traces.get(timeout=HANG_TIMEOUT)
    assert trace.total > 0
    assert (trace.turn, trace.sync, trace.follower) == (0, 0, None)


def test_commands_and_a_watch_miss_nothing_when_the_leader_dies(kv: rayraft.Handle) -> None:
    with rayraft.watch(kv, key="watched") as watch:
        assert kv.increment("watched") == watch.next(HANG_TIMEOUT).value == 1
        leader = kv.cluster.leader()
        results = [kv.increment.remote("watched") for _ in range(30)]
        killed = signal_node(kv, leader)
        results += [kv.increment.remote("watched") for _ in range(30)]
        assert rayraft.get(results) == [watch.next(HANG_TIMEOUT).value for _ in results] == [*range(2, 62)]
    until(lambda: (found := report(kv, leader)) and found.replica and found.pid != killed, "the killed node's return")
    assert_equal_states(kv)


def test_follower_with_a_new_actor_catches_up_from_a_snapshot(kv: rayraft.Handle) -> None:
    node = min(set(kv.cluster.nodes) - {kv.cluster.leader()})
    spec = ray.get(kv.cluster.actor(node).spec.remote())
    ray.kill(kv.cluster.actor(node), no_restart=True)
    until(lambda: f"{kv.name}:{node}" not in actor_names(), "the end of the actor")
    kv.put("missed", bytes(1 << 20))
    assert set(kv.cluster.take_snapshot()) <= {node}
    create_actor(spec)
    kv.cluster.refresh()
    until(lambda: len(running_nodes(kv)) == 3, "the new actor")
    assert_equal_states(kv)
    assert until(lambda: report(kv, node)).replica.counters.snapshots_installed


def test_large_and_slow_queries_leave_the_group_serving(kv: rayraft.Handle, tmp_path: Path) -> None:
    check_large_and_slow_queries(kv, tmp_path / "gate")


def test_standby_long_polls_return_at_once_instead_of_blocking_a_thread(kv: rayraft.Handle) -> None:
    node, poll = kv.cluster.actor(kv.cluster.leader()), encode(spare_poll("@machine/1/process"))
    replies = ray.get([node.poll.remote(poll) for _ in range(concurrency_groups(links=False)["watch"] // 2)])
    assert {reply[0] for reply in replies} == {Status.OK}
    # A poll that has waited gets no state field, and one that is answered immediately gets an empty one.
    assert {decode_poll_response(reply[1:]).state for reply in replies} == {b""}
