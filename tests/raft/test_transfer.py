"""Transfers of leadership (thesis §3.10)."""

import pytest

from rayraft.raft.membership import ChangeKind, ChangeRefused, MembershipChange
from rayraft.raft.raft import Raft
from rayraft.raft.ready import NotLeader, Role, TransferInProgress
from rayraft.raft.types import AppendEntries, Configuration, Heartbeat, RequestVote, TimeoutNow
from tests.harness import Group, lead_on

SETTINGS = [{"max_clock_drift": None}, {"max_clock_drift": 0.1}]


def led_by_1(size: int = 3, **settings: object) -> Group:
    group = Group(size, **settings)  # type: ignore[arg-type]
    group.elect(1)
    group.run(0.02)
    return group


def lagging(**settings: object) -> Group:
    """Return a group in which node 3 lacks an entry, and the leader is to hand over to it."""
    group = led_by_1(**settings)
    group.isolate(3)
    group.commit(b"x")
    group.heal()
    group.transfer(3)
    return group


@pytest.mark.parametrize("settings", SETTINGS, ids=str)
def test_leadership_transfer_completes_at_once_in_one_election(settings: dict[str, object]) -> None:
    """The voters disregard that they hear from the leader, and their promises to it."""
    group = led_by_1(5, **settings)
    group.tick(0.1)
    group.settle()
    group.transfer(4)
    group.settle()
    assert group.leader == 4
    assert group[4].term == 2
    group.commit(b"x")
    assert group.data(1) == [b"x"]


def test_transfer_target_catches_up_before_timeout_now_is_sent() -> None:
    group = lagging()
    assert not group.count_sent(TimeoutNow)
    group.drop()
    group.run(0.3)
    assert group.count_sent(TimeoutNow) == 1
    assert group.leader == 3
    assert group.data(3) == [b"x"]


def test_proposals_are_rejected_during_a_leadership_transfer() -> None:
    group = lagging()
    assert group[1].transferring
    with pytest.raises(TransferInProgress) as refused:
        group.propose(b"y")
    assert refused.value.target == 3
    with pytest.raises(TransferInProgress):
        group.change(MembershipChange(ChangeKind.REMOVE, 2))
    with pytest.raises(TransferInProgress):
        group.transfer(2)
    group.transfer(3)  # the same order again changes nothing
    group.settle()
    group.run(0.3)
    assert group.leader == 3
    assert not group[1].transferring


@pytest.mark.parametrize("target", [3])
def test_transfer_to_a_dead_node_is_aborted_after_an_election_timeout(target: int) -> None:
    group = led_by_1()
    group.crash(target)
    group.transfer(target)
    group.run(0.99)
    assert group[1].transferring
    group.run(0.02)
    assert not group[1].transferring
    group.commit(b"x")
    assert group.data(2) == [b"x"]
    assert group[1].term == 1


def test_transfer_with_a_lost_timeout_now_is_aborted_and_can_be_retried() -> None:
    group = led_by_1()
    group.transfer(2)
    group.drop(TimeoutNow)
    group.run(1.01)
    assert group.leader == 1
    group.transfer(2)
    group.settle()
    assert group.leader == 2


def test_transfer_to_a_witness_learner_or_non_member_is_rejected() -> None:
    group = Group(configuration=Configuration((1, 2, 3), learners=(4,), witnesses=(3,)))
    group.elect(1)
    group.run(0.1)
    for target in (3, 4, 9):
        with pytest.raises(ChangeRefused, match=f"node {target} cannot lead"):
            group.transfer(target)
    assert not group[1].transferring


def test_transfer_to_the_current_leader_is_a_noop() -> None:
    group = led_by_1()
    group.transfer(1)
    assert not group[1].transferring
    group.commit(b"x")
    assert group.data(1) == [b"x"]


def test_leadership_transfer_on_a_follower_raises_not_leader() -> None:
    group = led_by_1()
    with pytest.raises(NotLeader):
        group.transfer(3, at=2)
    assert group[2].transfer_to_best_follower() == 0


def test_transfer_to_best_follower_picks_the_most_up_to_date_node() -> None:
    group = led_by_1(5)
    group.isolate(2, 3)
    group.commit(b"x")
    group.heal()
    assert group[1].transfer_to_best_follower() == 4
    assert group[1].transfer_to_best_follower() == 0, "that is under way already"
    group.turn(1)
    group.settle()
    assert group.leader == 4


def test_transfer_to_best_follower_does_nothing_without_a_live_follower() -> None:
    group = led_by_1()
    lead_on(group[1])
    group.isolate(1)
    group.run(1.5)
    assert group[1].transfer_to_best_follower() == 0
    assert not group[1].transferring


# --- orders that come late, twice, or to nobody -----------------------------------------------------------------------


def test_duplicate_timeout_now_causes_only_one_election() -> None:
    group = led_by_1()
    group.transfer(2)
    [order] = group.pick(TimeoutNow)
    group.settle()
    group.receive(order)
    group.settle()
    assert (group.leader, group[2].term) == (2, 2)


def test_timeout_now_from_an_old_term_is_ignored() -> None:
    group = led_by_1()
    group.elect(2)
    group.receive(TimeoutNow(1, 1, 3))
    assert group[3].role is Role.FOLLOWER
    assert group[3].term == 2


def test_late_timeout_now_to_a_lagging_node_loses_no_committed_entry() -> None:
    """The target had all entries when the order was sent. With fewer than the others it cannot win."""
    group = led_by_1()
    group.transfer(3)
    order = group._take(TimeoutNow, {})[0]
    group.run(1.1)
    group.isolate(3)
    group.commit(b"x")
    group.heal()
    group.receive(order)
    group.run(5.0)
    assert group.leader != 3
    assert group.data(3) == [b"x"]


def test_timeout_now_to_a_leader_learner_or_non_member_is_ignored() -> None:
    group = Group(configuration=Configuration((1, 2), learners=(3,)))
    group.elect(1)
    group.run(0.1)
    group.join(4)
    for target in (1, 3, 4):
        group[target].step(TimeoutNow(1, 2, target))
        group.turn(target)
    assert not group.pick(RequestVote)
    assert group.leader == 1


def test_transfer_target_that_loses_its_election_falls_back_to_normal_vote_requests() -> None:
    group = led_by_1()
    group.transfer(2)
    group.deliver(TimeoutNow)
    assert group.pick(RequestVote, transfer=True)
    group.drop(RequestVote)
    group.run(0.5)
    term = group[2].term
    group.run(6.0)
    assert group.leader
    assert [m for m in group.sent if isinstance(m, RequestVote) and m.transfer and m.term > term] == []


def test_read_during_a_leadership_transfer_is_answered_or_rejected_once() -> None:
    group = lagging()
    group.read("r")
    group.settle()
    group.run(0.3)
    answered = [token for state in group.nodes[1].reads for token in state.tokens]
    assert answered + group.nodes[1].refused == ["r"]


def test_pending_membership_change_does_not_block_a_leadership_transfer() -> None:
    group = led_by_1(4)
    group.change(MembershipChange(ChangeKind.REMOVE, 4))
    group.transfer(2)
    group.settle()
    group.run(0.5)
    assert group.leader == 2
    assert group[2].configuration.voters == (1, 2, 3)


@pytest.mark.parametrize("lost", [False, True])
def test_joint_configuration_is_left_only_after_a_leadership_transfer_ends(lost: bool) -> None:
    """Ending it would add an entry that the target lacks, so that the target could not win."""
    group = led_by_1(5)
    group.change(MembershipChange(ChangeKind.REMOVE, 4), MembershipChange(ChangeKind.REMOVE, 5))
    group.transfer(2)
    if lost:
        while not group.pick(TimeoutNow):
            group.deliver()
        group.drop(TimeoutNow)
    group.settle()
    assert lost or group.leader == 2
    group.run(2.0)
    leader = group.leader
    assert leader == (1 if lost else 2)
    assert group[leader].configuration.voters == (1, 2, 3)
    assert not group[leader].configuration.is_joint


# --- under lease ------------------------------------------------------------------------------------------------------


def test_leader_serves_no_lease_read_after_sending_timeout_now() -> None:
    """The order may arrive late, and a new leader may exist, even after the transfer was given up."""
    group = led_by_1(max_clock_drift=0.1)
    group.tick(0.1)
    group.settle()
    group.transfer(2)
    late = group._take(TimeoutNow, {})[0]
    group.cut(1, 2)
    group.cut(1, 3)
    group[2].step(late)
    group.turn(2)
    group.settle()
    assert group.leader == 2
    group.commit(b"new")
    group.read("r", at=1, how=Raft.lease_read)
    assert not group.nodes[1].reads
    assert not group[1].can_serve_lease_read(group.now)
    group.run(3.0)
    assert group.nodes[1].refused == ["r"]


def test_lease_stays_revoked_after_an_aborted_leadership_transfer() -> None:
    group = led_by_1(max_clock_drift=0.1)
    group.transfer(2)
    late = group._take(TimeoutNow, {})[0]
    group.run(1.1)
    assert not group[1].transferring
    group.tick(0.1)
    group.deliver(Heartbeat)
    group.settle()
    group.isolate(1)
    group.receive(late)
    group.settle()
    group.commit(b"new")
    group.read("r", at=1, how=Raft.lease_read)
    assert not group.nodes[1].reads


def test_only_a_transfer_vote_request_overrides_the_leader_lease() -> None:
    group = led_by_1(max_clock_drift=0.1)
    group.tick(0.1)
    group.settle()
    group.receive(RequestVote(2, 3, 2, last_index=9, last_term=1))
    assert group[2].term == 1
    group.receive(RequestVote(2, 3, 2, last_index=9, last_term=1, transfer=True))
    assert group[2].vote == 3


def test_transfer_waits_for_a_target_with_a_slow_disk_to_catch_up() -> None:
    group = led_by_1()
    group.hold_disk(3)
    group.propose(b"x")
    group.settle()
    group.transfer(3)
    assert not group.pick(TimeoutNow)
    group.settle()
    assert group.leader == 1
    group.release_disk(3)
    group.settle()
    assert group.leader == 3
    assert group.count_sent(AppendEntries, dst=3) >= 2
