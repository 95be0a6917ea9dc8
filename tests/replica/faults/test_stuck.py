"""A command kills the process of every node that applies it.

It is named, and an operator decides how all nodes go on.
"""

import pytest

from rayraft.errors import CommandFailed
from rayraft.machine.code.classes import pack_class
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import Status
from rayraft.raft.repairs import Repair
from rayraft.raft.types import NodeId, StateDigest
from rayraft.replica.administration import PlaceHold, TryAgain, encode_admin_request
from rayraft.replica.applying import MAX_CRASHES_PER_ENTRY
from tests.replica.fragile import POISON, FragileGroup, Mended, poisoned, retry
from tests.replica.support import Caller, Group, ask, is_transfer, result_of, status_of


def test_nodes_stop_retrying_a_command_that_keeps_crashing_them_and_report_it() -> None:
    group = FragileGroup()
    caller, index = poisoned(group)
    assert group.deaths == 3 * MAX_CRASHES_PER_ENTRY
    for node in group.logs:
        status = group[node].status()
        assert status.stuck is not None
        assert (status.stuck.index, status.stuck.command) == (index, "put('poison', 2)")
        assert status.stuck.deaths == MAX_CRASHES_PER_ENTRY
        assert not status.serves
        assert not status.diverged
    for answers in (caller.repeat(group[1], 2), caller.submit(group[1], "put", "b", 1), ask(group[1], "get", "a")):
        group.until(lambda answers=answers: answers)  # type: ignore[misc]
        assert status_of(answers) in (Status.FAILED, Status.NOT_LEADER)
    group.until(lambda: (leader := group.leader()) is not None and leader.raft.leading.noop_committed)  # type: ignore[union-attr]
    leader = group.leader()
    assert leader is not None
    answers = caller.repeat(leader, 2)
    group.until(lambda: answers)
    assert status_of(answers) is Status.FAILED
    assert b"put('poison', 2)" in answers[0]


def test_node_stuck_on_a_poison_command_does_not_crash_on_it_again_after_a_restart() -> None:
    group = FragileGroup()
    poisoned(group)
    deaths = group.deaths
    for node in (1, 2, 3):
        group.kill(node)
        group.start(node)
    group.until(group.all_stuck)
    assert group.deaths == deaths


def test_skipped_poison_command_has_no_effect_and_fails_its_caller() -> None:
    group = FragileGroup()
    caller, index = poisoned(group)
    group.repair(Repair(index, skipped=(0, 0)))
    with pytest.raises(CommandFailed, match=r"put\('poison', 2\) was skipped by an operator"):
        result_of(retry(group, caller, 2))
    assert caller.run(group.elect(), "put", "b", 3) is None
    group.until(group.all_equal)
    assert {replica.status().honoured for replica in group.replicas.values()} == {((index, (0, 0), 0),)}
    assert not any(replica.counters.rebuilt for replica in group.replicas.values())
    assert all(replica.machine.machine._object._data == {"a": 1, "b": 3} for replica in group.replicas.values())  # type: ignore[attr-defined]


def test_poison_command_stays_skipped_after_restart_from_log_or_snapshot() -> None:
    group = FragileGroup(snapshot_entries=1_000)
    caller, index = poisoned(group)
    group.repair(Repair(index, skipped=(0, 0)))
    retry(group, caller, 2)
    group.until(group.all_equal)
    deaths = group.deaths
    for snapshot in (False, True):
        if snapshot:
            group.replicas[1].snapshots.compaction.request_snapshot()
            group.until(lambda: group[1].status().snapshot > index)
        for node in (1, 2, 3):
            group.kill(node)
            group.start(node)
        group.elect()
        group.until(group.all_equal)
    for follower in group.followers():  # its log begins after that decision
        answers: list[bytes] = []
        follower.order(encode_admin_request(PlaceHold(index)), answers.append)
        assert status_of(answers) is Status.NOT_LEADER
    assert group.deaths == deaths


def test_duplicate_skip_request_is_logged_once() -> None:
    """A node that starts from a snapshot between the two could not tell that its state obeys the second."""
    group = FragileGroup()
    caller, index = poisoned(group)
    for _ in range(2):
        group.repair(Repair(index, skipped=(0, 1)))  # the wrong one
        group.rest(5.0)
        group.until(group.all_stuck)
    log = group[1].raft.log
    assert len(log.repairs.committed_repair_indexes(index, log.commit)) == 1
    group.repair(Repair(index, skipped=(0, 0)))
    with pytest.raises(CommandFailed, match="skipped by an operator"):
        result_of(retry(group, caller, 2))


def test_upgrade_to_a_fixed_class_applies_the_poison_command() -> None:
    group = FragileGroup()
    caller, index = poisoned(group)
    group.repair(Repair(index, upgrade=pack_class(Mended)))
    assert result_of(retry(group, caller, 2)) is None
    assert caller.run(group.elect(), "mended") is True
    group.until(group.all_equal)
    assert all(replica.machine.machine._object._data == {"a": 1, POISON: 2} for replica in group.replicas.values())  # type: ignore[attr-defined]


def test_poison_command_succeeds_on_retry_after_its_library_is_fixed() -> None:
    group = FragileGroup()
    caller, index = poisoned(group)
    group.healthy = {1, 2, 3}
    for node in (1, 2, 3):
        group.kill(node)
        group.start(node)  # with the repaired library, but without an operator's order
    group.until(group.all_stuck)
    for node in (1, 2, 3):
        answers: list[bytes] = []
        group[node].order(encode_admin_request(TryAgain(index)), answers.append)
        group.until(lambda answers=answers: answers)  # type: ignore[misc]
        assert status_of(answers) is Status.OK
    assert result_of(retry(group, caller, 2)) is None


def test_nodes_stuck_on_a_poison_command_catch_up_from_a_peer_that_applied_it() -> None:
    group = FragileGroup(2)
    caller = Caller(group, group.elect())
    caller.submit(group.elect(), "put", POISON, 2)
    assert result_of(retry(group, caller, 1)) is None
    group.until(group.all_equal)
    assert not any(replica.stuck for replica in group.replicas.values())
    assert caller.run(group.elect(), "put", "b", 3) is None


def test_unverified_old_snapshot_does_not_block_rebuilding_nodes_stuck_on_a_command() -> None:
    group = FragileGroup(2, snapshot_entries=1_000, digest_entries=1_000)
    caller = Caller(group, group.elect())
    group.until(lambda: group.elect().raft.id == 2 or _transfer(group, 2))
    group.lose = lambda message: isinstance(message, StateDigest)
    group[2].snapshots.compaction.request_snapshot()
    group.until(lambda: group[2].snapshots.compaction.unverified_snapshot_index)
    caller.submit(group[2], "put", POISON, 2)
    group.until(lambda: all(group[node].stuck is not None for node in (1, 3)))
    group.until(group.all_equal)
    assert not any(replica.stuck for replica in group.replicas.values())


def test_retrying_a_poison_command_does_not_resume_a_node_whose_state_has_diverged() -> None:
    class WrongOnNode3(FragileGroup):
        def make_machine(self, node: NodeId) -> ReplicatedMachine:
            machine = super().make_machine(node)
            machine.machine._object.put("is node 3", node == 3)  # type: ignore[attr-defined]
            return machine

    group = WrongOnNode3(1, 2, snapshot_entries=1_000, digest_entries=1_000)
    caller = Caller(group, group.elect())
    group.until(lambda: group.elect().raft.id == 2 or _transfer(group, 2))
    group.lose = lambda message: isinstance(message, StateDigest) or is_transfer(message)
    group[2].raft.propose_digest()
    caller.submit(group[2], "put", POISON, 2)
    group.until(lambda: group[3].stuck)
    group.lose = is_transfer
    group.until(lambda: group[3].status().divergence)  # the verdict stands behind the fatal entry

    group[3].machine.machine.healthy = True  # type: ignore[attr-defined]
    group[3].order(encode_admin_request(TryAgain(group[3].stuck.index)), lambda answer: None)  # type: ignore[union-attr]
    group.step()
    assert group[3].halted
    group.lose = lambda message: False
    group.until(lambda: group.all_equal() and not group[3].halted)


def test_replicated_clock_resumes_from_the_timestamp_of_a_skipped_poison_command() -> None:
    group = FragileGroup()
    caller = Caller(group, group.elect())
    group.rest(20.0)
    caller.submit(group.elect(), "put", POISON, 2)
    group.until(group.all_stuck)
    group.rest(5.0)  # a stuck node leads, and sends heartbeats
    assert not any(replica.machine.sessions.time > 1e12 + 20_000 for replica in group.replicas.values())
    group.repair(Repair(group[1].stuck.index, skipped=(0, 0)))  # type: ignore[union-attr]
    leader = group.elect()
    assert leader.timing.log_time.read(group.now) >= leader.machine.sessions.time > 1e12 + 20_000


def test_requests_to_hold_or_retry_a_poison_command_are_rejected_when_no_node_is_stuck() -> None:
    group = FragileGroup()
    caller = Caller(group, group.elect())
    caller.run(group.elect(), "put", "a", 1)
    assert group.order(PlaceHold(2)) is Status.REFUSED
    answers: list[bytes] = []
    group[1].order(encode_admin_request(TryAgain(2)), answers.append)
    assert status_of(answers) is Status.REFUSED


def test_node_that_applied_a_skipped_command_is_rebuilt() -> None:
    """It was away when the others were stuck and an operator decided without it."""
    group = FragileGroup(2, snapshot_entries=1_000)
    caller = Caller(group, group.elect())
    group.until(lambda: group.elect().raft.transferring or group.elect().raft.id == 2 or _transfer(group, 2))
    answers = caller.submit(group.elect(2), "put", POISON, 2)
    group.until(lambda: answers)
    group.cut = {2}
    group.until(lambda: all(group[node].stuck is not None for node in (1, 3)))
    index = group[1].stuck.index  # type: ignore[union-attr]
    group.repair(Repair(index, skipped=(0, 0)), ignore_unreachable=True)
    group.elect(1, 3)
    group.cut = set()
    group.until(group.all_equal)
    assert group[2].counters.rebuilt == 1
    assert group[2].machine.machine._object._data == {}  # type: ignore[attr-defined]


def _transfer(group: Group, node: NodeId) -> bool:
    group.elect().raft.transfer_leadership(node)
    return False
