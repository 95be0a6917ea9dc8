"""The on-disk log in RocksDB. Each `write` is one batch, and each `sync` syncs the write-ahead log once."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NoReturn, TypeVar

from msgspec.structs import replace
from rocksdict import Rdict, WriteBatch

from rayraft.errors import DamagedLog, DiskFailed, LostDisk, StorageError, WrongDirectory
from rayraft.raft.types import Configuration, Entry, EntryKind, HardState, SnapshotMeta
from rayraft.storage import records
from rayraft.storage.files import make_directory
from rayraft.storage.locking import DirectoryLock
from rayraft.storage.records import ANCHOR, HARD_STATE, Anchor, BadRecord, StoredState, entry_key, pack, unpack
from rayraft.storage.rocks_open import (
    INDEXED_KINDS,
    DamagedEntry,
    ScanResult,
    damaged_log,
    extend_wal,
    is_damage,
    open_database,
    scan,
)
from rayraft.storage.rules import check_bounds, check_compact, check_install
from rayraft.storage.space import disk_errors, disk_failed, path_exists
from rayraft.storage.sync_watermark import SyncPoint, SyncWatermark

T = TypeVar("T")
_CLOSED = "the store is closed"
WAL_CHECK_INTERVAL = 128  # writes between checks for a new write-ahead log (`extend_wal`)


class RocksLogStore:
    """The `LogStore` of a running node.

    All records share one key space (see `records`), so each batch is one atomic write. Only the bounds of the log are
    kept in memory; callers that frequently read recent entries must cache them.

    Invariants, in addition to those of `rayraft.storage.protocol`:

    1. There is one entry record for each index in ``[first, last]`` and none outside that range; its key, index and
       checksum agree. Terms never decrease, and none is below the anchor's ``base_term``.
    2. ``commit`` is at most the last index, and no entry has a term above the hard state's. `write` checks this.
    3. ``_anchor``, ``_last``, ``_hard_state``, ``_indexed_entries`` and ``_sequence`` match what RocksDB holds.
    4. The watermark never exceeds what is durable (see `sync_watermark`), and ``_written`` is at least the watermark.
    5. Once ``_failure`` is set, the disk is never written again.
    6. The directory is locked from before the first read until `close`.

    Only one thread may write. `sync` may run concurrently in another thread, and covers the writes that returned before
    it began. A forked child must exit with ``os._exit`` and never touch the store.
    """

    def __init__(
        self,
        path: str | Path,
        initial: Configuration,
        *,
        owner: str = "",
        create: bool = True,
        fsync: bool = True,
        fence: Callable[[], None] | None = None,
    ) -> None:
        """Open the log in the directory ``path`` and read all of it. Everything read is durable afterwards.

        ``initial`` is the configuration of a new log. ``owner`` identifies the disk (`Identity.disk_id`); a log created
        for another disk is rejected. With ``create=False`` the log must exist, as it must for a sealed identity.
        ``fsync=False`` skips all syncs so that benchmarks can measure their cost; a power loss then loses data.
        ``fence`` is called before each write and after each sync, and raises if another process may have taken over the
        directory.

        Raises DamagedLog, LostDisk (no log, ``create=False``), WrongDirectory (``owner``), DirectoryInUse or
        DiskFailed.
        """
        self._path = Path(path)
        self._fsync, self._fence = fsync, fence
        self._failure: str | None = None
        self._log_number = records.log_number(owner)
        self._anchor = Anchor(records.FORMAT, owner, SnapshotMeta(configuration=initial), 1, 0)
        self._last = 0
        self._hard_state = HardState()
        self._indexed_entries: list[
            tuple[int, int]
        ] = []  # (index, kind) of entries of `INDEXED_KINDS`, including old ones
        self._written = self._synced = SyncPoint(0, 1, 0)
        self._sequence = 0  # RocksDB's latest sequence number; may exceed ``_written`` after a power loss
        self._writes = 0
        watermark_path, database = self._path / "acknowledged", self._path / "rocksdb"
        with ExitStack() as undo:
            with disk_errors(watermark_path):
                self._lock = self._lock_directory(create)  # lock before reading: another store may be writing
                undo.callback(self._lock.release)
                self._watermark = self._open_watermark(watermark_path, database, create)
                undo.callback(self._watermark.close)
            with disk_errors(self._path):
                watermark = self._watermark.read()
                fresh = create and watermark is not None and watermark.number == 0
                if fresh:
                    make_directory(database)
                self._db: Rdict = open_database(database, owner, watermark, create=fresh)
            undo.pop_all()
        try:
            self._load(watermark, fresh)
        except BaseException:
            self._failure = "the log was rejected"
            self.close()
            raise

    # --- reading ------------------------------------------------------------------------------------------------------

    def hard_state(self) -> HardState:
        return self._hard_state

    def snapshot(self) -> SnapshotMeta:
        return self._anchor.snapshot

    def first_index(self) -> int:
        return self._anchor.first

    def last_index(self) -> int:
        return self._last

    def term(self, index: int) -> int:
        """See `LogStore`. Raises DamagedLog if the record is corrupt, or DiskFailed if it cannot be read."""
        if index == self._anchor.first - 1:
            return self._anchor.base_term
        if not self._anchor.first <= index <= self._last:
            raise KeyError(index)
        head = self._get(entry_key(index), records.decode_entry_header, index)
        if head is None:
            raise self._damage_error(index, f"entry {index} is missing")
        return head.term

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """See `LogStore`. Raises DamagedLog if a record is corrupt, or DiskFailed if one cannot be read."""
        if low >= high:
            return []
        if low < self._anchor.first or high - 1 > self._last:
            raise KeyError(low if low < self._anchor.first else high - 1)
        entries: list[Entry] = []
        index, total = low, 0
        cursor = None
        try:
            cursor = self._db.iter()
            cursor.seek(entry_key(low))
            while index < high:
                key = entry_key(index)
                if not cursor.valid() or cursor.key() != key:
                    cursor.status()
                    raise BadRecord(f"entry {index} is missing")
                entry = records.decode_entry(unpack(key, cursor.value()))
                total += entry.size
                if total > max_bytes and entries:
                    break
                entries.append(entry)
                index += 1
                cursor.next()
        except Exception as error:
            raise self._read_error(index, error) from error
        finally:
            del cursor  # a traceback would keep the cursor alive, and with it the directory lock
        return entries

    def configuration_indexes(self) -> list[int]:
        return self._indexes_of(EntryKind.CONFIGURATION)

    def repair_indexes(self) -> list[int]:
        return self._indexes_of(EntryKind.REPAIR)

    def _indexes_of(self, entry_kind: EntryKind) -> list[int]:
        return [index for index, kind in self._above_snapshot(self._indexed_entries) if kind == entry_kind]

    def _above_snapshot(self, indexed: list[tuple[int, int]]) -> list[tuple[int, int]]:
        return [item for item in indexed if item[0] > self._anchor.snapshot.index]

    # --- writing ------------------------------------------------------------------------------------------------------

    def write(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """See `LogStore`. Raises DiskFailed, or ValueError before writing anything that violates an invariant."""
        low = entries[0].index if entries else self._last + 1
        if not self._anchor.snapshot.index < low <= self._last + 1:
            raise ValueError(f"entry {low} does not continue the log after {self._anchor.snapshot.index}..{self._last}")
        if hard_state is None and not entries:
            return
        batch = WriteBatch(raw_mode=True)
        last = low - 1
        indexed = self._indexed_entries and [item for item in self._indexed_entries if item[0] < low]
        for entry in entries:
            last += 1
            if entry.kind in INDEXED_KINDS:
                indexed.append((last, entry.kind))
            if entry.index != last:
                raise ValueError(f"expected entry {last}, got {entry.index}")
            key = entry_key(last)
            batch.put(key, pack(key, entry))
        if last < self._last:
            batch.delete_range(entry_key(last + 1), entry_key(self._last + 1))
        state = self._hard_state if hard_state is None else hard_state
        if state.commit > last or (entries and entries[-1].term > state.term):
            raise ValueError(f"{state} does not allow a log that ends at {entries[-1:] or last}")
        self._put(batch, state, low, last)
        self._last, self._indexed_entries = last, indexed

    def sync(self, then: Callable[[], None] | None = None) -> None:
        if self._failure is not None:
            self._raise_failure()
        written = self._written
        try:
            if self._fsync:
                self._db.flush_wal(True)  # unlike a synced write, this releases the GIL
        except Exception as error:
            raise self._fail("sync", error) from error
        if self._fence is not None:
            self._fence()
        if then is not None:  # callers wait only for the log sync, not for the watermark
            then()
        try:
            self._watermark.store(written)
        except OSError as error:
            raise self._fail("sync", error) from error
        self._synced = written

    def compact(self, snapshot: SnapshotMeta, first_index: int) -> None:
        """See `LogStore`. Raises DiskFailed, or ValueError if this would leave a gap or move backward."""
        check_compact(self, snapshot, first_index)
        first = max(first_index, self._anchor.first)
        anchor = replace(self._anchor, snapshot=snapshot, first=first, base_term=self.term(first - 1))
        self._put_anchor(anchor, self._hard_state, drop_below=first, last=self._last)

    def install(self, snapshot: SnapshotMeta, hard_state: HardState) -> None:
        """See `LogStore`. Raises DiskFailed, or ValueError for a snapshot older than the recorded one."""
        check_install(self, snapshot)
        anchor = replace(self._anchor, snapshot=snapshot, first=snapshot.index + 1, base_term=snapshot.term)
        self._put_anchor(anchor, hard_state, drop_below=self._last + 1, last=snapshot.index)

    def _put_anchor(self, anchor: Anchor, state: HardState, *, drop_below: int, last: int) -> None:
        """Durably set the log's bounds to ``anchor`` and ``last``, dropping the entries below ``drop_below``."""
        batch = WriteBatch(raw_mode=True)
        if drop_below > self._anchor.first:
            batch.delete_range(entry_key(self._anchor.first), entry_key(drop_below))
        batch.put(ANCHOR, pack(ANCHOR, anchor))
        self._put(batch, state, min(last, self._last) + 1, last)
        self._anchor, self._last = anchor, last
        self._indexed_entries = [item for item in self._above_snapshot(self._indexed_entries) if item[0] <= last]
        self.sync()

    def close(self) -> None:
        """Release the directory. This is idempotent. Raises DiskFailed if RocksDB cannot flush pending data."""
        if self._failure == _CLOSED:
            return
        failed, self._failure = self._failure, _CLOSED
        self._watermark.close()
        try:
            self._db.close()
        except Exception as error:
            if failed is None:
                raise DiskFailed(f"{self._path}: close failed: {error}") from error
        finally:
            self._lock.release()

    def check(self) -> None:
        """Raise AssertionError or DamagedLog unless the invariants hold. Reads the whole log."""
        result = self._scan()
        assert result.last == self._last, f"the log ends at {result.last}, not at {self._last} (3)"
        known = self._above_snapshot(self._indexed_entries)
        assert self._above_snapshot(result.indexed_entries) == known, "the configurations or repairs differ (3)"
        assert self._get(ANCHOR, records.decode_anchor, 1) == self._anchor, "the anchor differs (3)"
        stored = self._get(HARD_STATE, records.decode_stored_state, 1)
        assert stored is not None, "the hard state is missing (3)"
        assert stored.hard_state == self._hard_state, f"the hard state is {stored}, not {self._hard_state} (3)"
        assert stored.number in (0, self._written.number), f"the last write is {stored.number}, not {self._written} (3)"
        watermark = self._watermark.read()
        assert self._sequence == self._db.latest_sequence_number(), "RocksDB's sequence number differs (3)"
        assert watermark is not None, "the watermark is damaged (4)"
        assert watermark.number <= self._written.number, "the watermark is ahead of the log (4)"
        check_bounds(self, result.term)

    def verify_metadata(self) -> None:
        """Reread the log start, hard state and sync watermark. Raises DamagedLog if they have changed on disk."""
        if (anchor := self._get(ANCHOR, records.decode_anchor, 1)) != self._anchor:
            raise self._damage_error(1, f"the record of where the log begins is {anchor} instead of {self._anchor}")
        state = self._get(HARD_STATE, records.decode_stored_state, self._last + 1)
        if state is None or state.hard_state != self._hard_state:
            raise self._damage_error(self._last + 1, f"term and vote are {state} instead of {self._hard_state}")
        with disk_errors(self._path, "reading the watermark file"):
            watermark = self._watermark.read()
        if watermark is None:
            raise self._damage_error(self._last + 1, "the watermark file fails its checksum")

    # --- opening ------------------------------------------------------------------------------------------------------

    def _lock_directory(self, create: bool) -> DirectoryLock:
        if not path_exists(self._path):
            if not create:
                raise self._lost_error()
            make_directory(self._path)
        return DirectoryLock(self._path)

    def _open_watermark(self, path: Path, database: Path, create: bool) -> SyncWatermark:
        """Open the watermark file. It is created before the database, so an existing database must have one."""
        if path_exists(path):
            return SyncWatermark(path)
        if path_exists(database):
            raise self._damage_error(1, f"the watermark file {path.name} is missing")
        if not create:
            raise self._lost_error()
        return SyncWatermark.create(path)

    def _lost_error(self) -> LostDisk:
        return LostDisk(
            f"the log {self._path} is gone, but its node was a member of the group. The node must not vote without "
            "its log: restore the directory, or replace the node (replace_node)"
        )

    def _load(self, watermark: SyncPoint | None, fresh: bool) -> None:
        self._sequence = self._db.latest_sequence_number()
        anchor = self._get(ANCHOR, records.decode_anchor, 1)
        if anchor is None:
            if not fresh:
                raise self._damage_error(1, "the record of where the log begins is missing")
            self._put_anchor(self._anchor, self._hard_state, drop_below=1, last=0)
            return
        if anchor.format != records.FORMAT:
            raise StorageError(
                f"{self._path} has format {anchor.format}, but this version of rayraft reads format "
                f"{records.FORMAT}: use a newer version"
            )
        if anchor.owner != self._anchor.owner:
            raise WrongDirectory(
                f"{self._path} holds the log of disk {anchor.owner!r}, not {self._anchor.owner!r}, so it came from "
                "another data directory. Move it back"
            )
        self._anchor = anchor
        result = self._scan()
        self._last, self._indexed_entries = result.last, result.indexed_entries
        stored = self._get(HARD_STATE, records.decode_stored_state, self._last + 1)
        if stored is None:
            raise self._damage_error(self._last + 1, "the record of term and vote is missing")
        self._hard_state = stored.hard_state
        last_write = stored.number or self._sequence
        self._check_watermark(watermark, last_write)
        try:
            check_bounds(self, result.term)
        except AssertionError as error:
            raise self._damage_error(self._last + 1, str(error)) from error
        # RocksDB flushes recovered writes to a synced table while opening, so everything read is durable.
        self._written = SyncPoint(last_write, self._last + 1, self._last)
        self.sync()

    def _check_watermark(self, watermark: SyncPoint | None, last_write: int) -> None:
        """Raise DamagedLog if a synced write is missing."""
        if watermark is None:
            raise self._damage_error(
                self._last + 1, "the watermark file fails its checksum: synced entries may be missing"
            )
        if last_write < watermark.number:
            raise self._damage_error(
                min(watermark.lowest_index, self._last + 1),
                f"writes {last_write + 1}..{watermark.number} had been synced but are missing; the log was "
                "acknowledged up "
                f"to index {watermark.last_index} but ends at {self._last}",
            )

    def _scan(self) -> ScanResult:
        try:
            return scan(self._db, self._anchor)
        except DamagedEntry as bad:
            raise self._damage_error(bad.index, str(bad)) from bad
        except Exception as error:
            raise disk_failed(self._path, error, "reading") from error

    # --- disk access --------------------------------------------------------------------------------------------------

    def _get(self, key: bytes, decode: Callable[[memoryview], T], index: int) -> T | None:
        """Return the record at ``key``. Raises DamagedLog, reporting ``index``, if it is corrupt."""
        try:
            value: bytes | None = self._db.get(key)
            return None if value is None else decode(unpack(key, value))
        except Exception as error:
            raise self._read_error(index, error) from error

    def _put(self, batch: WriteBatch, state: HardState, low: int, last: int) -> None:
        """Write ``batch`` with the hard state as its last record, which crash recovery (`tail`) searches for."""
        if self._failure is not None:
            self._raise_failure()
        if self._fence is not None:
            self._fence()
        written = self._written
        number = self._sequence + len(batch) + 1
        stored = StoredState(state.term, state.vote, state.commit, number, self._synced.number, self._log_number)
        batch.put(HARD_STATE, pack(HARD_STATE, stored))
        try:
            self._db.write(batch)
        except Exception as error:
            raise self._fail("write", error) from error
        self._sequence = number
        self._written = SyncPoint(number, low if written is self._synced else min(low, written.lowest_index), last)
        self._hard_state = state
        self._writes += 1
        if not self._writes % WAL_CHECK_INTERVAL:
            extend_wal(self._path / "rocksdb")

    def _raise_failure(self) -> NoReturn:
        raise DiskFailed(f"{self._path}: {self._failure}; no further writes are accepted")

    def _fail(self, operation: str, error: Exception) -> DiskFailed:
        self._failure = f"{operation} failed: {error}"
        return disk_failed(self._path, error, operation)

    def _read_error(self, index: int, error: Exception) -> StorageError:
        """Return the exception to raise for an ``error`` that occurred while reading ``index``."""
        if self._failure == _CLOSED:
            return StorageError(f"{self._path}: {_CLOSED}")
        return self._damage_error(index, str(error)) if is_damage(error) else disk_failed(self._path, error, "reading")

    def _damage_error(self, index: int, reason: str) -> DamagedLog:
        return damaged_log(self._path, index, reason)
