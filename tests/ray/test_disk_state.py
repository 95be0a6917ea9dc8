"""State on disk through the operations of a real group."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.archive.chain import Chain
from rayraft.archive.urls import open_bucket
from rayraft.archive.verification import verify_archive
from rayraft.storage.recovery import plan_recovery, recover
from tests.ray.support import assert_equal_states, report, signal_node
from tests.replica.disk.support import flip_byte, value_of
from tests.support import until

pytestmark = [pytest.mark.cluster, pytest.mark.long]
Start = Callable[..., Any]
ITEMS = {f"key{number:04d}": value_of(number) for number in range(1500)}  # several times the write buffer


class Pages:
    def __init__(self) -> None:
        self.pages: rayraft.DiskDict[str, bytes] = rayraft.DiskDict()
        self.batches = 0

    @rayraft.command
    def put_many(self, items: dict[str, bytes]) -> int:
        self.pages.update(items)
        self.batches += 1
        return self.batches

    @rayraft.query
    def everything(self, passes: int = 1, copies: int = 1) -> list[dict[str, bytes]]:
        for _ in range(passes - 1):
            sum(map(len, self.pages.values()))
        return [dict(self.pages.items()) for _ in range(copies)]


class SizedPages(Pages):
    @rayraft.query
    def size(self) -> int:
        return sum(map(len, self.pages.values()))


class CountingKeyValue(rayraft.KeyValue):
    @rayraft.query
    def doubled_count(self) -> int:
        return 2 * self.count()


def is_on_disk(handle: Any) -> bool:
    return bool(handle.cluster.leader_report(30.0)[0].replica.disk_state_bytes)


def restore(start_group: Start, path: Path, machine: type | None, name: str) -> Any:
    start_group.names.append(name)  # type: ignore[attr-defined]
    options: dict[str, Any] = {"nodes": 1, "supervise": False, "allow_colocated": True}
    return rayraft.restore(path, machine, name=name, data_dir=path.parent / name, **options)


def test_disk_state_survives_restart_replacement_upgrade_and_recovery(start_group: Start, tmp_path: Path) -> None:
    settings = rayraft.Settings(snapshot_trailing=0)
    pages = start_group(Pages, "pages", nodes=3, witnesses=1, settings=settings)
    pages.put_many(ITEMS)
    assert not pages.cluster.take_snapshot()
    assert pages.put_many({"late": b"row"}) == 2
    expected = ITEMS | {"late": b"row"}
    assert pages.everything(passes=100, copies=5) == [expected] * 5, "a slow query with a large result"

    old = signal_node(pages, 1)
    until(lambda: (new := report(pages, 1)) and new.pid != old and new.replica)
    pages.cluster.replace_node(2)
    pages.cluster.upgrade(SizedPages)
    assert len(set(pages.cluster.wait_until_equal(60.0).values())) == 1
    assert not list((tmp_path / "pages" / "node-3").glob("snapshots/*.files")), "the witness has no rows"
    pages.cluster.shutdown()

    for lost in ("node-1", "node-2", "node-3"):
        shutil.rmtree(tmp_path / "pages" / lost, ignore_errors=True)
    recover(plan_recovery([tmp_path / "pages" / "node-4"]))
    pages = start_group(SizedPages, "pages", nodes=1, settings=settings)
    assert (pages.everything(), pages.size()) == ([expected], sum(map(len, expected.values())))
    assert pages.put_many({}) == 3


def test_a_damaged_node_is_skipped_by_a_backup_and_then_rebuilt(start_group: Start, tmp_path: Path) -> None:
    kv = start_group(rayraft.DiskKeyValue, "damaged", supervise=True, settings=rayraft.Settings(rebuild_after=0.1))
    kv.put_many(ITEMS)
    assert_equal_states(kv)  # a follower's snapshot has only the rows that it has applied
    assert not kv.cluster.take_snapshot()
    node = min(set(kv.cluster.nodes) - {kv.cluster.leader()})  # a backup tries this node first
    blob = next((tmp_path / "damaged" / f"node-{node}").glob("snapshots/*.files/*.blob"))
    flip_byte(blob)
    kv.cluster.backup(tmp_path / "backup")
    blob.unlink()

    def is_rebuilt() -> bool:
        kv.cluster.refresh()
        return node not in kv.cluster.nodes and len(kv.cluster.nodes) == 3

    until(is_rebuilt, "the replacement of the damaged node")
    assert_equal_states(kv)
    kv.cluster.shutdown()
    restored = restore(start_group, tmp_path / "backup", None, "from-backup")
    assert dict(restored.scan()) == ITEMS
    assert is_on_disk(restored)


def test_keyvalue_backup_can_be_restored_as_disk_keyvalue(start_group: Start, tmp_path: Path) -> None:
    kv = start_group(rayraft.KeyValue, "in-memory", nodes=1)
    kv.put_many(ITEMS)
    kv.cluster.backup(tmp_path / "plain")
    kv.cluster.upgrade(CountingKeyValue)
    kv.cluster.backup(tmp_path / "upgraded")
    version = kv.version("key0007")
    kv.cluster.shutdown()
    for name in ("plain", "upgraded"):
        restored = restore(start_group, tmp_path / name, rayraft.DiskKeyValue, f"from-{name}")
        assert (dict(restored.scan()), restored.version("key0007")) == (ITEMS, version)
        assert is_on_disk(restored)
        restored.cluster.shutdown()


@pytest.mark.usefixtures("no_planned_snapshots")
def test_the_archive_restores_a_group_on_empty_disks(start_group: Start, tmp_path: Path) -> None:
    kv = start_group(rayraft.DiskKeyValue, "archived-disk", nodes=1)
    kv.put_many(ITEMS)
    kv = start_group(rayraft.DiskKeyValue, "archived-disk", nodes=1, archive=tmp_path / "archive")
    kv.options(durability="archive").put("late", b"row")
    kv.cluster.shutdown()
    assert list((tmp_path / "archive").glob("**/parts")), "the snapshot has files"
    shutil.rmtree(tmp_path / "archived-disk")
    kv = start_group(rayraft.DiskKeyValue, "archived-disk", nodes=1, archive=tmp_path / "archive", create=False)
    assert dict(kv.scan()) == ITEMS | {"late": b"row"}
    (log,) = (tmp_path / "archive").glob("**/log")
    assert not verify_archive(Chain(open_bucket(str(log.parent)))).damage


def test_resharding_a_disk_backed_store_preserves_all_keys(start_group: Start) -> None:
    kv = start_group(rayraft.DiskKeyValue, "disk-shards", nodes=1, shards=1)
    kv.put_many(ITEMS)
    kv.cluster.reshard(2)
    assert (kv.count(), dict(kv.scan())) == (len(ITEMS), ITEMS)
    assert kv.get("key0007") == ITEMS["key0007"]
