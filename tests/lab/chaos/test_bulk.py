"""The parts of a chaos run with ``--disk``: the bulk data, its check, the class and the options."""

import pytest
from msgspec import structs
from typer.testing import CliRunner

from rayraft.cli import app
from rayraft.lab.chaos.bulk import BULK_PREFIX, block_items, block_register, damaged_blocks, load_blocks, read_block
from rayraft.lab.chaos.disk_store import DISK_STORE_CLASS_VERSIONS, DiskStore
from rayraft.lab.chaos.records import NodeObservation
from rayraft.lab.chaos.run import count_disk_activity
from rayraft.machine.code.classes import pack_class
from rayraft.machine.objects import UPGRADE_COMMAND, ObjectMachine
from rayraft.machine.sharding.routes import slot_for_key
from tests.machine.support import ask, run


@pytest.fixture
def store() -> DiskStore:
    store = DiskStore()
    load_blocks(store, 3)
    store.put_many(block_items(1, "token"))
    return store


def test_intact_bulk_data_block_reads_back_as_written_and_is_not_reported_as_damaged(store: DiskStore) -> None:
    assert [read_block(store, block) for block in range(3)] == [None, "token", None]
    assert damaged_blocks(store, 3) == []
    assert store.scan_range(end=BULK_PREFIX) == [(block_register(1), "token")]


@pytest.mark.parametrize("damage", ["stale value", "missing value", "missing token"])
def test_partially_written_block_is_reported_as_damaged(store: DiskStore, damage: str) -> None:
    key, old = next(iter(block_items(1, None).items()))
    if damage == "stale value":
        store.put(key, old)
    else:
        store.delete(key if damage == "missing value" else block_register(1))
    assert damaged_blocks(store, 3) == [block_register(1)]


def test_class_upgrades_of_the_disk_backed_store_preserve_its_data() -> None:
    machine = ObjectMachine(DISK_STORE_CLASS_VERSIONS[0])
    for version in range(1, 4):
        run(machine, "append", "list", version)
        assert run(machine, UPGRADE_COMMAND, version - 1, pack_class(DISK_STORE_CLASS_VERSIONS[version % 2])) == version
        assert ask(machine, "scan") == [("list", tuple(range(1, version + 1)))]


def test_checkpoint_counts_are_summed_across_node_restarts() -> None:
    counters = [(7, 2, 0), (7, 5, 1), (7, 1, 0), (8, 3, 1)]  # a rebooted machine may reuse a process ID
    seen = [
        NodeObservation(at, 2, 2, pid, "running", "follower", snapshots=taken, snapshots_installed=installed)
        for at, (pid, taken, installed) in enumerate(counters)
    ]
    activity = count_disk_activity(seen, 0)
    assert (activity["checkpoints taken"], activity["checkpoints transferred"]) == (9, 2)
    another_shard = [structs.replace(each, group=1, pid=each.pid + 10) for each in seen]
    assert count_disk_activity(seen + another_shard, 0)["checkpoints taken"] == 18


def test_blackout_fault_is_scheduled_only_with_the_disk_option() -> None:
    def schedule(*options: str) -> tuple[int, bool]:
        result = CliRunner().invoke(app, ["chaos", "--plan", *options])
        return result.exit_code, "blackout (" in result.output

    assert schedule("--disk") == schedule("--disk", "--shards", "2") == (0, True)
    assert schedule() == schedule("--shards", "2") == (0, False)


def test_all_keys_of_a_block_map_to_one_shard_slot() -> None:
    slots = [{slot_for_key(key) for key in block_items(block, "token")} for block in range(3)]
    assert [len(each) for each in slots] == [1, 1, 1]
    assert len(set.union(*slots)) == 3
