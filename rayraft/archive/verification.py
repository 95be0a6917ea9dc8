"""Read everything that an archive retains, and list its damage. Nothing here writes to the store or unpickles."""

import io
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

import msgspec

from rayraft.archive.chain import Chain, prefetch
from rayraft.archive.records import (
    LOG_DIRECTORY,
    MAX_HEADER_BYTES,
    ArchivedSnapshot,
    RecordHeader,
    RecordKind,
    SnapshotPart,
    decode_header,
    decode_record,
    record_name,
    record_number,
    snapshot_index,
    verify_checksum,
)
from rayraft.archive.upload.retention import first_needed_record
from rayraft.errors import ArchiveUnavailable, DamagedArchive, DamagedSnapshot
from rayraft.raft.types import Entry
from rayraft.storage.snapshot.file_format import verify_snapshot

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

MAX_ATTEMPTS = 3  # a pass is repeated if retention deletes the state that was the latest at its start


class DamagedObject(msgspec.Struct, frozen=True):
    name: str  # relative to the archive's URL
    problem: str
    affects_latest: bool  # whether a restore of the latest state needs it


class ArchiveVerdict(msgspec.Struct, frozen=True, kw_only=True):
    """The result for one group's archive. The field names are the keys of `rayraft archive verify --json`."""

    url: str
    records: int
    snapshots: int
    bytes_read: int
    damage: list[DamagedObject]
    latest_restorable: bool
    latest_time: float | None  # the Unix time of the newest readable record


def verify_archive(chain: Chain) -> ArchiveVerdict:
    """Verify the records that exist now, and their snapshots. The writer may keep running.

    Raises ArchiveUnavailable, so an unreachable store is never reported as damage.
    """
    for _ in range(MAX_ATTEMPTS):
        if (verdict := VerificationPass(chain).run()) is not None:
            return verdict
    raise ArchiveUnavailable(
        f"retention deletes the objects in {chain.url} faster than they can be verified. Run this closer to the store, "
        "or increase retention_days"
    )


class VerificationPass:
    """One pass over an archive.

    1. Damage never ends the pass, and each object is reported once.
    2. Only a few objects are in memory at a time.
    3. An object that retention has given up by the end of the pass is not reported. Claims are never given up.
    """

    def __init__(self, chain: Chain) -> None:
        self._chain = chain
        self._problems: dict[str, str] = {}
        self._claims: set[int] = set()
        self._snapshots: dict[ArchivedSnapshot, None] = {}  # an ordered set
        self._verified_part_names: set[str] = set()
        self._needed_for_latest: set[str] = set()
        self._records = self._bytes = 0

    def run(self) -> ArchiveVerdict | None:
        """Return None if retention has overtaken this pass."""
        head = self._newest_header()
        self._needed_for_latest = set(self._problems)  # a restore starts with the newest header
        if head is None:
            if not self._problems:
                self._problems[LOG_DIRECTORY] = "is missing"
                self._needed_for_latest.add(LOG_DIRECTORY)
            return self._verdict(None)
        oldest = self._oldest_header(head)
        first = min(head.oldest, first_needed_record(oldest))
        self._verify_records(first, head)
        self._verify_claims(first)
        for snapshot in self._snapshots:
            self._verify_snapshot(snapshot)
        if head.base is not None:
            self._needed_for_latest |= {head.base.class_name, head.base.part_list_name}
            self._needed_for_latest |= {part.name for part in self._parts(head.base)}
            self._needed_for_latest |= set(map(record_name, _replayed_records(head)))
        expired = self._expired_names(head.oldest)
        if expired & self._needed_for_latest:
            return None
        self._problems = {name: problem for name, problem in self._problems.items() if name not in expired}
        return self._verdict(head)

    def _verdict(self, head: RecordHeader | None) -> ArchiveVerdict:
        damage = [DamagedObject(name, text, name in self._needed_for_latest) for name, text in self._problems.items()]
        return ArchiveVerdict(
            url=self._chain.url,
            records=self._records,
            snapshots=len(self._snapshots),
            bytes_read=self._bytes,
            damage=damage,
            latest_restorable=bool(head and head.base) and not any(each.affects_latest for each in damage),
            latest_time=head.time if head else None,
        )

    # --- reading ------------------------------------------------------------------------------------------------------

    def _read(self, name: str, length: int | None = None) -> bytes:
        data = self._chain.bucket.read(name, length)
        if data is None:
            self._problems.setdefault(name, "is missing")
        return data or b""

    def _download(self, names: Iterable[str]) -> Iterator[tuple[str, bytes]]:
        missing = set()

        def read(name: str) -> bytes:
            if (data := self._chain.bucket.read(name)) is None:
                missing.add(name)
            return data or b""

        for name, data in prefetch(read, names):
            if name in missing:  # recorded here, to keep the order of the report
                self._problems.setdefault(name, "is missing")
            self._bytes += len(data)
            yield name, data

    def _decode[T](self, decode: Callable[[str, str, bytes], T], name: str, data: bytes) -> T | None:
        try:
            return decode(self._chain.url, name, data)
        except DamagedArchive as error:  # keep only the problem from `damaged_error`
            self._problems.setdefault(name, str(error).removeprefix(f"{self._chain.url}/{name} ").partition(". ")[0])
        except msgspec.DecodeError as error:
            self._problems.setdefault(name, f"cannot be decoded: {error}")
        return None

    def _first_header(self, numbers: Iterable[int]) -> RecordHeader | None:
        """Return the first readable header among these records."""
        for name in map(record_name, numbers):
            if (header := self._decode(decode_header, name, self._read(name, MAX_HEADER_BYTES))) is not None:
                return header
        return None

    def _listed_numbers(self) -> Iterator[int]:
        """Yield the numbers of the existing records, newest first."""
        return (number for number, _ in self._chain.listed_records())

    def _newest_header(self) -> RecordHeader | None:
        return self._first_header(self._listed_numbers())

    def _oldest_header(self, head: RecordHeader) -> RecordHeader:
        return self._first_header(range(head.oldest, head.number)) or head

    # --- checks -------------------------------------------------------------------------------------------------------

    def _verify_records(self, first: int, head: RecordHeader) -> None:
        previous, replayed = None, _replayed_records(head)
        replayed_index = head.base.index if head.base else 0
        for name, data in self._download(map(record_name, range(first, head.number + 1))):
            self._records += 1
            header = self._decode(decode_header, name, data)
            if header is not None:
                self._claims.add(header.claim)
                if header.base is not None and header.number >= head.oldest:
                    self._snapshots[header.base] = None
                if (record := self._decode(decode_record, name, data)) is not None:
                    entries = record[1]
                    if problem := _discontinuity(name, previous, header, entries):
                        self._problems.setdefault(name, problem)
                    if header.number in replayed and entries and entries[0].index <= replayed_index + 1:
                        replayed_index = max(replayed_index, entries[-1].index)
            previous = header
        is_explained = any(record_name(number) in self._problems for number in replayed)
        if head.base is not None and replayed_index != head.last_index and not is_explained:
            name = record_name(head.number)
            self._problems[name] = f"refers to a log that ends at entry {replayed_index} instead of {head.last_index}"
            self._needed_for_latest.add(name)

    def _verify_claims(self, first: int) -> None:
        """Verify the claims before record ``first``. No restore needs them, but they fence old writers."""
        number = min(self._claims, default=first)
        if number >= first:  # the record at ``first`` is a claim, or is damaged
            header = self._first_header([number])
            number = header.previous_claim if header else first
        while number < first:
            [(name, data)] = self._download([record_name(number)])
            self._records, first = self._records + 1, number
            self._claims.add(number)
            if (record := self._decode(decode_record, name, data)) is not None:
                number = record[0].previous_claim
            elif header := self._first_header(older for older in self._listed_numbers() if older < first):
                number = header.claim

    def _verify_snapshot(self, snapshot: ArchivedSnapshot) -> None:
        for name, data in self._download([snapshot.class_name]):
            self._decode(verify_checksum, name, data)
        listed = self._parts(snapshot)
        if not (names := [part.name for part in listed]):
            return
        if snapshot.has_part_list and snapshot is not next(reversed(self._snapshots)):
            # Its files are mostly those of its neighbors, so only the newest snapshot is read as a whole.
            for _ in self._verified_parts([part for part in listed if part.name not in self._verified_part_names]):
                pass
            return
        parts, problem = self._verified_parts(listed), ""
        try:
            verify_snapshot(io.BufferedReader(ChunkReader(parts)), snapshot.meta, f"at index {snapshot.index}")
        except DamagedSnapshot as error:
            problem = f"starts an invalid snapshot: the {error}"
        for _ in parts:  # the parts after a damaged header
            pass
        if problem and not any(name in self._problems for name in names):
            self._problems[names[0]] = problem

    def _parts(self, snapshot: ArchivedSnapshot) -> list[SnapshotPart]:
        return self._decode(lambda *_: self._chain.parts(snapshot), snapshot.part_list_name, b"") or []

    def _verified_parts(self, parts: list[SnapshotPart]) -> Iterator[memoryview]:
        for part, (name, data) in zip(parts, self._download([part.name for part in parts]), strict=True):
            self._verified_part_names.add(name)
            if (content := self._decode(verify_checksum, name, data)) is not None:
                if len(content) != part.size:
                    self._problems.setdefault(name, f"has {len(content)} bytes instead of {part.size}")
                yield content

    def _expired_names(self, oldest_at_start: int) -> set[str]:
        """Return the reported objects that retention may have deleted since the pass began."""
        if not self._problems:
            return set()
        later = VerificationPass(self._chain)
        if (head := later._newest_header()) is None or head.oldest <= oldest_at_start:
            return set()
        oldest = later._oldest_header(head)
        first_record, first_snapshot = min(head.oldest, first_needed_record(oldest)), oldest.base
        expired, shared = set(), {part.name for part in later._parts(first_snapshot)} if first_snapshot else set()
        for name in self._problems:
            number, index = record_number(name), snapshot_index(name)
            if number is not None and number < first_record and number not in self._claims:
                expired.add(name)
            if index is not None and first_snapshot is not None and index < first_snapshot.index and name not in shared:
                expired.add(name)
        return expired


class ChunkReader(io.RawIOBase):
    """Presents a sequence of buffers as a file."""

    def __init__(self, chunks: Iterator[memoryview]) -> None:
        super().__init__()
        self._chunks, self._rest = chunks, memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        while not self._rest:
            if (chunk := next(self._chunks, None)) is None:
                return 0
            self._rest = chunk
        target = memoryview(buffer)
        size = min(len(target), len(self._rest))
        target[:size], self._rest = self._rest[:size], self._rest[size:]
        return size


def _replayed_records(head: RecordHeader) -> range:
    return range(head.first_segment, head.last_segment + 1) if head.first_segment else range(0)


def _discontinuity(name: str, previous: RecordHeader | None, header: RecordHeader, entries: list[Entry]) -> str:
    """Return how a record contradicts itself or the record before it, or "" if it does not."""
    if record_name(header.number) != name:
        return f"contains record {header.number}"
    start = header.last_index - len(entries) + 1
    if [entry.index for entry in entries] != list(range(start, header.last_index + 1)):
        return f"does not contain consecutive entries up to entry {header.last_index}"
    if previous is None:
        return ""
    goes_back = header.time < previous.time and all(step.number != header.number for step in header.clock_steps)
    if header.epoch < previous.epoch or goes_back or header.last_index < previous.last_index:
        return "has a lower epoch, time or index than the record before it"
    if header.kind is not RecordKind.CLAIM and header.claim != previous.claim:
        return "belongs to another writer than the record before it"
    skips_to_snapshot = not entries and header.base is not None and header.base.index == header.last_index
    if start != previous.last_index + 1 and not skips_to_snapshot:
        return f"does not continue the log at entry {previous.last_index + 1}"
    return ""
