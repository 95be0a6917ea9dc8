"""Truncate the torn tail that a power loss leaves after the last intact write, before RocksDB reads it.

After a power loss, a file contains everything that was synced. Each sector written later may be present, zeroed or
stale; the file may end anywhere, and a newer file may exist even though an older one has lost its end. RocksDB cannot
read past such damage. Worse, it skips some of it and continues as if nothing were missing.

A synced write must never be missing, because it may have been acknowledged. The evidence is:

1. Later writes have higher numbers, and a sync covers all earlier writes. Proof that one write was synced therefore
   applies to all earlier ones.
2. The watermark file holds the number of the last synced write. It is not synced itself, so after a power loss its
   number may be too low, but never too high.
3. Each write records which writes were synced before it (`records.HardStateRecord`). Later writes can supply this even
   if an earlier one is damaged.
4. A power loss affects whole sectors. If only one bit is wrong, the damage has another cause.

Let ``last_intact`` be the last write before the first damaged one:

5. If 2 or 3 shows that a write after ``last_intact`` was synced, or 4 applies, the log is damaged and no write is
   truncated.
6. Otherwise nothing after ``last_intact`` was acknowledged, and all of it is truncated. The node may vote and lead with
   the remainder, as if the power had failed right after ``last_intact``. No other node needs to be consulted.
7. Truncation proceeds from the newest file back to the end of ``last_intact``, and each change is made durable. If the
   power fails again, the next attempt finds the same ``last_intact``.
8. Trailing zeros do not indicate a loss, because files are extended before they are written (`preallocate_wal`). They
   are truncated first. Sequence numbers reveal whether writes are missing between two files.

One case cannot be detected from the disk: if something else destroys the last synced sector, and the power fails before
the system has written back the watermark (about 30 s), that sector's writes appear never to have been synced.

The MANIFEST is synced after every change, which consists of at most two records. A damaged record followed by more than
one record was therefore synced. RocksDB writes all other files in full and syncs them before it depends on them.
"""

import contextlib
import re
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
from rocksdict import AccessType, Options, Rdict

from rayraft.storage.files import sync_directory, sync_file
from rayraft.storage.log.invariants import SyncedDataLost, last_write_to_keep
from rayraft.storage.log.records import HARD_STATE, BadRecord, HardStateRecord, decode_hard_state_record, unpack
from rayraft.storage.log.wal_files import (
    count_fragments_after_damage,
    has_flipped_bit,
    is_end_of_file,
    oldest_needed_wal_number,
    read_records,
)

# Prefix of the batch operation that puts the hard state; its length and value follow.
_HARD_STATE_RECORD_PATTERN = re.compile(rb"\x01\x01" + HARD_STATE)


@dataclass(frozen=True, slots=True)
class _EndOfIntactWrites:
    """The end of the intact writes when more data follows: offset ``at`` in the file ``path``."""

    path: Path
    offset: int
    next_sequence: int | None  # the expected next sequence number; None if no file has an intact write
    later_files: Sequence[Path]
    # True: the next record is damaged. False: it is intact, but writes are missing before it.
    next_record_is_damaged: bool


def has_intact_tail(database: Path) -> bool:
    """Return whether the files end with intact records. Checksums are left for RocksDB to verify.

    Raises OSError.
    """
    try:
        if (manifest := _current_manifest_path(database)) is None:
            return True
        data = manifest.read_bytes()
        return (
            _intact_length(data, checked=False) is None
            and _find_end_of_intact_writes(_unflushed_wals(database, data), checked=False) is None
        )
    except FileNotFoundError:  # a process has the database open and has just removed an old file
        return True


def truncate_torn_tail(database: Path, log: int, watermark: int) -> None:
    """Truncate everything after the last intact write. The database must not be in use.

    ``log`` is its `log_id_for_disk`, and ``watermark`` is the last synced write according to the watermark file. Raises
    SyncedDataLost, leaving all writes unchanged, or OSError.
    """
    manifest = _current_manifest_path(database)
    if manifest is None:
        return
    data = manifest.read_bytes()
    if (intact_bytes := _intact_length(data, checked=True)) is not None:
        if has_flipped_bit(data, intact_bytes) or count_fragments_after_damage(data, intact_bytes) > 1:
            raise SyncedDataLost(f"{manifest.name}, RocksDB's list of files, is damaged")
        _truncate(manifest, intact_bytes)
        data = data[:intact_bytes]
    wals = _unflushed_wals(database, data)
    for path in wals:
        _truncate_zeros(path)
    end = _find_end_of_intact_writes(wals, checked=True)
    if end is not None:
        _check_no_synced_loss(database, end, log, watermark)
        for later in reversed(end.later_files):
            _remove(later)
        _truncate(end.path, end.offset)


def _truncate_zeros(wal: Path) -> None:
    """Truncate a file's tail if it is all zeros, which indicate preallocated space rather than lost data."""
    data = wal.read_bytes()
    intact_bytes = _intact_length(data, checked=False)
    if intact_bytes is not None and data.count(0, intact_bytes) == len(data) - intact_bytes:
        _truncate(wal, intact_bytes)


def _check_no_synced_loss(database: Path, end: _EndOfIntactWrites, log: int, watermark: int) -> None:
    with open_intact_prefix(database) as db:
        value = db.get(HARD_STATE)
        try:
            last_intact = 0 if value is None else decode_hard_state_record(unpack(HARD_STATE, value)).number
        except (BadRecord, msgspec.DecodeError) as error:
            raise SyncedDataLost(str(error)) from error
        if not last_intact:  # written by an older version of rayraft
            last_intact = end.next_sequence - 1 if end.next_sequence is not None else int(db.latest_sequence_number())
    rest = end.path.read_bytes()
    if end.next_record_is_damaged and has_flipped_bit(rest, end.offset):
        raise SyncedDataLost(f"a bit of write {last_intact + 1} has changed in {end.path.name}", last_intact)
    later_states = list(_scan_hard_states(rest[end.offset :]))
    for path in end.later_files:
        later_states += _scan_hard_states(path.read_bytes())
    last_write_to_keep(last_intact, watermark, [state.synced for state in later_states if state.log == log])


@contextlib.contextmanager
def open_intact_prefix(database: Path) -> Iterator[Rdict]:
    """Open a read-only view of the tables and the writes before the first damaged one.

    The rest is hidden from RocksDB, which loops forever on some damaged logs. Raises SyncedDataLost, OSError and
    RocksDB's exceptions.
    """
    manifest = _current_manifest_path(database)
    data = b"" if manifest is None else manifest.read_bytes()
    if not data or _intact_length(data, checked=True) is not None:
        raise SyncedDataLost("RocksDB's list of files is damaged")
    wals = _unflushed_wals(database, data)
    end = _find_end_of_intact_writes(wals, checked=True)
    with tempfile.TemporaryDirectory() as directory:
        for path in wals:
            part = Path(directory, path.name)
            if end is not None and path == end.path:
                part.write_bytes(path.read_bytes()[: end.offset])
                break
            part.symlink_to(path.resolve())
        options = Options(raw_mode=True)
        options.set_wal_dir(directory)
        db = Rdict(str(database), options, access_type=AccessType.read_only(False))
        try:
            yield db
        finally:
            db.close()


def _current_manifest_path(database: Path) -> Path | None:
    try:
        name = (database / "CURRENT").read_text().strip()
    except FileNotFoundError, UnicodeDecodeError:
        return None  # RocksDB reports the problem or creates a new database
    path = database / name
    return path if path.is_file() else None


def _intact_length(data: bytes, *, checked: bool) -> int | None:
    """Return the offset at which the intact records end, or None if they reach the end of the file."""
    end = 0
    for record in read_records(data, checked=checked):
        end = record.end_offset
    return None if is_end_of_file(data, end) else end


def _unflushed_wals(database: Path, manifest: bytes) -> list[Path]:
    """Return the write-ahead logs whose writes have not been flushed to a table, oldest first."""
    oldest = max(
        (oldest_needed_wal_number(record.content) for record in read_records(manifest, checked=False)), default=0
    )
    numbers = {int(path.stem): path for path in database.glob("*.log") if path.stem.isdecimal()}
    return [numbers[number] for number in sorted(numbers) if number >= oldest]


def _find_end_of_intact_writes(wals: Sequence[Path], *, checked: bool) -> _EndOfIntactWrites | None:
    """Return where the consecutive writes end, or None if nothing follows."""
    next_sequence = None
    for number, path in enumerate(wals):
        data, at = path.read_bytes(), 0
        for record in read_records(data, checked=checked):
            if (operations := record.sequence_range) is None:
                break
            if next_sequence not in (None, operations[0]):
                return _EndOfIntactWrites(path, at, next_sequence, wals[number + 1 :], next_record_is_damaged=False)
            next_sequence, at = operations[1], record.end_offset
        if not is_end_of_file(data, at):
            return _EndOfIntactWrites(path, at, next_sequence, wals[number + 1 :], next_record_is_damaged=True)
        if next_sequence is None and any(later.stat().st_size for later in wals[number + 1 :]):
            return _EndOfIntactWrites(path, 0, next_sequence, wals[number + 1 :], next_record_is_damaged=False)
    return None


def _scan_hard_states(data: bytes) -> Iterator[HardStateRecord]:
    """Yield every intact hard state record in a write-ahead log's bytes, regardless of surrounding damage."""
    for match in _HARD_STATE_RECORD_PATTERN.finditer(data):
        length, value = data[match.end() : match.end() + 1], data[match.end() + 1 : match.end() + 128]
        try:
            yield decode_hard_state_record(unpack(HARD_STATE, value[: length[0]]))
        except BadRecord, msgspec.DecodeError, IndexError:
            continue


def _remove(path: Path) -> None:
    path.unlink()
    sync_directory(path.parent)


def _truncate(path: Path, size: int) -> None:
    with open(path, "r+b") as file:
        file.truncate(size)
        sync_file(file)
