"""Changes of the members (§6, thesis chapter 4) in whole groups. `test_membership` tests the functions behind them.

`Laws` checks in every test that the newest configuration in the log is in force, that commits and leaders have its
quorums, that one change is pending at a time and none before the leader's no-op, and that consecutive quorums overlap.
"""

import pytest

from rayraft.raft.membership import ChangeKind, ChangeRefused, MembershipChange
from rayraft.raft.ready import NotLeader
from rayraft.raft.types import (
    AppendEntries,
    AppendResponse,
    Configuration,
    EntryKind,
    Heartbeat,
    HeartbeatResponse,
    Message,
    Removed,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from tests.harness import Group, entries_of


def add(node: int) -> MembershipChange:
    return MembershipChange(ChangeKind.ADD_VOTER, node)


def learn(node: int) -> MembershipChange:
    return MembershipChange(ChangeKind.ADD_LEARNER, node)


def remove(node: int) -> MembershipChange:
    return MembershipChange(ChangeKind.REMOVE, node)


def led_by_1(size: int = 3, **settings: object) -> Group:
    group = Group(size, **settings)  # type: ignore[arg-type]
    group.elect(1)
    group.run(0.02)
    return group


def with_learner(size: int = 3, **settings: object) -> Group:
    """Return a group to which the next node after ``size`` was added as a learner and has caught up."""
    group = led_by_1(size, **settings)
    group.commit(b"old")
    group.join(size + 1)
    group.change(learn(size + 1))
    group.run(0.2)
    return group


def voters(group: Group, id: int) -> tuple[int, ...]:
    return group[id].configuration.voters


def change_and_settle(group: Group, *changes: MembershipChange, **how: object) -> None:
    group.change(*changes, **how)
    group.run(0.3)


# --- one at a time (thesis §4.1, §4.2) --------------------------------------------------------------------------------


def test_a_node_joins_as_a_learner_and_becomes_a_voter() -> None:
    group = with_learner()
    assert group.data(4) == [b"old"]
    change_and_settle(group, add(4))
    assert all(voters(group, id) == (1, 2, 3, 4) for id in group.nodes)
    group.isolate(2)
    group.commit(b"three of four")
    assert group.data(4) == [b"old", b"three of four"]


def test_configuration_takes_effect_when_it_is_appended() -> None:
    group = with_learner()
    group.change(add(4))
    assert voters(group, 1) == (1, 2, 3, 4)
    assert voters(group, 2) == (1, 2, 3)
    group.deliver(AppendEntries, dst=2)
    assert voters(group, 2) == (1, 2, 3, 4)
    assert group[2].log.commit < group[2].log.last_index()


def test_configuration_entry_needs_a_quorum_of_the_new_configuration() -> None:
    """Four voters need three. Two of the old three are not enough."""
    group = with_learner()
    index = group.change(add(4))
    group.deliver(AppendEntries, dst=2)
    group.deliver(AppendResponse, src=2)
    assert group[1].log.commit < index
    group.deliver(AppendEntries, dst=4)
    group.deliver(AppendResponse, src=4)
    assert group[1].log.commit == index


def test_removal_commits_without_the_removed_voter() -> None:
    group = led_by_1()
    group.isolate(3)
    index = group.change(remove(3))
    group.settle()
    assert group[1].log.commit == index
    assert voters(group, 2) == (1, 2)


def test_truncated_configuration_entry_is_rolled_back() -> None:
    group = with_learner(4)
    group.isolate(1, 5)
    group.change(add(5), careful=False)
    group.run(0.2)
    assert voters(group, 1) == voters(group, 5) == (1, 2, 3, 4, 5)
    group.elect(2)
    group.commit(b"else")
    group.heal()
    group.run(2.0)
    assert voters(group, 1) == (1, 2, 3, 4)
    assert voters(group, 5) == (1, 2, 3, 4)
    assert group[5].configuration.learners == (5,)
    assert group.data(1) == group.data(2)


def test_new_leader_must_commit_in_its_term_before_a_single_server_change() -> None:
    """Without a committed entry of its own term, a leader could overlook a change by its predecessor (Ongaro, 2015)."""
    group = led_by_1(4)
    group.isolate(1)
    group.change(remove(2), careful=False)
    group.elect(3)
    group.drop()
    group.crash(3)
    group.heal()
    group.isolate(1, 2)
    group.restart(3)
    group.tick(1.0)
    group.campaign(4)
    while not group[4].is_leader:
        group.heal()
        group.isolate(1)
        group.drop(dst=1)
        group.deliver(RequestVote)
        group.deliver(VoteResponse)
    with pytest.raises(ChangeRefused, match="entry in its term"):
        group.change(remove(3), at=4, careful=False)
    group.settle()
    change_and_settle(group, remove(3), at=4, careful=False)
    assert voters(group, 4) == (1, 2, 4)


def test_membership_change_is_rejected_before_the_leaders_first_commit() -> None:
    group = led_by_1()
    group.tick(1.0)
    group.drop()
    group[2].tick(group.now)
    group.campaign(2)
    while not group[2].is_leader:
        group.deliver()
    with pytest.raises(ChangeRefused, match="entry in its term"):
        group.change(remove(3), at=2)
    group.settle()
    assert group.change(remove(3), at=2)


def test_membership_change_is_rejected_while_another_is_uncommitted() -> None:
    group = with_learner()
    group.change(add(4))
    with pytest.raises(ChangeRefused, match="not committed yet"):
        group.change(remove(3))
    with pytest.raises(ChangeRefused, match="not committed yet"):
        group[1].propose_preferred_leaders([1])
    group.run(0.1)
    change_and_settle(group, remove(3))
    assert voters(group, 2) == (1, 2, 4)


def test_changing_several_voters_uses_joint_consensus_automatically() -> None:
    group = with_learner()
    group.change(add(4), remove(3))
    assert group[1].configuration.is_joint
    group.run(0.3)
    assert group[1].configuration == Configuration(voters=(1, 2, 4), highest_id=4)


def test_membership_change_on_a_follower_raises_not_leader() -> None:
    with pytest.raises(NotLeader):
        led_by_1().change(remove(3), at=2)


# --- catching up (thesis §4.2.1) --------------------------------------------------------------------------------------


def test_learner_never_counts_toward_a_quorum() -> None:
    """It does not count for a commit, an election, the leader's authority or a read."""
    group = with_learner(2)
    group.isolate(2)
    group.propose(b"x")
    group.read("r")
    group.run(0.3)
    assert group.data(3) == [b"old"]
    assert not group.nodes[1].reads
    group.run(2.0)
    assert not group[1].is_leader, "a learner is no quorum"
    group.run(5.0)
    assert not group.leader
    assert not [m for m in group.sent if isinstance(m, RequestVote) and m.src == 3 and m.term > 0]


def test_a_learner_does_not_campaign() -> None:
    group = with_learner()
    group.isolate(4)
    group.run(5.0)
    group.campaign(4)
    assert group[4].term == group[1].term
    assert not [m for m in group.sent if isinstance(m, RequestVote) and m.src == 4 and m.term > 0]


def test_learner_votes_before_it_learns_of_its_promotion() -> None:
    """It does not know yet that it is a voter, but the candidate does, and may need its vote (thesis §4.2.1)."""
    group = with_learner(2)
    group.change(add(3))
    group.deliver(AppendEntries, dst=2)
    group.crash(1)
    group.drop()
    group.run(5.0)
    assert group.leader == 2
    assert voters(group, 3) == (1, 2, 3)


def test_a_lagging_learner_is_not_promoted() -> None:
    group = with_learner(max_promotion_lag=3)
    group.isolate(4)
    for i in range(4):
        group.commit(b"%d" % i)
    with pytest.raises(ChangeRefused, match="node 4 is 4 entries behind"):
        group.change(add(4))
    group.heal()
    group.run(0.5)
    assert group.change(add(4))


def test_lagging_learner_is_promoted_when_forced() -> None:
    group = with_learner(max_promotion_lag=0)
    group.isolate(4)
    group.commit(b"x")
    change_and_settle(group, add(4), careful=False)
    assert voters(group, 2) == (1, 2, 3, 4)


def test_change_whose_quorum_needs_an_unreachable_voter_is_rejected() -> None:
    group = led_by_1()
    group.isolate(3)
    group.run(1.5)
    with pytest.raises(ChangeRefused, match=r"unreachable: \[3\]"):
        group.change(remove(2))
    group.change(remove(2), careful=False)
    group.run(0.1)
    assert group[1].log.commit < group[1].log.last_index()


def test_learner_that_never_responded_is_not_promoted() -> None:
    """That it was added a moment ago does not mean that it runs."""
    group = led_by_1(1)
    group.change(learn(2))
    group.settle()
    with pytest.raises(ChangeRefused, match=r"unreachable: \[2\]"):
        group.change(add(2))
    group.join(2)
    group.run(0.2)
    change_and_settle(group, add(2))
    assert voters(group, 2) == (1, 2)


def test_new_leader_rejects_a_change_that_relies_on_a_crashed_voter() -> None:
    group = led_by_1(3)
    group.crash(1)
    group.elect(2)
    with pytest.raises(ChangeRefused, match=r"unreachable: \[1\]"):
        group.change(remove(3))


def test_demoted_voter_keeps_replicating_but_leaves_the_quorum() -> None:
    group = led_by_1()
    change_and_settle(group, learn(3))
    assert group[3].configuration == Configuration(voters=(1, 2), learners=(3,), highest_id=3)
    group.commit(b"x")
    assert group.data(3) == [b"x"]
    group.isolate(2)
    group.propose(b"y")
    group.run(0.3)
    assert group.data(3) == [b"x"]


# --- joint consensus (§6) ---------------------------------------------------------------------------------------------


def joined(size: int, *new: int, **settings: object) -> Group:
    """Return a group with these learners, which have caught up."""
    group = led_by_1(size, **settings)
    group.commit(b"old")
    for id in new:
        group.join(id)
    group.change(*(learn(id) for id in new))
    group.run(0.3)
    return group


SWAP = (add(4), add(5), remove(2), remove(3))


@pytest.mark.parametrize("cut", [(2, 3), (4, 5)])
def test_joint_consensus_commit_needs_both_majorities(cut: tuple[int, ...]) -> None:
    """The old voters are 1, 2 and 3, the new ones 1, 4 and 5. Neither half decides alone."""
    group = joined(3, 4, 5)
    group.isolate(*cut)
    index = group.change(*SWAP)
    group.settle()
    assert group[1].log.commit < index
    group.heal()
    group.run(0.5)
    assert group[1].configuration == Configuration(voters=(1, 4, 5), highest_id=5)


@pytest.mark.parametrize("cut", [(2, 3), (4, 5)])
def test_joint_consensus_election_needs_both_majorities(cut: tuple[int, ...]) -> None:
    group = joined(3, 4, 5)
    group.hold_joint(*SWAP)
    assert group[1].configuration.is_joint
    group.crash(1)
    group.isolate(*cut)
    group.run(6.0)
    assert not group.leader
    group.heal()
    group.run(6.0)
    assert group.leader


def test_joint_configuration_is_left_automatically() -> None:
    group = joined(3, 4, 5)
    change_and_settle(group, *SWAP)
    assert voters(group, 1) == voters(group, 4) == voters(group, 5) == (1, 4, 5)
    assert not any(raft.configuration.is_joint for _, raft in group.up())


def test_joint_configuration_without_auto_leave_lasts_until_it_is_ended_explicitly() -> None:
    group = joined(3, 4, 5)
    group.hold_joint(*SWAP)
    group.run(5.0)
    assert group[1].configuration.is_joint
    with pytest.raises(ChangeRefused, match="Leave it first"):
        group.change(add(6))
    group.end_joint()
    assert group[4].configuration == Configuration(voters=(1, 4, 5), highest_id=5)


@pytest.mark.parametrize("known", [True, False])
def test_new_leader_completes_a_pending_joint_consensus_change(known: bool) -> None:
    """It does so whether it already knows that the joint configuration is committed, or learns that with its no-op."""
    group = joined(3, 4, 5)
    joint = group.change(*SWAP)
    group.deliver(AppendEntries)
    if known:
        group.deliver(AppendResponse)
        assert group[1].log.commit == joint
        assert not group[1].configuration.is_joint, "the leave is appended at once"
    group.crash(1)
    group.drop()
    assert group[4].configuration.is_joint
    group.run(8.0)
    assert group.leader in (4, 5), "2 and 3 are out, and the new leader has let them go"
    assert voters(group, group.leader) == (1, 4, 5)
    assert not group[group.leader].configuration.is_joint


def test_uncommitted_joint_configuration_is_rolled_back_by_a_new_leader() -> None:
    group = joined(3, 4, 5)
    group.isolate(1)
    group.change(*SWAP, careful=False)
    group.elect(2)
    group.heal()
    group.run(1.0)
    assert all(voters(group, id) == (1, 2, 3) for id in group.nodes)
    assert not group[1].configuration.is_joint


def test_group_shrinks_from_five_voters_to_two_in_one_change() -> None:
    group = led_by_1(5)
    change_and_settle(group, remove(3), remove(4), remove(5))
    assert voters(group, 1) == voters(group, 2) == (1, 2)
    for id in (3, 4, 5):
        assert group[id].removed
        group.crash(id)
    group.commit(b"two are enough")
    assert group.data(2) == [b"two are enough"]


def test_group_grows_from_one_voter_to_five_in_one_change() -> None:
    group = joined(1, 2, 3, 4, 5)
    change_and_settle(group, add(2), add(3), add(4), add(5))
    group.crash(1)
    group.run(6.0)
    assert group.leader
    assert voters(group, group.leader) == (1, 2, 3, 4, 5)


def test_a_voter_that_is_demoted_votes_until_the_joint_phase_ends() -> None:
    group = joined(3, 4)
    group.hold_joint(add(4), learn(3))
    assert group[1].configuration.learners_next == (3,)
    group.isolate(2)
    group.commit(b"1, 3 and 4")
    assert group.data(4)[-1] == b"1, 3 and 4"
    group.heal()
    group.end_joint()
    assert group[3].configuration == Configuration(voters=(1, 2, 4), learners=(3,), highest_id=4)


# --- restarts, compaction, snapshots ----------------------------------------------------------------------------------


@pytest.mark.parametrize("compact", [False, True])
def test_joint_configuration_survives_a_restart(compact: bool) -> None:
    group = joined(3, 4, 5)
    group.hold_joint(*SWAP)
    before = group[4].configuration
    if compact:
        group.compact(4)
        assert group.nodes[4].store.snapshot().configuration == before
    group.crash(4)
    group.restart(4)
    assert group[4].configuration == before
    assert before.is_joint


def test_uncommitted_change_survives_a_restart_and_can_still_be_truncated() -> None:
    group = led_by_1()
    group.compact(1)
    group.isolate(1)
    group.change(remove(3), careful=False)
    group.crash(1)
    group.restart(1)
    assert voters(group, 1) == (1, 2)
    group.elect(2)
    group.heal()
    group.run(0.5)
    assert voters(group, 1) == (1, 2, 3)


def test_installed_snapshot_updates_the_configuration() -> None:
    group = led_by_1()
    group.isolate(3)
    group.join(4)
    group.change(learn(4))
    group.run(0.2)
    change_and_settle(group, add(4))
    group.commit(b"x")
    for id in (1, 2, 4):
        group.compact(id)
    group.heal()
    group.run(0.5)
    assert voters(group, 3) == (1, 2, 3, 4)
    assert group.nodes[3].store.snapshot().configuration.voters == (1, 2, 3, 4)
    assert not [e for e in entries_of(group[3]) if e.kind is EntryKind.CONFIGURATION]


def test_a_new_node_joins_by_a_snapshot() -> None:
    group = led_by_1()
    group.commit(b"x")
    group.compact(1)
    group.join(4)
    group.change(learn(4))
    group.run(0.5)
    change_and_settle(group, add(4))
    assert group.data(4) == [b"x"]
    assert voters(group, 4) == (1, 2, 3, 4)


# --- removal (thesis §4.2.2, §4.2.3) ----------------------------------------------------------------------------------


def test_removed_node_learns_of_its_removal_and_does_not_campaign() -> None:
    group = led_by_1()
    assert not group[3].removed
    change_and_settle(group, remove(3))
    assert group[3].removed
    assert not group[1].removed
    group.run(3.0)
    assert 3 not in group[1].progress, "it was served long enough"
    assert group.leader == 1
    assert group[3].term == group[1].term, "who is removed does not campaign"


def test_leader_replicates_to_a_removed_node_until_the_removal_commits() -> None:
    group = led_by_1()
    group.isolate(2)
    group.change(remove(3))
    group.run(0.9)
    assert not group[3].removed
    assert 3 in group[1].progress
    group.heal()
    group.run(0.3)
    assert group[3].removed


def test_node_removed_while_partitioned_is_notified_when_it_returns() -> None:
    group = led_by_1(4)
    group.isolate(4)
    change_and_settle(group, remove(4))
    group.run(5.0)
    term = group[1].term
    group.heal()
    group.drop()
    group.run(5.0)
    assert group.count_sent(Removed, dst=4)
    assert group[4].removed
    assert group[1].is_leader
    assert group[1].term == term, "it disturbed nobody"


@pytest.mark.parametrize("silent", ["learner", "witness", "voter that has the change in its log"])
def test_removed_node_that_cannot_campaign_still_learns_of_its_removal(silent: str) -> None:
    witness = Configuration((1, 2, 3, 4), witnesses=(4,))
    group = with_learner() if silent == "learner" else led_by_1(4, configuration=None if "voter" in silent else witness)
    if "voter" not in silent:
        group.isolate(4)
    group.change(remove(4))
    group.deliver(AppendEntries)
    group.isolate(4)
    group.run(5.0)
    assert not group[4].removed
    term = group[1].term
    group.heal()
    group.run(5.0)
    assert group[4].removed
    assert group[1].is_leader
    assert group[1].term == term


def test_vote_request_from_a_learner_gets_no_vote_and_does_not_raise_the_term() -> None:
    group = with_learner()
    group.isolate(4)
    group.run(2.5)
    group.heal()
    group.drop()
    group.crash(1)
    group.run(1.9)
    term = max(raft.term for _, raft in group.up())
    group.campaign(4)
    asked = group.pick(RequestVote, src=4)
    assert asked
    assert not group[4].removed
    group.deliver(RequestVote, src=4)
    assert not group.pick(VoteResponse, dst=4, granted=True)
    assert max(raft.term for _, raft in group.up()) == term


def test_late_messages_from_a_removed_node_do_not_depose_the_leader() -> None:
    group = led_by_1()
    group.propose(b"x")
    group.deliver(AppendEntries)
    old = group.pick(Message, src=3)
    assert old
    group.wire = [m for m in group.wire if m.src != 3]
    group.settle()
    change_and_settle(group, remove(3))
    group.run(2.0)
    term = group[1].term
    for message in [*old, AppendResponse(term, 3, 1, True, 99), HeartbeatResponse(term, 3, 1, 99, 1.0, 1.0)]:
        group.receive(message)
    group.receive(RequestVote(term + 1, 3, 2, last_index=99, last_term=99, transfer=True))
    group.run(1.0)
    assert (group.leader, group[2].term) == (1, term)


def test_vote_request_from_a_removed_node_gets_no_vote_and_raises_no_term() -> None:
    group = led_by_1()
    change_and_settle(group, remove(3))
    term = group[2].term
    group.receive(RequestVote(term + 7, 3, 2, last_index=99, last_term=99, transfer=True))
    assert group[2].term == term
    assert not group.pick(VoteResponse, dst=3)
    assert group.pick(Removed, dst=3)


def test_removed_node_cannot_raise_the_term_while_a_later_membership_change_is_pending() -> None:
    """Seed 100906 of the simulator: an uncommitted change must not make the others forget its removal."""
    group = led_by_1(4)
    change_and_settle(group, remove(4))
    group.change(remove(3))
    group.deliver(AppendEntries, dst=2)
    assert group[2].log.configurations.newest_index > group[2].log.commit
    term = group[2].term
    group.receive(RequestVote(term + 7, 4, 2, last_index=99, last_term=99, transfer=True))
    assert group[2].term == term
    assert group.pick(Removed, dst=4)


def test_higher_term_response_from_a_removed_node_does_not_depose_the_leader() -> None:
    """Seed 308 of the simulator: a node that was paused for long campaigns, and only then learns of its removal."""
    group = led_by_1(4)
    group.isolate(4)
    group.change(remove(4))
    group.settle()
    group.stand(4)
    term = group[4].term
    assert term > group[1].term
    assert 4 in group[1].progress
    group.heal()
    group.receive(AppendResponse(term, 4, 1, success=False, index=0))
    assert group[1].is_leader
    assert group.pick(Removed, dst=4)


def test_node_is_not_notified_of_an_uncommitted_removal() -> None:
    """It may be rolled back, and then the node is still a member."""
    group = led_by_1()
    group.isolate(1)
    group.change(remove(3), careful=False)
    group.heal()
    group.drop()
    group.receive(RequestVote(1, 3, 1, last_index=0, last_term=0))
    assert not group.count_sent(Removed)
    group.elect(2)
    group.run(0.5)
    assert not group[3].removed
    assert voters(group, 1) == (1, 2, 3)


def test_reusing_a_node_id_is_rejected() -> None:
    group = led_by_1()
    change_and_settle(group, remove(3))
    for change in (add(3), learn(3), MembershipChange(ChangeKind.ADD_WITNESS, 3)):
        with pytest.raises(ChangeRefused, match="Use 4 or higher"):
            group.change(change)
    group.compact(1)
    group.crash(1)
    group.restart(1)
    group.elect(1)
    group.run(0.1)
    with pytest.raises(ChangeRefused, match="Use 4 or higher"):
        group.change(learn(3), careful=False)


# --- removal of the leader (thesis §4.2.2) ----------------------------------------------------------------------------


def test_removed_leader_commits_the_change_and_transfers_leadership() -> None:
    group = led_by_1()
    index = group.change(remove(1))
    assert group[1].is_leader
    group.settle()
    assert group[1].log.commit >= index
    assert group.count_sent(TimeoutNow, src=1) >= 1
    assert group.leader in (2, 3)
    group.run(3.0)
    assert group[1].removed
    assert not group[1].is_leader
    group.commit(b"x")
    assert group.data(2) == group.data(3) == [b"x"]
    assert group.data(1) == []


def test_removed_leader_does_not_count_itself_toward_the_quorum() -> None:
    group = led_by_1()
    group.isolate(3)
    index = group.change(remove(1))
    group.settle()
    assert group[1].log.commit < index, "of the two new voters only one has it"
    group.heal()
    group.run(0.5)
    assert group[2].log.commit >= index


def test_a_leader_that_is_removed_steps_down_even_if_nobody_can_take_over() -> None:
    group = led_by_1()
    group.change(remove(1))
    group.deliver(AppendEntries)
    group.deliver(AppendResponse)
    group.drop(TimeoutNow)
    group.isolate(1)
    group.run(1.01)
    assert not group[1].is_leader


def test_removed_leader_steps_down_when_its_leadership_transfer_fails() -> None:
    group = led_by_1()
    group.change(remove(1))
    group.transfer(2)
    group.deliver(AppendEntries)
    group.deliver(AppendResponse)
    group.drop(TimeoutNow)
    assert group[1].is_leader
    for _ in range(12):
        group.tick(0.1)
        group.drop(TimeoutNow)
        group.deliver()
    assert not group[1].is_leader


@pytest.mark.parametrize("change", [remove(1), learn(1)])
def test_leader_that_crashed_before_replicating_its_own_removal_completes_it_on_restart(
    change: MembershipChange,
) -> None:
    """As far as node 2 knows, it needs the vote of node 1, which has more entries.

    So only node 1 can win (thesis §4.2.2).
    """
    group = led_by_1(2)
    group.change(change)
    group.drop()
    group.crash(1)
    group.restart(1)
    group.run(12.0)
    assert group.leader == 2
    assert voters(group, 2) == (2,)
    assert group[1].configuration == group[2].configuration


def test_leader_removed_by_joint_consensus_is_replaced_by_a_new_voter() -> None:
    group = joined(3, 4, 5)
    change_and_settle(group, add(4), add(5), remove(1), remove(2))
    group.run(3.0)
    assert group.leader in (3, 4, 5)
    assert voters(group, group.leader) == (3, 4, 5)
    assert group[1].removed
    assert group[2].removed


def test_demoted_leader_transfers_leadership_and_becomes_a_learner() -> None:
    group = led_by_1()
    change_and_settle(group, learn(1))
    assert group.leader in (2, 3)
    assert not group[1].removed
    group.commit(b"x")
    assert group.data(1) == [b"x"]


# --- witnesses --------------------------------------------------------------------------------------------------------

TWO_AND_A_WITNESS = Configuration(voters=(1, 2, 3), witnesses=(3,))


def with_witness(**settings: object) -> Group:
    return led_by_1(configuration=TWO_AND_A_WITNESS, **settings)


def test_witness_acknowledges_entries_without_storing_their_payloads() -> None:
    group = with_witness()
    group.isolate(2)
    group.commit(b"x")
    assert group.data(1) == [b"x"]
    assert [e.data for e in entries_of(group[3])] == [b"", b""]
    assert [e.kind for e in entries_of(group[3])] == [EntryKind.NOOP, EntryKind.COMMAND]


def test_witness_persists_the_configuration_across_a_restart() -> None:
    group = with_witness()
    group.join(4)
    change_and_settle(group, learn(4))
    change_and_settle(group, add(4))
    group.crash(3)
    group.restart(3)
    assert group[3].configuration == group[1].configuration
    assert group[3].is_witness


def test_two_full_nodes_and_a_witness_survive_the_loss_of_one_full_node() -> None:
    group = with_witness()
    group.commit(b"x")
    group.crash(1)
    group.run(5.0)
    assert group.leader == 2
    group.commit(b"y")
    assert group.data(2) == [b"x", b"y"]


def test_a_witness_never_campaigns() -> None:
    group = with_witness()
    group.crash(1)
    group.crash(2)
    group.report_down(3, 1)
    group.run(5.0)
    group.campaign(3)
    group.receive(TimeoutNow(group[3].term, 1, 3))
    assert group[3].term == 1
    assert not [m for m in group.sent if isinstance(m, RequestVote) and m.src == 3 and m.term > 0]


def test_node_missing_entries_that_the_witness_acked_cannot_be_elected() -> None:
    group = with_witness()
    group.isolate(2)
    group.commit(b"x")
    group.crash(1)
    group.heal()
    group.run(6.0)
    assert not group.leader
    group.restart(1)
    group.run(6.0)
    assert group.leader == 1
    assert group.data(2) == [b"x"]


def test_witness_gets_no_entry_before_the_leader_has_persisted_it() -> None:
    """Otherwise the witness could have more entries than node 1, the only full node left, which then could not win."""
    group = with_witness()
    group.isolate(2)
    group.hold_disk(1)
    group.propose(b"x")
    group.settle()
    group.crash(1)
    group.restart(1)
    group.run(6.0)
    assert group.leader == 1
    group.commit(b"y")
    assert group.data(1) == [b"y"]


def test_a_witness_gets_an_entry_as_soon_as_its_leader_has_written_it() -> None:
    group = with_witness()
    group.isolate(2)
    group.hold_disk(1)
    group.propose(b"x")
    assert not [m for m in group.pick(AppendEntries, dst=3) if m.entries]
    group.release_disk(1)
    group.settle()
    assert group.data(1) == [b"x"]


def test_witness_can_be_added_and_removed() -> None:
    group = led_by_1(2)
    group.commit(b"x")
    group.join(3)
    change_and_settle(group, MembershipChange(ChangeKind.ADD_WITNESS, 3))
    assert group[3].is_witness
    assert group[3].log.applied == group[1].log.applied
    group.crash(2)
    group.commit(b"y")
    assert all(e.data == b"" for e in entries_of(group[3]) if e.kind is EntryKind.COMMAND)
    group.restart(2)
    group.run(0.3)
    change_and_settle(group, remove(3))
    assert group[3].removed
    group.commit(b"z")
    assert group.data(2) == [b"x", b"y", b"z"]


def test_witness_is_skipped_in_the_campaign_order_after_a_leader_crash() -> None:
    """A witness does not take part in the order in which nodes campaign after a reported crash."""
    group = Group(configuration=Configuration(voters=(1, 2, 3), witnesses=(1,)))
    group.elect(2)
    group.run(0.1)
    group.crash(2)
    group.report_down(1, 2)
    group.report_down(3, 2)
    group.run(0.01)
    assert group.leader == 3


# --- preferred leaders ------------------------------------------------------------------------------------------------


def prefer(group: Group, *nodes: int) -> None:
    group[group.leader].propose_preferred_leaders(nodes)
    group.turn(group.leader)
    group.run(0.1)


def test_leadership_moves_to_the_preferred_node() -> None:
    group = led_by_1()
    prefer(group, 3, 2)
    group.run(6.0)
    assert group.leader == 3
    term = group[3].term
    group.run(30.0)
    assert (group.leader, group[3].term) == (3, term), "it does not flap"


def test_leadership_moves_to_the_preferred_node_under_constant_reads() -> None:
    """Each round of reads sends a heartbeat early, so no regular heartbeat is ever due."""
    group = led_by_1()
    prefer(group, 3)
    for number in range(120):
        group.read(number)
        group.run(0.05)
    assert group.leader == 3


def test_second_choice_preferred_leader_leads_until_the_first_choice_restarts() -> None:
    group = led_by_1()
    prefer(group, 3, 2)
    group.crash(3)
    group.run(10.0)
    assert group.leader == 2
    group.restart(3)
    group.run(10.0)
    assert group.leader == 3


def test_leadership_does_not_move_to_a_preferred_node_that_lags() -> None:
    group = led_by_1(max_promotion_lag=0)
    prefer(group, 3)
    group.commit(b"x")
    for _ in range(100):
        group.drop(AppendEntries, dst=3)
        group.propose(b"y")
        group.drop(AppendEntries, dst=3)
        group.settle()
        group.tick(0.1)
        group.drop(AppendEntries, dst=3)
        group.settle()
    assert group.leader == 1
    assert group.count_sent(TimeoutNow) == 0


def test_failed_leadership_transfer_to_the_preferred_leader_is_retried_only_after_a_delay() -> None:
    group = led_by_1()
    prefer(group, 3)
    for _ in range(120):
        group.tick(0.1)
        group.drop(TimeoutNow)
        group.settle()
    assert group.leader == 1
    assert group.count_sent(TimeoutNow) <= 3


def test_a_learner_or_witness_is_never_made_leader_by_preference() -> None:
    group = with_learner(configuration=TWO_AND_A_WITNESS)
    with pytest.raises(ChangeRefused, match="witness"):
        prefer(group, 3)
    with pytest.raises(ChangeRefused, match="not a member"):
        prefer(group, 9)
    prefer(group, 4)
    group.run(12.0)
    assert group.leader == 1
    change_and_settle(group, add(4))
    group.run(12.0)
    assert group.leader == 4, "a preference waits for the learner to become a voter"


def test_removed_node_is_dropped_from_the_preferred_leaders() -> None:
    group = led_by_1()
    prefer(group, 3, 2)
    change_and_settle(group, remove(3))
    assert group[1].configuration.preferred == (2,)
    group.run(6.0)
    assert group.leader == 2
    assert isinstance(group.sent[-1], (Heartbeat, HeartbeatResponse))


# --- reads ------------------------------------------------------------------------------------------------------------


def test_pending_reads_complete_when_a_removal_shrinks_the_quorum() -> None:
    """Seed 51200 (20 s) of the simulator: the last confirmation had already arrived, and would not come again."""
    group = led_by_1(4)
    group.cut(1, 3)
    group.cut(1, 4)
    for token in ("first", "second", "third"):
        group.read(token, at=1)
        group.settle()
    assert not group.nodes[1].reads, "one of three others has confirmed it"
    group.change(remove(4), at=1)
    group.run(0.2)
    assert voters(group, 1) == (1, 2, 3)
    assert [token for state in group.nodes[1].reads for token in state.tokens] == ["first", "second", "third"]


def test_witness_of_a_single_full_node_is_replaced_after_adding_a_full_node() -> None:
    group = led_by_1(2)
    group.join(3)
    change_and_settle(group, MembershipChange(ChangeKind.ADD_WITNESS, 3))
    change_and_settle(group, remove(2))
    with pytest.raises(ChangeRefused, match="first add or start a node with data"):
        group.change(MembershipChange(ChangeKind.ADD_WITNESS, 4), remove(3))
    group.join(5)
    change_and_settle(group, learn(5))
    change_and_settle(group, add(5))
    group.join(6)
    change_and_settle(group, MembershipChange(ChangeKind.ADD_WITNESS, 6), remove(3))
    change_and_settle(group, remove(5))
    assert (group[1].configuration.voters, group[1].configuration.witnesses) == ((1, 6), (6,))
