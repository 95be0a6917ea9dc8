"""In an entry of 3.0, a shard refuses a write for another shard in per-key data that `by_key` omits."""

from collections import Counter, defaultdict
from functools import partial
from typing import Any

import pytest

import rayraft
from rayraft.errors import BadCall
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.sharding.routes import initial_shard_for_key
from rayraft.machine.timer_calls import FIRE_TIMER_COMMAND
from rayraft.machine.wire.requests import ISOLATION_RULES, UNLISTED_RULES
from tests.machine.sharding.test_isolation import ANN, FAR, NEAR, run_or_revert
from tests.machine.shards import Shards
from tests.machine.support import run

MAPPINGS = [dict, partial(defaultdict, int), Counter, rayraft.DiskDict]
OWN_NUMBER, FAR_NUMBER = (next(n for n in range(20) if initial_shard_for_key(n, 2) == shard) for shard in (0, 1))


@pytest.fixture(autouse=True)
def _old_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", UNLISTED_RULES)


class Bank:
    def __init__(self) -> None:
        self.balances: Any = {}
        self.totals: Counter[Any] = Counter()

    @rayraft.command(key="account")
    def deposit(self, account: Any, amount: int, *categories: Any) -> None:
        self.balances[account] = self.balances.get(account, 0) + amount
        self.totals.update(categories)

    @rayraft.command(key="source")
    def transfer(self, source: Any, target: Any) -> None:
        self.balances[source] -= 10
        self.deposit(target, 10)

    @rayraft.command(key="source")
    def transfer_to_existing(self, source: Any, target: Any) -> None:
        self.balances[source] -= 10
        self.balances[target] += 10

    @rayraft.command(key="source")
    def give(self, source: Any, target: Any) -> None:
        self.deposit(target, 10)

    @rayraft.command(key="source")
    def give_later(self, source: Any, target: Any) -> int:
        return rayraft.after(1, self.give, source, target)


def shard_of(cls: type = Bank, make: Any = dict, account: Any = ANN) -> ObjectMachine:
    machine = Shards(cls, 2).machines[0]
    with machine.rows.writable():
        machine.instance.obj.balances = make()
    run(machine, "deposit", account, 100)
    return machine


def assert_refused(machine: ObjectMachine, *call: Any) -> None:
    before = machine.digest()
    with pytest.raises(BadCall, match=r'wrote balances.*by_key\("balances"\).*__rayraft_split__'):
        run_or_revert(machine, *call)
    assert machine.digest() == before


@pytest.mark.parametrize("make", MAPPINGS)
@pytest.mark.parametrize("method", ["transfer", "transfer_to_existing"])
@pytest.mark.parametrize(("source", "target"), [(ANN, FAR), (OWN_NUMBER, FAR_NUMBER)])
def test_transfer_to_another_shard_is_refused(make: Any, method: str, source: Any, target: Any) -> None:
    assert_refused(shard_of(make=make, account=source), method, source, target)


@pytest.mark.parametrize("make", MAPPINGS)
def test_transfer_within_the_shard_is_accepted(make: Any) -> None:
    machine = shard_of(make=make)
    run(machine, "transfer", ANN, NEAR)
    assert dict(machine.instance.obj.balances) == {ANN: 90, NEAR: 10}


def test_shard_remembers_per_key_data_for_commands_and_timers_that_do_not_use_their_key(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "time", 5_000)
    machine = shard_of()
    for _ in range(2):  # the first refusal loads a snapshot
        assert_refused(machine, "give", NEAR, FAR)
    run_or_revert(machine, FIRE_TIMER_COMMAND, run(machine, "give_later", NEAR, FAR))
    assert machine.instance.obj.balances == {ANN: 100}


def test_change_in_place_to_a_copy_of_an_initial_row_is_refused() -> None:
    class Accounts:
        def __init__(self) -> None:
            self.balances = {ANN: [100], FAR: [0]}

        @rayraft.command(key="source")
        def transfer(self, source: str, target: str) -> None:
            self.balances[source].append(-10)
            self.balances[target].append(10)

    assert_refused(Shards(Accounts, 2).machines[0], "transfer", ANN, FAR)


@pytest.mark.parametrize(("account", "other"), [(ANN, FAR), (OWN_NUMBER, FAR_NUMBER)])
def test_part_of_a_total_may_have_any_key_even_one_that_equals_a_routing_key(account: Any, other: Any) -> None:
    machine = shard_of(account=account)
    run(machine, "deposit", account, 1, account)
    run(machine, "deposit", account, 1, other)
    assert machine.instance.obj.totals == {account: 1, other: 1}


def test_the_remedies_work() -> None:
    @rayraft.by_key("balances")
    class Listed(Bank):
        pass

    class WithHook(Bank):
        def __rayraft_split__(self) -> dict[str, Any]:
            return {"balances": {}}

    for cls, target in (Listed, f"{{{ANN}}}/savings"), (WithHook, FAR):
        machine = shard_of()
        run(machine, UPGRADE_COMMAND, 0, pack_class(cls))
        run(machine, "transfer", ANN, target)
        assert machine.instance.obj.balances == {ANN: 90, target: 10}


def test_old_entry_and_single_shard_keep_the_write(monkeypatch: pytest.MonkeyPatch) -> None:
    def assert_accepted(machine: ObjectMachine) -> None:
        run(machine, "deposit", ANN, 100)
        run(machine, "transfer", ANN, FAR)
        assert machine.instance.obj.balances == {ANN: 90, FAR: 10}

    assert_accepted(Shards(Bank).machines[0])
    monkeypatch.setattr(APPLY_CONTEXT, "rules", ISOLATION_RULES)
    assert_accepted(Shards(Bank, 2).machines[0])
