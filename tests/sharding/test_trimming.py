"""A shard keeps only its own share of the rows that a constructor or a migration creates."""

from collections import Counter
from typing import Any

import pytest

import rayraft
from rayraft.errors import BadCall
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.calls import BROADCAST_CALL, encode_call
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.sharding.attributes import trimming
from rayraft.machine.sharding.attributes.trimming import DROP_COPIES, FIND_COPIES
from rayraft.machine.sharding.routes import initial_shard_for_key
from rayraft.machine.sharding.shard import THIS_SHARD_ONLY
from rayraft.machine.wire.requests import LATEST_RULES, TRIMMING_RULES
from rayraft.sharding.trimming import trim_shards
from tests.machine.shards import Shards
from tests.machine.support import ask, restored, run, saved
from tests.sharding.test_startup import Store

ITEMS = [f"item {number}" for number in range(12)]
NEAR, FAR = (next(item for item in ITEMS if initial_shard_for_key(item, 2) == number) for number in range(2))


class Base:
    def __init__(self) -> None:
        self.stock: Any = {item: [10] for item in ITEMS}

    @rayraft.command(key="item")
    def sell(self, item: str) -> None:
        del self.stock[item]

    @rayraft.query(key="item")
    def left(self, item: str) -> int:
        return self.stock[item][0]

    @rayraft.query(merge=sum)
    def total(self) -> int:
        return sum(row[0] for row in self.stock.values())

    @rayraft.command(merge=list)
    def restock(self, wanted: str) -> None:
        for item in [*self.stock]:
            if item == wanted:
                self.stock[item][0] += 1


@rayraft.by_key("stock")
class Shop(Base):
    pass


class DiskShop(Shop):
    def __init__(self) -> None:
        self.stock = rayraft.DiskDict({item: [10] for item in ITEMS})


class HookShop(Base):
    def __rayraft_split__(self) -> dict[str, Any]:
        return {"stock": {}}

    def __rayraft_merge__(self, other: HookShop) -> None:
        self.stock.update(other.stock)


class Started(Store):
    def __init__(self, cls: type) -> None:
        super().__init__()
        self.cls = cls


def total(shards: Shards) -> int:
    return sum(
        ask(machine, BROADCAST_CALL, THIS_SHARD_ONLY, encode_call("total", (), {})) for machine in shards.machines
    )


def trim(shards: Shards) -> None:
    list(shards._drive(trim_shards(range(len(shards.machines)))))


def stored_untrimmed(cls: type) -> Started:
    store = Started(cls)
    APPLY_CONTEXT.rules = TRIMMING_RULES - 1
    store.start(2)
    APPLY_CONTEXT.rules = LATEST_RULES
    assert total(store) == 240
    return store


for_each_shop = pytest.mark.parametrize("cls", [Shop, DiskShop, HookShop])


@for_each_shop
def test_new_object_has_each_initial_row_once(cls: type) -> None:
    store = Started(cls).start(3)
    assert total(store) == 120
    assert [store.call("left", item) for item in ITEMS] == [10] * len(ITEMS)


def test_parts_of_a_new_object_add_up_and_settings_are_copied() -> None:
    class Till(Shop):
        def __init__(self) -> None:
            super().__init__()
            self.fee, self.cash, self.log, self.coins = 2, 100, ["opened"], Counter({0.5: 3, FAR: 4})

        def __rayraft_split__(self) -> dict[str, Any]:
            return {"fee": self.fee, "cash": 0, "log": [], "coins": Counter()}

    tills = [machine.instance.obj for machine in Started(Till).start(2).start().machines]
    found = [(till.fee, till.cash, till.log, till.coins) for till in tills]
    assert found == [(2, 100, ["opened"], {0.5: 3}), (2, 0, [], {FAR: 4})]


def test_index_is_rebuilt_without_the_dropped_rows() -> None:
    class Indexed(Shop):
        def __init__(self) -> None:
            super().__init__()
            self.names = sorted(self.stock)

        def __getstate__(self) -> Any:
            return {"stock": self.stock}

        def __setstate__(self, state: Any) -> None:
            self.stock, self.names = state["stock"], sorted(state["stock"])

    shops = [machine.instance.obj for machine in Started(Indexed).start(2).machines]
    assert sorted(shops[0].names + shops[1].names) == sorted(ITEMS)


@pytest.mark.parametrize("cls", [Shop, DiskShop])
def test_added_shard_has_no_initial_rows(cls: type) -> None:
    shards = Shards(cls)
    shards.call("sell", FAR)
    for count in (3, 1, 2):
        shards.reshard(count)
        assert total(shards) == 110


@for_each_shop
@pytest.mark.parametrize("listed_rows", [2, 100])
def test_start_drops_only_the_unchanged_copies_of_a_stored_object(
    cls: type, listed_rows: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trimming, "MAX_INITIAL_ROWS", listed_rows)
    store = stored_untrimmed(cls)
    run(store.machines[0], "restock", FAR)
    store.start()
    assert total(store) == 120 + 11
    assert store.machines[0].instance.obj.stock[FAR] == [11]


def test_restore_drops_the_copy_of_a_row_that_its_owner_has_deleted() -> None:
    store = stored_untrimmed(Shop)
    store.call("sell", FAR)
    assert total(Started(Shop).start(backup=store.backup())) == 110


def test_copy_that_changes_after_it_was_found_is_kept() -> None:
    first = stored_untrimmed(Shop).machines[0]
    version, copies = ask(first, FIND_COPIES, False)
    run(first, "restock", FAR)
    run(first, DROP_COPIES, version, [(row, digest) for row, digest, _ in copies])
    foreign = {item: row for item, row in first.instance.obj.stock.items() if initial_shard_for_key(item, 2)}
    assert foreign == {FAR: [11]}


def test_reshard_trims_a_stored_object_and_refuses_a_changed_copy() -> None:
    store = stored_untrimmed(Shop)
    store.reshard(3)
    assert total(store) == 120
    store = stored_untrimmed(Shop)
    run(store.machines[0], "restock", FAR)
    with pytest.raises(BadCall, match="does not own its key"):
        store.reshard(3)


def test_shard_is_trimmed_only_once() -> None:
    machine = restored(Shop, saved(Started(Shop).start(2).machines[0]))
    assert ask(machine, FIND_COPIES, False) is None


def upgraded(cls: type) -> list[ObjectMachine]:
    store = Started(Shop).start(2)
    for machine in store.machines:
        run(machine, UPGRADE_COMMAND, 0, pack_class(cls))
    trim(store)
    return store.machines


def test_rows_that_a_migration_adds_exist_once() -> None:
    class Extended(Shop):
        @classmethod
        def __rayraft_migrate__(cls, old: Shop) -> Extended:
            new = cls()
            new.stock = old.stock | {f"new {item}": [1] for item in ITEMS}
            return new

    assert sum(ask(machine, "total") for machine in upgraded(Extended)) == 120 + 12


def test_row_that_a_migration_gives_a_foreign_key_is_kept() -> None:
    class Renamed(Shop):
        @classmethod
        def __rayraft_migrate__(cls, old: Shop) -> Renamed:
            new = cls()
            new.stock = {f"{item} old": row for item, row in old.stock.items()}
            return new

    machines = upgraded(Renamed)
    assert any(initial_shard_for_key(item, 2) for item in machines[0].instance.obj.stock)
    assert sum(ask(machine, "total") for machine in machines) == 120
