"""The time in the log, by which sessions end."""

from typing import Any

import pytest

import rayraft
from rayraft.machine.sessions import SessionTable
from rayraft.replica import Replica
from rayraft.replica.due_timers import LOG_TIME_CHECKPOINT_SECONDS
from tests.replica.support import Caller, Group

DAY = 86_400.0


class Lodgings:
    """Who comes may stay for a time."""

    def __init__(self) -> None:
        self.guests: set[str] = set()

    @rayraft.command
    def come(self, name: str, seconds: float) -> None:
        self.guests.add(name)
        rayraft.after(seconds, self.go, name)

    def go(self, name: str) -> None:
        self.guests.remove(name)


def guests(replica: Replica) -> set[str]:
    machine: Any = replica.machine.machine
    found: set[str] = machine._object.guests
    return found


def log_time(leader: Replica) -> float:
    """Return the log's time in seconds, as a command would have it now."""
    return leader.timing.log_time.read(leader.clock()) / 1000


def test_replicated_clock_starts_at_wall_time_and_advances_with_the_leaders_clock() -> None:
    group = Group(Lodgings)
    leader = group.elect()
    begin = log_time(leader)
    assert abs(begin - 1e9) < 60
    group.rest(20.0)
    assert log_time(leader) - begin == pytest.approx(20.0, abs=0.1)


def test_ttl_expires_on_time_across_leader_changes() -> None:
    """Whether the next leader was there all the time, or was started since."""
    group = Group(Lodgings)
    caller = Caller(group, group.elect())
    begin = group.now
    caller.run(group.elect(), "come", "ann", 100.0)
    for _ in range(4):
        group.rest(18.0)
        old = group.elect().raft.id
        group.kill(old)
        group.elect()
        group.start(old)
    leader = group.elect()
    group.until(lambda: not guests(leader), 60)
    assert 100 <= group.now - begin <= 101


def test_replicated_clock_resumes_from_its_last_logged_value_after_all_nodes_restart() -> None:
    """What is to end has the time written every `KEPT_SECONDS`, so no more than that is lost."""
    group = Group(Lodgings)
    caller = Caller(group, group.elect())
    begin = group.now
    caller.run(group.elect(), "come", "ann", 100.0)
    group.rest(55.0)
    for node in list(group.replicas):
        group.kill(node)
    group.now += 1_000  # nobody counts this
    for node in group.logs:
        group.start(node)
    leader = group.elect()
    group.until(lambda: not guests(leader), 200)
    assert 100 <= group.now - begin - 1_000 <= 100 + LOG_TIME_CHECKPOINT_SECONDS + 4


@pytest.mark.parametrize("wrong_by", [DAY, -DAY])
def test_leader_with_a_wall_clock_off_by_a_day_expires_no_session(wrong_by: float) -> None:
    group = Group()
    leader = group.elect()
    caller = Caller(group, leader)
    caller.run(leader, "put", "a", 1)
    begin, begun = leader.machine.sessions.time, group.now

    for node in group.time_of_day:
        if node != leader.raft.id:
            group.time_of_day[node] += wrong_by
    group.isolate_leader()
    successor = group.elect()
    assert caller.run(successor, "increment", "a") == 2
    group.rest(20.0)
    assert caller.run(successor, "increment", "a") == 3
    assert successor.machine.sessions.time - begin == pytest.approx((group.now - begun) * 1000, abs=200)


def test_log_time_never_moves_backwards() -> None:
    """Leaders of versions before commit 0a54061 wrote their time of day."""
    table = SessionTable()
    table.advance_time(10_000)
    table.advance_time(5_000)
    assert table.time == 10_000
