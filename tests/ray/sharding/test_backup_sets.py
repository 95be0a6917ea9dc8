"""The files of a sharded backup are written and restored only as a complete set."""

import pickle
from pathlib import Path

import pytest

import rayraft
from rayraft.errors import DamagedBackup
from rayraft.ray.sharding.backups import backup_files, replacing_backup, verify_complete
from tests.ray.sharding.support import write


def write_set(directory: Path, *groups: str) -> None:
    with replacing_backup(directory, len(groups)) as files:
        for file, group in zip(files, groups, strict=True):
            write(file, group)


@pytest.mark.parametrize("number", [0, 1])
def test_restoring_one_shard_file_is_rejected_and_names_the_directory(tmp_path: Path, number: int) -> None:
    write_set(tmp_path, "kv#0", "kv#1")
    with pytest.raises(DamagedBackup, match=f"only shard {number} of 'kv'.* its directory, {tmp_path}"):
        rayraft.restore(backup_files(tmp_path)[number], name="copy", data_dir=tmp_path / "copy")
    assert not (tmp_path / "copy").exists()


def test_renamed_backup_of_a_single_shard_is_rejected_as_incomplete(tmp_path: Path) -> None:
    with pytest.raises(DamagedBackup, match="only shard 1"):
        verify_complete(write(tmp_path / "all.backup", "kv#1"))


def test_backup_of_a_one_shard_object_verifies_as_complete(tmp_path: Path) -> None:
    write_set(tmp_path, "kv#0")
    assert verify_complete(tmp_path) == verify_complete(tmp_path / "shard-0-of-1.backup")


@pytest.mark.parametrize("groups", [("kv#1", "kv#0"), ("kv#0", "kv#0"), ("kv#0", "other#1"), ("kv", "kv#1")])
def test_mismatched_shard_backup_files_are_rejected(tmp_path: Path, groups: tuple[str, ...]) -> None:
    write_set(tmp_path, *groups)
    with pytest.raises(DamagedBackup, match="is not a single backup"):
        verify_complete(tmp_path)


@pytest.mark.parametrize("ids", [("monday", "tuesday"), ("", "tuesday"), ("monday", "")])
def test_files_from_different_backups_of_one_object_are_rejected(tmp_path: Path, ids: tuple[str, str]) -> None:
    for number, file in enumerate(backup_files(tmp_path, 2)):
        write(file, f"kv#{number}", ids[number])
    with pytest.raises(DamagedBackup, match=r"shard-0-of-2\.backup and shard-1-of-2\.backup are from different"):
        rayraft.restore(tmp_path, name="copy", data_dir=tmp_path / "copy")
    assert not (tmp_path / "copy").exists()


@pytest.mark.parametrize("backup_id", ["", "monday"])
def test_header_survives_pickling(tmp_path: Path, backup_id: str) -> None:
    [header] = verify_complete(write(tmp_path / "kv.backup", "kv", backup_id)).values()
    assert pickle.loads(pickle.dumps(header)) == header


def test_sharded_backup_replaces_the_previous_one_all_or_nothing(tmp_path: Path) -> None:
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
