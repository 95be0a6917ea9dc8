"""Upload a node's snapshot in parts, so that segments can be uploaded in between."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from rayraft.archive.chain import Chain
from rayraft.archive.records import ArchivedSnapshot
from rayraft.archive.source import LogPosition
from rayraft.raft.types import SnapshotMeta

# Returns a byte range of a local snapshot, like `SnapshotStore.read`. It runs on the writer's thread.
ReadSnapshot: TypeAlias = Callable[[SnapshotMeta, int, int], bytes]


class SnapshotUpload:
    """The upload of one snapshot. It counts only once a record refers to it, so it can be abandoned at any point."""

    def __init__(self, position: LogPosition, claim: int, part_bytes: int, *, skips_log: bool) -> None:
        """``skips_log`` means that the archive continues from this snapshot without the entries before it."""
        self.meta, self.skips_log, self.log_bytes = position.snapshot, skips_log, position.log_bytes
        self.snapshot = ArchivedSnapshot(self.meta.index, self.meta.term, claim, position.snapshot_bytes, part_bytes)
        self._part_names = self.snapshot.part_names
        self._uploaded_parts = 0
        self.is_complete = False

    def upload_next_object(self, chain: Chain, read: ReadSnapshot, initial_class: bytes) -> None:
        """Raises ArchiveUnavailable, or KeyError if the node has deleted the snapshot."""
        if self._uploaded_parts == len(self._part_names):
            chain.store(self.snapshot.class_name, initial_class)
            self.is_complete = True
            return
        offset = self._uploaded_parts * self.snapshot.part_bytes
        length = min(self.snapshot.part_bytes, self.snapshot.size - offset)
        data = read(self.meta, offset, length)
        if len(data) != length:  # it is being deleted
            raise KeyError(self.meta)
        chain.store(self._part_names[self._uploaded_parts], data)
        self._uploaded_parts += 1
