"""A power loss keeps only what was synced, so a snapshot's contents are synced before a rename publishes them."""

import os
from pathlib import Path

import pytest

from rayraft.raft.types import SnapshotMeta
from rayraft.storage.snapshot.file_store import FileSnapshotStore
from tests.storage.support import THREE

META = SnapshotMeta(42, 3, THREE)
Sync = tuple[int, set[str]]  # the inode that was synced, and the names in the store's directory at that time


@pytest.fixture
def store(tmp_path: Path) -> FileSnapshotStore:
    return FileSnapshotStore(tmp_path)


@pytest.fixture
def syncs(store: FileSnapshotStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Sync]:
    syncs: list[Sync] = []
    monkeypatch.setattr(os, "fsync", lambda fd: syncs.append((os.fstat(fd).st_ino, set(os.listdir(tmp_path)))))
    return syncs


def names_at_syncs(path: Path, syncs: list[Sync]) -> list[set[str]]:
    return [names for inode, names in syncs if inode == path.stat().st_ino]


def assert_published_durably(snapshot: Path, parts: list[Path], syncs: list[Sync]) -> None:
    for part in (snapshot, *parts):
        assert any(snapshot.name not in names for names in names_at_syncs(part, syncs)), f"{part} is not synced first"
    assert any(snapshot.name in names for names in names_at_syncs(snapshot.parent, syncs))


def test_snapshot_is_synced_before_it_appears(store: FileSnapshotStore, syncs: list[Sync], tmp_path: Path) -> None:
    store.save(META, lambda file: file.write(b"state"))
    (snapshot,) = tmp_path.iterdir()
    assert_published_durably(snapshot, [], syncs)


def test_files_and_their_directory_are_synced_before_the_manifest_appears(
    store: FileSnapshotStore, syncs: list[Sync], tmp_path: Path
) -> None:
    staging = store.new_staging_directory()
    for name in ("CURRENT", "000001.sst"):
        (staging / name).write_bytes(b"rows")
    store.commit_files(META, staging, {})
    (manifest,) = filter(Path.is_file, tmp_path.iterdir())
    (directory,) = filter(Path.is_dir, tmp_path.iterdir())
    assert_published_durably(manifest, [directory, *directory.iterdir()], syncs)
    assert {directory.name} in names_at_syncs(tmp_path, syncs), "the directory's name is durable before the manifest"
