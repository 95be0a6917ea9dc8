"""Saving a snapshot in the node's own process, where the only large allocation is the pickler's memo."""

from __future__ import annotations

import io
import threading
import time
from collections.abc import Callable
from contextlib import nullcontext
from typing import TYPE_CHECKING, BinaryIO, Final, cast

from rayraft.machine.pickling.recursion import use_compact_pickle_memo, with_deep_stack
from rayraft.raft.types import SnapshotMeta
from rayraft.replica.memory.forked import POLL_SECONDS, machine_wide_lock
from rayraft.replica.memory.headroom import (
    UNLIMITED_BYTES,
    estimate_pickle_memo_bytes,
    format_megabytes,
    headroom,
    heap_bytes,
)
from rayraft.storage.protocol import SnapshotStore

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

# Share of the headroom for the C pickler; the rest is for a retry with the compact memo.
C_PICKLER_MEMORY_FRACTION: Final = 0.7
# Bytes that a save may always allocate, since a small state causes no memory pressure.
MIN_MEMORY_BUDGET_BYTES: Final = 16 << 20


class SnapshotCancelled(MemoryError):
    """The snapshot is no longer needed. This is a MemoryError so that it is not blamed on the state."""


def save_snapshot_in_process(
    store: SnapshotStore, meta: SnapshotMeta, save: Callable[[BinaryIO], None], cancelled: threading.Event
) -> None:
    """Pickle the state without forking, with the C pickler if memory allows or else a low-memory pickler.

    Raise MemoryError if there is not enough memory for either.
    """

    def check_cancelled() -> None:
        if cancelled.is_set():
            raise SnapshotCancelled

    def attempt(budget: int, *, compact: bool) -> None:
        def write(stream: BinaryIO) -> None:
            with use_compact_pickle_memo() if compact else nullcontext():
                save(cast(BinaryIO, _MemoryLimitedWriter(stream, budget, check_cancelled)))

        with_deep_stack(lambda: store.save(meta, write))

    with machine_wide_lock(check_cancelled):  # nodes in one container must not count on the same headroom
        budget = int(headroom() * C_PICKLER_MEMORY_FRACTION)
        if estimate_pickle_memo_bytes() <= budget:
            try:
                return attempt(budget, compact=False)
            except MemoryError:  # the pickler also caches non-ASCII strings as UTF-8, which the estimate misses
                check_cancelled()
        return attempt(UNLIMITED_BYTES, compact=True)


class _MemoryLimitedWriter(io.RawIOBase):
    """Forwards writes to ``target``, and raises MemoryError once the writer exceeds its budget or the headroom."""

    def __init__(self, target: BinaryIO, budget: int, check_cancelled: Callable[[], None]) -> None:
        super().__init__()
        self._target, self._memory_budget_bytes, self._check_cancelled = target, budget, check_cancelled
        self._initial_heap_bytes = heap_bytes()
        self._next_memory_check = 0.0

    def write(self, data: ReadableBuffer, /) -> int:
        self._check_cancelled()
        if time.monotonic() >= self._next_memory_check:
            self._next_memory_check = time.monotonic() + POLL_SECONDS
            grown = heap_bytes() - self._initial_heap_bytes
            if grown > MIN_MEMORY_BUDGET_BYTES and (grown > self._memory_budget_bytes or headroom() < 0):
                raise MemoryError(
                    f"pickling needs more than the {format_megabytes(grown)} that were free below the OOM threshold. "
                    "Give the node more memory, or make the object smaller"
                )
        return self._target.write(data)
