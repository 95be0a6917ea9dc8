"""A slow upgrade causes no election and no leadership transfer."""

import threading
from typing import Any

import pytest

from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.user_code import UserCall
from rayraft.raft.types import AnyMessage
from rayraft.replica import Replica, keepalive
from rayraft.replica.queries.standby_thread import Standby
from tests.machine.purses import Purse
from tests.machine.test_upgrade import Wallet
from tests.replica.support import Caller, Group


def started() -> tuple[Group, Replica, Caller]:
    group = Group(Purse)
    leader = group.elect()
    group.rest()
    return group, leader, Caller(group, leader)


def stay_busy(group: Group, busy: Replica, seconds: int) -> None:
    """Let time pass while ``busy`` reads nothing, and send what its standby thread would."""
    group.lose = lambda message: message.dst == busy.raft.id
    for _ in range(10 * seconds):
        group.now += 0.1
        group.send(busy.applying.keepalive._messages())
        for other in group.replicas.values():
            if other is not busy:
                other.turn(group.now)
        group.settle()
    group.lose = lambda message: False


def test_leader_sends_heartbeats_during_an_upgrade_beyond_the_limit_for_other_work(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    group, leader, caller = started()
    monkeypatch.setattr(keepalive, "MAX_ELECTION_TIMEOUTS", 0)
    sent: list[Any] = []
    has_sent = threading.Event()

    def send(messages: list[AnyMessage]) -> None:
        sent.extend(messages)
        has_sent.set()

    group.step()
    leader.applying.keepalive.end_turn(group.now)
    leader.applying.keepalive._standby = Standby(0.001)
    leader.applying.keepalive._send = send
    monkeypatch.setattr(leader.machine.machine.mover, "check_upgrade", lambda: has_sent.wait(60))
    index = leader.raft.log.last + 1
    assert caller.run(leader, UPGRADE_COMMAND, 0, pack_class(Wallet)) == 1
    assert max(heartbeat.commit for heartbeat in sent) == index, "a follower can apply it at the same time"
    assert not leader.applying.keepalive.is_watching_result


def test_slow_upgrades_do_not_make_the_leader_unfit(monkeypatch: pytest.MonkeyPatch) -> None:
    group, leader, caller = started()
    term = leader.raft.term
    monkeypatch.setattr(leader.machine.machine.mover, "check_upgrade", lambda: stay_busy(group, leader, 3))
    for version in range(4):
        assert caller.run(leader, UPGRADE_COMMAND, version, pack_class(Wallet)) == version + 1
    group.rest()
    assert group.elect().raft.term == term


@pytest.mark.parametrize("is_leader", [True, False])
def test_slow_work_between_turns_is_not_taken_for_silence(is_leader: bool) -> None:
    group, leader, _ = started()
    busy = leader if is_leader else group.followers()[0]
    for _ in range(2):
        busy.applying.keepalive.run_between_turns(stay_busy, group, busy, 5)
        busy.turn(group.now)
        assert busy.raft.leader == leader.raft.id


@pytest.mark.parametrize("is_dry_run", [True, False])
def test_turns_that_a_dry_run_slows_down_do_not_count(is_dry_run: bool) -> None:
    group, leader, _ = started()
    dry_run = UserCall()
    if not is_dry_run:
        dry_run.finish()
    with dry_run:
        for _ in range(3):
            turn_start = group.now
            group.now += 0.4
            leader.turn(turn_start)
            group.settle()
    assert leader.counters.handed_over == (0 if is_dry_run else 1)
