"""A leader without work sends heartbeats more seldom, if every member agrees to wait for them (`idle_after`)."""

from __future__ import annotations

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


def test_an_idle_leader_sends_heartbeats_seldom_and_leads_on() -> None:
    group = idle_group()
    term = group[1].term
    group.run(20.0)
    assert 18 <= group.count_sent(Heartbeat) <= 22, "to each of two followers every two seconds"
    assert not group.count_sent(RequestVote)
    assert (group.leader, group[1].term) == (1, term)
    assert group[1].responsive_peers == (2, 3)


def test_a_group_of_one_node_rests_too() -> None:
    group = Group(1, idle_after=0.0, idle_heartbeat_interval=SILENCE)
    group.elect(1)
    group.run(1.0)
    assert group[1].next_deadline > group.now + 0.5


def test_a_command_ends_the_silence_and_followers_expect_the_leader_as_soon_as_usual() -> None:
    group = idle_group()
    group.run(0.5)
    group.propose(b"b")
    group.run(0.5)
    assert group.data(2) == [b"a", b"b"]
    assert group.count_sent(Heartbeat, dst=2) >= 4
    group.isolate(1)
    group.run(2.5)
    assert group.leader in (2, 3)


def test_a_read_in_the_silence_is_confirmed_at_once() -> None:
    group = idle_group()
    group.run(0.5)
    group.read("r")
    group.settle()
    assert [state.tokens for state in group.nodes[1].reads] == [["r"]]


def test_a_leader_that_ends_in_silence_is_missed_after_the_silence() -> None:
    group = idle_group()
    group.isolate(1)
    group.run(SILENCE)
    assert group.leader == 1
    group.run(2.5)
    assert group.leader in (2, 3)


def test_a_leader_without_a_quorum_steps_down_after_the_silence() -> None:
    group = idle_group()
    group.isolate(1)
    group.run(SILENCE + 2.5)
    assert not group[1].is_leader


def test_a_follower_that_is_asked_for_its_leader_looks_for_it_at_once() -> None:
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


def test_a_follower_that_has_lost_its_leader_hears_from_it_at_once() -> None:
    group = idle_group()
    group.report_down(2, 1)  # only the connection broke
    group.run(0.05)
    assert (group.leader, group[2].leader) == (1, 1)


def test_nobody_rests_while_a_member_is_away_or_has_not_agreed() -> None:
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


def test_the_silence_counts_from_when_a_heartbeat_comes_not_from_the_last_look_at_the_clock() -> None:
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
