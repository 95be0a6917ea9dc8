"""The RocksDB database behind a node's DiskDicts (`rayraft.machine.disk.rows.RowEngine`).

It is a working copy: it has no write-ahead log, and each process builds its own from the snapshot with hard links.
"""

import contextlib
import json
import os
import resource
import shutil
import tempfile
import threading
import time
from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rocksdict import (
    BlockBasedOptions,
    Cache,
    Checkpoint,
    DBCompressionType,
    Options,
    Rdict,
    ReadOptions,
    WriteBatch,
    WriteOptions,
)

from rayraft.errors import DamagedLog, DiskFailed, DiskFull, StorageError
from rayraft.storage.files import make_directory, remove_in_background
from rayraft.storage.log.rocks_open import DAMAGED_NODE_ADVICE, MIB, is_corruption_error
from rayraft.storage.snapshot.manifest import IMMUTABLE_SUFFIXES, SnapshotFile
from rayraft.storage.space import disk_failed_error, translate_disk_errors
from rayraft.storage.state.compaction import KeyRange, SpaceReclaimer
from rayraft.storage.state.large_rows import INDEX_END, INDEX_START, Page, index_changes, scan_around_large_rows
from rayraft.util.per_process import reset_after_fork

STATE_DIRECTORY = "state"
SUSPECT_FILE = "suspect"  # the last process hit a fault, so the next one verifies all of its snapshot
MAX_PAGE_BYTES = 4 * MIB
MIN_BLOB_BYTES = 512  # larger values are written once, instead of again in every compaction
MAX_LEVEL_0_FILES = 24  # reads slow down with each one
MAX_OPEN_FILES = 2048
BUSY_POLL_SECONDS = 0.005
MIN_ROWS_TO_RECLAIM = 10_000  # a smaller deleted range of less than `MAX_PAGE_BYTES` only counts as garbage
SLOW_STEP_SECONDS = 0.001  # an iterator takes this long for a few thousand tombstones
SLOW_STEP_BYTES = 64 << 10  # reading this much of a value may take as long
_VERIFY_PAGE_ROWS = 10_000
_NO_LIMIT = 1 << 30
_END_OF_KEYS = b"\xff"  # every key starts with a table number
_NOTES_KEY = _END_OF_KEYS + b"notes"  # see `StateDatabase._write_notes`
MAX_EMPTY_RANGES = 1024  # beyond this, all are forgotten, and scans find the expensive ones again


def _options() -> Options:
    """Memory use stays below about 200 MiB plus 3 bytes per key, for filters and indexes."""
    o = Options(raw_mode=True)
    o.create_if_missing(True)
    o.set_write_buffer_size(32 * MIB)
    o.set_max_write_buffer_number(3)
    o.set_memtable_prefix_bloom_ratio(0.02)  # every write first looks its key up, and most keys are not in a memtable
    o.set_memtable_whole_key_filtering(True)
    o.set_compression_type(DBCompressionType.lz4())
    o.set_enable_blob_files(True)
    o.set_min_blob_size(MIN_BLOB_BYTES)
    o.set_blob_file_size(64 * MIB)
    o.set_blob_compression_type(DBCompressionType.lz4())
    o.set_target_file_size_base(32 * MIB)
    o.set_max_bytes_for_level_base(128 * MIB)
    o.set_level_zero_file_num_compaction_trigger(8)
    # A checkpoint holds the GIL, and would wait out these stalls. `StateDatabase.write` throttles instead.
    o.set_level_zero_slowdown_writes_trigger(_NO_LIMIT)
    o.set_level_zero_stop_writes_trigger(_NO_LIMIT)
    o.set_soft_pending_compaction_bytes_limit(0)
    o.set_hard_pending_compaction_bytes_limit(0)
    o.set_max_background_jobs(3)  # a flush, a regular compaction and the reclaimer's
    o.set_bytes_per_sync(MIB)  # otherwise the sync of a whole new file delays the log's syncs
    allowed = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    o.set_max_open_files(MAX_OPEN_FILES if allowed == resource.RLIM_INFINITY else min(MAX_OPEN_FILES, allowed // 4))
    o.set_skip_stats_update_on_db_open(True)
    o.set_avoid_unnecessary_blocking_io(True)
    o.set_max_manifest_file_size(2 * MIB)  # every checkpoint copies it
    table = BlockBasedOptions()
    table.set_block_cache(Cache(64 * MIB))
    table.set_bloom_filter(10, False)
    o.set_block_based_table_factory(table)
    o.set_keep_log_file_num(2)
    o.set_max_log_file_size(4 * MIB)
    o.set_stats_dump_period_sec(0)
    o.set_stats_persist_period_sec(0)
    return o


class RowReader:
    """Reads a database or a RocksDB snapshot of one, and refuses to write."""

    def __init__(self, directory: Path, source: Any, cursor: Any = None) -> None:
        self._directory = directory
        self._source = source  # None while there are no rows
        self._cursor = cursor  # as old as the snapshot, because rocksdict's iterators ignore snapshots
        self._is_forked = False
        self._empty_ranges = EmptyRanges()
        reset_after_fork(self, RowReader._disable)

    def _disable(self) -> None:
        self._is_forked = True
        if self._source is not None:
            self._source = _ForkedSource(self._source)

    def _error(self, error: Exception) -> StorageError:
        if self._is_forked:
            return DiskFailed("a forked process cannot use the DiskDicts of its node")
        if not is_corruption_error(error):
            failure = disk_failed_error(self._directory, error)
            if not isinstance(failure, DiskFull):
                mark_suspect(self._directory)
            return failure
        mark_suspect(self._directory)
        message = f"the state in {self._directory} is damaged: {error}. {DAMAGED_NODE_ADVICE}"
        return DamagedLog(message, directory=str(self._directory.parent), index=1)

    def get(self, key: bytes) -> bytes | None:
        try:
            return None if self._source is None else self._source[key]
        except Exception as error:
            if str(error) == "key not found":
                return None
            raise self._error(error) from None

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        return list(map(self.get, keys))

    def scan(self, low: bytes, high: bytes, reverse: bool, limit: int, with_values: bool = True) -> Page:
        """Return the first page of the rows in ``[low, high)``, and whether more may follow.

        A page ends at ``limit`` rows or `MAX_PAGE_BYTES`. This reader returns the values even without ``with_values``.
        """
        if self._source is None:
            return [], False
        rows: list[tuple[bytes, bytes]] = []
        page_bytes = 0
        bounds = ReadOptions()
        bounds.set_iterate_upper_bound(high)  # rocksdict ignores a lower bound
        cursor = None
        try:
            needs_new_cursor = self._cursor is None or self._is_forked
            cursor = self._source.iter(bounds) if needs_new_cursor else self._cursor
            edge = high if reverse else low  # where the unread keys begin
            while True:
                start = self._empty_ranges.skip(edge, reverse)
                began_at = time.perf_counter()
                is_past_end = (start <= low) if reverse else (start >= high)
                if is_past_end:
                    break

                # Move to the next row. A step is enough, except at the first row and across an empty range.
                if not rows or start != edge:
                    _seek(cursor, start, reverse)
                elif reverse:
                    cursor.prev()
                else:
                    cursor.next()
                seconds = time.perf_counter() - began_at
                row = cursor.value() if cursor.valid() else b""
                allowed_seconds = SLOW_STEP_SECONDS * (1 + len(row) // SLOW_STEP_BYTES)
                if seconds >= allowed_seconds:  # the cursor has probably passed over many deleted rows
                    self._on_slow_step(start)

                key = cursor.key() if cursor.valid() else None
                if key is None or not low <= key < high:
                    cursor.status()  # raises if a read error has stopped the cursor
                    break
                rows.append((key, row))
                page_bytes += len(row)
                edge = key if reverse else key + b"\0"  # appending a zero byte gives the next possible key
                if len(rows) >= limit or page_bytes >= MAX_PAGE_BYTES:
                    return rows, True
        except Exception as error:
            raise self._error(error) from None
        finally:
            del cursor  # a traceback would keep the database open
        return rows, False

    def measure(self, low: bytes, high: bytes) -> tuple[int, bool]:
        """Return the size of the first rows in a range, and whether there are enough for a compaction of their own."""
        rows, has_more = self.scan(low, high, False, MIN_ROWS_TO_RECLAIM)
        return sum(len(key) + len(row) for key, row in rows), has_more

    def _on_slow_step(self, edge: bytes) -> None:
        """A frozen copy has no second iterator with which to find the ends of an empty range."""

    def write(self, rows: Mapping[bytes, bytes | None], freed_bytes: int = 0) -> bool:
        return False

    def wait_until_idle(self, seconds: float) -> None:
        """A frozen copy stays busy."""

    def delete_ranges(self, ranges: Sequence[KeyRange]) -> bool:
        return False

    def frozen_copy(self) -> RowReader:
        return self


class StateDatabase(RowReader):
    """A node's working copy. It is created by the first write, so an object without a DiskDict has none.

    1. No method but `checkpoint`, `reset`, `close` and `wait_until_idle` waits for a flush or a compaction.
    2. No row is written between `freeze` and the end of its `checkpoint`.
    3. After a fault, the directory is marked as suspect. After damage, `is_busy` keeps raising it, whichever thread
       found it.
    4. ``_empty_ranges`` contains no row. Scans and writes exclude each other, so that it is never stale.
    5. Every key in the index of large rows exists. The index is empty unless ``_has_large_rows``.

    Only `checkpoint`, `is_busy`, `wait_until_idle` and reads may run on another thread than the node's.
    """

    def __init__(self, directory: Path) -> None:
        """Discard the working copies of earlier processes. The caller holds the lock of the node's log."""
        super().__init__(directory, None)
        self._write_options = WriteOptions()
        self._write_options.disable_wal = self._write_options.no_slowdown = True
        self._freezes = 0
        self._scan_lock = threading.Lock()
        self._thawed = threading.Condition()
        self._checkpoint_lock = threading.Lock()
        self._has_large_rows = False
        self._path: Path | None = None
        self._damage: DamagedLog | None = None
        self._last_seen_version = 0
        self._reclaimer: SpaceReclaimer | None = None
        self.known_files: dict[str, SnapshotFile] = {}  # see `describe_files`
        with translate_disk_errors(directory):
            remove_in_background([path for path in directory.glob("*") if path.is_dir()])

    def _error(self, error: Exception) -> StorageError:
        if isinstance(failure := super()._error(error), DamagedLog):
            self._damage = failure
        return failure

    @property
    def has_files(self) -> bool:
        return self._source is not None

    @property
    def is_suspect(self) -> bool:
        return (self._directory / SUSPECT_FILE).exists()

    def mark_suspect(self) -> None:
        mark_suspect(self._directory)

    def clear_suspicion(self) -> None:
        with translate_disk_errors(self._directory):
            (self._directory / SUSPECT_FILE).unlink(missing_ok=True)

    def verify_rows(self) -> None:
        """Read every row, so that RocksDB verifies its own checksums. Raises a StorageError."""
        rows, has_more = self.scan(b"", _END_OF_KEYS, False, _VERIFY_PAGE_ROWS)
        while has_more:
            rows, has_more = self.scan(rows[-1][0] + b"\0", _END_OF_KEYS, False, _VERIFY_PAGE_ROWS)

    def disk_bytes(self) -> int:
        db, names = self._source, ("live-sst-files-size", "live-blob-file-size", "cur-size-all-mem-tables")
        return 0 if db is None else sum(db.property_int_value(f"rocksdb.{name}") for name in names)

    def reset(self, checkpoint: Path | None, files: Sequence[SnapshotFile]) -> None:
        """Replace the rows with those of a snapshot's files, or with none."""
        self.close()
        self._damage, self._empty_ranges, self._has_large_rows = None, EmptyRanges(), False
        self.known_files = {file.name: file for file in files if file.is_immutable}
        if checkpoint is not None:
            self._open(checkpoint)

    def _open(self, checkpoint: Path | None) -> None:
        try:
            make_directory(self._directory)
            self._path = Path(tempfile.mkdtemp(dir=self._directory))
            for file in checkpoint.iterdir() if checkpoint is not None else ():
                if file.suffix != ".snapshot":
                    _link_or_copy(file, self._path / file.name)
            # Without its own options, a column family gets those stored in the checkpoint, which lack cache and filter.
            options = _options()
            self._source = Rdict(str(self._path), options, {"default": options})
            self._reclaimer = SpaceReclaimer(self._source)
            self._read_notes(self._reclaimer)
        except StorageError:
            raise
        except Exception as error:
            raise self._error(error) from None

    def close(self) -> None:
        with self._thawed:
            self._thawed.wait_for(lambda: not self._freezes)
        db, self._source = self._source, None
        if db is not None:
            db.cancel_all_background(False)
            if self._reclaimer is not None:
                self._reclaimer.close()
                self._reclaimer = None
            with contextlib.suppress(Exception):  # the files are discarded anyway
                db.close()
        if self._path is not None:
            remove_in_background([self._path])
            self._path = None

    def get(self, key: bytes) -> bytes | None:
        try:
            return None if self._source is None else self._source.get(key)
        except Exception as error:
            raise self._error(error) from None

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        try:
            return [None] * len(keys) if self._source is None else self._source.get(keys)
        except Exception as error:
            raise self._error(error) from None

    def scan(self, low: bytes, high: bytes, reverse: bool, limit: int, with_values: bool = True) -> Page:
        with contextlib.nullcontext() if self._is_forked else self._scan_lock:  # a child may inherit it locked
            if with_values or not self._has_large_rows:
                return super().scan(low, high, reverse, limit)
            return scan_around_large_rows(super().scan, low, high, reverse, limit)

    def _on_slow_step(self, edge: bytes) -> None:
        """Remember the whole range between the rows on either side of ``edge``."""
        cursor, keys = self._source.iter(), list[bytes | None]()
        try:
            for reverse in (True, False):
                _seek(cursor, edge, reverse)
                cursor.status()
                keys.append(cursor.key() if cursor.valid() else None)
        finally:
            del cursor
        before, after = keys
        self._empty_ranges.add(b"" if before is None else before + b"\0", _END_OF_KEYS if after is None else after)

    def frozen_copy(self) -> RowReader:
        db = self._source
        return RowReader(self._directory, None) if db is None else RowReader(self._directory, db.snapshot(), db.iter())

    # --- writing ------------------------------------------------------------------------------------------------------

    def is_busy(self) -> bool:
        """Return whether a write would be refused. Raises a StorageError if a flush or a compaction has failed."""
        if (db := self._source) is None:
            return False
        if self._damage is not None:
            raise self._damage
        try:
            if db.property_int_value("rocksdb.background-errors"):
                db.flush()  # raises the cause, unless that has passed
                raise OSError("a flush or a compaction has failed")
            return bool(
                self._freezes
                or db.property_int_value("rocksdb.is-write-stopped")
                or int(db.property_value("rocksdb.num-files-at-level0")) >= MAX_LEVEL_0_FILES
            )
        except Exception as error:
            raise self._error(error) from None

    def wait_until_idle(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        time.sleep(BUSY_POLL_SECONDS)
        while self.is_busy() and time.monotonic() < deadline:
            time.sleep(BUSY_POLL_SECONDS)

    def has_worked_in_background(self) -> bool:
        """Return whether a flush or a compaction has run at any time since the last call."""
        if (db := self._source) is None:
            return False
        names = ("current-super-version-number", "num-running-flushes", "num-running-compactions")
        version, *running = (db.property_int_value(f"rocksdb.{name}") for name in names)
        previous, self._last_seen_version = self._last_seen_version, version
        return version != previous or any(running)

    def write(self, rows: Mapping[bytes, bytes | None], freed_bytes: int = 0) -> bool:
        if self.is_busy():
            return False
        if self._source is None:
            self._open(None)
        if changes := index_changes(rows, self.get_many if self._has_large_rows else None):
            rows, self._has_large_rows = {**rows, **changes}, True
        is_written = self._write_rows(rows)
        if is_written and freed_bytes > 0 and self._reclaimer is not None:
            self._reclaimer.add_freed_bytes(freed_bytes)
        return is_written

    def _write_rows(self, rows: Mapping[bytes, bytes | None]) -> bool:
        batch = WriteBatch(raw_mode=True)
        for key, row in rows.items():
            if row is None:
                batch.delete(key)
            else:
                batch.put(key, row)
        with self._scan_lock:
            if is_written := self._write_batch(batch):
                self._empty_ranges.on_write(rows)
        return is_written

    def delete_ranges(self, ranges: Sequence[KeyRange]) -> bool:
        if self._reclaimer is None:
            return True
        batch = WriteBatch(raw_mode=True)  # only one, because RocksDB sorts all range deletions again after each
        for low, high in ranges:
            batch.delete_range(low, high)
            if self._has_large_rows:
                batch.delete_range(INDEX_START + low, INDEX_START + high)
        old_rows = RowReader(self._directory, self._source, self._source.iter())  # a snapshot would hinder compaction
        if self._freezes or not self._write_batch(batch):
            return False
        self._reclaimer.add_ranges(ranges, old_rows.measure)
        return True

    def _write_batch(self, batch: WriteBatch) -> bool:
        try:
            self._source.write(batch, self._write_options)
        except Exception as error:
            if "Write stall" in str(error):
                return False
            raise self._error(error) from None
        return True

    # --- checkpoints --------------------------------------------------------------------------------------------------

    def freeze(self) -> None:
        """Keep the current rows until `thaw`, for a `checkpoint`."""
        with self._thawed:
            self._freezes += 1

    def thaw(self) -> None:
        with self._thawed:
            self._freezes -= 1
            self._thawed.notify_all()

    def checkpoint(self, target: Path) -> None:
        """Create the directory ``target`` with the frozen rows, mostly as hard links. Raises a StorageError."""
        db, reclaimer = self._source, self._reclaimer
        assert reclaimer is not None
        try:
            with self._checkpoint_lock:
                while not self._write_notes(reclaimer):
                    db.flush()
                db.flush()  # unlike the checkpoint, this releases the GIL
                Checkpoint(db).create_checkpoint(str(target))
        except StorageError:
            raise
        except Exception as error:
            raise self._error(error) from None
        reclaimer.start()

    def _write_notes(self, reclaimer: SpaceReclaimer) -> bool:
        """Store the reclaimer's backlog, and the sequence number up to which the index of large rows is maintained."""
        freed_bytes, deleted = reclaimer.backlog()
        if not (freed_bytes or deleted or self._has_large_rows):
            return self._source.get(_NOTES_KEY) is None or self._write_rows({_NOTES_KEY: None})
        notes = {
            "indexed_at": self._source.latest_sequence_number() + 1 if self._has_large_rows else None,
            "freed_bytes": freed_bytes,
            "deleted": [edge.hex() for edge in deleted or ()],
        }
        return self._write_rows({_NOTES_KEY: json.dumps(notes).encode()})

    def _read_notes(self, reclaimer: SpaceReclaimer) -> None:
        if (data := self._source.get(_NOTES_KEY)) is None:
            return
        notes = json.loads(data)
        self._has_large_rows = notes["indexed_at"] == self._source.latest_sequence_number()
        if notes["indexed_at"] is not None and not self._has_large_rows:
            self._source.delete_range(INDEX_START, INDEX_END, self._write_options)
        reclaimer.add_freed_bytes(notes["freed_bytes"])
        if notes["deleted"]:
            low, high = map(bytes.fromhex, notes["deleted"])
            reclaimer.add_ranges([(low, high)], lambda low, high: (0, True))  # the rows can no longer be measured
        reclaimer.start()


def _seek(cursor: Any, edge: bytes, reverse: bool) -> None:
    """Move to the first row from ``edge`` on, or in reverse to the last row below it."""
    cursor.seek_for_prev(edge) if reverse else cursor.seek(edge)
    if reverse and cursor.valid() and cursor.key() == edge:
        cursor.prev()


def _link_or_copy(source: Path, target: Path) -> None:
    if source.name.endswith(IMMUTABLE_SUFFIXES):
        try:
            os.link(source, target)
        except OSError:  # the file system has no hard links
            shutil.copyfile(source, target)
    else:
        shutil.copyfile(source, target)


def mark_suspect(directory: Path) -> None:
    with contextlib.suppress(OSError):  # the scrub finds the damage again
        make_directory(directory)
        (directory / SUSPECT_FILE).touch()


class _ForkedSource:
    """Replaces the database in a forked child, which lacks RocksDB's threads and files."""

    def __init__(self, source: Any) -> None:
        self._kept = source  # closing it would wait for those threads

    def __getattr__(self, name: str) -> Any:
        raise OSError(name)


class EmptyRanges:
    """Half-open key ranges without rows. A RocksDB iterator would step over every tombstone until it is compacted.

    1. ``_edges`` is strictly increasing, and alternates between the start and the end of a range.
    2. No range contains a row, provided that `on_write` sees every write.
    """

    def __init__(self) -> None:
        self._edges: list[bytes] = []

    def skip(self, edge: bytes, reverse: bool) -> bytes:
        """Return where a scan of the keys from ``edge`` on, or in reverse of those below it, can start instead."""
        edges = self._edges
        position = bisect_left(edges, edge) if reverse else bisect_right(edges, edge)
        return edges[position - reverse] if position % 2 else edge

    def add(self, low: bytes, high: bytes) -> None:
        if low < high:
            self._assign(low, high, is_empty=True)

    def on_write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Split a range at a new row, and extend one over an adjacent deletion."""
        edges = self._edges
        for key, row in rows.items() if edges else ():
            first, last = bisect_left(edges, key), bisect_right(edges, successor := key + b"\0")
            if first != last or first % 2:
                self._assign(key, successor, is_empty=row is None)

    def _assign(self, low: bytes, high: bytes, *, is_empty: bool) -> None:
        edges = self._edges
        first, last = bisect_left(edges, low), bisect_right(edges, high)
        edges[first:last] = [edge for edge, position in ((low, first), (high, last)) if position % 2 != is_empty]
        if len(edges) > 2 * MAX_EMPTY_RANGES:
            edges.clear()

    def check(self) -> None:
        assert len(self._edges) % 2 == 0, "1: a range has no end"
        assert self._edges == sorted(set(self._edges)), "1: ranges overlap or touch"
