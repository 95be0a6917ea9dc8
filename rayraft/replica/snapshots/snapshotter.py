"""Taking snapshots without blocking commits: a forked child saves the state, if memory allows."""

import io
import threading
import time
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, BinaryIO, Final, Protocol, cast

from rayraft.machine.pickling.recursion import save_to_bytes, use_compact_pickle_memo, with_deep_stack
from rayraft.raft.types import SnapshotMeta
from rayraft.replica.memory.forked import POLL_SECONDS, ChildFailed, ForkedChild, ForkUnsuitable, machine_wide_lock
from rayraft.replica.memory.headroom import (
    UNLIMITED_BYTES,
    estimate_pickle_memo_bytes,
    format_megabytes,
    headroom,
    heap_bytes,
    state_bytes,
)
from rayraft.replica.memory.pausing import Pause, StateReaderThread
from rayraft.replica.memory.state_reader import HANG_TIMEOUT_SECONDS, StateReader
from rayraft.replica.snapshots.trial_load import TrialLacksMemory, TrialLoad, load_in_child, load_in_process
from rayraft.storage.protocol import SnapshotStore
from rayraft.storage.snapshot.file_store import FileSnapshotStore

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

SaveStateCallback = Callable[[BinaryIO], None]
LARGE_STATE_BYTES = 64 << 20  # bytes; for a smaller state, a pause costs callers less than a leader change

# Share of the headroom for the C pickler; the rest is for a retry with the compact memo.
C_PICKLER_MEMORY_FRACTION: Final = 0.7
# Bytes that a save may always allocate, since a small state causes no memory pressure.
MIN_MEMORY_BUDGET_BYTES: Final = 16 << 20


class SnapshotNotSaved(Exception):
    """The state could not be saved. The log is still complete, so the node keeps running."""


class RetryWithoutFork(SnapshotNotSaved):
    """The child process saving a snapshot ran low on memory, died, hung or could not load it. Retry without forking."""


class Snapshotter(Protocol):
    """Saves one snapshot at a time. If `begin` or `poll` raises SnapshotNotSaved, none is in progress."""

    @property
    def busy(self) -> bool: ...

    def would_pause_long(self) -> bool:
        """Return whether a snapshot would now pause the node long enough to justify a leadership transfer."""

    def begin(self, meta: SnapshotMeta, save: SaveStateCallback, pause: Pause, trial: TrialLoad | None = None) -> None:
        """Start saving the current state. The snapshot is saved only if ``trial`` can load it."""

    def poll(self) -> SnapshotMeta | None:
        """Return the snapshot that has become durable since the last call, if any."""

    def close(self) -> None: ...


class InlineSnapshotter:
    """Saves synchronously, so it is deterministic. It suits the simulator and small states."""

    def __init__(self, store: SnapshotStore) -> None:
        self._store = store
        self._finished_snapshot: SnapshotMeta | None = None

    @property
    def busy(self) -> bool:
        return self._finished_snapshot is not None

    def would_pause_long(self) -> bool:
        return False

    def begin(self, meta: SnapshotMeta, save: SaveStateCallback, pause: Pause, trial: TrialLoad | None = None) -> None:
        try:
            if trial is None:
                with_deep_stack(lambda: self._store.save(meta, save))
            else:
                content = save_to_bytes(save)
                trial(io.BytesIO(content))
                self._store.save(meta, lambda stream: stream.writelines([content]))
        except Exception as error:
            raise SnapshotNotSaved(snapshot_not_saved_error(meta, f"{type(error).__name__}: {error}")) from error
        self._finished_snapshot = meta

    def poll(self) -> SnapshotMeta | None:
        done, self._finished_snapshot = self._finished_snapshot, None
        return done

    def close(self) -> None:
        self._finished_snapshot = None


class ForkSnapshotter:
    """Saves with a `StateReader`. Writing to the file counts as progress."""

    def __init__(
        self,
        store: FileSnapshotStore,
        *,
        timeout: float = HANG_TIMEOUT_SECONDS,
        is_urgent: Callable[[], bool] = lambda: False,
    ) -> None:
        self._default_store = self._store = store
        self._reader = StateReader(timeout, estimate_pickle_memo_bytes, is_urgent)
        self._meta, self._cancelled = SnapshotMeta(), threading.Event()

    @property
    def busy(self) -> bool:
        return self._reader.busy

    def would_pause_long(self) -> bool:
        """Work that has failed in a child may hang in a thread, however small the state is."""
        return self._reader.skips_next_fork or (state_bytes() >= LARGE_STATE_BYTES and self._reader.would_pause())

    def begin(
        self,
        meta: SnapshotMeta,
        save: SaveStateCallback,
        pause: Pause,
        trial: TrialLoad | None = None,
        store: FileSnapshotStore | None = None,
    ) -> None:
        """``store`` replaces the usual one for this snapshot."""
        self._store = target = store or self._default_store
        self._meta, self._cancelled = meta, (cancelled := threading.Event())
        goes_first = self._reader.may_go_first()

        def in_child() -> bytes:
            check = None if trial is None else partial(load_in_child, trial, time.monotonic())
            with_deep_stack(lambda: target.save(meta, save, check))
            return b""

        def in_thread() -> bytes:
            save_snapshot_in_process(target, meta, save, cancelled, trial, goes_first=goes_first)
            return b""

        self._reader.start(in_child, pause, in_thread=in_thread)

    def poll(self) -> SnapshotMeta | None:
        if (worker := self._reader.worker) is None:
            return None
        try:
            written = self._store.bytes_saved_so_far(self._meta, worker.pid)
            result = self._reader.poll(progress=written)
        except ChildFailed as error:
            self._cancel(worker)
            failure = RetryWithoutFork if isinstance(error, ForkUnsuitable) else SnapshotNotSaved
            raise failure(snapshot_not_saved_error(self._meta, str(error))) from error
        return None if result is None else self._meta

    def close(self) -> None:
        self._cancel(self._reader.worker)
        self._reader.join()

    def _cancel(self, worker: ForkedChild | StateReaderThread | None) -> None:
        self._cancelled.set()
        self._reader.cancel()
        if isinstance(worker, ForkedChild):
            self._store.remove_unfinished_save(self._meta, worker.pid)


def snapshot_not_saved_error(meta: SnapshotMeta, reason: str) -> str:
    return f"the state at index {meta.index} could not be saved, so the log was not compacted: {reason}"


class SnapshotCancelled(MemoryError):
    """The snapshot is no longer needed. This is a MemoryError so that it is not blamed on the state."""


def save_snapshot_in_process(
    store: FileSnapshotStore,
    meta: SnapshotMeta,
    save: Callable[[BinaryIO], None],
    cancelled: threading.Event,
    trial: TrialLoad | None = None,
    *,
    goes_first: bool = False,
) -> None:
    """Pickle the state without forking, with the C pickler if memory allows or else a low-memory pickler.

    The only large allocations are the pickler's memo, and then the copy that ``trial`` loads. Raise MemoryError if
    there is not enough memory. Unless it ``goes_first``, it waits for the other saves on the machine.
    """

    def check_cancelled() -> None:
        if cancelled.is_set():
            raise SnapshotCancelled

    check = None if trial is None else partial(load_in_process, trial, check_cancelled)

    def attempt(budget: int, *, compact: bool) -> None:
        def write(stream: BinaryIO) -> None:
            with use_compact_pickle_memo() if compact else nullcontext():
                save(cast(BinaryIO, _MemoryLimitedWriter(stream, budget, check_cancelled)))

        with_deep_stack(lambda: store.save(meta, write, check))

    # Nodes in one container must not count on the same headroom.
    with nullcontext() if goes_first else machine_wide_lock(check_cancelled):
        budget = int(headroom() * C_PICKLER_MEMORY_FRACTION)
        if estimate_pickle_memo_bytes() <= budget:
            try:
                return attempt(budget, compact=False)
            except TrialLacksMemory:  # another pickler would not help
                raise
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
