"""The archive of a state on disk uploads each file once, and keeps it for as long as any snapshot needs it."""

import random
from collections.abc import Callable

import pytest

from rayraft.archive.records import ArchivedSnapshot
from rayraft.archive.restoring import closing_entry, point_of, restore_to_disk
from rayraft.archive.upload import retention
from rayraft.archive.upload.source import LogPosition
from rayraft.archive.upload.tuning import WriterTuning
from rayraft.archive.verification import verify_archive
from rayraft.errors import DamagedBackup
from rayraft.raft.types import Configuration, SnapshotMeta
from rayraft.storage.backup import BackupHeader, BackupWriter
from rayraft.storage.memory import MemoryLogStore
from rayraft.storage.snapshot.file_store import FileSnapshotStore
from tests.archive.leader import ScriptedLeader
from tests.replica.disk.support import DiskGroup, counts_in, fill, flip_byte

NewGroup = Callable[..., DiskGroup]


class DiskLeader(ScriptedLeader):
    """The real writer, with the real snapshots of a one-node group. Its log only mirrors the group's length."""

    def __init__(self, group: DiskGroup) -> None:
        super().__init__(100.0, WriterTuning(part_bytes=40_000, min_replay_bytes=1, replay_fraction=0.0))
        self.group, self.errors = group, list[str]()
        self.writer.read_snapshot = group.stores[1].read

    def advance(self) -> ArchivedSnapshot:
        """Take a snapshot and let the writer run. Return the archive's newest snapshot."""
        meta = self.group.snapshot()
        while len(self.log) < meta.index:
            self.commit()
        self.snapshot = SnapshotMeta(meta.index, meta.term)
        self.run(90.0)
        base = self.head.base
        assert base is not None
        return base

    def position(self) -> LogPosition | None:
        snapshot, self.snapshot = self.snapshot, SnapshotMeta()
        position, self.snapshot = super().position(), snapshot
        assert position is not None
        size = self.group.stores[1].size(snapshot)
        return position._replace(snapshot=snapshot, snapshot_bytes=size, snapshot_has_files=True)

    def request_snapshot(self) -> None:
        pass

    def record_error(self, error: str) -> None:
        self.errors.append(error)

    def assert_restorable(self) -> None:
        damage = verify_archive(self.chain).damage
        assert not damage, damage
        point, directory = point_of(self.chain.url, self.head), self.group.root / f"restored-{self.head.number}"
        store, meta = FileSnapshotStore(directory / "downloaded"), point.base.meta
        store.receive(meta, 0, self.group.stores[1].read(meta, 0, 100_000))  # left by an interrupted attempt
        restore_to_disk(self.chain, point, closing_entry(point, None), Configuration((1,)), MemoryLogStore(), store)
        counts = self.group.counts
        assert counts_in(store.read(meta, 0, 1 << 30), meta, directory) == (sum(counts.values()), counts)


def archived(new_group: NewGroup) -> tuple[DiskGroup, DiskLeader, ArchivedSnapshot]:
    group = new_group(voters=(1,))
    fill(group, 300)
    leader = DiskLeader(group)
    return group, leader, leader.advance()


def check_shared_parts(new_group: NewGroup) -> None:
    (group, leader, first), rng = archived(new_group), random.Random(1)
    for _ in range(5):
        group.write(rng.sample(range(300), 5))
        base = leader.advance()
        uploaded = [part for part in leader.chain.parts(base) if part.name == base.part_name(int(part.name[-6:]))]
        assert base.index == leader.snapshot.index
        assert sum(part.size for part in uploaded) < first.size / 5
        leader.assert_restorable()
    assert leader.bucket.read(first.class_name) is None, "retention has deleted the first snapshot"
    assert not leader.errors
    assert not leader.progress.error


def test_files_shared_between_snapshots_are_uploaded_once_and_kept_while_still_needed(new_group: NewGroup) -> None:
    check_shared_parts(new_group)


def test_planted_bug_deleting_archived_files_that_a_newer_snapshot_needs_is_caught(
    new_group: NewGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retention, "shared_part_names", lambda chain, oldest: set())
    with pytest.raises(AssertionError, match="is missing"):
        check_shared_parts(new_group)


def test_file_deleted_from_the_archive_is_uploaded_again_with_the_next_snapshot(new_group: NewGroup) -> None:
    group, leader, first = archived(new_group)
    lost = next(part.name for part in leader.chain.parts(first) if part.content_id)
    leader.bucket.delete([lost])
    assert [(each.name, each.affects_latest) for each in verify_archive(leader.chain).damage] == [(lost, True)]
    group.write([1])
    leader.advance()
    assert verify_archive(leader.chain).latest_restorable


def test_a_damaged_file_reaches_neither_the_archive_nor_a_backup(new_group: NewGroup) -> None:
    group, leader, first = archived(new_group)
    old = group.files(1)[1]
    group.write(range(1000, 1100))
    meta, (directory, files) = group.snapshot(), group.files(1)
    flip_byte(directory / max({*files} - {*old}, key=lambda file: file.size).name)
    assert leader.advance() == first
    assert "damaged on the leader's disk" in leader.progress.error
    assert leader.head.last_index == meta.index, "segments are still uploaded"
    assert not verify_archive(leader.chain).damage

    stream, path = group.stores[1].read(meta, 0, 1 << 30), group.root / "backup"
    header = BackupHeader(
        group="", cluster_id="", index=meta.index, term=meta.term, taken_at=0.0, machine_name="", machine=b"",
        rayraft="", snapshot_bytes=len(stream),
    )  # fmt: skip
    with BackupWriter(path) as writer:
        writer.write_header(header)
        writer.write(stream)
        with pytest.raises(DamagedBackup, match="checksum"):
            writer.commit()
    assert not path.exists()
