"""A scripted leader with the real writer, on a bucket in memory and a clock that the test advances."""

import random
from collections.abc import Callable

from rayraft.archive.chain import Chain
from rayraft.archive.ownership import create_archive
from rayraft.archive.records import RecordHeader
from rayraft.archive.restoring import RestorePoint, closing_entry, point_of, restore_to_disk
from rayraft.archive.upload.source import LogPosition, UploadProgress
from rayraft.archive.upload.tuning import WriterTuning
from rayraft.archive.upload.writer import ArchiveWriter
from rayraft.lab.simulation.archiving.store import MemoryBucket
from rayraft.machine.archive_state import ArchiveSettings, Attachment
from rayraft.machine.wire.requests import CommandBatch, encode_batch
from rayraft.raft.types import Configuration, Entry, EntryKind, SnapshotMeta
from rayraft.storage.memory import MemoryLogStore, MemorySnapshotStore

HOUR, DAY = 3_600.0, 86_400.0


class ScriptedLeader:
    """A `LogSource` whose commands are committed at once. Its clocks all show ``now`` until a test changes them."""

    def __init__(
        self,
        retention: float = 7 * DAY,
        tuning: WriterTuning | None = None,
        *,
        is_new: bool = True,
        state_bytes: int = 100,
    ) -> None:
        self.now = 1_000.0
        self.bucket = MemoryBucket(lambda: self.now)
        self.chain = Chain(self.bucket)
        self.attachment = Attachment(ArchiveSettings(self.bucket.url, retention, 1 << 30, 1.0), "cluster", 1)
        self.log = [Entry(1, 1, EntryKind.NOOP)]
        self.first_index, self.log_bytes, self.state_bytes = 1, 0, state_bytes
        self.snapshot, self.snapshots = SnapshotMeta(), MemorySnapshotStore()
        self.is_serving, self.failing_snapshots, self.fenced = True, 0, ""
        self.cleanup_error, self.may_fail_cleanup = "", False
        self.term, self.clock_error, self.downtime, self.dates_entries = 1, 0.0, 0.0, True
        self.is_awaited = self.is_final = False
        self.wanted_snapshot_index = 0
        self.seed_number = 1
        self.progress = UploadProgress("", 0, 0, 0.0, (), is_released=False)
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
        wall_time = round((self.now + self.clock_error) * 1000) if self.dates_entries else 0
        data = encode_batch(CommandBatch(round((self.now - self.downtime) * 1000), [bytes(size)], wall_time=wall_time))
        self.log.append(Entry(len(self.log) + 1, self.term, EntryKind.COMMAND, data))
        self.log_bytes += len(data)

    def commit_durably(self, max_wait: float = 60.0) -> bool:
        """Commit a command, and return whether the writer acknowledges it as archived."""
        self.commit()
        self.is_awaited, deadline = True, self.now + max_wait
        while self.progress.verified_index < len(self.log) and self.now < deadline:
            wait = self.writer.step()
            self.now += wait if self.progress.verified_index < len(self.log) else 0.0
        self.is_awaited = False
        return self.progress.verified_index == len(self.log)

    def restart(self, downtime: float = 0.0) -> None:
        """Start a new term. Log time pauses during the downtime."""
        self.now, self.downtime, self.term = self.now + downtime, self.downtime + downtime, self.term + 1
        self.log.append(Entry(len(self.log) + 1, self.term, EntryKind.NOOP))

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
            term=self.term,
            time=self.now + self.clock_error,
            confirmed_time=self.now + self.clock_error,
            clock_offset=self.clock_error + self.downtime,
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
            is_awaited=self.is_awaited,
            is_final=self.is_final,
            wanted_snapshot_index=self.wanted_snapshot_index,
            seed_number=self.seed_number,
        )

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        return self.log[low - 1 : low] if low >= self.first_index else []

    def last_repair(self, index: int) -> int:
        return 0

    def request_snapshot(self) -> None:
        if self.failing_snapshots:
            self.failing_snapshots -= 1
            return
        self.snapshot = SnapshotMeta(len(self.log), self.log[-1].term)
        self.snapshots.save(self.snapshot, lambda file: file.writelines([bytes(self.state_bytes)]))

    def pin_snapshot(self, snapshot: SnapshotMeta | None) -> None:
        pass

    def record_progress(self, progress: UploadProgress) -> None:
        self.progress = progress

    def record_error(self, error: str) -> None:
        raise AssertionError(error)

    def record_cleanup_error(self, error: str) -> None:
        self.cleanup_error = error
        assert not error or self.may_fail_cleanup

    def fence(self, term: int, reason: str) -> None:
        self.fenced = reason
