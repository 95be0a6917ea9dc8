"""The replica's storage interface. The RocksDB, in-memory and simulated stores all follow this contract.

1. `write` is atomic: after a crash, either all or none of a call's data is present.
2. Nothing is durable until `sync` or `finish_sync` returns. Afterwards, all earlier writes are.
3. After `DiskFailed`, no more writes are allowed: the owner stops and reopens the store to find out what persisted.
4. Entries between `first_index` and `last_index` are contiguous; `first_index - 1` is at most `snapshot.index`, which
   is at most `last_index`. Entries covered by a snapshot are therefore never rewritten (ValueError).
5. `commit` is at most `last_index`, and the last entry's term is at most the hard state's. On-disk stores check this
   (ValueError).
"""

from collections.abc import Callable, Sequence
from typing import BinaryIO, Protocol

from rayraft.raft.log import LogReader
from rayraft.raft.types import Entry, HardState, SnapshotMeta


class LogStore(LogReader, Protocol):
    """The durable log and hard state of one node."""

    def write(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """Append contiguous ``entries``, replacing any from ``entries[0].index`` on, and set the hard state."""

    def sync(self, then: Callable[[], None] | None = None) -> None:
        """Make all writes durable and call ``then`` as soon as they are. Raises DiskFailed; do not retry."""

    def compact(self, snapshot: SnapshotMeta, first_index: int) -> None:
        """Durably record the already saved ``snapshot`` and drop the entries below ``first_index``.

        Raises ValueError if the snapshot is older than the recorded one, is past the end of the log, or would be
        followed by a gap.
        """

    def install(self, snapshot: SnapshotMeta, hard_state: HardState) -> None:
        """Durably replace the entire log with the already saved ``snapshot``. Raises ValueError if it is older."""

    def close(self) -> None: ...


class BackgroundSyncStore(Protocol):
    """A `LogStore` that can sync in the background. Reads continue meanwhile; other calls finish the sync first."""

    def start_sync(self) -> None:
        """Start making all writes durable. The store wakes its owner when `finish_sync` would no longer wait."""

    @property
    def is_syncing(self) -> bool:
        """Whether `finish_sync` would wait."""

    def finish_sync(self) -> float:
        """Wait for the sync that was started last, and return its duration in seconds. Raises DiskFailed."""


class SnapshotStore(Protocol):
    """Stores snapshot data by index and term."""

    def save(self, meta: SnapshotMeta, write: Callable[[BinaryIO], None]) -> int:
        """Call ``write`` to fill a new snapshot, make it durable, and return its size in bytes."""

    def size(self, meta: SnapshotMeta) -> int:
        """Return the size of a saved snapshot in bytes. Raises KeyError if it does not exist."""

    def read(self, meta: SnapshotMeta, offset: int, length: int) -> bytes:
        """Return a byte range of a saved snapshot. Raises KeyError if it does not exist."""

    def load(self, meta: SnapshotMeta) -> BinaryIO:
        """Return the verified content as a stream. Raises KeyError, or DamagedSnapshot if the checksum fails."""

    def has_files(self, meta: SnapshotMeta) -> bool:
        """Return whether a saved snapshot also has the files of a database, which `load` leaves out."""

    def free_bytes(self) -> int:
        """Return the free space on the store's disk, or 0 if it has no disk. Raises DiskFailed."""

    def receive(self, meta: SnapshotMeta, offset: int, data: bytes, total: int = 0) -> int:
        """Store a chunk from the leader, exactly as `read` returned it there.

        Return the number of bytes stored so far. A chunk that is out of sequence or arrives after `finish` is ignored.
        The first chunk of another snapshot replaces a partially received one.

        If ``total`` bytes do not fit alongside the space reserved for the log, this method and `finish` raise DiskFull
        and drop the received data. The store remains usable.
        """

    def finish(self, meta: SnapshotMeta) -> None:
        """Verify a received snapshot and make it durable. This is idempotent.

        Raises DamagedSnapshot after dropping the received data, or KeyError if nothing was received.
        """

    def discard_except(self, keep: SnapshotMeta, *in_use: SnapshotMeta) -> None:
        """Delete all other snapshots, including a partially received one unless it is newer than ``keep``."""
