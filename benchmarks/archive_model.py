"""A group with a steady load, whose archive the real writer produces on a simulated clock and in memory."""

import random
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from rayraft.archive.bucket import StoredObject
from rayraft.archive.chain import Chain
from rayraft.archive.cloud_bucket import PAGE_SIZE
from rayraft.archive.ownership import create_archive
from rayraft.archive.records import SNAPSHOT_DIRECTORY
from rayraft.archive.upload.snapshot_upload import ReadSnapshot
from rayraft.archive.upload.source import LogPosition, UploadProgress
from rayraft.archive.upload.tuning import WriterTuning
from rayraft.archive.upload.writer import ArchiveWriter
from rayraft.errors import ArchiveUnavailable
from rayraft.lab.simulation.archiving.store import MemoryBucket
from rayraft.machine.archive_state import ArchiveSettings, Attachment
from rayraft.machine.calls import encode_call
from rayraft.machine.wire.requests import CommandBatch, encode_batch, encode_open_session, encode_request, session_id
from rayraft.raft.types import Entry, EntryKind, SnapshotMeta
from rayraft.ray.settings import Settings

DAY: Final = 86_400.0
SNAPSHOT_ENTRIES: Final = Settings().snapshot_entries
VALUE_BYTES: Final = 100
START_TIME: Final = 1_800_000_000.0
_OPEN_SESSION = encode_open_session(1, 10**12)
_SESSION = session_id(1 | 1 << 63, 1, 0)


@dataclass(frozen=True, slots=True)
class SteadyLoad:
    """A state in memory of a constant size, and puts of `VALUE_BYTES` that each have a log entry of their own."""

    state_bytes: int
    puts_per_second: float
    retention: float = 7 * DAY


class MeteredBucket(MemoryBucket):
    """Counts bytes, and requests as an object store bills them. Reads and listings take ``latency`` real seconds."""

    def __init__(self, *, keeps_snapshots: bool) -> None:
        super().__init__()
        self._keeps_snapshots, self._sizes = keeps_snapshots, dict[str, int]()
        self.uploaded_bytes = self.stored_bytes = self.peak_bytes = 0
        self.latency = 0.0

    def create(self, name: str, data: bytes) -> bool:
        is_kept = self._keeps_snapshots or not name.startswith(SNAPSHOT_DIRECTORY)
        self.uploaded_bytes += len(data)
        if is_created := super().create(name, data if is_kept else b""):
            self._sizes[name] = len(data)
            self.stored_bytes += len(data)
            self.peak_bytes = max(self.peak_bytes, self.stored_bytes)
        return is_created

    def read(self, name: str, length: int | None = None) -> bytes | None:
        self._wait()
        return super().read(name, length)

    def list(self, directory: str) -> Iterator[StoredObject]:
        self._wait()
        for count, stored in enumerate(super().list(directory)):
            if count and count % PAGE_SIZE == 0:
                self.requests += 1
                self._wait()
            yield stored

    def _wait(self) -> None:
        if self.latency:
            time.sleep(self.latency)

    def delete(self, names: Sequence[str]) -> None:
        super().delete(names)
        self.stored_bytes -= sum(self._sizes.pop(name, 0) for name in names)


class SteadyLeader:
    """A `LogSource` whose log is a function of the time. Its first snapshot is at entry 1, which opens a session."""

    def __init__(
        self, load: SteadyLoad, tuning: WriterTuning, snapshot_entries: int, read_snapshot: ReadSnapshot | None = None
    ) -> None:
        """The node takes a snapshot by itself every ``snapshot_entries``. Without ``read_snapshot``, it holds zeros."""
        self._load, self._snapshot_entries = load, snapshot_entries
        self.seconds, self.snapshot = 0.0, SnapshotMeta(1, 1)
        self.uploads = 0  # of snapshots, counted when they begin
        self._pinned: SnapshotMeta | None = None
        self.bucket = MeteredBucket(keeps_snapshots=read_snapshot is not None)
        self.chain = Chain(self.bucket)
        self._attachment = Attachment(ArchiveSettings(self.bucket.url, load.retention, 1 << 30, 1.0), "cluster", 1)
        self._entry_bytes = len(self._entry(2).data)
        create_archive(self.chain, "group", "cluster", START_TIME, "KeyValue", None, 1)
        read = read_snapshot or (lambda meta, offset, length: bytes(length))
        self._writer = ArchiveWriter(
            self, read, b"class", lambda url: self.bucket, lambda: self.seconds, random.Random(0), tuning
        )

    def step(self) -> None:
        """Run one step of the writer, and let the time pass until the next."""
        if wait := self._writer.step():
            self.seconds += max(wait, 0.001)
        if self._last_index() - self.snapshot.index >= self._snapshot_entries:
            self.request_snapshot()

    def _last_index(self) -> int:
        return 1 + int(self.seconds * self._load.puts_per_second)

    def _entry(self, index: int) -> Entry:
        request, seconds = _OPEN_SESSION, (index - 1) / (self._load.puts_per_second or 1)
        if index > 1:
            call = encode_call("put", (f"counter/{index % 1_000:03d}", index.to_bytes(VALUE_BYTES, "big")), {})
            request = encode_request(_SESSION, index - 1, index - 2, [call])
        milliseconds = int((START_TIME + seconds) * 1000)
        batch = CommandBatch(milliseconds, [request], int(START_TIME), True, True, milliseconds)
        return Entry(index, 1, EntryKind.COMMAND, encode_batch(batch))

    # --- `LogSource` --------------------------------------------------------------------------------------------------

    def position(self) -> LogPosition:
        last, now = self._last_index(), START_TIME + self.seconds
        return LogPosition(
            self._attachment, term=1, time=now, confirmed_time=now, clock_offset=0.0, first_index=1, last_index=last,
            commit=last, log_bytes=last * self._entry_bytes, archived_bytes=0, branch_points=(), snapshot=self.snapshot,
            snapshot_bytes=self._load.state_bytes, machine_name="KeyValue", machine_version=0, last_token=0,
            is_awaited=False, is_final=False,
        )  # fmt: skip

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        return list(map(self._entry, range(low, min(high, low + max_bytes // self._entry_bytes) + 1)))

    def request_snapshot(self) -> None:
        self.snapshot = SnapshotMeta(self._last_index(), 1)

    def pin_snapshot(self, snapshot: SnapshotMeta | None) -> None:
        self.uploads += snapshot not in (None, self._pinned)
        self._pinned = snapshot

    def last_repair(self, index: int) -> int:
        return 0

    def record_progress(self, progress: UploadProgress) -> None:
        self.record_error(progress.error)

    def record_error(self, error: str) -> None:
        if error:
            raise ArchiveUnavailable(f"the model's writer has failed: {error}")

    record_cleanup_error = record_error

    def fence(self, term: int, reason: str) -> None:
        self.record_error(reason)
