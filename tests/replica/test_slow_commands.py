"""A command that pauses every replica, as the resize of a large dict does."""

from tests.replica.support import Caller, Group


def test_a_slow_turn_postpones_the_quorum_check_only_after_progress() -> None:
    group = Group()
    leader = group.elect()
    Caller(group, leader).run(leader, "put", "key", 1)

    def slow_turn() -> None:
        began, group.now = group.now, group.now + 1.2
        leader.turn(began)

    slow_turn()
    slow_turn()
    assert leader.raft.is_leader
    slow_turn()
    slow_turn()
    assert not leader.raft.is_leader
