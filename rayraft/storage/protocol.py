"""The interface of storage for the replica. RocksDB, memory and the simulator's disk all keep this contract.

1. `write` is atomic: after a crash either all of one call is there or none of it.
2. Nothing is durable before `sync` returns. After it, everything written before is.
3. After `DiskFailed` nothing more may be written: the owner stops, and reopens the store to learn what is there.
4. Entries between `first_index` and `last_index` are contiguous; `first_index - 1` is at most `snapshot.index`, which
   is at most `last_index`. So what a snapshot covers is never written again (ValueError).
5. `commit` is at most `last_index`, and the last entry's term at most the hard state's. A store on a disk checks this
   (ValueError).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import BinaryIO, Protocol

from rayraft.raft.log import LogReader
from rayraft.raft.types import Entry, HardState, SnapshotMeta


class LogStore(LogReader, Protocol):
    """The durable log and hard state of one node."""

    def write(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """Append contiguous ``entries`` and set the hard state. Entries from ``entries[0].index`` on are replaced."""

    def sync(self, then: Callable[[], None] | None = None) -> None:
        """Make everything written durable, and call ``then`` as soon as it is. Raises DiskFailed: do not retry it."""

    def compact(self, snapshot: SnapshotMeta, first_index: int) -> None:
        """Record ``snapshot``, whose bytes are saved already, and drop the entries below ``first_index``, durably.

        Raises ValueError when the snapshot is older than the one recorded or past the log, or a gap would follow it.
        """

    def install(self, snapshot: SnapshotMeta, hard_state: HardState) -> None:
        """Replace the whole log by ``snapshot``, which is saved already, durably. Raises ValueError if it is older."""

    def close(self) -> None: ...


class SnapshotStore(Protocol):
    """The bytes of snapshots, by index and term."""

    def save(self, meta: SnapshotMeta, write: Callable[[BinaryIO], None]) -> int:
        """Let ``write`` fill a new snapshot, make it durable under its name, and return its size in bytes."""

    def size(self, meta: SnapshotMeta) -> int:
        """Return the size of a saved snapshot in bytes. Raises KeyError when there is none."""

    def read(self, meta: SnapshotMeta, offset: int, length: int) -> bytes:
        """Return a part of the saved bytes. Raises KeyError when there is none."""

    def load(self, meta: SnapshotMeta) -> BinaryIO:
        """Return the whole verified content as a stream. Raises KeyError, or DamagedSnapshot if the checksum fails."""

    def receive(self, meta: SnapshotMeta, offset: int, data: bytes, total: int = 0) -> int:
        """Store a chunk that came from the leader, exactly the bytes that `read` returned there.

        Return how many bytes are held. A chunk that does not follow them is ignored, and so is one after `finish`. The
        beginning of another snapshot replaces one that is half received.

        If the whole, of ``total`` bytes, does not fit beside what the log may need, this and `finish` raise DiskFull
        and drop what was received. The store can still be used.
        """

    def finish(self, meta: SnapshotMeta) -> None:
        """Verify a received snapshot and make it durable under its name. Do nothing if that was done already.

        Raises DamagedSnapshot, and drops what was received; KeyError when nothing was received.
        """

    def discard_except(self, keep: SnapshotMeta) -> None:
        """Delete every other snapshot, and one that is half received unless it is newer."""
