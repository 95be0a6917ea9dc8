"""Class upgrades with DiskDicts, and conversions between `KeyValue` and `DiskKeyValue`."""

import io
import threading
from typing import Any

import cloudpickle
import msgspec
import pytest

import rayraft
from rayraft import DiskDict, DiskKeyValue, KeyValue
from rayraft.errors import ClassNotLoadable, DiskFailed, UpgradeFailed
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.code.classes import load_class, pack_class, unpack_class
from rayraft.machine.code.migration import new_attributes
from rayraft.machine.code.modules import DISK_KEYVALUE_MODULE, KEYVALUE_MODULE, unpack_sources
from rayraft.machine.disk import rows
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.wire.requests import pack_calls
from tests.machine.disk.support import FlakyEngine, on_engine, restarted
from tests.machine.support import ask, run, saved

SCRIPT = """
import dataclasses, rayraft
{decorator}
@dataclasses.dataclass
class {item}:
    tags: set
    def version(self):
        return {version}
class Shop:
    def __init__(self):
        self.items = rayraft.DiskDict()
    @rayraft.command
    def tag(self, key, tags):
        self.items.setdefault(key, {item}(set())).tags.update(tags)
    @rayraft.query
    def describe(self):
        return [(type(item) is {item}, item.version(), len(item.tags)) for item in self.items.values()]
"""


@pytest.fixture(autouse=True)
def on_a_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rows, "FLUSH_BYTES", 500)
    monkeypatch.setattr(APPLY_CONTEXT, "time", 0)


def from_script(source: str, name: str) -> Any:
    namespace: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(source, "script.py", "exec", dont_inherit=True), namespace)
    return namespace[name]


def upgrade(machine: ObjectMachine, cls: type) -> None:
    run(machine, UPGRADE_COMMAND, machine.version, pack_class(cls))


@pytest.mark.parametrize(("item", "decorator"), [("Item", ""), ("Article", "@rayraft.renamed_from('__main__.Item')")])
def test_values_on_disk_use_the_new_version_of_their_class_after_an_upgrade(item: str, decorator: str) -> None:
    first = from_script(SCRIPT.format(item="Item", version=1, decorator=""), "Shop")
    machine = on_engine(first)
    for key in range(8):
        run(machine, "tag", key, "abc")
    upgrade(machine, from_script(SCRIPT.format(item=item, version=2, decorator=decorator), "Shop"))
    other = restarted(machine, first)
    for each in (machine, other):
        run(each, "tag", 0, "d")
        run(each, "tag", 1, "")
        assert ask(each, "describe") == [(True, 2, 4)] + [(True, 2, 3)] * 7
    assert machine.digest() == other.digest()


class Lists:
    def __init__(self) -> None:
        self.lists: Any = DiskDict({number: [number] for number in range(20)})
        self.plain: Any = {"b": [2], "a": [1]}

    @rayraft.command
    def content(self) -> Any:
        return {name: (type(value).__name__, dict(value)) for name, value in vars(self).items()}


class WithIndex(Lists):
    def __init__(self) -> None:
        super().__init__()
        self.index: DiskDict[str, int] = DiskDict()


def rewrite(cls: type, old: Lists) -> Any:
    new: Any = object.__new__(cls)
    new.lists, new.plain = old.lists, DiskDict(old.plain)
    del new.lists[0]
    new.lists.update({20: [20]})
    for value in new.lists.values():
        value.append(0)
    return new


class Rewritten(Lists):
    __rayraft_migrate__ = classmethod(rewrite)  # type: ignore[var-annotated]


class Raises(Lists):
    @classmethod
    def __rayraft_migrate__(cls, old: Lists) -> Any:
        rewrite(cls, old).lists.clear()
        raise ValueError("halfway")


class StoresUnpicklable(Lists):
    @classmethod
    def __rayraft_migrate__(cls, old: Lists) -> Any:
        new = rewrite(cls, old)
        new.lists[5].append(threading.local())
        return new


class WithClassAttribute(Lists):
    index: DiskDict[str, int] = DiskDict()


def test_upgrade_adds_a_new_disk_dict_attribute_without_a_migration_hook() -> None:
    machine = on_engine(Lists)
    packed = unpack_class(pack_class(WithIndex))
    found = new_attributes(machine._object, load_class(packed.encode()), cloudpickle.dumps((Lists, (), {})))
    assert (found.plain, found.others) == ({"index": "DiskDict({})"}, ())
    run(machine, UPGRADE_COMMAND, 0, msgspec.structs.replace(packed, values=found.values).encode())
    assert run(restarted(machine, Lists), "content")["index"] == ("DiskDict", {})
    assert len(machine.rows.saved().tables) == 2


def test_migration_hook_can_convert_a_dict_to_a_disk_dict_and_rewrite_values() -> None:
    machine = on_engine(Lists)
    before = run(machine, "content")
    machine.upgrades.dry_run(machine.upgrades.pickled_state(), pack_class(Rewritten), machine.services.scratch_copy())
    assert run(machine, "content") == before, "the dry run has changed live rows"
    upgrade(machine, Rewritten)
    assert run(restarted(machine, Lists), "content") == {
        "lists": ("DiskDict", {number: [number, 0] for number in range(1, 21)}),
        "plain": ("DiskDict", {"a": [1], "b": [2]}),
    }


@pytest.mark.parametrize("cls", [Raises, StoresUnpicklable, WithClassAttribute])
def test_failed_migration_leaves_the_rows_unchanged(cls: type) -> None:
    machine = on_engine(Lists)
    before = run(machine, "content"), machine.digest()
    with pytest.raises(UpgradeFailed):
        machine.upgrades.dry_run(machine.upgrades.pickled_state(), pack_class(cls))
    with pytest.raises(UpgradeFailed, match="nothing was changed"):
        upgrade(machine, cls)
    for each in (machine, restarted(machine, Lists)):
        assert (run(each, "content"), each.digest()) == before


def test_disk_fault_during_migration_raises_disk_failed_not_upgrade_failed() -> None:
    machine = on_engine(Lists, engine=(engine := FlakyEngine()))
    engine.operations_left = 3
    with pytest.raises(DiskFailed):
        upgrade(machine, Rewritten)


def filled(cls: type, *, with_versions: bool) -> ObjectMachine:
    machine = on_engine(cls)
    run(machine, "put_many", {f"key {number}": [number] for number in range(100)})
    if with_versions:
        run(machine, "put", "brief", 1, ttl=5)
    return machine


@pytest.mark.parametrize("with_versions", [False, True])
@pytest.mark.parametrize("by_upgrade", [False, True])
def test_key_value_store_converts_to_disk_by_upgrade_or_restore(by_upgrade: bool, with_versions: bool) -> None:
    original = filled(KeyValue, with_versions=with_versions)
    if by_upgrade:
        upgrade(converted := filled(KeyValue, with_versions=with_versions), DiskKeyValue)
    else:
        (converted := on_engine(DiskKeyValue)).restore(io.BytesIO(saved(original)))
    converted = restarted(converted, KeyValue if by_upgrade else DiskKeyValue)
    assert isinstance(engine := converted.rows.engine, FlakyEngine)
    assert len(engine.rows) > 90
    assert run(converted, "version", "brief") == run(original, "version", "brief")
    for machine in (original, converted) if with_versions else ():
        machine.apply(pack_calls([machine.timer_calls.encode(1)]))
    assert ask(converted, "scan") == ask(original, "scan")
    assert ask(converted, "count") == 100


def test_converting_a_disk_store_back_to_memory_is_rejected() -> None:
    machine = filled(DiskKeyValue, with_versions=False)
    with pytest.raises(UpgradeFailed, match="the state is that of a DiskKeyValue"):
        upgrade(machine, KeyValue)
    assert ask(machine, "count") == 100
    with pytest.raises(ClassNotLoadable, match="the state is that of a DiskKeyValue"):
        ObjectMachine(KeyValue).restore(io.BytesIO(saved(machine)))


@pytest.mark.parametrize("ends", [None, {"first": None, "k" * 70_000: None}], ids=["together", "one by one"])
def test_a_transaction_with_an_oversized_key_writes_nothing(ends: Any) -> None:
    machine = filled(DiskKeyValue, with_versions=True)
    before = machine.digest()
    with pytest.raises(ValueError, match="exceeds the limit"):
        run(machine, "commit", {}, {}, {"first": 1, "k" * 70_000: 2}, ["brief"], ends)
    assert machine.digest() == before


class Appending(DiskKeyValue):
    def __getstate__(self) -> Any:
        return {"store": super().__getstate__()}

    def __setstate__(self, state: Any) -> None:
        super().__setstate__(state["store"])

    @rayraft.command
    def append(self, key: str, item: Any) -> None:
        self.get(key).append(item)


def test_in_place_change_by_a_disk_key_value_subclass_survives_a_restart() -> None:
    machine = filled(Appending, with_versions=False)
    run(machine, "append", "key 1", 2)
    assert ask(restarted(machine, Appending), "get", "key 1") == [1, 2]


def test_packed_class_includes_the_source_of_the_key_value_modules() -> None:
    in_script = from_script("import rayraft\nclass Mine(rayraft.DiskKeyValue): pass", "Mine")
    for cls in (DiskKeyValue, Appending, in_script):
        assert {KEYVALUE_MODULE, DISK_KEYVALUE_MODULE} <= unpack_sources(unpack_class(pack_class(cls)).sources).keys()
