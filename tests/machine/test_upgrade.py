"""A command of the log replaces the class of a machine. The state migrates on all replicas or on none."""

import io
import sys
import types
from collections.abc import Iterator
from typing import Any

import cloudpickle
import msgspec
import pytest

from rayraft.errors import BadCall, ClassNotLoadable, UpgradeFailed
from rayraft.machine import objects
from rayraft.machine.api.decorators import command, query
from rayraft.machine.calls import Raised, decode_results, encode_call, unwrap_result
from rayraft.machine.code.classes import PackedClass, load_class, pack_class, unpack_class
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.pickling.unpickling import loads_result
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import encode_request, pack_calls
from tests.machine.purses import Clumsy, Purse
from tests.machine.support import Log, ask, replicated, run, saved, value

SHOP = """
import dataclasses, enum
from rayraft import command, query
class Sold(enum.Enum):
    YES = 1
class OutOfStock(Exception):
    pass
@dataclasses.dataclass
class Item:
    name: str
    version = {version}
    def shout(self):
        return tag(self.name)
def tag(name):
    return name + "{mark}"
class Shop:
    def __init__(self):
        self.items = []
    @command
    def put(self, item):
        self.items.append(item)
        return [isinstance(item, Item), item.version, item == Item(item.name)]
    @command
    def take(self):
        raise OutOfStock("none")
    @query
    def shouts(self):
        return [(item.shout(), isinstance(item, Item)) for item in self.items]
    @query
    def first(self):
        return self.items[0], Sold.YES
"""


BASE = """
from rayraft import command
class Base:
    @command
    def put(self, coin):
        return 0
"""


class Wallet:
    """The new version of `Purse`. It is packed as bytecode, because pytest rewrites the asserts of this module."""

    def __init__(self) -> None:
        self.total = 0

    @classmethod
    def __rayraft_migrate__(cls, old: Purse) -> Wallet:
        new = cls()
        new.total = sum(old.coins)
        return new

    @command
    def put(self, coin: int) -> int:
        self.total += coin
        return self.total

    @query
    def count(self) -> int:
        return self.total


class Sack(Wallet):
    """Takes the state over unchanged. The hook that it inherits is for another upgrade."""


class Thief(Purse):
    @classmethod
    def __rayraft_migrate__(cls, old: Purse) -> Purse:
        return old


class Hoarder(Purse):
    @classmethod
    def __rayraft_migrate__(cls, old: Purse) -> Hoarder:
        new = cls()
        new.coins = (coin for coin in old.coins)  # type: ignore[assignment]
        return new


class Bare:
    """Has no command."""


def full(cls: type = Purse) -> ObjectMachine:
    machine = ObjectMachine(cls)
    for coin in (5, 7):
        run(machine, "put", coin)
    return machine


def upgrade(machine: ObjectMachine, cls: type) -> Any:
    return run(machine, UPGRADE_COMMAND, machine.version, pack_class(cls))


def twin(machine: ObjectMachine, founding: type = Purse) -> ObjectMachine:
    """Return a node that starts from the snapshot of another one."""
    other = ObjectMachine(founding)
    other.restore(io.BytesIO(saved(machine)))
    return other


# --- what an upgrade does ---------------------------------------------------------------------------------------------


def test_migration_hook_builds_the_new_object_from_the_old_one() -> None:
    machine = full()
    assert upgrade(machine, Wallet) == 1
    assert run(machine, "put", 1) == 13
    assert ask(machine, "count") == 13
    assert machine.methods == {"put": True, "count": False}


def test_upgrade_without_its_own_migration_hook_keeps_the_attributes() -> None:
    machine = full()
    upgrade(machine, Wallet)
    upgrade(machine, Sack)
    assert (machine.version, ask(machine, "count")) == (2, 12)


def test_upgrade_can_be_reverted_by_upgrading_to_the_previous_class() -> None:
    machine = full()
    upgrade(machine, Sack)  # has no use for the coins, and keeps them
    upgrade(machine, Purse)
    assert run(machine, "count") == 2
    assert machine.version == 2


def test_calling_a_command_removed_by_an_upgrade_raises_with_a_reconnect_hint() -> None:
    machine = full()
    upgrade(machine, Wallet)
    with pytest.raises(
        BadCall, match=r"no command or query 'count'.* now has: count \(a query\), put \(a command\). Reconnect"
    ):
        run(machine, "count")


def test_commands_after_an_upgrade_in_the_same_request_use_the_new_class() -> None:
    log = Log(replicated(Purse))
    session = log.open_session()
    value(log.send(session, 1, "put", 5))
    calls: list[tuple[Any, ...]] = [("put", 7), (UPGRADE_COMMAND, 0, pack_class(Wallet)), ("put", 1)]
    encoded = [encode_call(name, tuple(args), {}) for name, *args in calls]
    [(_, answer)] = log.commit(encode_request(session, 2, 0, encoded))
    assert [unwrap_result(result) for result in decode_results(answer[1:])] == [2, 1, 13]


# --- an upgrade that fails --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("cls", "reason"),
    [
        (Clumsy, "ValueError: butterfingers"),
        (Thief, "must return a Thief, not a Purse"),
        (Hoarder, "pickle"),
        (Bare, "Bare has no .*command"),
    ],
)
def test_an_upgrade_that_fails_changes_nothing(cls: type, reason: str) -> None:
    machine = full()
    before = machine.digest()
    with pytest.raises(UpgradeFailed, match=reason):
        upgrade(machine, cls)
    assert machine.digest() == before
    assert (machine.version, machine.cls, run(machine, "put", 1)) == (0, Purse, 3)


def test_upgrade_from_a_stale_version_is_rejected() -> None:
    machine = full()
    upgrade(machine, Wallet)
    with pytest.raises(UpgradeFailed, match="it is at version 1, not 0"):
        run(machine, UPGRADE_COMMAND, 0, pack_class(Sack))


@pytest.mark.parametrize("packed", [b"", b"\xc1", pack_class(Wallet)[:-9]])
def test_upgrade_with_an_undecodable_class_is_rejected(packed: bytes) -> None:
    with pytest.raises(UpgradeFailed, match="cannot be decoded"):
        run(full(), UPGRADE_COMMAND, 0, packed)


def test_upgrade_with_a_bad_class_checksum_is_rejected() -> None:
    found = unpack_class(pack_class(Wallet))
    damaged = PackedClass(found.name, found.python, found.pickle, found.crc ^ 1)
    with pytest.raises(UpgradeFailed, match="checksum"):
        run(full(), UPGRADE_COMMAND, 0, msgspec.msgpack.encode(damaged))


def check_a_node_that_can_not_load_the_class_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    """It must neither answer nor go on: the others have the class, and their state differs from here on."""
    module = types.ModuleType("only_elsewhere")
    exec(
        "from rayraft import command\nclass Base:\n    @command\n    def put(self, coin):\n        return 0",
        vars(module),
    )
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "only_elsewhere", module)
        packed = pack_class(type("Exotic", (module.Base,), {"__module__": __name__}))
    machine = full()
    before = machine.digest()
    with pytest.raises(ClassNotLoadable, match="only_elsewhere"):
        machine.apply(pack_calls([encode_call(UPGRADE_COMMAND, (0, packed), {})]))
    assert machine.digest() == before


def test_node_stops_if_it_cannot_load_the_upgraded_class(monkeypatch: pytest.MonkeyPatch) -> None:
    check_a_node_that_can_not_load_the_class_stops(monkeypatch)


def test_unloadable_class_test_detects_a_planted_bug_that_keeps_the_node_running(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(objects, "ClassNotLoadable", KeyError)  # so it is handled like any error of a command
    with pytest.raises(pytest.fail.Exception, match="DID NOT RAISE"):
        check_a_node_that_can_not_load_the_class_stops(monkeypatch)


class Importer(Purse):
    @classmethod
    def __rayraft_migrate__(cls, old: Purse) -> Importer:
        import no_such_module  # type: ignore[import-not-found]  # noqa: F401

        return cls()


def test_migration_hook_with_a_missing_import_stops_the_node() -> None:
    with pytest.raises(ClassNotLoadable, match="no_such_module"):
        upgrade(full(), Importer)


def test_dry_run_reports_a_failing_migration_without_changing_the_state() -> None:
    machine = full()
    before, state = machine.digest(), machine.upgrades.pickled_state()
    machine.upgrades.dry_run(state, pack_class(Wallet))
    with pytest.raises(UpgradeFailed, match="butterfingers"):
        machine.upgrades.dry_run(state, pack_class(Clumsy))
    assert machine.digest() == before


# --- snapshots, and nodes that come back ------------------------------------------------------------------------------


def check_a_snapshot_carries_the_class() -> None:
    machine = full()
    upgrade(machine, Wallet)
    other = twin(machine)
    assert other.digest() == machine.digest()
    assert (other.version, other.methods, ask(other, "count")) == (1, machine.methods, 12)
    packed = pack_class(Sack)  # pickled once, as in a log: after loading, the bytes may differ
    for each in (machine, other):
        run(each, UPGRADE_COMMAND, each.version, packed)
    assert other.digest() == machine.digest()
    assert other.version == 2


def test_snapshot_includes_the_upgraded_class() -> None:
    check_a_snapshot_carries_the_class()


def test_snapshot_test_detects_a_planted_bug_that_omits_the_upgraded_class(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        ObjectMachine, "save", lambda self, stream: cloudpickle.dump(objects.object_state(self._object), stream)
    )
    with pytest.raises(AssertionError):
        check_a_snapshot_carries_the_class()


def test_a_snapshot_from_before_the_upgrade_brings_the_old_class_back() -> None:
    machine = full()
    before, snapshot = machine.digest(), saved(machine)
    upgrade(machine, Wallet)
    machine.restore(io.BytesIO(snapshot))
    assert (machine.digest(), machine.version, machine.cls) == (before, 0, Purse)
    assert upgrade(machine, Wallet) == 1


def test_snapshot_of_a_never_upgraded_object_is_its_plain_pickled_state() -> None:
    assert saved(full()) == cloudpickle.dumps({"coins": [5, 7]})


def test_upgrade_changes_the_digest_even_if_the_state_is_equal() -> None:
    one, other = full(), full()
    upgrade(one, Purse)
    assert one.digest() != other.digest()


def test_log_replay_and_snapshot_restore_agree_after_an_upgrade() -> None:
    log = Log(replicated(Purse))
    session = log.open_session()
    for number, (name, *args) in enumerate([("put", 5), (UPGRADE_COMMAND, 0, pack_class(Wallet)), ("put", 3)], 1):
        value(log.send(session, number, name, *args))
    late = ReplicatedMachine(ObjectMachine(Purse))
    late.restore(io.BytesIO(saved(log.machine)))
    assert late.digest() == log.machine.digest()


# --- a module that was edited in place --------------------------------------------------------------------------------


@pytest.fixture
def shop() -> Iterator[Any]:
    """`shop(version)` returns the class as a process has it that has imported that version of the module."""

    def import_it(version: int, mark: str) -> types.ModuleType:
        cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.clear()  # what the other process does not have
        cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS.clear()
        module = sys.modules["shop"] = types.ModuleType("shop")
        exec(SHOP.format(version=version, mark=mark), vars(module))
        return module

    yield import_it
    sys.modules.pop("shop", None)


def test_packed_class_is_unaffected_by_later_edits_to_its_module(shop: Any) -> None:
    """Its module was changed since, with the same names. Helpers and other classes of the module count as well."""
    packed = pack_class(shop(1, "?").Shop)
    shop(2, "!")
    cls = load_class(packed).cls
    machine = ObjectMachine(cls)
    item = cls.put.__globals__["Item"]("tea")
    machine._object.items.append(item)
    assert ask(machine, "shouts") == [("tea?", True)]


def test_upgrade_converts_arguments_and_stored_values_to_the_new_classes(shop: Any) -> None:
    old = shop(1, "?")
    machine = ObjectMachine(old.Shop)
    assert run(machine, "put", old.Item("tea")) == [True, 1, True]
    packed = pack_class(shop(2, "!").Shop)
    sys.modules["shop"] = old  # a node that imported the module long ago
    assert run(machine, UPGRADE_COMMAND, 0, packed) == 1
    assert run(machine, "put", old.Item("milk")) == [True, 2, True], "an argument from a caller with the old module"
    assert ask(machine, "shouts") == [("tea!", True), ("milk!", True)]


def test_results_and_errors_are_of_the_classes_that_the_caller_has_imported(shop: Any) -> None:
    packed = pack_class(shop(1, "?").Shop)
    caller = shop(2, "!")
    cls = load_class(packed).cls
    item = cls.put.__globals__["Item"]("tea")
    found, sold = loads_result(cloudpickle.dumps((item, cls.first.__globals__["Sold"].YES)))
    assert found == caller.Item("tea")
    assert sold is caller.Sold.YES
    error = Raised.of(cls.take.__globals__["OutOfStock"]("none")).error()
    assert type(error) is caller.OutOfStock
    assert str(error) == "none"


def test_packing_an_unpicklable_class_raises_upgrade_failed() -> None:
    lock = __import__("threading").Lock()

    class Locked(Purse):
        @command
        def put(self, coin: int) -> int:
            with lock:
                return 0

    with pytest.raises(UpgradeFailed, match="Locked cannot be sent"):
        pack_class(Locked)
