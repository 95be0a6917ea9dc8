"""A `KeyValue` subclass gains its own ``__getstate__``, to leave out an attribute that earlier releases dropped."""

import sqlite3
from types import SimpleNamespace
from typing import Any

import cloudpickle
import pytest

import rayraft
from rayraft.client.upgrading import add_new_attributes
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.code.classes import load_class, pack_class
from rayraft.machine.code.migration import new_attributes
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.wire.requests import WHOLE_STATE_RULES
from rayraft.ray.startup.stored_code import describe_upgrade
from rayraft.testing import Sandbox
from rayraft.versions import __version__
from tests.machine.support import ask, restored, run, saved
from tests.sharding.test_attributes import KEYS, Object

pytestmark = pytest.mark.usefixtures("latest_rules")
GROUP: Any = SimpleNamespace(name="conn", node=1, ask=None)


class Stored(rayraft.KeyValue):
    """`Conn` as an earlier release has stored it, without the connection."""

    def __init__(self) -> None:
        super().__init__()
        self.n = 0

    @rayraft.command(key="key")
    def order(self, key: str) -> None:
        self.n += 1
        self.put(key, 1)

    @rayraft.query(merge=list)
    def look(self) -> dict[str, Any]:
        own = {name: value for name, value in vars(self).items() if not name.startswith("_")}
        return own | {"db": isinstance(own.get("db"), sqlite3.Connection)}


class Conn(Stored):
    def __init__(self) -> None:
        super().__init__()
        self.db = sqlite3.connect(":memory:")


class WithTuple(Conn):
    def __getstate__(self) -> Any:
        return super().__getstate__(), self.n

    def __setstate__(self, state: Any) -> None:
        super().__setstate__(state[0])
        self.n = state[1]
        self.db = sqlite3.connect(":memory:")


class WithDict(Conn):
    def __getstate__(self) -> Any:
        state = self.__dict__.copy()
        state.pop("db", None)
        return state

    def __setstate__(self, state: Any) -> None:
        self.__dict__.update(state)
        self.db = sqlite3.connect(":memory:")


class WithDel(WithDict):
    def __getstate__(self) -> Any:
        state = self.__dict__.copy()
        del state["db"]
        return state


class DictOnDisk(WithDict, rayraft.DiskKeyValue):
    def __init__(self) -> None:
        rayraft.DiskKeyValue.__init__(self)
        self.n = 0
        self.db = sqlite3.connect(":memory:")


class TupleOnDisk(WithTuple, rayraft.DiskKeyValue):
    pass


PAIRS = [WithTuple, WithDict, WithDel, DictOnDisk, TupleOnDisk]


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> ObjectMachine:
    machine = ObjectMachine(Stored)
    run(machine, "follow")  # with key versions, the inherited state is a pair too
    run(machine, "order", "a")
    founding = cloudpickle.dumps((Stored, (), {}))

    def ask_node(operation: str, packed: bytes) -> Any:
        found = new_attributes(machine.instance.obj, load_class(packed), founding)
        for cls, constructor in CONSTRUCTORS.items():  # loading a class in the driver's process removes its source
            monkeypatch.setattr(cls, "__init__", constructor)
        return found

    monkeypatch.setattr(GROUP, "ask", ask_node)
    return machine


def upgraded(machine: ObjectMachine, cls: type) -> dict[str, Any]:
    """Upgrade as `start` does, and return the subclass's attributes after another command and a restart."""
    packed, _ = add_new_attributes(GROUP, pack_class(cls), cls)
    machine.upgrades.dry_run(machine.upgrades.pickled_state(cls), packed)
    run(machine, UPGRADE_COMMAND, 0, packed, True)
    run(machine, "order", "b")
    machine = restored(Stored, saved(machine))
    assert ask(machine, "scan") == [("a", 1), ("b", 1)]
    assert machine.instance.obj._notes.versions.keys() == {"a", "b"}
    return ask(machine, "look")


def with_remedy(machine: ObjectMachine, cls: type, problem: str) -> type:
    """Return a subclass with the methods that the refusal of an upgrade to ``cls`` prints."""
    with pytest.raises(rayraft.UpgradeFailed, match=problem) as refusal:
        upgraded(machine, cls)
    scope: dict[str, Any] = {"Base": cls, "sqlite3": sqlite3, "__name__": "__main__"}
    exec("class Mended(Base):\n" + str(refusal.value).partition("\n\n")[2], scope)
    return scope["Mended"]


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize("cls", PAIRS[:3])
def test_new_methods_get_their_own_form_of_the_state(machine: ObjectMachine, cls: type, is_connected: bool) -> None:
    if is_connected:
        machine.instance.obj.db = sqlite3.connect(":memory:")
    assert upgraded(machine, cls) == {"n": 2, "db": True}


def test_the_warning_about_a_new_attribute_allows_for_a_migration(caplog: pytest.LogCaptureFixture) -> None:
    class Counted(Stored):
        def __init__(self) -> None:
            super().__init__()
            self.count = 0

        @classmethod
        def __rayraft_migrate__(cls, old: Any) -> Any:
            new = cls.__new__(cls)
            new.__dict__.update(old.__dict__, count=5)
            return new

    with Sandbox() as sandbox:
        handle: Any = sandbox.start(Stored)
        handle.cluster.upgrade(Counted)
    assert "unless a migration sets them: count = 0" in caplog.text


@pytest.mark.parametrize("cls", [DictOnDisk, TupleOnDisk])
def test_same_upgrade_may_move_the_data_to_disk(machine: ObjectMachine, cls: type) -> None:
    assert upgraded(machine, cls) == {"n": 2, "db": True}
    assert isinstance(machine.instance.obj._data, rayraft.DiskDict)


@pytest.mark.parametrize("cls", PAIRS)
def test_methods_work_in_a_new_group(cls: type) -> None:
    with Sandbox() as sandbox:
        store = sandbox.start(cls)
        store.order("a")
        assert (store.look(), store.scan()) == ({"n": 1, "db": True}, [("a", 1)])


class Sharded(WithDict):
    def __rayraft_split__(self) -> dict[str, Any]:
        return {"n": 0}

    def __rayraft_merge__(self, other: Sharded) -> None:
        self.n += other.n


def test_documented_methods_survive_a_reshard() -> None:
    shards = Object(Sharded)
    for count in (3, 1):
        shards.order_all()
        shards.reshard(count)
    assert (shards.values("n"), shards.call("get", KEYS[0])) == ([24], 1)


def test_unchanged_class_is_refused_with_a_remedy_that_keeps_its_data(machine: ObjectMachine) -> None:
    class Mended(Conn):
        def __getstate__(self) -> Any:
            return vars(self) | {"db": "".join(self.db.iterdump())}

        def __setstate__(self, state: Any) -> None:
            vars(self).update(state, db=sqlite3.connect(":memory:"))
            self.db.executescript(state["db"])

    with pytest.raises(rayraft.UpgradeFailed, match=r"sets db, which snapshots cannot save\. Save the contents"):
        upgraded(machine, Conn)
    machine.instance.obj.db = sqlite3.connect(":memory:")
    machine.instance.obj.db.executescript("create table kept(value); insert into kept values (7)")
    assert upgraded(machine, Mended) == {"n": 2, "db": True}
    assert restored(Stored, saved(machine)).instance.obj.db.execute("select * from kept").fetchall() == [(7,)]


class WithNewAttribute(WithTuple):
    def __init__(self) -> None:
        super().__init__()
        self.limit = 5

    def __getstate__(self) -> Any:
        return super().__getstate__(), self.limit

    def __setstate__(self, state: Any) -> None:
        super().__setstate__(state[0])
        self.limit = state[1]


class WithComputedAttribute(WithNewAttribute):
    def __init__(self) -> None:
        super().__init__()
        self.limit: Any = [5, self._data]


class InheritsMethods(Stored):
    def __init__(self) -> None:
        super().__init__()
        self.limit = [5, self._data]


CONSTRUCTORS = {cls: vars(cls)["__init__"] for cls in (Conn, WithComputedAttribute, InheritsMethods)}


def test_same_upgrade_may_add_an_attribute(machine: ObjectMachine) -> None:
    assert upgraded(machine, WithNewAttribute) == {"n": 2, "db": True, "limit": 5}


@pytest.mark.parametrize("cls", [WithComputedAttribute, InheritsMethods])
def test_printed_migration_keeps_the_other_attributes(machine: ObjectMachine, cls: type) -> None:
    mended = with_remedy(machine, cls, "has no limit")
    assert upgraded(machine, mended) == {"n": 2, "db": cls is WithComputedAttribute, "limit": [5, {"a": 1, "b": 1}]}


def test_migration_gets_the_attributes_of_an_object_that_cannot_be_pickled(machine: ObjectMachine) -> None:
    class Migrated(WithTuple):
        @classmethod
        def __rayraft_migrate__(cls, old: Stored) -> Migrated:
            new = cls()
            vars(new).update(vars(old))
            return new

    machine.instance.obj.db = sqlite3.connect(":memory:")
    assert upgraded(machine, Migrated) == {"n": 2, "db": True}


class WithoutSetstate(Conn):
    __getstate__ = WithDict.__getstate__


def test_getstate_without_setstate_is_refused(machine: ObjectMachine) -> None:
    with pytest.raises(rayraft.UpgradeFailed, match=r"would lack db, n.*__setstate__"):
        upgraded(machine, WithoutSetstate)
    with Sandbox() as sandbox, pytest.raises(rayraft.BadConfiguration, match=r"would lack 'n', 'db'.*__setstate__"):
        sandbox.start(WithoutSetstate)


def test_upgrade_in_an_earlier_log_replays_with_the_inherited_state(
    machine: ObjectMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", WHOLE_STATE_RULES - 1)
    run(machine, UPGRADE_COMMAND, 0, pack_class(WithTuple))
    assert "versions" in ask(machine, "look")["n"]


def test_changes_in_a_built_in_class_are_not_logged_as_edits() -> None:
    installed = f"'a' was upgraded to the installed version (rayraft {__version__}) of"
    inherited = ["rayraft.machine.keyvalue.KeyValue.put"]
    assert describe_upgrade("a", rayraft.Coordinator, 1, ["acquire"]) == f"{installed} Coordinator"
    assert describe_upgrade("a", Conn, 1, inherited) == f"{installed} the built-in code that Conn uses"
    assert "edited code of Conn (version 1; edited: order)" in describe_upgrade("a", Conn, 1, ["order", *inherited])
