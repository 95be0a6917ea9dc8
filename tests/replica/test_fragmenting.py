"""A large request is logged in fragments, and takes effect once, whole and in its session's order."""

import io
import os
import threading
from dataclasses import replace
from typing import Any

import pytest

from rayraft import BadCall, KeyValue, command
from rayraft.errors import StorageError
from rayraft.machine import calls, objects
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.wire.fragments import Reassembly
from rayraft.machine.wire.requests import Fragment, Status
from rayraft.raft.types import AnyMessage, AppendEntries, Heartbeat, HeartbeatResponse
from rayraft.replica import Replica, fragmenting
from rayraft.replica.keepalive import Keepalive
from rayraft.replica.queries.standby_thread import Standby
from tests.machine.support import replicated, saved
from tests.replica.support import Caller, Group, ask, result_of, status_of

LARGE = bytes(range(256)) * 40


@pytest.fixture(autouse=True)
def small_fragments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fragmenting, "MAX_WHOLE_BYTES", 200)
    monkeypatch.setattr(fragmenting, "FRAGMENT_BYTES", 100)


def started(**settings: Any) -> tuple[Group, Replica, Caller]:
    group = Group(**settings)
    leader = group.elect()
    for replica in group.replicas.values():
        replica.timing.log_time.start()
    group.rest()
    return group, leader, Caller(group, leader)


def largest_entry(replica: Replica) -> int:
    log = replica.raft.log
    return max(entry.size for entry in log.entries(log.first_index(), 1 << 30, log.last + 1))


def stop_halfway(group: Group, leader: Replica, caller: Caller) -> list[bytes]:
    halfway = leader.raft.log.last + 50
    group.lose = lambda message: type(message) is AppendEntries and message.prev_index > halfway
    answers = caller.submit(leader, "put", "k", LARGE)
    group.rest()
    assert leader.machine.fragments.received
    assert leader.raft.log.last - leader.raft.log.applied == fragmenting.MAX_FRAGMENTS_IN_FLIGHT
    group.lose = lambda message: False
    return answers


def values(group: Group) -> list[Any]:
    group.until(group.all_equal)
    for replica in group.replicas.values():
        replica.check()
    return [replica.machine.services.owner.get("k") for replica in group.replicas.values()]


def test_large_request_is_split() -> None:
    group, leader, caller = started()
    caller.run(leader, "put", "k", LARGE)
    assert values(group) == [LARGE] * 3
    assert largest_entry(leader) <= 200


def test_only_other_sessions_overtake_a_large_request() -> None:
    group, leader, caller = started()
    other = Caller(group, leader)
    caller.submit(leader, "put", "k", LARGE)
    later = caller.submit(leader, "put", "k", "last")
    other.submit(leader, "put", "k", "first")
    group.until(lambda: later)
    assert values(group) == ["last"] * 3


def test_new_leader_abandons_the_fragments_and_splits_the_retry_while_a_member_is_down() -> None:
    group, leader, caller = started()
    stop_halfway(group, leader, caller)
    group.kill(leader.raft.id)
    leader = group.elect()
    assert values(group) == [None] * 2
    assert not leader.machine.fragments.received
    answers = caller.repeat(leader, caller.number)
    group.until(lambda: answers)
    assert values(group) == [LARGE] * 2
    assert largest_entry(leader) <= 200


def test_reelected_leader_does_not_wait_for_its_truncated_fragments() -> None:
    group, leader, caller = started()
    leader.writes.fragmenter.max_whole_bytes = leader.writes.fragmenter.fragment_bytes = 100
    caller.run(leader, "put", "k", LARGE)
    group.cut = {leader.raft.id}
    for other in range(20):  # the next leader's log stays shorter than this
        caller.submit(leader, "put", "other", other)
        group.step()
    caller.submit(leader, "put", "k", LARGE)
    group.until(lambda: any(replica.raft.serves for replica in group.replicas.values() if replica is not leader))
    group.cut = set()
    group.rest(2)
    group.elect().raft.transfer_leadership(leader.raft.id)
    group.until(lambda: leader.raft.is_leader and leader.raft.serves)
    answers = Caller(group, leader).submit(leader, "put", "k", LARGE[::-1])
    group.until(lambda: answers)
    assert values(group) == [LARGE[::-1]] * 3


def test_node_restarts_from_a_snapshot_between_two_fragments() -> None:
    group, leader, caller = started(snapshot_entries=10, snapshot_trailing=0)
    answers = stop_halfway(group, leader, caller)
    group.kill(node := group.followers()[0].raft.id)
    group.start(node)
    assert group[node].machine.fragments.received
    group.until(lambda: answers)
    assert values(group) == [LARGE] * 3


def test_full_queue_refuses_only_large_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fragmenting, "MAX_QUEUED_BYTES", len(LARGE))
    group, leader, _ = started()
    puts = [(Caller(group, leader), value) for value in (LARGE, LARGE, 1)]
    answers = [caller.submit(leader, "put", "k", value) for caller, value in puts]
    group.until(lambda: all(answers))
    assert [*map(status_of, answers)] == [Status.OK, Status.BUSY, Status.OK]


def test_class_upgrade_waits_for_a_request_that_is_already_validated() -> None:
    group, leader, caller = started()
    other = Caller(group, leader)
    answers = stop_halfway(group, leader, caller)
    upgrade = other.submit(leader, UPGRADE_COMMAND, 0, b"")
    group.until(lambda: upgrade)
    assert status_of(answers) is Status.OK


class Unloadable:
    def __reduce__(self) -> Any:
        return int, ("no number",)


def test_large_pickle_is_validated_frozen_and_independent_of_the_reused_buffer() -> None:
    group, leader, caller = started(voters=(1,))
    leader.writes.fragmenter.fragment_bytes = 1 << 19
    argument = bytearray(5 << 20)
    with pytest.raises(BadCall, match="no number"):
        caller.run(leader, "put", "k", [argument, Unloadable()])
    answers = caller.submit(leader, "put", "k", argument)
    argument[-1] = 1
    caller.run(leader, "put", "j", argument)
    result_of(answers)
    assert values(group) == [bytearray(5 << 20)]


def test_query_with_a_large_argument_is_served() -> None:
    group, leader, caller = started(voters=(1,))
    leader.reads.query_runner._slow_methods.add("scan")
    caller.run(leader, "put", "k", 1)
    answers = ask(leader, "get", "k", bytearray(5 << 20))
    group.until(lambda: answers)
    assert result_of(answers) == 1


def test_gap_between_fragments_stops_the_node() -> None:
    with pytest.raises(StorageError, match="at byte 1 of 2"):
        Reassembly().add(1, Fragment(1, 2, b"b"))


def test_forked_snapshot_does_not_see_the_next_request() -> None:
    fragments, (overwritten, announce) = Reassembly(), os.pipe()
    fragments.add(1, Fragment(0, 6, b"old"))
    if not (child := os.fork()):
        try:
            os.read(overwritten, 1)
            fragments.save(stream := io.BytesIO())
            os._exit(0 if stream.getvalue().endswith(b"old") else 1)
        finally:
            os._exit(2)
    fragments.add(1, Fragment(0, 6, b"new"))
    os.write(announce, b"!")
    os.close(announce)
    os.close(overwritten)
    assert os.waitpid(child, 0)[1] == 0


def test_restore_replaces_the_incomplete_request() -> None:
    machine = replicated(KeyValue)
    snapshot = saved(machine)
    machine.fragments.add(1, Fragment(0, 2, b"a"))
    machine.restore(io.BytesIO(snapshot))
    assert not machine.fragments.received


@pytest.mark.parametrize("kind", [Heartbeat, HeartbeatResponse])
def test_busy_node_keeps_in_contact_without_extending_the_lease(kind: type) -> None:
    group, leader, _ = started()
    busy, sent, leading = leader if kind is Heartbeat else group.followers()[0], threading.Event(), leader.raft.leading
    assert leading is not None
    lease = leading.lease_start()

    def send(messages: list[AnyMessage]) -> None:
        group.send(messages)
        sent.set()

    assert Keepalive(replace(busy.shared, send=send, may_fork=True)).run(sent.wait, 60)
    assert {*map(type, group.wire)} == {kind}
    group.settle()
    assert leading.lease_start() == lease


def test_commands_that_outlast_the_election_timeout_keep_the_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    group, leader, caller = started()
    term, add, busy = leader.raft.term, Reassembly.add, leader.machine.fragments

    def slow_add(self: Reassembly, term: int, fragment: Fragment) -> memoryview | None:
        for _ in range(30 if fragment.is_last and self is busy else 0):
            group.now += 0.1
            for message in leader.applying.keepalive._messages():
                group[message.dst].receive(message)
                group[message.dst].turn(group.now)
        return add(self, term, fragment)

    monkeypatch.setattr(Reassembly, "add", slow_add)
    for _ in range(4):
        caller.run(leader, "put", "k", LARGE)
    group.rest()
    assert group.elect().raft.term == term


def test_part_of_a_message_from_the_leader_counts_as_contact_in_both_directions() -> None:
    group, leader, _ = started()
    term, lease = leader.raft.term, leader.raft.leading and leader.raft.leading.lease_start()
    group.lose = lambda message: message.src == leader.raft.id
    for _ in range(100):
        for follower in group.followers():
            follower.on_partial_message(leader.raft.id)
        group.step(0.05)
    assert {(each.raft.term, each.raft.leader) for each in group.replicas.values()} == {(term, leader.raft.id)}
    assert leader.raft.leading is not None
    assert leader.raft.leading.lease_start() == lease


def test_large_fragments_are_limited_by_their_bytes_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fragmenting, "MAX_BYTES_IN_FLIGHT", 2 * fragmenting.FRAGMENT_BYTES)
    group, leader, caller = started()
    group.lose = lambda message: type(message) is AppendEntries
    caller.submit(leader, "put", "k", LARGE)
    group.rest()
    assert leader.raft.log.last - leader.raft.log.applied == 2
    group.lose = lambda message: False
    group.until(lambda: not leader.pending_requests)
    assert values(group) == [LARGE] * 3


def test_slow_network_gets_small_fragments_and_splits_smaller_requests() -> None:
    group, leader, caller = started()
    leader.writes.fragmenter.max_whole_bytes, leader.writes.fragmenter.fragment_bytes = 2 << 20, 2 << 20
    sizes: list[int] = []

    def transmit(message: AnyMessage) -> bool:
        if type(message) is AppendEntries:
            sizes.extend(entry.size for entry in message.entries)
            group.now += sum(entry.size for entry in message.entries) / 3e6
        return False

    group.lose = transmit
    caller.run(leader, "put", "k", bytes(3 << 20))
    sizes.clear()
    caller.run(leader, "put", "k", bytes(1 << 20))
    assert max(sizes) < 100_000


@pytest.mark.parametrize("seconds", [0.4, 0.8])
def test_slow_syncs_move_the_leadership_between_two_large_requests(seconds: float) -> None:
    group, leader, _ = started()
    callers, store = [Caller(group, leader) for _ in range(4)], group.logs[leader.raft.id]
    sync, log = store.sync, leader.raft.log

    def slow_sync(then: Any = None) -> None:
        group.now += seconds
        sync(then)

    vars(store)["sync"] = slow_sync
    for caller in callers:
        caller.submit(leader, "put", "k", LARGE)
    group.until(lambda: leader.counters.handed_over, 200)
    assert group.elect() is not leader
    group.until(group.all_equal)
    assert values(group) == [LARGE] * 3
    assert log.last < 2 * len(LARGE) / fragmenting.FRAGMENT_BYTES, "only the first request was begun"


class SlowToPickle:
    heartbeat_sent = threading.Event()

    def __reduce__(self) -> Any:
        return bool, (self.heartbeat_sent.wait(60),)


class Source:
    @command
    def slow(self) -> SlowToPickle:
        return SlowToPickle()

    @command
    def echo(self, value: Any) -> Any:
        return value


def test_heartbeats_continue_while_the_result_of_a_command_is_pickled() -> None:
    _, leader, caller = started(machine=Source, voters=(1,))
    leader.applying.keepalive._standby = Standby(0.001)
    leader.applying.keepalive._send = lambda _: SlowToPickle.heartbeat_sent.set()
    assert caller.run(leader, "slow") is True
    assert not leader.applying.keepalive.is_watching_result


@pytest.mark.parametrize("value", [bytes(101), [bytes(60)] * 2, {"a": "x" * 101}, [0] * 11], ids=lambda v: len(v))
def test_large_plain_result_is_pickled_because_that_releases_the_gil(
    value: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (calls, objects):
        monkeypatch.setattr(module, "MAX_MSGPACK_BYTES", 100)
    monkeypatch.setattr(calls, "MAX_MSGPACK_ITEMS", 10)
    group, leader, caller = started(machine=Source, voters=(1,))
    answers = caller.submit(leader, "echo", value)
    group.until(lambda: answers)
    assert answers[0][1:].startswith(calls.PICKLE_PREFIX)
    assert result_of(answers) == value
