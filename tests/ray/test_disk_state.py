"""State on disk through the operations of a real group."""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.archive.chain import Chain
from rayraft.archive.urls import open_bucket
from rayraft.archive.verification import verify_archive
from tests.replica.disk.support import value_of

pytestmark = pytest.mark.cluster
Start = Callable[..., Any]
ITEMS = {f"key{number:04d}": value_of(number) for number in range(1500)}  # several times the write buffer


def is_on_disk(handle: Any) -> bool:
    return bool(handle.cluster.leader_report(30.0)[0].replica.disk_state_bytes)


@pytest.mark.usefixtures("no_planned_snapshots")
def test_keyvalue_moves_to_disk_and_survives_a_replacement_a_backup_and_the_loss_of_its_disks(
    start_group: Start, tmp_path: Path
) -> None:
    def restore(backup: str, machine: type | None, name: str) -> Any:
        start_group.names.append(name)  # type: ignore[attr-defined]
        options: dict[str, Any] = {"nodes": 1, "supervise": False, "allow_colocated": True}
        return rayraft.restore(tmp_path / backup, machine, name=name, data_dir=tmp_path / name, **options)

    def assert_complete(handle: Any) -> None:
        assert (dict(handle.scan("key")), handle.version("key0007")) == (ITEMS, version)
        assert is_on_disk(handle)

    kv = start_group(rayraft.KeyValue, "in-memory", nodes=1)
    kv.put_many(ITEMS)
    version = kv.version("key0007")
    kv.cluster.backup(tmp_path / "of-memory")
    kv.cluster.shutdown()

    kv = restore("of-memory", rayraft.DiskKeyValue, "on-disk")
    assert_complete(kv)
    kv.cluster.replace_node(1)  # the new node receives a snapshot with files
    assert_complete(kv)
    kv.cluster.backup(tmp_path / "of-disk")
    kv.cluster.shutdown()

    assert_complete(restore("of-disk", None, "archived"))
    kv = start_group(rayraft.DiskKeyValue, "archived", nodes=1, archive=tmp_path / "archive")
    kv.options(durability="archive").put("late", b"row")
    kv.cluster.shutdown()
    assert list((tmp_path / "archive").glob("**/parts")), "the snapshot has files"
    shutil.rmtree(tmp_path / "archived")

    kv = start_group(rayraft.DiskKeyValue, "archived", nodes=1, archive=tmp_path / "archive", create=False)
    assert_complete(kv)
    assert kv.get("late") == b"row"
    (log,) = (tmp_path / "archive").glob("**/log")
    assert not verify_archive(Chain(open_bucket(str(log.parent)))).damage
