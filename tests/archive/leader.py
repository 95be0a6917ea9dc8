"""A scripted leader with the real writer, on a bucket in memory and a clock that the test advances."""

from __future__ import annotations

import random
from collections.abc import Callable

from rayraft.archive.chain import Chain
from rayraft.archive.ownership import create_archive
from rayraft.archive.records import RecordHeader
from rayraft.archive.restoring import RestorePoint, closing_entry, point_of, restore_to_disk
from rayraft.archive.source import LogPosition, UploadProgress
from rayraft.archive.tuning import WriterTuning
from rayraft.archive.writer import ArchiveWriter
from rayraft.lab.simulation.archive_store import MemoryBucket
from rayraft.machine.archive_state import ArchiveSettings, Attachment
from rayraft.machine.requests import CommandBatch, encode_batch
from rayraft.raft.types import Configuration, Entry, EntryKind, SnapshotMeta
from rayraft.storage.memory import MemoryLogStore, MemorySnapshotStore

HOUR, DAY = 3_600.0, 86_400.0


class ScriptedLeader:
    """A `LogSource` whose commands are committed at once, and whose log time is its Unix time."""

    def __init__(
        self,
        retention: float = 7 * DAY,
        tuning: WriterTuning | None = None,
        *,
        is_new: bool = True,
        state_bytes: int = 100,
    ) -> None:
        self.now, self.bucket = 1_000.0, MemoryBucket()
        self.chain = Chain(self.bucket)
        self.attachment = Attachment(ArchiveSettings(self.bucket.url, retention, 1 << 30, 1.0), "cluster", 1)
        self.log = [Entry(1, 1, EntryKind.NOOP)]
        self.first_index, self.log_bytes, self.state_bytes = 1, 0, state_bytes
        self.snapshot, self.snapshots = SnapshotMeta(), MemorySnapshotStore()
        self.is_serving, self.failing_snapshots, self.fenced = True, 0, ""
        self.cleanup_error, self.may_fail_cleanup = "", False
        create_archive(self.chain, "group", "cluster", self.now, "Class", b"class" if is_new else None, 1)
        self.writer = ArchiveWriter(
            self, self.snapshots.read, b"class", lambda url: self.bucket, lambda: self.now, random.Random(0), tuning
        )

    @property
    def head(self) -> RecordHeader:
        head = self.chain.head()
        assert head is not None
        return head

    def commit(self, size: int = 10) -> None:
        data = encode_batch(CommandBatch(round(self.now * 1000), [bytes(size)]))
        self.log.append(Entry(len(self.log) + 1, 1, EntryKind.COMMAND, data))
        self.log_bytes += len(data)

    def run(self, seconds: float, load: Callable[[], None] | None = None) -> None:
        """Run the writer, and call ``load`` whenever time has passed."""
        end = self.now + seconds
        while self.now < end:
            if wait := self.writer.step():
                self.now += max(wait, 0.001)
                if load is not None:
                    load()

    def restore(self, point: RestorePoint | None = None) -> MemoryLogStore:
        point, log = point or point_of(self.chain.url, self.head), MemoryLogStore()
        restore_to_disk(self.chain, point, closing_entry(point, None), Configuration((1,)), log, MemorySnapshotStore())
        return log

    # --- `LogSource` --------------------------------------------------------------------------------------------------

    def position(self) -> LogPosition | None:
        if not self.is_serving:
            return None
        return LogPosition(
            attachment=self.attachment,
            term=1,
            time=self.now,
            confirmed_time=self.now,
            clock_offset=0.0,
            first_index=self.first_index,
            last_index=len(self.log),
            commit=len(self.log),
            log_bytes=self.log_bytes,
            archived_bytes=0,
            branch_points=(),
            snapshot=self.snapshot,
            snapshot_bytes=self.snapshots.size(self.snapshot) if self.snapshot.index else 0,
            machine_name="Class",
            machine_version=0,
            last_token=0,
            is_awaited=False,
            is_final=False,
        )

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        return self.log[low - 1 : low] if low >= self.first_index else []

    def last_repair(self, index: int) -> int:
        return 0

    def request_snapshot(self) -> None:
        if self.failing_snapshots:
            self.failing_snapshots -= 1
            return
        self.snapshot = SnapshotMeta(len(self.log), 1)
        self.snapshots.save(self.snapshot, lambda file: file.writelines([bytes(self.state_bytes)]))

    def pin_snapshot(self, snapshot: SnapshotMeta | None) -> None:
        pass

    def record_progress(self, progress: UploadProgress) -> None:
        pass

    def record_error(self, error: str) -> None:
        raise AssertionError(error)

    def record_cleanup_error(self, error: str) -> None:
        self.cleanup_error = error
        assert not error or self.may_fail_cleanup

    def fence(self, term: int, reason: str) -> None:
        self.fenced = reason
