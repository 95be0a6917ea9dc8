"""Cut off what a loss of power has left behind the last whole write, before RocksDB reads its files.

After a loss of power a file has what was synced. Of all that was written later, each sector may be there, be zeros or
have its older content; the file may end anywhere, and a newer file may be there although an older one has lost its end.
RocksDB cannot read on behind such a place; worse, it skips some of them, and goes on as if nothing were missing.

A write must not be missing if it was synced, because it may have been acknowledged. What is known of that:

1. Later writes have higher numbers, and a sync covers all writes before it. So whatever proves that a write was synced
   proves it for all earlier ones too.
2. The guard file has the number of the last synced write. It is not synced itself, so after a loss of power it may have
   an older one, but never one that is too high.
3. Each write says which writes were synced before it (`records.StoredState`). This can be read of later writes, even if
   an earlier one is damaged.
4. A loss of power takes whole sectors. If one bit is all that is wrong, the damage has another cause.

So with ``held`` as the last write before the first that is not whole:

5. If 2 or 3 names a write after ``held``, or 4 applies, the log is damaged, and no write is cut off.
6. Otherwise nothing after ``held`` was acknowledged, and all of it is cut off. The node may vote and lead with the
   rest, as if the power had failed right after ``held``. No other node has to be asked.
7. Cutting goes from the newest file to the place where ``held`` ends, durably at each step. So if the power fails
   again, the next attempt finds the same ``held``.
8. Zeros at the end of a file prove no loss, because files are extended before they are written (`extend_wal`). They are
   cut off first. Whether writes are missing between two files shows by their numbers.

One case is left that no disk can tell: if something else destroys the last sector that was synced, and the power fails
before the system has written the guard out (half a minute), its writes look as if they had never been synced.

The MANIFEST is synced after every change, which is two records at most. So a damaged record with more than one behind
it was synced. RocksDB writes all its other files as a whole, and syncs them before it needs them.
"""

from __future__ import annotations

import contextlib
import os
import re
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
from rocksdict import AccessType, Options, Rdict

from rayraft.storage.files import sync_directory
from rayraft.storage.records import HARD_STATE, BadRecord, StoredState, decode_stored_state, unpack
from rayraft.storage.rocks_logs import (
    fragments_behind,
    has_flipped_bit,
    is_end,
    oldest_wal,
    read_records,
)
from rayraft.storage.rules import SyncedDataGone, last_to_keep

_STATE = re.compile(rb"\x01\x01" + HARD_STATE)  # how a batch begins to put that record; its length and bytes follow


@dataclass(frozen=True, slots=True)
class _End:
    """Where the whole writes end although more follows: in the file ``path`` at ``at``."""

    path: Path
    at: int
    following: int | None  # RocksDB's number for the operation that must come next; None: no file has a whole write
    later: Sequence[Path]
    bad: bool  # the next record is not whole; otherwise it is, but writes are missing before it


def is_whole(database: Path) -> bool:
    """Whether the files have a whole end, as far as this shows without their checksums, which RocksDB compares.

    Raises OSError.
    """
    try:
        if (manifest := _manifest(database)) is None:
            return True
        data = manifest.read_bytes()
        return _whole_part(data, checked=False) is None and _find_end(_wals(database, data), checked=False) is None
    except FileNotFoundError:  # a process has the database open, and has just removed an old file
        return True


def truncate_torn_tail(database: Path, log: int, promised: int) -> None:
    """Cut off what was written after the last whole write. Nobody may be using the database.

    ``log`` is its `log_number`, ``promised`` the last write that the guard calls synced. Raises SyncedDataGone, with
    all writes as they were, or OSError.
    """
    manifest = _manifest(database)
    if manifest is None:
        return
    data = manifest.read_bytes()
    if (whole := _whole_part(data, checked=True)) is not None:
        if has_flipped_bit(data, whole) or fragments_behind(data, whole) > 1:
            raise SyncedDataGone(f"{manifest.name}, the list of its files, is damaged")
        _cut(manifest, whole)
        data = data[:whole]
    wals = _wals(database, data)
    for path in wals:
        _cut_zeros(path)
    end = _find_end(wals, checked=True)
    if end is not None:
        _refuse_damage(database, end, log, promised)
        for later in reversed(end.later):
            _remove(later)
        _cut(end.path, end.at)


def _cut_zeros(wal: Path) -> None:
    """Cut off the end of a file if it is all zeros (8)."""
    data = wal.read_bytes()
    whole = _whole_part(data, checked=False)
    if whole is not None and data.count(0, whole) == len(data) - whole:
        _cut(wal, whole)


def _refuse_damage(database: Path, end: _End, log: int, promised: int) -> None:
    with whole_part(database) as db:
        value = db.get(HARD_STATE)
        try:
            held = 0 if value is None else decode_stored_state(unpack(HARD_STATE, value)).number
        except (BadRecord, msgspec.DecodeError) as error:
            raise SyncedDataGone(str(error)) from error
        if not held:  # an older version of rayraft wrote it
            held = end.following - 1 if end.following is not None else int(db.latest_sequence_number())
    rest = end.path.read_bytes()
    if end.bad and has_flipped_bit(rest, end.at):
        raise SyncedDataGone(f"a bit of write {held + 1} has changed in {end.path.name}", held)
    behind = list(_states(rest[end.at :]))
    for path in end.later:
        behind += _states(path.read_bytes())
    last_to_keep(held, promised, [state.synced for state in behind if state.log == log])


@contextlib.contextmanager
def whole_part(database: Path) -> Iterator[Rdict]:
    """Open the tables, and the writes before the first that is not whole. This changes nothing on the disk.

    RocksDB does not get to see the rest, because it never ends to read some damaged logs. Raises SyncedDataGone,
    OSError, and what RocksDB raises.
    """
    manifest = _manifest(database)
    data = b"" if manifest is None else manifest.read_bytes()
    if not data or _whole_part(data, checked=True) is not None:
        raise SyncedDataGone("the list of its files is damaged")
    wals = _wals(database, data)
    end = _find_end(wals, checked=True)
    with tempfile.TemporaryDirectory() as directory:
        for path in wals:
            part = Path(directory, path.name)
            if end is not None and path == end.path:
                part.write_bytes(path.read_bytes()[: end.at])
                break
            part.symlink_to(path.resolve())
        options = Options(raw_mode=True)
        options.set_wal_dir(directory)
        db = Rdict(str(database), options, access_type=AccessType.read_only(False))
        try:
            yield db
        finally:
            db.close()


def _manifest(database: Path) -> Path | None:
    try:
        name = (database / "CURRENT").read_text().strip()
    except (FileNotFoundError, UnicodeDecodeError):
        return None  # RocksDB says what is wrong, or makes a new database
    path = database / name
    return path if path.is_file() else None


def _whole_part(data: bytes, *, checked: bool) -> int | None:
    """Return where the whole records end, or None if that is the end of the file."""
    end = 0
    for record in read_records(data, checked=checked):
        end = record.end
    return None if is_end(data, end) else end


def _wals(database: Path, manifest: bytes) -> list[Path]:
    """Return the write-ahead logs, oldest first, whose writes are in no table yet."""
    oldest = max((oldest_wal(record.content) for record in read_records(manifest, checked=False)), default=0)
    numbers = {int(path.stem): path for path in database.glob("*.log") if path.stem.isdecimal()}
    return [numbers[number] for number in sorted(numbers) if number >= oldest]


def _find_end(wals: Sequence[Path], *, checked: bool) -> _End | None:
    """Return where the consecutive writes end, or None if nothing follows."""
    following = None
    for number, path in enumerate(wals):
        data, at = path.read_bytes(), 0
        for record in read_records(data, checked=checked):
            if (operations := record.operations) is None:
                break
            if following not in (None, operations[0]):
                return _End(path, at, following, wals[number + 1 :], bad=False)
            following, at = operations[1], record.end
        if not is_end(data, at):
            return _End(path, at, following, wals[number + 1 :], bad=True)
        if following is None and any(later.stat().st_size for later in wals[number + 1 :]):
            return _End(path, 0, following, wals[number + 1 :], bad=False)
    return None


def _states(data: bytes) -> Iterator[StoredState]:
    """Yield each whole record of term and vote in the bytes of a write-ahead log, whatever is around them."""
    for found in _STATE.finditer(data):
        length, value = data[found.end() : found.end() + 1], data[found.end() + 1 : found.end() + 128]
        try:
            yield decode_stored_state(unpack(HARD_STATE, value[: length[0]]))
        except (BadRecord, msgspec.DecodeError, IndexError):
            continue


def _remove(path: Path) -> None:
    path.unlink()
    sync_directory(path.parent)


def _cut(path: Path, size: int) -> None:
    with open(path, "r+b") as file:
        file.truncate(size)
        os.fsync(file.fileno())
