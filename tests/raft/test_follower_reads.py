"""Linearizable reads that a follower answers from its own state, at an index from the leader (thesis §6.4)."""

import pytest

from rayraft.raft.membership import ChangeKind, MembershipChange
from rayraft.raft.raft import Raft
from rayraft.raft.reads import ForwardedReads, ReadState
from rayraft.raft.ready import NotLeader
from rayraft.raft.types import Heartbeat, HeartbeatResponse, ReadIndexRequest, ReadIndexResponse
from tests.harness import Group, lead_on


def led_by_1(size: int = 3, **settings: object) -> Group:
    group = Group(size, **settings)  # type: ignore[arg-type]
    group.elect(1)
    group.run(0.02)
    return group


def ask(group: Group, *tokens: object, at: int = 2) -> None:
    for token in tokens:
        group.read(token, at, Raft.follower_read)


def answers(group: Group, id: int = 2) -> list[object]:
    return [token for state in group.nodes[id].reads for token in state.tokens]


def test_a_follower_reads_at_the_index_that_a_quorum_has_confirmed() -> None:
    group = led_by_1(5)
    group.commit(b"x")
    ask(group, "r")
    group.deliver(ReadIndexRequest)
    group.deliver(Heartbeat)
    group.deliver(HeartbeatResponse, src=2)
    assert not group.pick(ReadIndexResponse), "two of five are no quorum"
    group.settle()
    assert group.nodes[2].reads == [ReadState(2, ["r"])]
    assert not group.nodes[1].reads, "the leader's own surroundings have nothing to do with it"


def test_pending_follower_reads_share_one_read_index_request() -> None:
    group = led_by_1()
    ask(group, "first")
    ask(group, *range(20))
    group.settle()
    assert answers(group) == ["first", *range(20)]
    assert group.count_sent(ReadIndexRequest) == 2


def test_read_index_response_does_not_confirm_reads_that_arrived_after_its_request() -> None:
    group = led_by_1()
    ask(group, "early")
    group.deliver(ReadIndexRequest)
    ask(group, "late")
    group.deliver(Heartbeat)
    group.deliver(HeartbeatResponse)
    [answer] = group.pick(ReadIndexResponse)
    group.receive(answer)
    assert answers(group) == ["early"]


@pytest.mark.parametrize("lost", [ReadIndexRequest, ReadIndexResponse, Heartbeat])
def test_follower_read_is_retried_after_a_lost_message(lost: type) -> None:
    group = led_by_1()
    ask(group, "r")
    if lost is not ReadIndexRequest:
        group.deliver(ReadIndexRequest)
    if lost is ReadIndexResponse:
        group.deliver(Heartbeat)
        group.deliver(HeartbeatResponse)
    assert group.pick(lost)
    group.drop()
    group.run(0.25)
    assert answers(group) == ["r"]


def test_duplicate_read_index_response_confirms_no_newer_read() -> None:
    group = led_by_1()
    ask(group, "a")
    group.settle()
    [old] = [m for m in group.sent if isinstance(m, ReadIndexResponse)]
    group.commit(b"x")
    ask(group, "b")
    group.receive(old)
    group.receive(old)
    assert answers(group) == ["a"]
    group.settle()
    assert answers(group) == ["a", "b"]
    assert group.nodes[2].reads[-1].index == 2


def test_read_index_response_from_before_a_restart_is_ignored() -> None:
    group = led_by_1()
    ask(group, "a")
    group.settle()
    [old] = [m for m in group.sent if isinstance(m, ReadIndexResponse)]
    group.crash(2)
    group.restart(2)
    group.nodes[2].reads.clear()
    group.commit(b"x")
    group.run(0.3)
    ask(group, "b")
    group.receive(old)
    assert not answers(group)
    group.settle()
    assert answers(group) == ["b"]


def test_follower_read_without_a_leader_raises_not_leader() -> None:
    group = Group(3)
    with pytest.raises(NotLeader):
        ask(group, "r")


def test_reads_are_refused_when_the_leader_changes() -> None:
    group = led_by_1()
    group.cut(1, 2)
    ask(group, "asked")
    ask(group, "waits")
    group.elect(3)
    group.settle()
    assert group.nodes[2].refused == ["asked", "waits"]
    ask(group, "again")
    group.settle()
    assert answers(group) == ["again"]


def test_reads_are_refused_when_the_leader_is_reported_down() -> None:
    group = led_by_1()
    ask(group, "r")
    group.report_down(2, 1)
    assert group.nodes[2].refused == ["r"]
    group.settle()
    assert not answers(group)


def test_partitioned_leader_confirms_no_follower_read() -> None:
    """Node 2 still follows node 1, and both are cut off from the others, who commit more."""
    group = led_by_1(5)
    lead_on(group[1])
    group.isolate(1, 2)
    group.elect(3)
    group.commit(b"new")
    group.run(0.2)
    assert group[2].leader == 1
    ask(group, "r")
    group.run(5.0)
    assert not answers(group)
    group.heal()
    group.run(1.0)
    assert group.nodes[2].refused == ["r"]


def test_leader_gives_no_read_index_before_its_noop_commits() -> None:
    group = led_by_1()
    group.propose(b"x")
    group.settle()
    group.crash(1)
    group.now += 1.0
    group.drop()
    for id in (2, 3):
        group[id].tick(group.now)
    group.campaign(2)
    while not group[2].is_leader:
        group.deliver()
    group.deliver(Heartbeat)
    group[3].step(Heartbeat(group[2].term, 2, 3, commit=0))
    group.turn(3)
    ask(group, "r", at=3)
    group.deliver(ReadIndexRequest)
    group.deliver(Heartbeat)
    group.deliver(HeartbeatResponse)
    assert not group.pick(ReadIndexResponse)
    group.settle()
    assert group.nodes[3].reads == [ReadState(3, ["r"])]


def test_read_with_follower_consistency_on_the_leader_sends_no_read_index_request() -> None:
    group = led_by_1()
    ask(group, "r", at=1)
    group.settle()
    assert answers(group, 1) == ["r"]
    assert not group.count_sent(ReadIndexRequest)


def test_learner_can_serve_follower_reads() -> None:
    group = led_by_1()
    group.commit(b"x")
    group.join(4)
    group.change(MembershipChange(ChangeKind.ADD_LEARNER, 4))
    group.run(0.3)
    ask(group, "r", at=4)
    group.settle()
    assert group.nodes[4].reads == [ReadState(3, ["r"])]


def test_learner_rejects_reads_when_the_leader_stays_unreachable() -> None:
    """A learner never campaigns, so without a limit it would follow a dead leader for ever."""
    group = led_by_1()
    group.join(4)
    group.change(MembershipChange(ChangeKind.ADD_LEARNER, 4))
    group.run(0.3)
    for id in (1, 2, 3):
        group.crash(id)
    ask(group, "r", at=4)
    group.run(2.1)
    assert group.nodes[4].refused == ["r"]
    with pytest.raises(NotLeader):
        ask(group, "s", at=4)


def test_read_index_request_from_a_non_member_is_ignored() -> None:
    group = led_by_1()
    group.receive(ReadIndexRequest(1, 9, 1, 5))
    group.settle()
    assert not group.count_sent(ReadIndexResponse)


def test_read_index_request_is_resent_only_after_its_timeout() -> None:
    reads = ForwardedReads(first_id=7)
    assert reads.request_id_to_send(0.0, timeout=1.0) is None
    reads.add("a")
    assert reads.request_id_to_send(0.0, timeout=1.0) == 8
    assert reads.request_id_to_send(0.9, timeout=1.0) is None
    assert reads.request_id_to_send(1.0, timeout=1.0) == 8
    assert reads.resend_at == 2.0
    assert reads.on_response(7, 5) is None
    assert reads.on_response(8, 5) == ReadState(5, ["a"])
    assert reads.resend_at == float("inf")
    assert reads.on_response(8, 5) is None
    assert reads.drop_all() == []
