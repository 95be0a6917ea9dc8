"""The two phases of a repair, and what may happen between them."""

from collections.abc import Callable
from typing import Any

import pytest

from rayraft.machine.code.classes import pack_class
from rayraft.machine.wire.requests import Status
from rayraft.raft.log import RaftLog
from rayraft.raft.membership import ChangeKind, MembershipChange
from rayraft.raft.repairs import Repair
from rayraft.raft.types import AppendEntries, NodeId
from rayraft.replica.administration import (
    ChangeMembers,
    CommitRepair,
    PlaceHold,
    ReleaseHold,
    TransferLeadership,
    TryAgain,
)
from rayraft.replica.faults.repair_decision import Goal, RepairStep, RepairVerdict
from tests.replica.fragile import POISON, FragileGroup, Mended, poisoned, retry
from tests.replica.support import Caller, is_transfer, result_of


def held(**settings: Any) -> tuple[FragileGroup, CommitRepair]:
    """Return a stuck group that has answered a hold, and the unsent request to skip the command."""
    group = FragileGroup(**settings)
    _, index = poisoned(group)
    return group, group.prepare(Repair(index, skipped=(0, 0)))


def follower_of(group: FragileGroup) -> NodeId:
    return group.followers()[0].raft.id


def restart_with_fixed_library(group: FragileGroup, node: NodeId) -> None:
    group.healthy.add(node)
    group.kill(node)
    group.start(node)
    group.until(lambda: group[node].stuck)


def wait_for_state(group: FragileGroup, expected: dict[str, int]) -> None:
    group.until(lambda: group.all_equal() and not any(replica.halted for replica in group.replicas.values()))
    assert group[1].machine.machine._object._data == expected  # type: ignore[attr-defined]


@pytest.mark.parametrize("restarts", [False, True])
def test_node_that_missed_the_decision_to_skip_a_poison_command_never_applies_it(restarts: bool) -> None:
    group, request = held()
    node = follower_of(group)
    group.cut = {node}
    restart_with_fixed_library(group, node)
    assert group.order(request) is Status.OK
    assert group.order(TryAgain(request.repair.index), node) is Status.OK
    if restarts:
        restart_with_fixed_library(group, node)
    group.rest(5.0)
    assert group[node].status().highest_applied < request.repair.index
    group.cut = set()
    wait_for_state(group, {"a": 1})
    assert not group[node].counters.rebuilt


def test_catches_planted_bug_where_a_restart_unblocks_a_poison_command(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(RaftLog, "_load_holds", lambda self: None)
    with pytest.raises(AssertionError):
        test_node_that_missed_the_decision_to_skip_a_poison_command_never_applies_it(restarts=True)


def release(group: FragileGroup, request: CommitRepair) -> None:
    assert group.order(ReleaseHold(request.hold_index)) is Status.OK


def change_leader(group: FragileGroup, request: CommitRepair) -> None:
    assert group.order(TransferLeadership(follower_of(group))) is Status.OK


def change_members(group: FragileGroup, request: CommitRepair) -> None:
    assert group.order(ChangeMembers([MembershipChange(ChangeKind.ADD_LEARNER, follower_of(group))])) is Status.OK


def hold_again(group: FragileGroup, request: CommitRepair) -> None:
    release(group, request)
    assert group.order(PlaceHold(request.repair.index)) is Status.OK


def commit_another_repair(group: FragileGroup, request: CommitRepair) -> None:
    assert group.order(CommitRepair(request.hold_index, Repair(request.repair.index, skipped=(0, 1)))) is Status.OK
    group.rest(5.0)


@pytest.mark.parametrize("event", [release, change_leader, change_members, hold_again, commit_another_repair])
def test_skipping_a_poison_command_is_rejected_if_the_hold_placed_on_it_is_outdated(
    event: Callable[[FragileGroup, CommitRepair], None],
) -> None:
    group, request = held()
    event(group, request)
    assert group.order(request) is Status.REFUSED
    group.repair(request.repair)
    wait_for_state(group, {"a": 1})


@pytest.mark.parametrize("successor", ["skip", "upgrade", "retry"])
def test_abandoned_repair_of_a_poison_command_does_not_block_a_later_repair_or_retry(successor: str) -> None:
    group, request = held()
    for follower in group.followers():
        restart_with_fixed_library(group, follower.raft.id)
    if successor == "retry":
        for node, order in group.decide(Goal()).requests:
            assert group.order(order, node) is Status.OK
    else:
        group.repair(
            request.repair if successor == "skip" else Repair(request.repair.index, upgrade=pack_class(Mended))
        )
    wait_for_state(group, {"a": 1} if successor == "skip" else {"a": 1, POISON: 2})


@pytest.mark.parametrize("upgrade", [False, True])
def test_poison_command_is_not_repaired_once_any_node_has_applied_it(upgrade: bool) -> None:
    group = FragileGroup()
    _, index = poisoned(group)
    group.until(group.leader)
    group.rest()
    node = follower_of(group)
    restart_with_fixed_library(group, node)
    group.order(TryAgain(index), node)
    group.until(lambda: not group[node].halted)
    group.order(PlaceHold(index))
    group.rest()
    restart_with_fixed_library(group, node)  # it replays its log up to the held command
    repair = Repair(index, upgrade=pack_class(Mended)) if upgrade else Repair(index, skipped=(0, 0))
    decision = group.decide(Goal(repair))
    assert (decision.verdict, decision.nodes) == (RepairVerdict.APPLIED, [node])
    [(leader, request)] = decision.requests
    assert group.order(request, leader) is Status.OK
    wait_for_state(group, {"a": 1, POISON: 2})


def test_skipping_a_poison_command_waits_until_every_node_has_put_it_on_hold() -> None:
    group = FragileGroup()
    _, index = poisoned(group)
    group.until(group.leader)
    group.rest()
    node = follower_of(group)
    group.lose = lambda message: isinstance(message, AppendEntries) and message.dst == node
    group.order(PlaceHold(index))
    group.rest()
    assert group.decide(Goal(Repair(index, skipped=(0, 0)))) == RepairStep(RepairVerdict.UNANSWERED, [node])


def test_skipping_a_poison_command_needs_an_override_if_a_removed_node_acknowledged_it() -> None:
    group = FragileGroup(2)
    caller = Caller(group, group.elect())
    group.order(TransferLeadership(2))
    group.lose = is_transfer
    caller.submit(group[2], "put", POISON, 2)
    assert result_of(retry(group, caller, 1)) is None
    group.kill(2)
    group.until(group.all_stuck)
    assert group.order(ChangeMembers([MembershipChange(ChangeKind.REMOVE, 2)])) is Status.OK
    repair = Repair(group[1].stuck.index, skipped=(0, 0))  # type: ignore[union-attr]
    group.order(PlaceHold(repair.index))
    group.rest()
    assert group.decide(Goal(repair)) == RepairStep(RepairVerdict.ABSENT, [2])
    group.repair(repair, ignore_unreachable=True)
    wait_for_state(group, {})


def test_poison_command_can_be_skipped_while_the_witness_is_down() -> None:
    group = FragileGroup(witnesses=(3,))
    Caller(group, group.elect()).submit(group.elect(), "put", POISON, 2)
    group.until(lambda: group[1].stuck and group[2].stuck)
    group.kill(3)
    group.repair(Repair(group[1].stuck.index, skipped=(0, 0)))  # type: ignore[union-attr]
    wait_for_state(group, {})


def test_repair_of_a_poison_command_is_rejected_unless_that_command_was_first_put_on_hold() -> None:
    group, request = held()
    assert group.order(CommitRepair(request.hold_index, Repair(request.repair.index - 1))) is Status.REFUSED
    assert group.order(request) is Status.OK
