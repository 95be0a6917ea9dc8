"""The archive's format: a chain of numbered records, and the snapshots that they refer to.

    log/9999999/9999                          record 0. Numbers count down, so a listing starts with the newest
    log/9999999/9998                          record 1
    snapshots/00000000000000100000-7/class    the initial class, for the snapshot at index 100,000
    snapshots/00000000000000100000-7/000000   the first part of that snapshot
    snapshots/00000000000000100000-7/parts    the list of its parts, if the state is on disk

Each object is written once, by a conditional create, and ends with a checksum that also covers its name. Each record
starts with a `RecordHeader` that describes the whole archive up to that record, so the newest one is the manifest.
"""

import enum
import re
import struct
from collections.abc import Sequence
from typing import NamedTuple

import msgspec
from zlib_ng.zlib_ng import crc32

from rayraft.errors import DamagedArchive
from rayraft.raft.types import Entry, EntryKind, SnapshotMeta

LOG_DIRECTORY, SNAPSHOT_DIRECTORY = "log", "snapshots"
MAX_HEADER_BYTES = 16 << 10
# The most recent ones are kept, so that a header fits `MAX_HEADER_BYTES`.
MAX_ANCESTORS, MAX_GAPS, MAX_CLOCK_STEPS = 200, 50, 50
_MAGIC = b"rayraft archive\x01"  # the last byte is the format version
_PREFIX = struct.Struct(f">{len(_MAGIC)}sII")  # magic, header length, CRC-32 of the name and the header
_CRC_BYTES = 4
_LAST_NUMBER = 10**11 - 1
_RECORD_NAME = re.compile(rf"{LOG_DIRECTORY}/(\d{{7}})/(\d{{4}})")
_SNAPSHOT_OBJECT_NAME = re.compile(rf"{SNAPSHOT_DIRECTORY}/(\d{{20}})-\d+/(class|parts|\d{{6,}})")
_decode_entries = msgspec.msgpack.Decoder(list[Entry]).decode


class RecordKind(enum.Enum):
    CLAIM = "claim"  # a writer's first record. It takes the number that the previous writer needs next
    SEGMENT = "segment"  # log entries
    NOTE = "note"  # only the header: a heartbeat, a release, a new snapshot or a new start of the history


class SnapshotPart(msgspec.Struct, frozen=True, array_like=True):
    name: str
    size: int
    content_id: str = ""  # set if a later snapshot with the same bytes may refer to this object


class ArchivedSnapshot(msgspec.Struct, frozen=True, omit_defaults=True):
    """A snapshot file, stored in parts. Index 0 stands for the initial object and has no parts."""

    index: int
    term: int
    claim: int  # the claim of its writer, because two nodes' snapshots of one index may differ byte for byte
    size: int
    part_bytes: int
    # Whether it consists of files. Its parts are then listed in an object, and some may belong to earlier snapshots.
    has_part_list: bool = False
    seed_number: int = 1  # of the hash seed with which a lone replica ran the later entries

    @property
    def meta(self) -> SnapshotMeta:
        return SnapshotMeta(self.index, self.term)

    @property
    def class_name(self) -> str:
        return self._object_name("class")

    @property
    def part_list_name(self) -> str:
        return self._object_name("parts")

    @property
    def part_names(self) -> list[str]:
        """The parts of a snapshot without a part list."""
        return [self.part_name(number) for number in range(-(-self.size // self.part_bytes))]

    def part_name(self, number: int) -> str:
        return self._object_name(f"{number:06d}")

    def _object_name(self, name: str) -> str:
        return f"{SNAPSHOT_DIRECTORY}/{self.index:020d}-{self.claim}/{name}"


class ClockReading(NamedTuple):
    """A leader's two clocks at one moment, in seconds. Within a term, log time never jumps."""

    term: int
    log_time: float
    time: float  # Unix time


class ClockStep(NamedTuple):
    """A jump of the leaders' wall clock from ``before`` to ``after``, following the entry at ``last_index``."""

    number: int  # the first record whose ``time`` is from after the jump
    last_index: int
    before: float
    after: float


class RecordHeader(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the archive as of one record. Times are Unix times by the writers' clocks.

    1. ``base`` plus the segments among records ``first_segment`` to ``last_segment`` is the log up to ``last_index``.
    2. ``last_index`` and ``epoch`` never decrease along the chain, and ``time`` only at one of the ``clock_steps``.
    """

    number: int
    kind: RecordKind
    group: str
    # The writer.
    epoch: int  # grows with every restore
    cluster_id: str
    ancestors: tuple[str, ...] = ()  # the cluster IDs of earlier epochs
    term: int = 0  # 0 for `start`
    claim: int = 0  # the number of the writer's claim
    previous_claim: int = 0
    nonce: int = 0  # tells apart claims that are otherwise equal
    lease: float = 0.0  # a live writer adds another record within this many seconds; 0 if it has stopped
    is_retired: bool = False  # the group has gone on without this archive
    # The content.
    time: float  # the archive has every command that was acknowledged before this
    last_index: int = 0
    last_term: int = 0
    last_command: tuple[int, int] = (0, 0)  # its index and CRC-32, which identify the history
    branch: tuple[int, int] | None = None  # see `branch_at`; it does so even after that command has been compacted
    base: ArchivedSnapshot | None = None  # None until the first snapshot of an existing group is complete
    first_segment: int = 0  # 0 if there is no entry after ``base``
    last_segment: int = 0
    clock_offset: float = 0.0  # the Unix time minus the log time at the upload, for entries that carry no Unix time
    clock: ClockReading | None = None  # the latest one that ``time`` reflects
    clock_steps: tuple[ClockStep, ...] = ()
    dated_from: int = 0  # earlier records cannot be found by time, because their ``clock_steps`` were dropped
    gaps: tuple[tuple[float, float], ...] = ()  # intervals whose log was never archived, or whose objects were lost
    machine_name: str = ""
    machine_version: int = 0
    last_token: int = 0
    shard_count: int = 0  # as far as the first shard knows; otherwise 0
    # The settings, or 0 if unknown.
    max_backlog_bytes: int = 0
    interval: float = 0.0
    retention: float = 0.0
    # Retention.
    elapsed: float = 0.0  # the seconds that have certainly passed since the first record, whatever any wall clock says
    oldest: int = 0  # the oldest record that can be restored
    deleted_below: int = 0  # only claims remain before this record

    def successor(self, kind: RecordKind, **changes: object) -> RecordHeader:
        """Return the header of the next record."""
        number = self.number + 1
        if kind is RecordKind.CLAIM:
            changes = {"is_retired": False, **changes, "claim": number, "previous_claim": self.claim}
        return msgspec.structs.replace(self, number=number, kind=kind, **changes)


def record_name(number: int) -> str:
    high, low = divmod(_LAST_NUMBER - number, 10**4)
    return f"{LOG_DIRECTORY}/{high:07d}/{low:04d}"


def record_number(name: str) -> int | None:
    """Return the number of the record called ``name``, or None for any other object."""
    match = _RECORD_NAME.fullmatch(name)
    return _LAST_NUMBER - int(match[1] + match[2]) if match else None


def snapshot_index(name: str) -> int | None:
    """Return the index of the snapshot that the object ``name`` belongs to, or None for any other object."""
    match = _SNAPSHOT_OBJECT_NAME.fullmatch(name)
    return int(match[1]) if match else None


def command_identity(entry: Entry) -> tuple[int, int]:
    return entry.index, crc32(entry.data)


def last_command_of(entries: Sequence[Entry]) -> tuple[int, int] | None:
    return next((command_identity(entry) for entry in reversed(entries) if entry.kind is EntryKind.COMMAND), None)


def add_checksum(name: str, *pieces: bytes) -> bytes:
    """Return the object to store under ``name``."""
    crc = crc32(name.encode())
    for piece in pieces:
        crc = crc32(piece, crc)
    return b"".join((*pieces, crc.to_bytes(_CRC_BYTES, "big")))


def verify_checksum(url: str, name: str, data: bytes) -> memoryview:
    """Return an object's content. Raises DamagedArchive."""
    content = memoryview(data)[:-_CRC_BYTES]
    if crc32(content, crc32(name.encode())).to_bytes(_CRC_BYTES, "big") != data[-_CRC_BYTES:]:
        raise damaged_error(url, name, "fails its checksum")
    return content


def encode_record(header: RecordHeader, entries: Sequence[Entry] = ()) -> bytes:
    name, encoded = record_name(header.number), msgspec.json.encode(header)
    prefix = _PREFIX.pack(_MAGIC, len(encoded), crc32(encoded, crc32(name.encode())))
    return add_checksum(name, prefix, encoded, msgspec.msgpack.encode(entries))


def decode_header(url: str, name: str, data: bytes) -> RecordHeader:
    """Decode the start of a record. Raises DamagedArchive."""
    if len(data) < _PREFIX.size:
        raise damaged_error(url, name, "is truncated")
    magic, length, crc = _PREFIX.unpack_from(data)
    if magic != _MAGIC:
        raise damaged_error(url, name, "is damaged, or has a format that this version of rayraft does not support")
    encoded = data[_PREFIX.size : _PREFIX.size + length]
    if crc32(encoded, crc32(name.encode())) != crc:
        raise damaged_error(url, name, "fails its checksum")
    return msgspec.json.decode(encoded, type=RecordHeader)


def decode_record(url: str, name: str, data: bytes) -> tuple[RecordHeader, list[Entry]]:
    """Raises DamagedArchive."""
    header, content = decode_header(url, name, data), verify_checksum(url, name, data)
    return header, _decode_entries(content[_PREFIX.size + _PREFIX.unpack_from(data)[1] :])


def damaged_error(url: str, name: str, problem: str) -> DamagedArchive:
    return DamagedArchive(
        f"{url}/{name} {problem}. Recover that object from the store's versioning or a copy, or restore an earlier "
        "point in time with `rayraft restore --at`. `rayraft archive verify` lists all damage"
    )
