"""The files of a sharded backup are written and restored only as a complete set."""

from __future__ import annotations

from pathlib import Path

import pytest

import rayraft
from rayraft.errors import DamagedBackup
from rayraft.raft.types import SnapshotMeta
from rayraft.ray.spread.backups import backup_files, replacing_backup, verify_complete
from rayraft.storage.backup import BackupHeader, BackupWriter
from rayraft.storage.snapshots import FileSnapshotStore


def write(path: Path, group: str) -> Path:
    store, meta = FileSnapshotStore(path.parent / "scratch"), SnapshotMeta(1, 1)
    store.save(meta, lambda stream: None)
    data = store.read(meta, 0, 1 << 20)
    header = BackupHeader(
        group=group,
        cluster_id="c0ffee",
        index=1,
        term=1,
        taken_at=0.0,
        machine_name="",
        machine=b"",
        rayraft="",
        snapshot_bytes=len(data),
    )
    with BackupWriter(path) as writer:
        writer.write_header(header)
        writer.write(data)
        writer.commit()
    return path


def write_set(directory: Path, *groups: str) -> None:
    with replacing_backup(directory, len(groups)) as files:
        for file, group in zip(files, groups, strict=True):
            write(file, group)


@pytest.mark.parametrize("number", [0, 1])
def test_one_file_of_several_is_refused_and_the_directory_is_named(tmp_path: Path, number: int) -> None:
    write_set(tmp_path, "kv#0", "kv#1")
    with pytest.raises(DamagedBackup, match=f"only shard {number} of 'kv'.* its directory, {tmp_path}"):
        rayraft.restore(backup_files(tmp_path)[number], name="copy", data_dir=tmp_path / "copy")
    assert not (tmp_path / "copy").exists()


def test_a_renamed_file_of_a_later_shard_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DamagedBackup, match="only shard 1"):
        verify_complete(write(tmp_path / "all.backup", "kv#1"))


def test_the_only_shard_is_complete(tmp_path: Path) -> None:
    write_set(tmp_path, "kv#0")
    assert verify_complete(tmp_path) == verify_complete(tmp_path / "shard-0-of-1.backup")


@pytest.mark.parametrize("groups", [("kv#1", "kv#0"), ("kv#0", "kv#0"), ("kv#0", "other#1"), ("kv", "kv#1")])
def test_files_that_do_not_belong_together_are_refused(tmp_path: Path, groups: tuple[str, ...]) -> None:
    write_set(tmp_path, *groups)
    with pytest.raises(DamagedBackup, match="is not a single backup"):
        verify_complete(tmp_path)


def test_a_backup_replaces_all_of_the_previous_one_or_nothing(tmp_path: Path) -> None:
    def interrupted() -> None:
        with replacing_backup(tmp_path, 2) as files:
            write(files[0], "new#0")
            raise KeyboardInterrupt

    write_set(tmp_path, "old#0", "old#1")
    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert [header.group for header in verify_complete(tmp_path).values()] == ["old#0", "old#1"]
    write_set(tmp_path, "new#0", "new#1", "new#2")
    assert sorted(tmp_path.iterdir()) == backup_files(tmp_path, 3)
