"""Followers that a quorum does not need get their entries a little later, many in one message (`standby_delay`)."""

from rayraft.raft.membership import ChangeKind, MembershipChange
from rayraft.raft.raft import Raft
from rayraft.raft.reads import FollowerReadToken
from rayraft.raft.types import AppendEntries, Configuration, Heartbeat, ReadIndexResponse, RequestVote
from tests.harness import Group

DELAY = 0.02


def led_by_1(size: int = 3, **settings: object) -> Group:
    group = Group(size, standby_delay=DELAY, **settings)  # type: ignore[arg-type]
    group.elect(1)
    group.run(0.2)
    group.sent.clear()
    return group


def appended(group: Group, to: int) -> list[bytes]:
    """Return the data of all entries that were sent to ``to``, message by message."""
    return [
        b"".join(entry.data for entry in message.entries)
        for message in group.sent
        if isinstance(message, AppendEntries) and message.dst == to and message.entries
    ]


def test_followers_not_needed_for_the_quorum_get_their_entries_in_delayed_batches() -> None:
    group = led_by_1()
    for data in (b"a", b"b", b"c"):
        group.propose(data)
        group.settle()
    assert group[1].log.commit == group[1].log.last_index(), "the quorum suffices"
    assert appended(group, 2) == [b"a", b"b", b"c"]
    assert not appended(group, 3)
    group.run(DELAY * 1.01)
    assert appended(group, 3) == [b"abc"]
    group.run(DELAY)
    assert group.data(3) == [b"a", b"b", b"c"]


def test_commit_index_piggybacks_on_the_batched_append_to_a_standby() -> None:
    group = led_by_1()
    group.propose(b"a")
    group.run(DELAY * 1.01)
    group.propose(b"b")
    group.sent.clear()
    group.run(DELAY * 1.01)
    assert appended(group, 3) == [b"b"]
    assert not group.count_sent(Heartbeat, dst=3)


def test_standby_follower_replaces_an_unresponsive_one_in_the_quorum_after_a_short_delay() -> None:
    group = led_by_1()
    group.cut(1, 2)
    group.propose(b"a")
    group.settle()
    assert group[1].log.commit < group[1].log.last_index()
    group.run(DELAY * 1.01)
    assert group[1].log.commit == group[1].log.last_index(), "node 3 got it after the delay"
    group.propose(b"b")
    group.settle()
    assert group[1].log.commit == group[1].log.last_index(), "and is asked first from now on"


def test_commit_does_not_wait_for_a_long_unresponsive_follower() -> None:
    group = led_by_1()
    group.cut(1, 2)
    group.run(0.35)
    group.propose(b"a")
    group.settle()
    assert group[1].log.commit == group[1].log.last_index()


def test_leader_of_five_nodes_replicates_immediately_to_only_two_followers() -> None:
    group = led_by_1(5)
    group.propose(b"a")
    assert [len(appended(group, node)) for node in (2, 3, 4, 5)] == [1, 1, 0, 0]
    group.run(DELAY * 1.01)
    assert [len(appended(group, node)) for node in (2, 3, 4, 5)] == [1, 1, 1, 1]


def test_leader_in_joint_consensus_replicates_immediately_to_both_majorities() -> None:
    group = led_by_1(5)
    swap = [MembershipChange(ChangeKind.REMOVE, 2), MembershipChange(ChangeKind.REMOVE, 3)]
    group.hold_joint(*swap)
    group.sent.clear()
    group.propose(b"a")
    first = [node for node in (2, 3, 4, 5) if appended(group, node)]
    assert len({1, *first} & {1, 4, 5}) >= 2, "a majority of the new voters"
    assert len({1, *first}) >= 3, "and of the old ones"
    group.settle()
    assert group[1].log.commit == group[1].log.last_index()


def test_full_node_is_preferred_over_a_witness_for_the_quorum() -> None:
    group = Group(configuration=Configuration((1, 2, 3), witnesses=(2,), highest_id=3), standby_delay=DELAY)
    group.elect(1)
    group.run(0.2)
    group.sent.clear()
    group.propose(b"a")
    group.settle()
    assert appended(group, 3) == [b"a"]
    assert not group.count_sent(AppendEntries, dst=2)


def test_leadership_transfer_flushes_delayed_entries_to_the_standby() -> None:
    group = led_by_1()
    group.propose(b"a")
    assert not appended(group, 3)
    group.transfer(3)
    assert appended(group, 3) == [b"a"]
    group.settle()
    assert group.leader == 3


def test_leader_asks_a_standby_follower_to_confirm_a_read_only_if_the_others_do_not_reply() -> None:
    group = led_by_1(heartbeat_interval=0.5)  # so that no heartbeats interfere
    group.read("r")
    assert [message.dst for message in group.pick(Heartbeat)] == [2]
    group.settle()
    assert [state.tokens for state in group.nodes[1].reads] == [["r"]]
    group.cut(1, 2)
    group.read("s")
    group.settle()
    assert len(group.nodes[1].reads) == 1
    group.run(DELAY * 1.01)
    assert [state.tokens for state in group.nodes[1].reads] == [["r"], ["s"]]


def test_standbys_still_get_heartbeats_under_constant_reads() -> None:
    group = led_by_1()
    for number in range(300):
        group.read(number)
        group.settle()
        group.run(0.01)
    assert group.leader == 1
    assert group[1].term == 1
    assert group.count_sent(Heartbeat, dst=3) <= 40, "one an interval"
    assert group.count_sent(RequestVote) == 0


def test_standby_staleness_stays_bounded_under_constant_writes() -> None:
    group = led_by_1()
    for _ in range(200):
        group.propose(b"x")
        group.settle()
        assert group[3].log.commit < group[1].log.commit
        assert group.now - group[3].fresh_as_of < 0.45, "a few heartbeats"
        group.run(0.005)


def test_read_on_a_standby_follower_makes_the_leader_send_its_delayed_entries_immediately() -> None:
    group = led_by_1()
    group.propose(b"a")
    group.settle()
    assert group.data(3) == []
    group.read("r", 3, Raft.follower_read)
    group.settle()
    assert group.count_sent(ReadIndexResponse, dst=3) == 1
    assert [state.tokens for state in group.nodes[3].reads] == [["r"]]
    assert [entry.data for entry in group.nodes[3].applied if entry.data] == [b"a"], "no timer had to run out"


def test_leader_confirms_a_read_for_a_removed_node_without_crashing() -> None:
    """Seed 40654 of the simulator: the node was removed meanwhile, so the leader has no progress for it."""
    group = led_by_1()
    leading = group[1].leading
    assert leading is not None
    leading.read_rounds.add(FollowerReadToken(9, 1))
    group.turn(1)
    group.settle()
    assert group.count_sent(ReadIndexResponse, dst=9) == 1
    assert group.leader == 1


def test_up_to_date_follower_wins_failover_quickly_if_the_standby_lags() -> None:
    """The standby may be the first to campaign, and cannot win.

    Its request tells the other node that it must campaign.
    """
    group = led_by_1(crash_stagger=0.05)
    group.cut(1, 2)
    group.run(0.35)
    group.propose(b"a")  # which only node 3 has
    group.settle()
    group.crash(1)
    group.report_down(2, 1)
    group.report_down(3, 1)
    group.run(0.02)
    assert group.leader == 3
