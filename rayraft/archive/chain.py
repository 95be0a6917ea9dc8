"""Read and extend an archive's chain of records.

Fencing needs no clock. A writer may only create the record after the last one it knows, and a new writer starts by
creating a claim there, so the previous writer's next create fails. Claims are never deleted, so this holds however long
that writer was paused.
"""

import secrets
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from itertools import takewhile

import msgspec

from rayraft.archive.bucket import Bucket, StoredObject
from rayraft.archive.records import (
    LOG_DIRECTORY,
    MAX_HEADER_BYTES,
    ArchivedSnapshot,
    RecordHeader,
    SnapshotPart,
    add_checksum,
    damaged_error,
    decode_header,
    decode_record,
    encode_record,
    record_name,
    record_number,
    verify_checksum,
)
from rayraft.errors import ArchiveUnavailable, BadConfiguration, DamagedArchive
from rayraft.raft.types import Entry

PROBE_DIRECTORY = "probes"
MAX_DOWNLOADS = 16
PREFETCH_BYTES = 128 << 20


class Chain:
    """The records and snapshots in one group's archive. Methods raise ArchiveUnavailable or DamagedArchive."""

    def __init__(self, bucket: Bucket) -> None:
        self.bucket, self.url = bucket, bucket.url

    # --- reading ------------------------------------------------------------------------------------------------------

    def newest_object(self) -> tuple[int, StoredObject] | None:
        """Return the newest record's number and metadata, or None if the archive is empty."""
        return next(self.listed_records(), None)

    def listed_records(self) -> Iterator[tuple[int, StoredObject]]:
        """Yield the number and metadata of each record, newest first."""
        numbered = ((record_number(stored.name), stored) for stored in self.bucket.list(LOG_DIRECTORY))
        return ((number, stored) for number, stored in numbered if number is not None)

    def numbers_from(self, first: int) -> list[int]:
        """Return the numbers of the existing records from ``first`` on, newest first."""
        return list(takewhile(first.__le__, (number for number, _ in self.listed_records())))

    def head(self) -> RecordHeader | None:
        """Return the newest record's header, or None if the archive is empty."""
        newest = self.newest_object()
        return None if newest is None else self.header(newest[0])

    def newest_intact_header(self) -> RecordHeader | None:
        """Like `head`, but skip damaged records, for a restore of an earlier time."""
        for number, _ in self.listed_records():
            with suppress(DamagedArchive):
                return self.header(number)
        return self.head()

    def header(self, number: int) -> RecordHeader:
        name = record_name(number)
        return decode_header(self.url, name, self._read(name, MAX_HEADER_BYTES))

    def record(self, number: int) -> tuple[RecordHeader, list[Entry]]:
        name = record_name(number)
        return decode_record(self.url, name, self._read(name))

    def content(self, name: str) -> bytes:
        """Return the verified content of a snapshot's part or class."""
        return bytes(verify_checksum(self.url, name, self._read(name)))

    def _read(self, name: str, length: int | None = None) -> bytes:
        data = self.bucket.read(name, length)
        if data is None:
            raise damaged_error(self.url, name, "is missing")
        return data

    def download(self, read: Callable[[str], bytes], names: Iterable[str]) -> Iterator[tuple[str, bytes]]:
        """Read objects concurrently. The simulator overrides this, because it has no threads."""
        return prefetch(read, names)

    def records(self, numbers: Iterable[int]) -> Iterator[tuple[RecordHeader, list[Entry]]]:
        """Yield records in order, downloading several at a time."""
        names = map(record_name, numbers)
        return (decode_record(self.url, name, data) for name, data in self.download(self._read, names))

    def snapshot_parts(self, snapshot: ArchivedSnapshot) -> Iterator[bytes]:
        """Yield the snapshot's file in order, downloading several parts at a time."""
        return (data for _, data in self.download(self.content, [part.name for part in self.parts(snapshot)]))

    def parts(self, snapshot: ArchivedSnapshot) -> list[SnapshotPart]:
        if snapshot.has_part_list:
            return msgspec.msgpack.decode(self.content(snapshot.part_list_name), type=list[SnapshotPart])
        size, step = snapshot.size, snapshot.part_bytes
        return [SnapshotPart(name, min(step, size - number * step)) for number, name in enumerate(snapshot.part_names)]

    # --- writing ------------------------------------------------------------------------------------------------------

    def append(self, number: int, record: bytes) -> bool:
        """Create a record, and return False if another writer has taken its number. Safe to retry."""
        name = record_name(number)
        return self.bucket.create(name, record) or self.bucket.read(name) == record

    def claim(self, header: RecordHeader) -> bool:
        """Become the writer, and return False if the chain has grown since the record before ``header`` was read."""
        if not self.append(header.number, encode_record(header)):
            return False
        # Retention may have freed the number in the meantime.
        newest = self.newest_object()
        return newest is not None and newest[0] == header.number

    def store(self, name: str, content: bytes) -> None:
        """Create an object other than a record. If it exists, it has this content already."""
        self.bucket.create(name, add_checksum(name, content))

    def probe(self) -> float:
        """Check that the store has the semantics that fencing needs, and return the time by its clock.

        Raises BadConfiguration.
        """
        directory = f"{PROBE_DIRECTORY}/{secrets.token_hex(8)}"
        names = [f"{directory}/{letter}" for letter in "bca"]
        try:
            for name in names:
                self.bucket.create(name, b"first")
            overwrites = self.bucket.create(names[0], b"second") or self.bucket.read(names[0]) != b"first"
            listed = list(self.bucket.list(directory))
        finally:
            with suppress(ArchiveUnavailable):  # a policy may forbid deletes, which only affects retention
                self.bucket.delete(names)
        if overwrites:
            raise BadConfiguration(
                f"the store at {self.url} ignores conditional writes (If-None-Match), so two clusters could overwrite "
                "each other's archive. Upgrade it, or use a store or proxy that supports them"
            )
        if [stored.name for stored in listed] != sorted(names):
            raise BadConfiguration(
                f"the store at {self.url} does not list new objects at once and in lexicographic order, so the newest "
                "record of an archive cannot be found. Use another store; on S3, use a general purpose bucket"
            )
        return max(stored.modified for stored in listed)


def prefetch(read: Callable[[str], bytes], names: Iterable[str]) -> Iterator[tuple[str, bytes]]:
    """Yield each name with its data, in order. The number of concurrent reads adapts to the size of the objects."""
    pending: deque[tuple[str, Future[bytes]]] = deque()
    remaining, window, largest = iter(names), 1, 1
    with ThreadPoolExecutor(MAX_DOWNLOADS, "rayraft-download") as pool:
        while True:
            while len(pending) < window and (name := next(remaining, None)) is not None:
                pending.append((name, pool.submit(read, name)))
            if not pending:
                return
            name, download = pending.popleft()
            data = download.result()
            largest = max(largest, len(data))
            window = max(2, min(MAX_DOWNLOADS, PREFETCH_BYTES // largest))
            yield name, data


def bisect_records(
    chain: Chain, numbers: range, is_early: Callable[[RecordHeader], bool]
) -> tuple[RecordHeader | None, RecordHeader | None]:
    """Return the last record that ``is_early`` and the first that is not. Missing and damaged records are skipped."""
    remaining: Sequence[int] = numbers
    early = late = None
    while remaining:
        middle = len(remaining) // 2
        try:
            header = chain.header(remaining[middle])
        except DamagedArchive:
            skipped = remaining[middle]
            if isinstance(remaining, range):  # a hole may be long, and a listing is cheaper than probing it
                remaining = [number for number in reversed(chain.numbers_from(remaining[0])) if number in remaining]
            remaining = [number for number in remaining if number != skipped]
            continue
        if is_early(header):
            early, remaining = header, remaining[middle + 1 :]
        else:
            late, remaining = header, remaining[:middle]
    return early, late
