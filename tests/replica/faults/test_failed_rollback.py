"""An atomic command that could not be rolled back is refused, and a node whose rollback fails never serves it."""

from typing import Any

import pytest

import rayraft
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling.state import RollbackFailed
from rayraft.machine.timer_calls import FIRE_TIMER_COMMAND
from rayraft.machine.wire.requests import LATEST_RULES, SAFE_ROLLBACK_RULES
from tests.machine.support import run
from tests.replica.fragile import FragileGroup, retry
from tests.replica.support import Caller, result_of


class Receipt:
    def __init__(self) -> None:
        self.text = "paid"

    def __setstate__(self, state: dict[str, Any]) -> None:
        raise OSError("no printer")


class Bank:
    def __init__(self) -> None:
        self.balance, self.receipts = 0, list[Receipt]()

    @rayraft.command
    def deposit(self, amount: int) -> int:
        self.balance += amount
        self.receipts.append(Receipt())
        return self.balance

    @rayraft.command(atomic=True)
    def withdraw(self, amount: int) -> None:
        self.balance -= amount
        if self.balance < 0:
            raise ValueError("overdrawn")

    @rayraft.command
    def withdraw_later(self, amount: int) -> int:
        return rayraft.after(1, self.withdraw, amount)


def funded() -> tuple[FragileGroup, Caller]:
    group = FragileGroup(machine=Bank)
    for replica in group.replicas.values():
        replica.timing.log_time.start()
    group.rest(3)  # the members agree on the rules
    caller = Caller(group, group.elect())
    caller.run(group.elect(), "deposit", 10)
    return group, caller


def test_command_that_no_node_could_roll_back_is_refused() -> None:
    group, caller = funded()
    with pytest.raises(rayraft.BadCall, match=r"did not run.*no printer, in __setstate__"):
        caller.run(group.elect(), "withdraw", 30)
    assert (group.deaths, caller.run(group.elect(), "deposit", 1)) == (0, 11)


def test_node_whose_rollback_fails_once_recovers_by_replay(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_once(self: Receipt, state: dict[str, Any]) -> None:
        monkeypatch.delattr(Receipt, "__setstate__")
        raise MemoryError

    group, caller = funded()
    monkeypatch.setattr(Receipt, "__setstate__", fail_once)
    caller.submit(group.elect(), "withdraw", 30)
    with pytest.raises(ValueError, match="overdrawn"):
        result_of(retry(group, caller, 2))
    group.until(group.all_equal)
    assert (group.deaths, caller.run(group.elect(), "deposit", 1)) == (1, 11)


@pytest.mark.parametrize(("rules", "balance"), [(0, -30), (LATEST_RULES, 0)])
def test_timer_rolls_back_an_atomic_command(rules: int, balance: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", rules)
    monkeypatch.setattr(APPLY_CONTEXT, "time", 0)
    machine = ObjectMachine(Bank)
    run(machine, FIRE_TIMER_COMMAND, run(machine, "withdraw_later", 30))
    assert (run(machine, "deposit", 0), len(machine.services.timers.pending_calls)) == (balance, 0)


def test_timer_in_an_older_log_whose_rollback_fails_stops_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", SAFE_ROLLBACK_RULES - 1)
    monkeypatch.setattr(APPLY_CONTEXT, "time", 0)
    machine = ObjectMachine(Bank)
    run(machine, "deposit", 10)
    with pytest.raises(RollbackFailed, match="no printer"):
        run(machine, FIRE_TIMER_COMMAND, run(machine, "withdraw_later", 30))


@pytest.mark.long
def test_check_determinism_names_the_cause() -> None:
    with pytest.raises(rayraft.ClassNotLoadable, match="no printer"):
        rayraft.check_determinism(Bank, [("deposit", [10]), ("withdraw", [30])])


def test_log_of_an_earlier_release_replays_without_the_rollback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", 0)
    machine = ObjectMachine(Bank)
    run(machine, "deposit", 10)
    with pytest.raises(OSError, match="no printer"):
        run(machine, "withdraw", 30)
    assert run(machine, "deposit", 0) == -20
