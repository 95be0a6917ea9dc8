"""A node's care for its DiskDicts: load them with a snapshot, apply backpressure, and stop at a fault."""

from typing import TYPE_CHECKING

from rayraft.machine.disk.rows import MAX_BUFFER_BYTES, RowStore
from rayraft.raft.types import SnapshotMeta
from rayraft.replica.memory.pausing import ApplyPause, StateReaderThread
from rayraft.storage.snapshot.file_store import FileSnapshotStore

if TYPE_CHECKING:  # the sandbox runs a replica without RocksDB
    from rayraft.storage.state.state_db import StateDatabase

MAX_PAUSE_SECONDS = 0.5  # then the node checks again, so that whatever waits for the pause does not wait long


class DiskState:
    """The database of a node on a real disk.

    1. The database has the rows of the snapshot that the state was loaded from, plus later writes.
    2. While the buffer is over its limit and the database is busy, no entry is applied. Heartbeats and votes go on.
    """

    def __init__(self, rows: RowStore, database: StateDatabase, snapshots: FileSnapshotStore) -> None:
        self.rows = rows
        self.database = database
        self._snapshots = snapshots
        rows.engine = database

    @property
    def has_rows(self) -> bool:
        """Whether the object has used a DiskDict."""
        return self.rows.in_use

    def load(self, snapshot: SnapshotMeta) -> None:
        """Switch to a snapshot's files. Call this before restoring its memory. Raises a StorageError."""
        # After a sign of damage, verify the snapshot's files before using them, and every row afterwards.
        is_suspect = self.database.is_suspect
        if is_suspect:
            self._snapshots.verify_files(snapshot)
        self.database.reset(*self._snapshots.files(snapshot))
        if is_suspect:
            self.database.verify_rows()  # a file damaged before its first snapshot passes `verify_files`
            self.database.clear_suspicion()

    def clear(self) -> None:
        self.database.reset(None, [])

    def make_room(self) -> None:
        """Like `throttle`, but wait for the database. Raises a StorageError."""
        while self.rows.buffered_bytes >= MAX_BUFFER_BYTES and not self.rows.flush():
            self._wait_until_idle()

    def throttle(self, pause: ApplyPause, applied: int) -> None:
        """Flush the buffered rows, or pause applying after entry ``applied`` if the database is busy.

        Call this while the buffer is over its limit. Raises a StorageError.
        """
        if pause.readers:  # already paused
            return
        has_flushed = self.rows.flush()
        if not has_flushed:
            # A pause lasts until its reader threads end. This one reads nothing, and only waits for the database.
            pause.pause_for_reader(StateReaderThread(self._wait_until_idle), applied)

    def _wait_until_idle(self) -> bytes:
        self.database.wait_until_idle(MAX_PAUSE_SECONDS)
        return b""
