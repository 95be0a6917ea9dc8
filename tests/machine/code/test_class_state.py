"""Snapshots, upgrades and rollbacks cover state in attributes of the class."""

import io
from collections import defaultdict
from typing import Any

import pytest

from rayraft.errors import StateDiverged
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.api.decorators import command, query
from rayraft.machine.checks.determinism import check_determinism
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.wire.requests import GLOBAL_RULES
from tests.machine.support import ask, run, saved


def ledger() -> Any:
    """Return a new class, as each process has its own."""

    class Accounts:
        balance: dict[str, int] = defaultdict(int)  # noqa: RUF012

    class Ledger(Accounts):
        RATES = {"eur": 1, "usd": 2}  # noqa: RUF012
        squares: dict[int, int] = {}  # noqa: RUF012
        names: list[str] = []  # noqa: RUF012
        count = 0

        def __init__(self) -> None:
            self.names = []

        @command
        def deposit(self, who: str, amount: int, unit: str = "eur") -> int:
            self.balance[who] += amount * self.RATES[unit]
            self.names.append(who)
            type(self).count += 1
            return self.balance[who]

        @command(atomic=True)
        def withdraw(self, who: str, amount: int) -> None:
            if self.deposit(who, -amount) < 0:
                raise ValueError("overdrawn")

        @command
        def square(self, number: int) -> int:
            if number not in self.squares:
                self.squares[number] = number * number
            return self.squares[number]

        @query
        def balance_of(self, who: str) -> tuple[int, int]:
            return self.balance.get(who, 0), self.count

    return Ledger


def test_snapshot_restores_mutated_class_attributes() -> None:
    machine = ObjectMachine(ledger())
    assert [run(machine, "deposit", "ann", 100) for _ in range(3)] == [100, 200, 300]
    data = saved(machine)
    other = ObjectMachine(ledger())
    other.restore(io.BytesIO(data))
    assert ask(other, "balance_of", "ann") == (300, 3)
    assert run(other, "deposit", "ann", 100, "usd") == 500
    other.restore(io.BytesIO(data))  # in the same process, without traces of the later call
    assert ask(other, "balance_of", "ann") == (300, 3)


def test_snapshot_omits_unchanged_class_attributes() -> None:
    cls = ledger()
    machine = ObjectMachine(cls)
    empty = saved(machine)
    run(machine, "deposit", "ann", 1)
    machine.restore(io.BytesIO(empty))
    assert ask(machine, "balance_of", "ann") == (0, 0)
    assert b"RATES" not in empty
    assert b"class_state" not in empty


def test_upgrade_keeps_mutated_class_attributes_and_uses_the_new_constants() -> None:
    machine, new = ObjectMachine(ledger()), ledger()
    run(machine, "deposit", "ann", 100)
    new.RATES = {"eur": 10}
    run(machine, UPGRADE_COMMAND, 0, pack_class(new))
    assert ask(machine, "balance_of", "ann") == (100, 1)
    assert run(machine, "deposit", "ann", 1) == 110


@pytest.mark.parametrize(("rules", "expected"), [(GLOBAL_RULES, (100, 1)), (GLOBAL_RULES - 1, (-50, 2))])
def test_atomic_command_rolls_back_class_attributes(
    rules: int, expected: tuple[int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", rules)
    cls = ledger()
    machine, rates = ObjectMachine(cls), cls.RATES
    run(machine, "deposit", "ann", 100)
    with pytest.raises(ValueError, match="overdrawn"):
        run(machine, "withdraw", "ann", 150)
    assert ask(machine, "balance_of", "ann") == expected
    assert cls.RATES is rates


@pytest.mark.long
def test_determinism_check_flags_class_state_but_not_caches_or_constants() -> None:
    cls = ledger()
    check_determinism(cls, [("square", (3,)), ("square", (3,))])
    with pytest.raises(StateDiverged, match=r"class attribute \(count, balance\)"):
        check_determinism(cls, [("deposit", ("ann", 1)), ("deposit", ("ann", 1))])
    assert (dict(cls.balance), cls.squares, cls.count) == ({}, {}, 0), "the caller's class is as it was"
