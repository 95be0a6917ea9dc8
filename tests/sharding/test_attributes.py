"""What added and removed shards do with the class, and with the attributes that are not partitioned by key."""

import threading
from contextlib import AbstractContextManager
from typing import Any
from unittest.mock import patch

import pytest

import rayraft
from rayraft import BadCall, BadConfiguration
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import BROADCAST_CALL, encode_call
from rayraft.machine.code.callers import CallerVersions
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.sharding.attributes.commands import MERGE_ATTRIBUTES, SEED_SHARD
from rayraft.machine.sharding.manifest import decode_manifest
from rayraft.machine.sharding.moves.commands import BEGIN_SENDING, DECIDE_MOVE
from rayraft.machine.sharding.shard import THIS_SHARD_ONLY
from rayraft.machine.wire.requests import UNLISTED_RULES
from rayraft.sharding import transfer
from tests.machine.shards import Shards
from tests.machine.support import run

KEYS = [f"customer-{number}" for number in range(12)]


def under_old_rules() -> AbstractContextManager[Any]:
    """Run commands as 3.0 did, which let them change the undeclared attributes of a shard."""
    return patch.object(APPLY_CONTEXT, "rules", UNLISTED_RULES)


class Object(Shards):
    def __init__(self, cls: type, count: int = 1, *args: Any, is_sharded: bool = True) -> None:
        super().__init__(cls, 0)
        self.initial_count, self.machines = count, [ObjectMachine(cls, args) for _ in range(3)]
        for number in range(count * is_sharded):
            self.machines[number].services.shard.assign(number, count)

    def steps(self, count: int, first_slots: int = 1 << 14) -> Any:
        return super().steps(count, first_slots)

    def until(self, count: int, method: str) -> Any:
        """Reshard until just before a command, and return the remaining steps."""
        steps = self.steps(count)
        next(step for step in steps if step.method == method)
        return steps

    def upgrade(self, *classes: type) -> None:
        for packed in map(pack_class, classes):
            for machine in self.machines[: len(self.table.joined)]:
                run(machine, UPGRADE_COMMAND, machine.version, packed)

    def tell(self, shard: int, method: str, *args: Any) -> None:
        self.machines[shard].services.shard.track_ownership()
        run(self.machines[shard], BROADCAST_CALL, THIS_SHARD_ONLY, encode_call(method, args, {}))

    def order_all(self) -> set[Any]:
        return {self.call("order", key) for key in KEYS}

    def values(self, name: str) -> list[Any]:
        return [getattr(machine._object, name) for machine in self.machines[: len(self.table.joined)]]


def shop(*, converts: bool = False, merges: bool = True, splits: bool = True, tax: int = 0) -> Any:
    @rayraft.by_key("bills")
    class Shop:
        def __init__(self, fee: int = 5) -> None:
            self.bills: Any = rayraft.DiskDict()
            self.log: Any = rayraft.DiskDict()
            self.rates: dict[str, int] = {}
            self.fee = fee
            self.orders = 0

        @rayraft.command(key="customer")
        def order(self, customer: str) -> Any:
            self.orders += 1
            self.log[customer] = True
            self.bills[customer] = self.fee + tax + self.rates.get("all", 0)
            return self.bills[customer]

        @rayraft.command(merge=sum)
        def set_fee(self, fee: int) -> int:
            self.fee = fee
            return len(self.bills)

        @rayraft.command(merge=list)
        def set_rate(self, name: str, rate: int) -> None:
            self.rates[name] = rate

        @rayraft.command(merge=list)
        def reset(self) -> None:
            self.orders = 0

        if splits:

            def __rayraft_split__(self) -> dict[str, Any]:
                return {"log": rayraft.DiskDict(), "rates": self.rates, "fee": self.fee, "orders": 0}

        if merges:

            def __rayraft_merge__(self, other: Any) -> None:
                self.orders += other.orders
                self.log.update(other.log)
                if self.fee < 0:
                    raise ValueError("negative fee")

        if converts:

            @classmethod
            def __rayraft_migrate__(cls, old: Any) -> Any:
                new = cls.__new__(cls)
                vars(new).update(vars(old), fee=old.fee * 100)
                return new

    return Shop


def with_new_signature() -> type:
    class Shop(shop()):  # type: ignore[misc]
        def __init__(self, *, cents: int) -> None:
            super().__init__(cents)

    return Shop


@pytest.mark.parametrize("last", [shop, with_new_signature])
def test_new_shard_has_the_effect_of_every_migration_but_no_counts(last: Any) -> None:
    shards = Object(shop(), 1, 7, is_sharded=False)
    shards.upgrade(shop(converts=True), last())
    shards.order_all()
    shards.reshard(2)
    shards.restart()
    assert (shards.values("orders"), [*map(len, shards.values("log"))]) == ([12, 0], [12, 0])
    assert (shards.order_all(), shards.machines[1].version) == ({700}, 2)
    listed = decode_manifest(shards.machines[0].services.shard.manifest).shard_ids
    assert listed == tuple(machine.services.shard.ids[1] for machine in shards.machines[:2])


def test_new_shard_knows_the_edits_of_earlier_upgrades() -> None:
    shards = Object(shop())
    edits = [("models", "Item", {"title": 0}, {"name": 0}, ["title"], [])]
    shards.upgrade(shop(tax=1))
    shards.machines[0].services.caller_versions = CallerVersions(edits)
    shards.reshard(2)
    shards.restart()
    assert shards.machines[1].services.caller_versions.saved() == edits


def test_returning_shard_has_the_current_class_and_no_merged_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "FRAGMENT_BYTES", 200)
    shards = Object(shop(), 2)
    shards.order_all()
    shards.reshard(1)
    shards.upgrade(shop(tax=1))
    shards.reshard(2)
    assert (shards.values("orders"), [*map(len, shards.values("log"))]) == ([12, 0], [12, 0])
    assert shards.order_all() == {6}


def test_new_shard_has_settings_that_change_until_its_first_move() -> None:
    shards = Object(shop())
    shards.tell(0, "set_rate", "all", 10)
    steps = shards.until(2, BEGIN_SENDING)
    shards.tell(0, "set_fee", 8)
    list(steps)
    assert shards.order_all() == {18}


def test_setting_needs_no_merge_hook_unless_shards_disagree() -> None:
    shards = Object(shop(merges=False), 2)
    shards.tell(1, "set_fee", 8)
    with pytest.raises(BadCall, match=r"Shop\.fee"):
        shards.reshard(1)
    shards.tell(0, "set_fee", 8)
    for count in (3, 1):
        shards.reshard(count)
        assert shards.values("fee") == [8] * count


def test_shrink_is_refused_by_name_before_keys_move() -> None:
    shards = Object(shop(merges=False), 2)
    shards.order_all()
    with pytest.raises(BadCall, match=r"(?s)shard 1 would lose its Shop\.log, Shop\.orders.*__rayraft_merge__"):
        shards.reshard(1)
    assert shards.table.version == 0


@pytest.mark.parametrize("splits", [False, True])
def test_shrink_is_refused_if_attributes_change_after_it_began(splits: bool) -> None:
    shards = Object(shop(merges=False, splits=splits), 2)
    steps = shards.until(1, BEGIN_SENDING)
    with under_old_rules():
        run(shards.machines[1], "order", next(key for key in KEYS if shards.owner(key) is None))
    with pytest.raises(BadCall, match=r"(?s)Shop\.orders.*reshard\(2\)"):
        list(steps)
    shards.reshard(2)
    assert shards.values("orders") == [0, 1]


@pytest.mark.parametrize(("fails_from", "counts"), [(BEGIN_SENDING, 2), (MERGE_ATTRIBUTES, 1)])
def test_failing_merge_hook_loses_nothing(fails_from: str, counts: int) -> None:
    shards = Object(shop(), 2)
    shards.order_all()
    steps = shards.until(1, fails_from)
    shards.tell(0, "set_fee", -1)
    with pytest.raises(BadCall, match="negative fee"):
        list(steps)
    assert len(shards.table.joined) == counts
    shards.restart()
    shards.tell(0, "set_fee", 5)
    shards.reshard(1)
    assert shards.values("orders") == [12]


def test_aborted_move_does_not_merge() -> None:
    shards = Object(shop(), 2)
    shards.order_all()
    shards.until(1, DECIDE_MOVE)
    shards.abort()
    shards.reshard(1)
    assert shards.values("orders") == [12]


def test_late_seed_does_not_reset_a_shard() -> None:
    shards = Object(shop())
    shards.tell(0, "set_fee", 8)
    seeds = [step for step in shards.steps(2) if step.method == SEED_SHARD]
    shards.order_all()
    assert [run(shards.machines[1], SEED_SHARD, *seed.args) for seed in seeds] == [False, False]
    assert sum(shards.values("orders")) == 12


def test_shard_that_an_older_version_removed_returns_with_its_counts() -> None:
    shards = Object(shop(), 2)
    shards.reshard(1)
    shards.machines[1].services.shard.vacant_since, shards.machines[1]._object.orders = 0, 3
    shards.reshard(2)
    assert shards.values("orders") == [0, 3]


@pytest.mark.long
@pytest.mark.parametrize(("before", "after"), [(1, 2), (2, 1)])
@pytest.mark.parametrize("final", [1, 2])
def test_interrupted_reshard_resumes_or_rolls_back(before: int, after: int, final: int) -> None:
    def ordered() -> Object:
        shards = Object(shop(), before, is_sharded=before > 1)
        shards.order_all()
        return shards

    for steps in range(len(list(ordered().steps(after)))):
        shards = ordered()
        shards.reshard(after, dies_after=steps + 1)
        shards.restart()
        shards.reshard(final)
        assert (sum(shards.values("orders")), sum(map(len, shards.values("bills")))) == (12, 12)


def budgeted(*, splits: bool = False) -> type:
    @rayraft.by_key("bills")
    class Shop:
        def __init__(self, budget: int) -> None:
            self.bills: dict[str, int] = {}
            self.budget = budget

        @rayraft.command(key="customer")
        def order(self, customer: str) -> None:
            self.budget -= 1

        if splits:

            def __rayraft_split__(self) -> dict[str, int]:
                return {"budget": 40}

    return Shop


def test_argument_that_a_migration_may_have_converted_needs_the_split_hook() -> None:
    shards = Object(budgeted(), 1, 50, is_sharded=False)
    shards.upgrade(budgeted(), budgeted())
    shards.order_all()
    digest = shards.machines[0].digest()
    with pytest.raises(BadCall, match=r"Shop\.budget.*__rayraft_split__"):
        shards.reshard(2)
    assert shards.machines[0].digest() == digest
    shards.upgrade(budgeted(splits=True))
    shards.reshard(2)
    assert shards.values("budget") == [38, 40]


def test_group_whose_class_has_no_partitions_stays_unsharded() -> None:
    class Plain:
        @rayraft.command(key="customer")
        def order(self, customer: str) -> None:
            pass

    shards = Object(Plain, is_sharded=False)
    with pytest.raises(BadConfiguration, match="by_key"):
        shards.reshard(2)
    assert shards.machines[0].services.shard.to_snapshot() == {}


def test_constants_and_transient_attributes_need_no_hook() -> None:
    @rayraft.by_key("bills")
    class Shop:
        def __init__(self) -> None:
            self.bills: dict[str, bytes] = {}
            self.id, self.lock, self.sizes = b"shop", threading.Lock(), [[1]]

        def __getstate__(self) -> Any:
            return {name: value for name, value in vars(self).items() if name != "lock"}

        def __setstate__(self, state: Any) -> None:
            vars(self).update(state, lock=threading.Lock())

        @rayraft.command(key="customer")
        def order(self, customer: str) -> None:
            with self.lock:
                self.bills[customer] = self.id * len(self.sizes[0])

    shards = Object(Shop, 2)
    shards.order_all()
    shards.reshard(3)
    assert shards.values("id") == [b"shop"] * 3
    shards.reshard(1)
    assert len(shards.values("bills")[0]) == 12


def test_new_shard_of_a_converted_store_is_on_disk() -> None:
    shards = Object(rayraft.KeyValue, is_sharded=False)
    shards.upgrade(rayraft.DiskKeyValue)
    for key in KEYS:
        shards.call("put", key, key)
    shards.reshard(2)
    assert {*map(type, shards.values("_data"))} == {rayraft.DiskDict}
    shards.reshard(1)
    assert [shards.call("get", key) for key in KEYS] == KEYS
