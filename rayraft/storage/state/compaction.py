"""Return the space of deleted rows, and merge small files. RocksDB alone waits for later writes to cause compactions.

Large values are in blob files, which a compaction does not rewrite. One live value keeps its whole file, and each
snapshot adds a file. Only a rewrite of all values helps, so that runs when it costs a small multiple of what it gains.
"""

import contextlib
import shutil
import threading
from collections.abc import Callable, Sequence
from typing import Any

from rocksdict import BottommostLevelCompaction, CompactOptions

MAX_GARBAGE_FRACTION = 0.25
MIN_GARBAGE_BYTES = 256 << 10
MAX_SMALL_FILES = 48  # allowed in addition to one file per `MIN_MEAN_FILE_BYTES`
MIN_MEAN_FILE_BYTES = 4 << 20
SPARE_DISK_BYTES = 256 << 20  # a rewrite must leave this much free for the log

KeyRange = tuple[bytes, bytes]
MeasureRange = Callable[[bytes, bytes], tuple[int, bool]]  # a range's bytes up to a limit, and whether it has more


class SpaceReclaimer:
    """Compacts one database on a thread, which runs only after `start`.

    Work is forgotten only once it is done, so that `backlog` lets a restarted node finish it.
    """

    def __init__(self, database: Any) -> None:
        self._database = database
        self._freed_bytes = 0  # of the rows deleted since all keys were last compacted
        self._deleted: list[tuple[Sequence[KeyRange], MeasureRange]] = []
        self._thread: threading.Thread | None = None
        self._is_requested = False
        self._lock = threading.Lock()

    def add_freed_bytes(self, size: int) -> None:
        with self._lock:
            self._freed_bytes += size

    def add_ranges(self, ranges: Sequence[KeyRange], measure: MeasureRange) -> None:
        """Queue deleted ranges, which are sorted. ``measure`` sees their former rows."""
        with self._lock:
            self._deleted.append((ranges, measure))

    def backlog(self) -> tuple[int, KeyRange | None]:
        """Return the freed bytes, and a range that contains all the queued ones."""
        with self._lock:
            edges = [edge for ranges, _ in self._deleted for edge in (ranges[0][0], ranges[-1][1])]
            return self._freed_bytes, (min(edges), max(edges)) if edges else None

    def start(self) -> None:
        with self._lock, contextlib.suppress(RuntimeError):  # without a thread, the next call tries again
            self._is_requested = True
            if self._thread is None:
                thread = threading.Thread(target=self._run, name="rayraft-reclaim", daemon=True)
                thread.start()
                self._thread = thread

    def join(self) -> None:
        if (thread := self._thread) is not None:
            thread.join()

    def close(self) -> None:
        """Call this after cancelling the database's compactions."""
        self.join()
        self._deleted.clear()  # their iterators keep the database open

    def _run(self) -> None:
        while True:
            with self._lock:
                if not self._is_requested:
                    self._thread = None
                    return
                self._is_requested = False
            with contextlib.suppress(Exception):  # the database is closing, or its next write reports the fault
                self._drop_deleted_rows()
                self._rewrite_if_wasteful()

    def _drop_deleted_rows(self) -> None:
        """Compact the keys. This also tells RocksDB which values in blob files are garbage."""
        limit, batches = self._garbage_limit(), len(self._deleted)
        large, small_bytes, total = list[KeyRange](), 0, self._freed_bytes
        try:
            for low, high, measure in (
                (*each, measure) for ranges, measure in self._deleted[:batches] for each in ranges
            ):
                size, has_more = measure(low, high)
                large += [(low, high)] * has_more
                small_bytes, total = small_bytes + size * (not has_more), total + size
                if total > limit:
                    break
            freed = self._freed_bytes
            for edges in [(None, None)] if total > limit else large:
                self._compact(*edges)
            self.add_freed_bytes(-freed if total > limit else small_bytes)
        finally:
            with self._lock:
                del self._deleted[:batches]  # their iterators keep the old files

    def _rewrite_if_wasteful(self) -> None:
        database, size = self._database, self._file_bytes()
        garbage = self._property("live-blob-file-garbage-size")
        files = len(database.live_files()) + self._property("num-blob-files")
        is_wasteful = garbage > self._garbage_limit() or files > MAX_SMALL_FILES + size // MIN_MEAN_FILE_BYTES
        if is_wasteful and shutil.disk_usage(database.path()).free > size - garbage + SPARE_DISK_BYTES:
            self._compact(None, None)  # otherwise a value is copied once for each level that its key descends
            database.set_options({"enable_blob_garbage_collection": "true", "blob_garbage_collection_age_cutoff": "1"})
            try:
                self._compact(None, None, rewrite=True)
            finally:
                database.set_options({"enable_blob_garbage_collection": "false"})

    def _compact(self, low: bytes | None, high: bytes | None, *, rewrite: bool = False) -> None:
        options = CompactOptions()
        options.set_exclusive_manual_compaction(False)
        if rewrite:
            options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
        self._database.compact_range(low, high, options)

    def _garbage_limit(self) -> float:
        return max(MIN_GARBAGE_BYTES, MAX_GARBAGE_FRACTION * self._file_bytes())

    def _file_bytes(self) -> int:
        return self._property("live-sst-files-size") + self._property("live-blob-file-size")

    def _property(self, name: str) -> int:
        value: int = self._database.property_int_value(f"rocksdb.{name}")
        return value
