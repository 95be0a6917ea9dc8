"""Elections after a reported crash: which node campaigns again, and when."""

from typing import Any

from rayraft.raft.failover import ELECTION_GRACE_SLOTS, MAX_BACKOFF_DOUBLINGS, Failover
from rayraft.raft.ready import Role
from rayraft.raft.types import NO_NODE, AppendResponse, InstallSnapshot, RequestVote, VoteResponse
from tests.harness import Group


def hunt_after_a_crash() -> Failover:
    group = led_by_1(3)
    group[2].report_down(1, group[2].now)
    return group[2].elections._failover


def test_campaign_backoff_doubles_after_each_failed_pre_vote() -> None:
    hunt = hunt_after_a_crash()
    waits = []
    for _ in range(MAX_BACKOFF_DOUBLINGS + 3):
        hunt.pre_vote_rounds += 1
        waits.append(hunt.campaign_backoff_slots())
    assert waits == [1, 2, 4, 8, 16, 32, 32, 32]


def test_node_delays_its_next_campaign_while_an_election_in_a_newer_term_is_under_way() -> None:
    hunt = hunt_after_a_crash()
    hunt.pre_vote_rounds, hunt._raft.term = 1, hunt.crashed_leader_term + 1
    assert hunt.campaign_backoff_slots() == ELECTION_GRACE_SLOTS


def led_by_1(size: int, **config: Any) -> Group:
    group = Group(size, election_timeout=1.0, crash_stagger=0.015, **config)
    group.elect(1)
    group.run(0.2)
    return group


def test_isolated_node_backs_off_its_vote_requests_after_a_leader_crash() -> None:
    """The others may need time to answer each other, and its requests must not delay them."""
    group = led_by_1(5)
    group.crash(1)
    group.isolate(2)
    before = group.count_sent(RequestVote, src=2)
    group.report_down(2, 1)
    group.run(0.9)
    rounds = (group.count_sent(RequestVote, src=2) - before) / 4
    assert 3 <= rounds <= 6


def test_voter_delays_its_own_campaign_after_granting_a_vote() -> None:
    """The new leader's first message may take long. Another election meanwhile would spoil this one."""
    group = led_by_1(3)
    group.crash_noticed(1)
    group.tick()
    group.deliver(RequestVote)
    group.deliver(VoteResponse)
    group.deliver(RequestVote)
    voter = group[3]
    assert (voter.vote, voter.leader) == (2, NO_NODE)
    assert voter.next_deadline - group.time(3) >= ELECTION_GRACE_SLOTS * 0.015


def test_staggered_election_delays_are_measured_from_the_report_of_the_leader_crash() -> None:
    """Nodes that were idle last looked at their clocks long ago. Counted from then, all would campaign at once."""
    group = led_by_1(5)
    group.crash(1)
    before = group.count_sent(RequestVote)
    for id in (2, 3, 4, 5):
        group[id].now -= 0.08  # nothing has arrived since
        group.report_down(id, 1)
    group.tick()
    assert group.count_sent(RequestVote) - before == 3, "only the first in rank asks"


def test_candidate_requests_no_vote_from_the_crashed_leader() -> None:
    group = led_by_1(5)
    group.crash_noticed(1)
    group.run(0.2)
    assert group.leader == 2
    assert group.count_sent(RequestVote, dst=1) == 0


def test_candidate_skips_the_pre_vote_round_if_peers_already_sent_unsolicited_pre_votes() -> None:
    """The survivors offer their pre-vote to the node whose turn it is, which saves a round of messages."""
    group = led_by_1(5)
    group.crash(1)
    for id in (5, 4, 3):
        group.report_down(id, 1)
    group.settle()
    group.report_down(2, 1)
    group.tick()
    assert group.count_sent(RequestVote, src=2, pre_vote=True) == 0
    group.deliver(RequestVote, src=2)
    group.deliver(VoteResponse)
    assert group.leader == 2


def test_unsolicited_pre_votes_count_after_the_campaign_has_started() -> None:
    group = led_by_1(5)
    group.crash(1)
    group.report_down(2, 1)
    group.tick()
    group.drop(RequestVote)
    for id in (3, 4):
        group.report_down(id, 1)
    group.settle()
    assert group.leader == 2


def test_unsolicited_pre_vote_from_a_longer_log_is_not_counted() -> None:
    """A node offers its pre-vote without knowing the candidate's log.

    It would refuse the real vote, and a term would be lost.
    """
    group = led_by_1(3)
    group.cut(1, 2)
    group.propose(b"x")
    group.settle()
    group.crash(1)
    group.report_down(3, 1)
    group.settle()
    group.report_down(2, 1)
    group.tick()
    assert group.count_sent(RequestVote, src=2, pre_vote=False) == 0
    group.run(0.2)
    assert (group.leader, group[3].term) == (3, 2)


def test_separate_false_crash_reports_do_not_depose_a_live_leader() -> None:
    """Two false reports at different times do not add up to a crash."""
    group = led_by_1(5)
    for id in (3, 4):
        group.report_down(id, 1)
    group.run(0.5)
    group.report_down(2, 1)
    group.run(3.0)
    assert (group.leader, group[1].term) == (1, 1)


def test_unsolicited_pre_vote_from_an_older_term_is_ignored() -> None:
    group = led_by_1(3)
    group.elect(2)
    group.elect(1)
    group.crash(1)
    group[2].step(VoteResponse(2, 3, 2, granted=True, pre_vote=True, last_index=1, last_term=1))
    group.report_down(2, 1)
    group.tick()
    assert (group[2].role, group[2].term) == (Role.PRE_CANDIDATE, 3)


def test_follower_sends_no_unsolicited_pre_vote_during_a_leader_lease() -> None:
    group = led_by_1(3, max_clock_drift=0.01)
    group.crash_noticed(1)
    assert group.count_sent(VoteResponse, src=3, dst=2, pre_vote=True) == 0
    group.run(1.5)
    assert group.leader


def test_restarted_former_leader_gets_no_vote_request_until_the_fast_failover_period_ends() -> None:
    """Its vote may be needed, because another node is away."""
    group = led_by_1(3)
    group.crash(3)
    group.crash_noticed(1)
    group.restart(1)
    group.run(0.95)
    assert group.count_sent(RequestVote, src=2, dst=1) == 0
    group.tick(0.1)
    group.campaign(2)
    assert group.pick(RequestVote, src=2, dst=1)


def test_new_leader_starts_replication_at_the_end_of_each_voters_log() -> None:
    """Node 3 lacks an entry. If the leader did not know, node 3 would refuse the next one, which costs a round trip."""
    group = led_by_1(5)
    group.cut(1, 3)
    group.propose(b"x")
    group.settle()
    group.crash_noticed(1)
    group.run(0.1)
    assert group.leader == 2
    assert group.data(3) == [b"x"]
    assert group.count_sent(AppendResponse, src=3, success=False) == 0


def test_new_leader_ignores_a_followers_reported_last_index_that_is_not_in_its_own_log() -> None:
    """It does not count if it names an entry that the new leader lacks, or has from another term."""
    group = led_by_1(5)
    group.crash_noticed(1)
    group.tick()
    group.deliver(RequestVote)
    group.deliver(VoteResponse)
    group.deliver(RequestVote)
    group.deliver(VoteResponse, src=3)
    assert not group.leader
    group[2].step(RequestVote(2, 3, 2, last_index=90, last_term=1, pre_vote=True))
    group.run(0.2)
    assert group.leader == 2
    assert group.count_sent(InstallSnapshot) == 0
    group.commit(b"a")
    group.run(0.2)
    assert group.data(2) == group.data(3) == [b"a"]


def test_candidate_resends_its_vote_request_when_a_peer_becomes_reachable() -> None:
    """The first candidate of a new group may campaign before it is connected.

    It must not wait for its next election.
    """
    for campaign in (Group.campaign, Group.stand):
        group = Group(3)
        group.isolate(1)
        campaign(group, 1)
        group.settle()
        assert group.leader == NO_NODE
        group.heal()
        group[1].report_reachable(2)
        group.turn(1)
        group.settle()
        assert group.leader == 1


def test_peer_becoming_reachable_triggers_no_vote_request_once_a_leader_is_elected() -> None:
    group = led_by_1(3)
    before = group.count_sent(RequestVote)
    for node in (1, 2):
        group[node].report_reachable(3)
        group.turn(node)
    assert group.count_sent(RequestVote) == before
