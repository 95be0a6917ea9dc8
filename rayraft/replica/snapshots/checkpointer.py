"""Snapshots of a state with DiskDicts: the memory is saved as usual, and the disk as a checkpoint of hard links."""

import threading
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from rayraft.raft.types import SnapshotMeta
from rayraft.replica.memory.forked import ChildFailed
from rayraft.replica.memory.pausing import Pause, StateReaderThread
from rayraft.replica.memory.state_reader import HANG_TIMEOUT_SECONDS
from rayraft.replica.snapshots.snapshotter import (
    ForkSnapshotter,
    SaveStateCallback,
    SnapshotNotSaved,
    snapshot_not_saved_error,
)
from rayraft.replica.snapshots.trial_load import TrialLoad
from rayraft.storage.files import remove_in_background
from rayraft.storage.snapshot.file_store import FileSnapshotStore

if TYPE_CHECKING:  # the sandbox runs a replica without RocksDB
    from rayraft.storage.state.state_db import StateDatabase

CHECKPOINT_DIRECTORY = "checkpoint"  # inside the staging directory, because RocksDB insists on creating it
LARGE_PICKLE_BYTES = 8 << 20  # the objects in such a pickle may take `LARGE_STATE_BYTES` of memory


class Checkpointer:
    """A `Snapshotter` that saves the memory with a `ForkSnapshotter`, and adds the database's files if it has any.

    1. The database is frozen in the same turn in which the memory is captured, so both are at the same entry. Later
       commands write to the buffer in memory, so the node does not pause.
    2. The buffer is saved with the memory and is not flushed here, because a thread may be saving it for a backup.
    3. The snapshot exists only once both parts are durable and its manifest is written.
    """

    def __init__(
        self,
        store: FileSnapshotStore,
        database: StateDatabase,
        timeout: float = HANG_TIMEOUT_SECONDS,
        *,
        is_backup: bool = False,
        is_urgent: Callable[[], bool] = lambda: False,
    ) -> None:
        self._memory = ForkSnapshotter(store, timeout=timeout, is_urgent=is_urgent)
        self._store, self._database, self._is_backup = store, database, is_backup
        self._staging: Path | None = None
        self._staging_store = store
        self._worker: StateReaderThread | None = None  # creates the checkpoint, and then commits the snapshot
        self._saved_memory: SnapshotMeta | None = None
        self._is_committing = False
        self._has_little_in_memory = False  # as of the last snapshot
        self._meta, self._known_files = SnapshotMeta(), database.known_files

    @property
    def busy(self) -> bool:
        return self._staging is not None or self._memory.busy

    def would_pause_long(self) -> bool:
        """RocksDB's buffers make the process look like a large state, but they are not saved during the pause."""
        return not (self._has_little_in_memory and self._database.has_files) and self._memory.would_pause_long()

    def begin(self, meta: SnapshotMeta, save: SaveStateCallback, pause: Pause, trial: TrialLoad | None = None) -> None:
        if not self._database.has_files:
            self._memory.begin(meta, save, pause, trial)
            return
        try:
            staging = self._store.new_staging_directory()
            self._staging_store = FileSnapshotStore(staging)
        except Exception as error:
            raise SnapshotNotSaved(snapshot_not_saved_error(meta, str(error))) from error
        self._memory.begin(meta, save, pause, trial, self._staging_store)
        self._staging, self._meta, self._saved_memory, self._is_committing = staging, meta, None, False
        known = self._database.known_files  # the database may be replaced before the commit
        self._known_files = dict(known) if self._is_backup else known  # a slow backup would forget newer files
        self._database.freeze()
        thaw = _once(self._database.thaw)
        self._worker = StateReaderThread(lambda: self._create_checkpoint(staging, thaw))
        if self._worker.has_ended():  # perhaps because no thread could be started
            thaw()

    def _create_checkpoint(self, staging: Path, thaw: Callable[[], None]) -> bytes:
        try:
            self._database.checkpoint(staging / CHECKPOINT_DIRECTORY)
        finally:
            thaw()
        for file in (staging / CHECKPOINT_DIRECTORY).iterdir():
            file.rename(staging / file.name)
        (staging / CHECKPOINT_DIRECTORY).rmdir()
        return b""

    def poll(self) -> SnapshotMeta | None:
        staging, worker = self._staging, self._worker
        if staging is None or worker is None:
            return self._memory.poll()
        try:
            self._saved_memory = self._saved_memory or self._memory.poll()
            if (meta := self._saved_memory) is None or worker.result() is None:
                return None
        except (SnapshotNotSaved, ChildFailed) as error:
            self._discard_staging()
            if isinstance(error, SnapshotNotSaved):
                raise
            raise SnapshotNotSaved(snapshot_not_saved_error(self._meta, str(error))) from error
        if self._is_committing:
            self._staging = self._worker = None
            return meta
        self._is_committing = True
        self._worker = StateReaderThread(lambda: self._commit(meta, staging))
        return None

    def _commit(self, meta: SnapshotMeta, staging: Path) -> bytes:
        self._has_little_in_memory = self._staging_store.size(meta) < LARGE_PICKLE_BYTES
        self._store.commit_files(meta, staging, self._known_files)
        return b""

    def close(self) -> None:
        self._memory.close()
        self._discard_staging()

    def _discard_staging(self) -> None:
        if self._staging is not None and self._worker is not None:
            self._worker.join()
            remove_in_background([self._staging])
        self._staging = self._worker = None


def _once(function: Callable[[], None]) -> Callable[[], None]:
    first = threading.Lock()
    return lambda: function() if first.acquire(blocking=False) else None
