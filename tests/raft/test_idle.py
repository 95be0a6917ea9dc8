"""A leader without work sends heartbeats more seldom, if every member agrees to wait for them (`idle_after`)."""

import msgspec

from rayraft.raft.types import Heartbeat, HeartbeatResponse, RequestVote
from tests.harness import Group

SILENCE = 2.0


def idle_group(size: int = 3, **settings: object) -> Group:
    """Return a group that node 1 leads and whose leader rests: it has sent heartbeats just now."""
    group = Group(size, idle_after=1.0, idle_heartbeat_interval=SILENCE, **settings)  # type: ignore[arg-type]
    group.elect(1)
    group.propose(b"a")
    group.run(1.5)
    group.sent.clear()
    while not group.sent:
        group.run(0.1)
    group.sent.clear()
    return group


def test_idle_leader_sends_fewer_heartbeats_and_keeps_leadership() -> None:
    group = idle_group()
    term = group[1].term
    group.run(20.0)
    assert 18 <= group.count_sent(Heartbeat) <= 22, "to each of two followers every two seconds"
    assert not group.count_sent(RequestVote)
    assert (group.leader, group[1].term) == (1, term)
    assert group[1].responsive_peers == (2, 3)


def test_single_node_group_quiesces_when_idle() -> None:
    group = Group(1, idle_after=0.0, idle_heartbeat_interval=SILENCE)
    group.elect(1)
    group.run(1.0)
    assert group[1].next_deadline > group.now + 0.5


def test_command_restores_the_normal_heartbeat_and_election_timeout() -> None:
    group = idle_group()
    group.run(0.5)
    group.propose(b"b")
    group.run(0.5)
    assert group.data(2) == [b"a", b"b"]
    assert group.count_sent(Heartbeat, dst=2) >= 4
    group.isolate(1)
    group.run(2.5)
    assert group.leader in (2, 3)


def test_quiesced_leader_confirms_a_read_immediately() -> None:
    group = idle_group()
    group.run(0.5)
    group.read("r")
    group.settle()
    assert [state.tokens for state in group.nodes[1].reads] == [["r"]]


def test_isolated_quiesced_leader_is_replaced_only_after_the_idle_interval() -> None:
    group = idle_group()
    group.isolate(1)
    group.run(SILENCE)
    assert group.leader == 1
    group.run(2.5)
    assert group.leader in (2, 3)


def test_quiesced_leader_without_a_quorum_steps_down() -> None:
    group = idle_group()
    group.isolate(1)
    group.run(SILENCE + 2.5)
    assert not group[1].is_leader


def test_follower_woken_from_idle_mode_checks_at_once_whether_its_leader_is_alive() -> None:
    group = idle_group()
    group[2].wake()
    group.turn(2)
    group.settle()
    assert group.count_sent(Heartbeat, dst=3), "it lives, and shows itself to all"
    group.run(3.0)
    assert not group.count_sent(RequestVote)
    group = idle_group()
    group.isolate(1)
    for node in (2, 3):
        group[node].wake()
        group.turn(node)
    group.run(2.1)
    assert group.leader in (2, 3), "it is gone, and there is no rest to wait for"


def test_idle_leader_keeps_leadership_when_a_follower_wrongly_reports_it_as_crashed() -> None:
    group = idle_group()
    group.report_down(2, 1)  # only the connection broke
    group.run(0.05)
    assert (group.leader, group[2].leader) == (1, 1)


def test_leader_slows_its_heartbeats_only_if_every_member_is_up_and_agrees_to_idle_mode() -> None:
    group = idle_group()
    group.crash(3)
    group.run(SILENCE + 0.1)
    group.sent.clear()
    group.run(1.0)
    assert group.count_sent(Heartbeat, dst=2) >= 9
    group.restart(3)
    group.run(4.0)
    group.sent.clear()
    group.run(4.0)
    assert group.count_sent(Heartbeat, dst=2) <= 3
    group = idle_group()
    group.sent.clear()
    for _ in range(40):  # node 3 runs a version that does not know of rests
        group.tick(0.1)
        group.deliver(Heartbeat)
        for answer in group.pick(HeartbeatResponse):
            group.wire.remove(answer)
            group.receive(msgspec.structs.replace(answer, silence=0.0) if answer.src == 3 else answer)
    assert group.count_sent(Heartbeat, dst=3) >= 18


def test_idle_follower_measures_its_election_timeout_from_the_arrival_of_the_heartbeat() -> None:
    """An idle node looks at its clock only when something comes, so the time that it knows is seconds old."""
    group = idle_group()
    for _ in range(5):
        group.now += SILENCE
        group[1].tick(group.now)
        group.turn(1)
        for beat in group.pick(Heartbeat):
            group.wire.remove(beat)
            group.step(beat)
            group[beat.dst].tick(group.now)
            group.turn(beat.dst)
            assert group[beat.dst].next_deadline >= group.now + SILENCE + 1.0
        group.settle()
