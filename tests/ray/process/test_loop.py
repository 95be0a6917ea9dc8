"""The thread of a node, with a real disk and real links, and stand-ins for what it needs of Ray."""

import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest

from rayraft.client.requests.leader_discovery import View
from rayraft.errors import DiskFailed, RayraftError, StorageError
from rayraft.links import hub
from rayraft.links.frames import Kind
from rayraft.links.link import Link, LinkLost
from rayraft.links.round_trips import encode_round_trips
from rayraft.machine.wire.requests import Status, encode_queries, pack_calls
from rayraft.ray.process import loop as loop_module
from rayraft.replica import leader_locality
from tests.ray.loops import WAIT_TIMEOUT, Caller, Loops

Make = Callable[..., Loops]


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Make]:
    made: list[Loops] = []

    def start(**options: Any) -> Loops:
        made.append(Loops(tmp_path, **options))
        return made[-1]

    yield start
    for loops in made:
        loops.close()


@pytest.mark.long
def test_node_applies_commands_received_over_a_link(make: Make) -> None:
    caller = Caller(make().leader())
    assert [caller.command("increment", "n") for _ in range(20)] == list(range(1, 21))


@pytest.mark.parametrize("links", [True, False])
def test_three_nodes_elect_a_leader_with_and_without_direct_links(make: Make, links: bool) -> None:
    loops = make(nodes=3, links=links)
    leader = loops.leader()
    queries = encode_queries(pack_calls([]))
    while leader.request("query", queries)[0] != Status.OK:
        leader = loops.leader()
    assert bool(leader.link_count) == links


def test_followers_elect_a_new_leader_when_its_links_close(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    """The others learn that from their links, long before the election timeout."""
    loops = make(nodes=3)
    leader = loops.put("a", 1)
    survivors = {node: loop for node, loop in loops.loops.items() if loop is not leader}
    views: SimpleQueue[Any] = SimpleQueue()
    for loop in survivors.values():
        assert loop.offer is not None
        Link(loop.offer.connect()[0]).call(Kind.WATCH, leader.view.encode(), views.put)
    leader.stop()
    assert View.decode(views.get(timeout=WAIT_TIMEOUT)).leader in survivors
    assert loops.put("b", 2) in survivors.values()


def test_leadership_moves_to_the_node_closest_to_the_client(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each node measures 5 ms on all its links, and the caller reports that it is next to one follower."""
    monkeypatch.setattr(hub, "min_round_trip", lambda _: 0.005)
    monkeypatch.setattr(leader_locality, "WINDOW_ELECTION_TIMEOUTS", 0.05)
    monkeypatch.setattr(leader_locality, "MIN_REQUESTS_PER_WINDOW", 1)
    monkeypatch.setattr(leader_locality, "MIN_COOLDOWN_SECONDS", 0.0)
    loops = make(nodes=3)
    leader = loops.put("a", 1)
    near = next(node for node, loop in loops.loops.items() if loop is not leader)
    report = encode_round_trips({node: 0.005 * (node != near) for node in loops.loops})
    assert leader.offer is not None
    link = Link(leader.offer.connect()[0], on_frame=lambda link, _: link.send(Kind.ROUND_TRIPS, 0, report))
    answers: SimpleQueue[Any] = SimpleQueue()
    while leader.is_leader:
        link.call(Kind.QUERY, encode_queries(pack_calls([])), answers.put)
        answers.get(timeout=WAIT_TIMEOUT)
    assert loops.put("b", 2) is loops.loops[near]
    assert f"transferring leadership to node {near} to follow the workload" in leader.events[0][1]


def test_restarted_node_does_not_count_an_already_known_leader_as_a_leader_change(make: Make) -> None:
    loops = make(nodes=3)
    loops.put("a", 1)
    view = loops.leader().view
    follower = next(node for node in loops.voters if node != view.leader)
    known = loops.loops[follower].wait_for_view(0, 0, WAIT_TIMEOUT)
    old = [told.term for told in loops.loops[follower].new_leaders]
    assert known.term in old
    loop = loops.restart(follower)
    while not loop.view.leader:
        loop.wait_for_view(loop.view.term, 0, WAIT_TIMEOUT)
    new = [told.term for told in loop.new_leaders]
    assert sorted({*old, *new}) == old + new
    assert loop.leader_changes == len(new)


def test_waiting_for_a_leader_change_returns_at_once_if_the_caller_has_an_old_term(make: Make) -> None:
    loop = make().leader()
    assert loop.wait_for_view(0, 0, WAIT_TIMEOUT) == loop.view
    assert loop.wait_for_view(loop.view.term, loop.view.leader, 0.01) == loop.view
    loop.run(lambda _: None)
    assert not loop._leader_watchers.waiting, "who has gone is forgotten"


def test_requests_to_a_stopped_loop_fail_immediately(make: Make) -> None:
    loop = make().leader()
    caller = Caller(loop)
    loop.stop()
    assert loop.request("submit", b"") == bytes([Status.FAILED]) + b"RayraftError: the node was stopped"
    assert loop.deliver(b"\x90") == b""
    with pytest.raises(RayraftError, match="the node was stopped"):
        loop.run(lambda _: None)
    answers: SimpleQueue[Any] = SimpleQueue()
    while caller.link.call(Kind.SUBMIT, b"", answers.put) is not None:  # it may still be sent
        assert isinstance(answers.get(timeout=WAIT_TIMEOUT), LinkLost)


def test_exception_in_a_submitted_function_does_not_stop_the_loop(make: Make) -> None:
    loop = make().leader()
    with pytest.raises(ZeroDivisionError):
        loop.run(lambda _: 1 // 0)
    assert loop.run(lambda replica: replica.raft.id) == 1


def test_system_exit_in_a_submitted_function_terminates_the_process(make: Make) -> None:
    loops = make()
    with pytest.raises(StorageError, match="SystemExit"):
        loops.leader().run(lambda _: sys.exit())
    assert "SystemExit" in str(loops.wait_for_exit())


def test_disk_failure_terminates_the_process_and_reports_the_cause(make: Make) -> None:
    loops = make()
    loop = loops.leader()
    link = Caller(loop).link
    loop.fail(DiskFailed("no space left"))
    assert str(loops.wait_for_exit()) == "no space left"
    assert loop.request("query", b"") == bytes([Status.FAILED]) + b"DiskFailed: no space left"
    answers: SimpleQueue[Any] = SimpleQueue()
    if link.call(Kind.SUBMIT, b"", answers.put) is not None:
        assert isinstance(answers.get(timeout=WAIT_TIMEOUT), LinkLost)


def test_malformed_frame_disconnects_only_its_sender(make: Make) -> None:
    loop = make().leader()
    caller, other = Caller(loop), Caller(loop)
    answers: SimpleQueue[Any] = SimpleQueue()
    other.link.call(Kind.MESSAGES, b"\xc1 no messages", answers.put)
    assert isinstance(answers.get(timeout=WAIT_TIMEOUT), LinkLost)
    assert caller.command("increment", "n") == 1


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has this clock")
def test_raft_clock_keeps_counting_during_system_suspend() -> None:
    earlier = time.clock_gettime(time.CLOCK_BOOTTIME)
    assert earlier <= loop_module.raft_time() <= time.clock_gettime(time.CLOCK_BOOTTIME)
    assert loop_module.raft_time.args == (time.CLOCK_BOOTTIME,)  # type: ignore[attr-defined]


def test_remote_call_that_arrives_in_the_last_iteration_gets_its_reply(make: Make) -> None:
    loop = make().leader()
    slot: SimpleQueue[bytes] = SimpleQueue()

    def receive_and_stop(_: object) -> None:
        loop._transport.open_reply_slot(2, slot)
        loop._shut_down("the node was stopped")

    loop.run(receive_and_stop)
    assert slot.get_nowait() == b""
