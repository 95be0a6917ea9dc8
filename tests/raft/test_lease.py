"""Reads that rely on a clock (thesis §6.4.1), and the age of a follower's state.

`Laws` checks in every test that no read misses what was acknowledged before it, and that no node claims to be fresher
than it is.
"""

from dataclasses import dataclass

import pytest

from rayraft.raft.lease import StalenessBound
from rayraft.raft.membership import ChangeKind, MembershipChange
from rayraft.raft.quorum import UNBOUNDED_INDEX
from rayraft.raft.raft import Raft
from rayraft.raft.types import (
    AppendEntries,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from tests.harness import Clock, Group, lead_on

DRIFT = 0.1


def led_by_1(size: int = 3, **settings: object) -> Group:
    """Return a group that trusts its clocks, led by node 1, whose lease begins now."""
    group = Group(size, **({"max_clock_drift": DRIFT} | settings))  # type: ignore[arg-type]
    group.elect(1)
    group.run(0.02)
    renew(group)
    return group


def renew(group: Group) -> None:
    """Deliver a round of heartbeats and their answers at once."""
    group.tick(0.1)
    group.settle()


def lease_read(group: Group, token: object, at: int = 1) -> bool:
    """Return whether the read was answered at once."""
    group.read(token, at, Raft.lease_read)
    return any(token in state.tokens for state in group.nodes[at].reads)


# --- reads by lease ---------------------------------------------------------------------------------------------------


def test_lease_read_sends_no_messages() -> None:
    group = led_by_1()
    group.commit(b"x")
    before = len(group.sent)
    assert lease_read(group, "r")
    assert group.nodes[1].reads[-1].index == group[1].log.commit
    assert len(group.sent) == before


def test_lease_read_falls_back_to_a_quorum_read_if_no_clock_drift_bound_is_configured() -> None:
    group = led_by_1(max_clock_drift=None)
    assert not lease_read(group, "r")
    assert group.pick(Heartbeat)
    group.settle()
    assert group.nodes[1].reads[-1].tokens == ["r"]


def test_lease_expires_before_the_election_timeout_by_the_drift_margin() -> None:
    group = led_by_1()
    group.isolate(1)
    group.tick(0.89)
    assert lease_read(group, "within")
    group.tick(0.02)
    assert not lease_read(group, "after")
    group.heal()
    group.settle()
    group.run(0.3)
    assert group.nodes[1].reads[-1].tokens == ["after"], "a quorum round answers it"
    assert lease_read(group, "again")


def test_lease_is_checked_against_the_arrival_time_of_the_read() -> None:
    """The core may have looked at its clock long before."""
    group = led_by_1()
    assert group[1].can_serve_lease_read(group.now + 0.89)
    assert not group[1].can_serve_lease_read(group.now + 0.91)
    assert not group[2].can_serve_lease_read(group.now), "only a leader has a lease"


def test_lease_read_waits_until_committed_entries_are_applied() -> None:
    group = led_by_1()
    group[1].apply_limit = group[1].log.applied
    group.commit(b"x")
    assert not group[1].can_serve_lease_read(group.now)
    group[1].apply_limit = UNBOUNDED_INDEX
    group.turn(1)
    assert group[1].can_serve_lease_read(group.now)


def test_lease_renewal_needs_heartbeat_responses_from_a_quorum() -> None:
    group = led_by_1(5)
    group.drop()
    group.tick(0.85)
    group.deliver(Heartbeat)
    group.deliver(HeartbeatResponse, src=2)
    group.tick(0.1)
    assert not lease_read(group, "r")
    group.deliver(HeartbeatResponse, src=3)
    assert lease_read(group, "s")


def test_late_response_renews_the_lease_only_from_the_heartbeat_send_time() -> None:
    group = led_by_1()
    group.tick(0.1)
    group.deliver(Heartbeat)
    late = group._take(HeartbeatResponse, {})
    group.tick(0.85)
    group.drop()
    for message in late:
        group.receive(message)
        group.receive(message)
    group.drop()
    assert lease_read(group, "within")
    group.tick(0.06)
    assert not lease_read(group, "after")


def test_append_responses_do_not_renew_the_lease() -> None:
    """They do not say when the entries were sent."""
    group = led_by_1()
    for _ in range(12):
        group.now += 0.1
        group.propose(b"x")
        group[1].tick(group.now)
        group.drop(Heartbeat)
        group.deliver()
        group.deliver(AppendResponse)
    assert group.leader == 1
    assert not lease_read(group, "r")


def test_new_leader_serves_no_lease_read_before_its_noop_entry_commits() -> None:
    group = led_by_1()
    group.commit(b"x")
    group.tick(1.1)
    group.drop()
    group.campaign(2)
    while not group[2].is_leader:
        group.deliver()
    group.tick(0.1)
    group.deliver(Heartbeat)
    group.deliver(HeartbeatResponse)
    assert not lease_read(group, "r", at=2)
    group.settle()
    assert [state.tokens for state in group.nodes[2].reads] == [["r"]]


def test_single_node_leader_always_holds_its_lease() -> None:
    group = Group(1, max_clock_drift=DRIFT)
    group.elect(1)
    group.tick(50.0)
    assert lease_read(group, "r")


def test_lease_needs_a_quorum_of_the_latest_configuration() -> None:
    """A member that was just added has promised nothing yet. A leader that is being removed does not count itself."""
    group = led_by_1(2)
    group.cut(1, 2)
    group.join(3)
    group.change(MembershipChange(ChangeKind.ADD_VOTER, 3), careful=False)
    group.tick(0.95)
    assert not lease_read(group, "s")
    group.settle()
    group.tick(0.2)
    group.settle()
    assert lease_read(group, "t")


def test_paused_leader_serves_no_lease_read_after_it_was_deposed() -> None:
    group = led_by_1()
    group.commit(b"old")
    group.pause(1)
    group.run(4.0)
    assert group.leader in (2, 3)
    group.commit(b"new")
    group[1].tick(group.time(1))  # as the replica does in every turn
    if group[1].is_leader:
        group.read("r", 1, Raft.lease_read)
    assert not group.nodes[1].reads
    group.resume(1)
    group.run(1.0)
    assert group.nodes[1].refused in ([], ["r"])
    assert group.data(1) == [b"old", b"new"]


def depose_by_lease(rate_of_voters: float, rate_of_leader: float, *, within: bool = True) -> Group:
    """Cut the leader, node 1, off. The others elect as soon as their clocks allow it, and node 1 tries to read then."""
    voter = Clock(rate_of_voters, start=5.0)
    clocks = {1: Clock(rate_of_leader), **dict.fromkeys((2, 3), voter)}
    group = led_by_1(clocks=clocks, crash_stagger=0.001)
    group.laws.trust_clocks = within
    group.isolate(1)
    for id in (2, 3):
        group.report_down(id, 1)
    for _ in range(1000):
        group.run(0.005)
        if group.leader != 1:
            break
    group.commit(b"new")
    if group[1].is_leader:
        lease_read(group, "r")
    return group


@pytest.mark.parametrize(("voters", "leader"), [(1.0, 1.0), (1.0, 0.92), (1.05, 0.96), (0.9, 1.0), (1.1, 1.0)])
def test_lease_reads_are_never_stale_while_clock_drift_is_within_the_configured_bound(
    voters: float, leader: float
) -> None:
    group = depose_by_lease(voters, leader)
    assert group.leader in (2, 3)
    assert not group.nodes[1].reads


def test_lease_read_can_be_stale_when_clock_drift_exceeds_the_configured_bound() -> None:
    """This shows that the promise depends on the bound, as operators are told."""
    with pytest.raises(AssertionError, match="misses an acknowledged write"):
        depose_by_lease(1.2, 0.8, within=False)


@dataclass
class Halted(Clock):
    """The clock of a virtual machine that its host stops for a while, as for a live migration: it notices nothing."""

    at: float = 0.0
    seconds: float = 0.0

    def shows(self, t: float) -> float:
        return super().shows(t - min(max(0.0, t - self.at), self.seconds))

    def simulated_time_at_reading(self, shown: float) -> float:
        t = super().simulated_time_at_reading(shown)
        return t + self.seconds if t > self.at else t


def halt_the_leader() -> Group:
    """Halt the machine of node 1 for 5 s. Meanwhile the others elect a leader and commit."""
    group = led_by_1()
    group.nodes[1].clock = Halted(at=group.now, seconds=5.0)
    group.laws.trust_clocks = False
    group.isolate(1)
    group.run(5.0)
    assert group.leader in (2, 3)
    group.commit(b"new")
    assert group[1].is_leader, "it has heard of nothing"
    return group


def test_suspended_vm_can_cause_a_stale_lease_read() -> None:
    """The leader goes on with its lease, and misses what was written meanwhile. Operators are told so."""
    group = halt_the_leader()
    with pytest.raises(AssertionError, match="misses an acknowledged write"):
        lease_read(group, "r")


def test_suspended_vm_causes_no_stale_quorum_read() -> None:
    group = halt_the_leader()
    group.read("r", 1)
    assert not group.nodes[1].reads, "it asks the others first"
    group.heal()
    group.run(1.0)
    assert group.nodes[1].refused == ["r"]


# --- the promise ------------------------------------------------------------------------------------------------------


def test_follower_withholds_its_vote_during_a_lease_even_in_a_newer_term() -> None:
    """A late answer has told the voter the candidate's term, so the request for a vote brings no newer one."""
    group = led_by_1(5)
    group.receive(VoteResponse(2, 5, 2, granted=False))
    assert group[2].term == 2
    group.receive(RequestVote(2, 5, 2, last_index=9, last_term=1))
    assert not group.pick(VoteResponse, src=2, granted=True)


def test_follower_measures_the_leader_lease_from_the_time_of_its_heartbeat_response() -> None:
    """A node that was idle takes in messages before it looks at its clock.

    Only `ready` knows the time of its answer.
    """
    group = led_by_1()
    group.now += 0.9
    group[2].step(Heartbeat(1, 1, 2, commit=0))
    group[2].tick(group.now)
    group.turn(2)
    group.now += 0.9
    group[2].tick(group.now)
    group.receive(RequestVote(2, 3, 2, last_index=9, last_term=1))
    assert not group.pick(VoteResponse, src=2, granted=True)


def asks_in_vain(group: Group, voter: int = 2) -> bool:
    """Return whether a candidate gets no vote although only a promise is against it."""
    group.drop()
    group.receive(RequestVote(group[voter].term + 1, 3, voter, last_index=99, last_term=99))
    return not group.pick(VoteResponse, src=voter, granted=True)


def test_follower_withholds_its_vote_for_exactly_one_election_timeout() -> None:
    group = led_by_1()
    group.isolate(1)
    group.tick(0.99)
    assert asks_in_vain(group)
    group.tick(0.01)
    assert not asks_in_vain(group)


def test_restarted_node_withholds_its_vote_for_one_election_timeout() -> None:
    """A node that restarts does not know what it has promised, so it waits for as long as any promise can last."""
    group = led_by_1()
    group.crash(2)
    group.now += 0.01
    group.restart(2)
    assert asks_in_vain(group)
    group.campaign(2)
    assert not group.pick(RequestVote)
    group.now += 1.0
    group[2].tick(group.now)
    assert not asks_in_vain(group)


def test_new_node_votes_without_waiting_for_a_lease_to_expire() -> None:
    group = Group(3, max_clock_drift=DRIFT)
    assert not asks_in_vain(group)


def test_crash_report_triggers_no_election_before_the_lease_expires() -> None:
    """The report may be wrong, and the leader may still read by its lease, so the election must wait."""
    group = led_by_1()
    group.isolate(1)
    for id in (2, 3):
        group.report_down(id, 1)
    assert asks_in_vain(group)
    group.run(0.98)
    assert group[2].term == 1
    assert lease_read(group, "r") is False or group[1].now < 1.0
    group.run(0.12)
    assert group.leader in (2, 3), "it is answered as soon as the promise ends"


def test_follower_honors_the_lease_if_a_leader_crash_is_reported_right_after_a_heartbeat() -> None:
    group = led_by_1()
    group.now += 0.9
    group[2].step(Heartbeat(1, 1, 2, commit=0))
    group[2].report_down(1, group[2].now)
    group[2].tick(group.now)
    group.turn(2)
    assert group[2].next_deadline <= group.now + 2.0
    assert asks_in_vain(group)


def test_leadership_transfer_does_not_wait_for_the_lease_to_expire() -> None:
    group = led_by_1()
    group.transfer(3)
    group.settle()
    assert group.leader == 3


# --- stamps -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("now", [0.0, 0.1, 1 / 3, 86_400.7, 1.7e9 + 1 / 7])
def test_timestamp_converted_back_to_local_time_is_accurate_and_never_in_the_future(now: float) -> None:
    for seed in range(50):
        group = Group(3, seed=seed, max_clock_drift=DRIFT, clocks={1: Clock(start=now)})
        raft = group[1]
        for moment in (now, now + 0.3, now + 1000 / 3):
            raft.tick(moment)
            assert raft.now - 1e-6 <= raft.timestamp_to_local_time(raft.new_timestamp()) <= raft.now


def test_timestamp_from_before_a_restart_counts_as_infinitely_old() -> None:
    group = led_by_1()
    old = group[2].new_timestamp()
    group.crash(2)
    group.restart(2)
    group.tick(0.5)
    assert group[2].timestamp_to_local_time(old) == float("-inf")
    assert group[2].timestamp_to_local_time(0.0) == float("-inf")


# --- how fresh a follower is ------------------------------------------------------------------------------------------


def test_follower_staleness_bound_allows_for_a_slow_leader_clock() -> None:
    """Node 1 was deposed and does not know it. It tells the age of its state by a clock that is slow."""
    group = led_by_1(5, clocks={1: Clock(rate=1 - DRIFT)}, heartbeat_interval=0.02)
    group.transfer(3)
    group.isolate(1, 2)
    group[3].step(TimeoutNow(1, 1, 3))
    group.turn(3)
    group.deliver(RequestVote)
    group.run(0.01)
    assert group.leader == 3
    group.commit(b"new")
    group.run(0.8)
    assert group[1].is_leader
    assert group.now - 1.1 < group[2].fresh_as_of < group.now - 0.8
    assert not group.data(2)


def test_heartbeats_keep_follower_staleness_bounded() -> None:
    group = led_by_1()
    group.run(1.0)
    for id in (2, 3):
        assert group.now - 0.35 < group[id].fresh_as_of <= group.now
    assert group[1].fresh_as_of >= group.now - 0.11


def test_staleness_is_unbounded_until_a_node_hears_from_a_leader() -> None:
    group = Group(3)
    assert group[1].fresh_as_of == float("-inf")
    group = led_by_1()
    group.crash(2)
    group.restart(2)
    assert group[2].fresh_as_of == float("-inf"), "its state is that of its snapshot"
    group.run(0.5)
    assert group[2].fresh_as_of > group.now - 0.35


def test_partitioned_follower_keeps_growing_staler_while_it_cannot_hear_from_the_leader() -> None:
    group = led_by_1()
    group.run(0.5)
    group.isolate(3)
    before = group[3].fresh_as_of
    group.commit(b"x")
    group.run(2.0)
    assert group[3].fresh_as_of == before


def test_heartbeats_of_a_deposed_leader_do_not_make_any_replica_appear_less_stale() -> None:
    """Node 1 does not know that it was deposed, and still sends heartbeats to node 2."""
    group = led_by_1(5, max_clock_drift=None)
    lead_on(group[1])
    group.run(0.5)
    group.isolate(1, 2)
    cut_at = group.now
    group.elect(4)
    group.commit(b"new")
    group.run(5.0)
    assert group[1].is_leader
    assert group[2].leader == 1
    assert group[1].fresh_as_of <= cut_at + 0.11
    assert group[2].fresh_as_of <= cut_at + 0.11


def test_late_or_duplicate_heartbeats_do_not_make_a_follower_appear_less_stale() -> None:
    group = led_by_1()
    group.run(0.5)
    old = [m for m in group.sent if isinstance(m, Heartbeat) and m.dst == 2][-3:]
    group.cut(1, 2)
    group.commit(b"x")
    group.run(0.3)
    before = group[2].fresh_as_of
    for message in [*reversed(old), *old]:
        group[2].step(message)
        group.turn(2)
    assert group[2].fresh_as_of == before


def test_lagging_follower_counts_as_stale_until_it_applies_the_leaders_commit_index() -> None:
    group = led_by_1()
    group.run(0.5)
    group.propose(b"x")
    group.drop(AppendEntries, dst=3)
    group.settle()
    before = group[3].fresh_as_of
    group.tick(0.1)
    beat = group.pick(Heartbeat, dst=3)[-1]
    assert beat.commit < beat.newest == group[1].log.commit
    group.deliver(Heartbeat, dst=3)
    assert group[3].fresh_as_of == before
    heard = group.now
    group.run(0.05)
    assert group[3].log.applied < beat.newest, "what it lacks is sent again after a heartbeat's answer, not yet"
    group.run(0.3)
    assert group[3].log.applied >= beat.newest
    assert group[3].fresh_as_of > before
    assert group[3].fresh_as_of <= heard + 0.35


def test_replica_counts_as_fresh_as_of_the_newest_commit_index_that_it_has_applied() -> None:
    freshness = StalenessBound()
    freshness.record_commit(commit=5, moment=1.0, applied=5)
    freshness.record_commit(commit=9, moment=2.0, applied=5)
    freshness.record_commit(commit=12, moment=3.0, applied=7)
    assert freshness.fresh_as_of(8) == 1.0
    assert freshness.fresh_as_of(9) == 2.0
    freshness.record_commit(commit=12, moment=4.0, applied=9)
    assert freshness.fresh_as_of(11) == 2.0
    assert freshness.fresh_as_of(12) == 4.0
    freshness.record_commit(commit=12, moment=3.5, applied=12)
    assert freshness.fresh_as_of(12) == 4.0, "it never goes back"


@pytest.mark.parametrize("restarted", [1, 2])
def test_heartbeats_sent_before_a_restart_do_not_make_a_follower_appear_less_stale(restarted: int) -> None:
    group = led_by_1()
    group.run(0.5)
    old = [m for m in group.sent if isinstance(m, Heartbeat) and m.dst == 2][-5:]
    group.crash(restarted)
    group.restart(restarted)
    group.tick(0.2)
    before = group[2].fresh_as_of
    for message in old:
        group[2].step(message)
        group.turn(2)
    assert group[2].fresh_as_of == before
