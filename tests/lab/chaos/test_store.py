"""The class of a chaos run can be upgraded to its other version and back, without losing data."""

from rayraft.lab.chaos.store import STORE_CLASS_VERSIONS, CountingStore, Store
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from tests.machine.shards import Shards
from tests.machine.support import ask, restored, run, saved


def test_alternating_upgrades_between_class_versions_keep_the_data() -> None:
    machine = ObjectMachine(Store)
    for version in range(1, 5):
        run(machine, "append", "list", version)
        run(machine, "increment", "number")
        assert run(machine, UPGRADE_COMMAND, version - 1, pack_class(STORE_CLASS_VERSIONS[version % 2])) == version
        assert machine.cls is STORE_CLASS_VERSIONS[version % 2]
        assert ask(machine, "scan") == [("list", tuple(range(1, version + 1))), ("number", version)]
        assert restored(Store, saved(machine)).digest() == machine.digest()


def test_resharding_moves_each_key_with_its_value_and_change_count() -> None:
    shards = Shards(CountingStore)
    for key in ("a", "d"):
        shards.call("append", key, 1)
        shards.call("append", key, 2)
    shards.reshard(2)
    states = [machine._object.__getstate__() for machine in shards.machines]
    assert states == [{"data": {key: (1, 2)}, "changes": {key: 2}} for key in ("d", "a")]


def test_migration_converts_state_between_the_two_store_versions() -> None:
    old = Store()
    old.put("a", 1)
    new = CountingStore.__rayraft_migrate__(old)
    new.increment("a")
    assert old.__getstate__() == {"a": 2}, "it was given the state, not a copy"
    assert new.__getstate__() == {"data": {"a": 2}, "changes": {"a": 1}}
    assert Store.__rayraft_migrate__(new).get("a") == 2
