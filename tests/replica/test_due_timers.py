"""Calls that are made later (`rayraft.after`), on a group of three."""

from typing import Any

import pytest

import rayraft
from rayraft.errors import BadCall
from rayraft.replica import Replica
from rayraft.replica.due_timers import ScheduledCallProposer
from tests.replica.support import Caller, Group, ask, result_of


class Stock:
    """Things are reserved for a time."""

    def __init__(self) -> None:
        self.reserved: dict[str, int] = {}
        self.ended: list[tuple[str, float]] = []

    @rayraft.command
    def reserve(self, name: str, seconds: float) -> tuple[int, float]:
        number = self.reserved[name] = rayraft.after(seconds, self.end, name, reason="time")
        return number, rayraft.now()

    @rayraft.command
    def reserve_with(self, key: Any, seconds: float) -> None:
        rayraft.after(seconds, self.end, Key(), reason="time")

    @rayraft.command
    def keep(self, name: str) -> bool:
        return rayraft.cancel(self.reserved[name])

    @rayraft.command(atomic=True)
    def reserve_nothing(self, name: str) -> None:
        rayraft.after(1, self.end, name)
        raise ValueError(name)

    @rayraft.query
    def order_in_a_query(self) -> None:
        rayraft.after(1, self.end, "a")

    def end(self, name: str, reason: str) -> None:
        del self.reserved[name]
        self.ended.append((name, rayraft.now()))
        if name == "broken":
            raise RuntimeError(reason)


def ended(replica: Replica) -> list[tuple[str, float]]:
    machine: Any = replica.machine.machine
    found: list[tuple[str, float]] = machine._object.ended
    return found


def names(replica: Replica) -> list[str]:
    return [name for name, _ in ended(replica)]


def test_scheduled_calls_run_in_deadline_order_on_every_node() -> None:
    group = Group(Stock)
    leader = group.elect()
    caller = Caller(group, leader)
    begins = {name: caller.run(leader, "reserve", name, seconds)[1] for name, seconds in (("a", 3), ("b", 1), ("c", 2))}
    group.until(lambda: all(names(replica) == ["b", "c", "a"] for replica in group.replicas.values()))
    for (name, at), seconds in zip(ended(leader), (1, 2, 3), strict=True):
        assert seconds <= at - begins[name] < seconds + 0.2
    assert group.all_equal()


def test_scheduled_call_survives_a_leader_change_and_never_runs_early() -> None:
    group = Group(Stock)
    leader = group.elect()
    begin = group.now
    Caller(group, leader).run(leader, "reserve", "a", 5)
    group.rest(2.0)
    group.isolate_leader()
    successor = group.elect()
    group.until(lambda: names(successor) == ["a"])
    assert group.now - begin >= 5
    group.cut = set()
    group.until(lambda: names(leader) == ["a"])
    group.until(group.all_equal)


def test_scheduled_call_runs_in_an_idle_group_despite_leader_changes() -> None:
    """The time is logged now and then, or each new leader would begin from the last command."""
    group = Group(Stock)
    leader = group.elect()
    Caller(group, leader).run(leader, "reserve", "a", 60)
    for _ in range(6):
        group.rest(15.0)
        group.isolate_leader()
        leader = group.elect()
        group.cut = set()
        group.rest(1.0)
    assert names(leader) == ["a"]


def test_scheduled_call_survives_a_snapshot_and_a_full_restart() -> None:
    group = Group(Stock, snapshot_entries=5, snapshot_trailing=1)
    leader = group.elect()
    caller = Caller(group, leader)
    caller.run(leader, "reserve", "a", 5)
    for number in range(10):
        caller.run(leader, "reserve", f"other {number}", 1_000)
    group.until(lambda: all(replica.status().snapshot for replica in group.replicas.values()))
    for node in list(group.replicas):
        group.kill(node)
    for node in group.logs:
        group.start(node)
    leader = group.elect()
    assert names(leader) == []
    group.until(lambda: all(names(replica) == ["a"] for replica in group.replicas.values()))
    assert group.all_equal()
    leader.machine.services.check()  # type: ignore[union-attr]


def test_cancelled_or_rolled_back_scheduled_call_does_not_run(caplog: pytest.LogCaptureFixture) -> None:
    group = Group(Stock)
    leader = group.elect()
    caller = Caller(group, leader)
    caller.run(leader, "reserve", "a", 1)
    assert caller.run(leader, "keep", "a") is True
    assert caller.run(leader, "keep", "a") is False
    with pytest.raises(ValueError, match="b"):
        caller.run(leader, "reserve_nothing", "b")
    caller.run(leader, "reserve", "broken", 1)
    caller.run(leader, "reserve", "c", 2)
    group.until(lambda: names(leader) == ["broken", "c"])
    assert "the call of Stock.end scheduled by rayraft.after raised RuntimeError: time" in caplog.text


class Key:
    """Takes a module to be opened, which a machine may lack."""

    missing = False

    def __reduce__(self) -> Any:
        return _find_key, ()


def _find_key() -> str:
    if Key.missing:
        raise ModuleNotFoundError("No module named 'keys'")
    return "a"


def test_scheduled_call_that_the_leader_cannot_unpickle_runs_on_no_node(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    group = Group(Stock)
    leader = group.elect()
    caller = Caller(group, leader)
    caller.run(leader, "reserve_with", Key(), 1)
    caller.run(leader, "reserve", "b", 2)
    propose = ScheduledCallProposer.propose

    def without_the_module(self: ScheduledCallProposer) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(Key, "missing", True)
            propose(self)

    monkeypatch.setattr(ScheduledCallProposer, "propose", without_the_module)
    group.until(lambda: all(names(replica) == ["b"] for replica in group.replicas.values()))
    assert group.all_equal()
    assert "an argument cannot be unpickled on the nodes (ModuleNotFoundError: No module named 'keys')" in caplog.text


def test_scheduling_a_call_from_a_query_raises_bad_call() -> None:
    group = Group(Stock)
    leader = group.elect()
    answers = ask(leader, "order_in_a_query")
    group.until(lambda: answers)
    with pytest.raises(BadCall, match="from a command, not from a query"):
        result_of(answers)


def test_thousands_of_calls_due_at_once_all_run_in_order() -> None:
    group = Group(Stock)
    leader = group.elect()
    caller = Caller(group, leader)
    for number in range(2_500):
        caller.submit(leader, "reserve", str(number), 1)
    group.until(lambda: len(names(leader)) == 2_500)
    assert names(leader) == [str(number) for number in range(2_500)]


def test_deposed_leader_does_not_busy_loop_on_an_overdue_scheduled_call() -> None:
    """Otherwise its deadline lies in the past for ever, and its thread takes turn after turn."""
    group = Group(Stock)
    leader = group.elect()
    Caller(group, leader).run(leader, "reserve", "a", 3)
    group.isolate_leader()
    group.elect()
    group.cut = set()
    group.rest(4.0)
    assert not leader.raft.is_leader
    assert leader.next_deadline > group.now
