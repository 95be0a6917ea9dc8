"""Free the disk space of deleted key ranges. RocksDB alone does so only when later writes cause compactions there."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from typing import Any


class RangeReclaimer:
    """Compacts the deleted ranges of one database on a thread, which runs only while there are any."""

    def __init__(self, database: Any) -> None:
        self._database = database
        self._queued: list[tuple[bytes, bytes, Callable[[], bool]]] = []
        self._thread: threading.Thread | None = None
        self._lock = threading.Lock()

    def add(self, low: bytes, high: bytes, was_large: Callable[[], bool]) -> None:
        """Queue a deleted range. ``was_large`` returns whether its rows are worth a compaction."""
        with self._lock, contextlib.suppress(RuntimeError):  # without a thread, the next call tries again
            self._queued.append((low, high, was_large))
            if self._thread is None:
                thread = threading.Thread(target=self._run, name="rayraft-reclaim", daemon=True)
                thread.start()
                self._thread = thread

    def _run(self) -> None:
        while True:
            with self._lock:
                if not self._queued:
                    self._thread = None
                    return
            with contextlib.suppress(Exception):  # the database is closing, or its next write reports the fault
                for low, high in self._take_large_ranges():
                    self._database.compact_range(low, high)

    def _take_large_ranges(self) -> list[tuple[bytes, bytes]]:
        """The callbacks are released on return, because their iterators keep the old files."""
        with self._lock:
            queued, self._queued = self._queued, []
        return [(low, high) for low, high, was_large in queued if was_large()]

    def join(self) -> None:
        if (thread := self._thread) is not None:
            thread.join()
