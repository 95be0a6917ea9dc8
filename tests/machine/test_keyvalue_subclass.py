"""The attributes that a subclass adds to `KeyValue` are part of its state."""

import ctypes
import threading
from typing import Any

import pytest

import rayraft
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.checks.query_check import QueryWrites
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.sharding.moves.commands import DECIDE_MOVE
from rayraft.machine.sharding.routes import slot_for_key
from rayraft.machine.wire.requests import WHOLE_STATE_RULES
from rayraft.sharding import resharding
from rayraft.testing import Sandbox
from tests.machine.support import ask, restored, run, saved
from tests.sharding.test_attributes import KEYS, Object

pytestmark = pytest.mark.usefixtures("latest_rules")


class Audited(rayraft.KeyValue):
    def __init__(self) -> None:
        super().__init__()
        self.writes, self.log = 0, list[str]()

    @rayraft.command(key="key")
    def order(self, key: str) -> None:
        self.put(key, 1)
        self.writes += 1
        self.log.append(key)

    @rayraft.command(key="key", atomic=True)
    def fail(self, key: str) -> None:
        self.order(key)
        raise ZeroDivisionError

    @rayraft.query(merge=list)
    def audit(self) -> tuple[int, list[str]]:
        return self.writes, self.log

    def __rayraft_split__(self) -> dict[str, Any]:
        return {"writes": 0, "log": []}

    def __rayraft_merge__(self, other: Audited) -> None:
        self.writes += other.writes
        self.log += other.log


class AuditedOnDisk(Audited, rayraft.DiskKeyValue):
    pass


class Migrated(Audited):
    @classmethod
    def __rayraft_migrate__(cls, old: Any) -> Migrated:
        new = cls()
        vars(new).update(vars(old))
        return new


def used(cls: type = Audited) -> ObjectMachine:
    machine = ObjectMachine(cls)
    run(machine, "order", "a")
    return machine


@pytest.mark.parametrize(("old", "new"), [(Audited, Migrated), (Audited, AuditedOnDisk), (AuditedOnDisk,) * 2])
def test_attributes_survive_a_rollback_an_upgrade_and_a_snapshot(old: type, new: type) -> None:
    machine = used(old)
    with pytest.raises(ZeroDivisionError):
        run(machine, "fail", "b")
    run(machine, UPGRADE_COMMAND, 0, pack_class(new))
    machine = restored(old, saved(machine))
    assert (ask(machine, "audit"), ask(machine, "scan")) == ((1, ["a"]), [("a", 1)])


@pytest.mark.parametrize("cls", [Audited, AuditedOnDisk])
def test_attributes_survive_a_reshard(cls: type) -> None:
    shards = Object(cls)
    shards.upgrade(cls)
    for count in (3, 1):
        shards.order_all()
        shards.reshard(count)
    assert (shards.values("writes"), len(shards.values("log")[0])) == ([24], 24)


@pytest.mark.parametrize("store", [rayraft.KeyValue, rayraft.DiskKeyValue])
def test_own_timers_block_a_reshard_but_ttls_do_not(store: type, monkeypatch: pytest.MonkeyPatch) -> None:
    class Reminders(store):
        @rayraft.command(key="key")
        def order(self, key: str) -> None:
            rayraft.after(100, self.put, key, "due")

    monkeypatch.setattr(APPLY_CONTEXT, "time", 5000)
    shards = Object(Reminders)
    run(shards.machines[0], "put", "a", 1, ttl=100)
    shards.reshard(3)
    shards.order_all()
    with pytest.raises(rayraft.BadCall, match=r"rayraft\.after"):
        shards.reshard(1)
    monkeypatch.setattr(resharding, "_timer_obstacle", lambda *args: "")  # earlier releases go straight to the move
    with pytest.raises(rayraft.BadCall, match=r"rayraft\.after"):
        shards.reshard(1)
    assert shards.call("get", "a") == 1
    monkeypatch.setattr(APPLY_CONTEXT, "rules", 0)  # the moves in an earlier release's log still succeed
    shards.reshard(1)
    assert len(shards.table.joined) == 1


def test_own_timer_that_starts_during_a_move_aborts_it(monkeypatch: pytest.MonkeyPatch) -> None:
    class Reminders(rayraft.KeyValue):
        @rayraft.command(key="key")
        def order(self, key: str) -> None:
            rayraft.after(100, self.put, key, "due")

    monkeypatch.setattr(APPLY_CONTEXT, "time", 5000)
    shards = Object(Reminders)
    steps = shards.until(2, DECIDE_MOVE)
    owns = shards.machines[0].services.shard.owns
    shards.call("order", next(key for key in KEYS if owns(slot_for_key(key))))
    with pytest.raises(rayraft.BadCall, match=r"rayraft\.after"):
        list(steps)


class Rebuilt(Audited):
    def __setstate__(self, state: Any) -> None:
        super().__setstate__(state)
        self.log = ["rebuilt"]


def test_setstate_replaces_only_the_attributes_that_it_sets() -> None:
    run(machine := used(), UPGRADE_COMMAND, 0, pack_class(Rebuilt))
    assert ask(machine, "audit") == ask(restored(Audited, saved(machine)), "audit") == (1, ["rebuilt"])


def test_constructor_attributes_reach_the_replicas() -> None:
    with Sandbox() as sandbox:
        store = sandbox.start(Audited)
        store.order("a")
        assert store.audit() == (1, ["a"])


def test_attribute_with_a_lock_survives_a_rollback_an_upgrade_and_a_snapshot() -> None:
    machine = used()
    machine._object.stats = {"lock": threading.Lock(), "hits": 1}
    with pytest.raises(ZeroDivisionError):
        run(machine, "fail", "b")
    run(machine, UPGRADE_COMMAND, 0, pack_class(Migrated))
    stats = restored(Audited, saved(machine))._object.stats
    assert (stats["hits"], stats["lock"].locked()) == (1, False)


def test_log_of_the_last_release_replays_without_an_attribute_that_holds_a_lock(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", WHOLE_STATE_RULES - 1)
    machine = used()
    machine._object.stats = {"lock": threading.Lock()}
    with pytest.raises(ZeroDivisionError):
        run(machine, "fail", "b")
    assert (hasattr(machine._object, "stats"), ask(machine, "audit")) == (False, (1, ["a"]))


@pytest.mark.parametrize("store", [rayraft.KeyValue, rayraft.DiskKeyValue])
@pytest.mark.parametrize("method", ["count", "count_nested"])
def test_query_that_writes_an_attribute_is_noticed(store: Any, method: str) -> None:
    class Counting(store):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.reads, self.stats = 0, {"reads": 0}
            self.callback = self.count

        @rayraft.query
        def count(self) -> None:
            self.reads += 1

        @rayraft.query
        def count_nested(self) -> None:
            self.stats["reads"] += 1

    machine = ObjectMachine(Counting)
    run(machine, "put", "a", 1)
    assert ask(machine, "scan") == [("a", 1)]
    with pytest.raises(QueryWrites):
        ask(machine, method)


class Explicit(Audited):
    def __getstate__(self) -> Any:
        return super().__getstate__(), self.writes, self.log

    def __setstate__(self, state: Any) -> None:
        keys, self.writes, self.log = state
        super().__setstate__(keys)


def test_unpicklable_attribute_fails_the_snapshot_until_an_upgrade_omits_it() -> None:
    machine = used()
    machine._object.pointer = ctypes.pointer(ctypes.c_int())
    with pytest.raises(TypeError, match=r"the attribute 'pointer' of Audited cannot be pickled.*__getstate__"):
        saved(machine)
    with pytest.raises(rayraft.UpgradeFailed, match="cannot be serialized"):
        run(machine, UPGRADE_COMMAND, 0, pack_class(Rebuilt))
    run(machine, UPGRADE_COMMAND, 0, pack_class(Explicit))
    machine = restored(Audited, saved(machine))
    assert (ask(machine, "audit"), ask(machine, "scan")) == ((1, ["a"]), [("a", 1)])


def test_log_of_an_earlier_release_replays_without_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", 0)
    with pytest.raises(ZeroDivisionError):
        run(machine := used(), "fail", "b")
    assert not hasattr(machine._object, "writes")
