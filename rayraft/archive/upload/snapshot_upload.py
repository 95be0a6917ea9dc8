"""Upload a node's snapshot, one object at a time."""

import io
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import google_crc32c
import msgspec

from rayraft.archive.chain import Chain
from rayraft.archive.records import SNAPSHOT_DIRECTORY, ArchivedSnapshot, SnapshotPart
from rayraft.archive.upload.source import LogPosition
from rayraft.errors import ArchiveUnavailable, DamagedArchive, DamagedSnapshot
from rayraft.raft.types import SnapshotMeta
from rayraft.storage.snapshot.file_format import HEADER_BYTES
from rayraft.storage.snapshot.manifest import SnapshotFile, manifest_length, read_manifest

# Returns a byte range of a local snapshot, like `SnapshotStore.read`. It runs outside the node's event loop.
type ReadSnapshot = Callable[[SnapshotMeta, int, int], bytes]


class SnapshotUpload:
    """The upload of one snapshot. It counts only once a record refers to it, so it can be abandoned at any point.

    A snapshot of a state on disk consists of files, and those that ``previous`` already has are not uploaded again.
    """

    def __init__(
        self, position: LogPosition, claim: int, part_bytes: int, previous: ArchivedSnapshot | None, *, skips_log: bool
    ) -> None:
        """``skips_log`` means that the archive continues from this snapshot without the entries before it."""
        self.meta, self.skips_log, self.log_bytes = position.snapshot, skips_log, position.log_bytes
        size, has_files = position.snapshot_bytes, position.snapshot_has_files
        self.snapshot = ArchivedSnapshot(
            self.meta.index, self.meta.term, claim, size, part_bytes, has_files, position.seed_number
        )
        self._previous = previous
        self._remaining: deque[Callable[[], None]] | None = None  # one call per object
        self._crc = 0  # of the parts of the current file that are uploaded
        self.is_complete = False

    def upload_next_object(self, chain: Chain, read: ReadSnapshot, initial_class: bytes) -> None:
        """Raises ArchiveUnavailable, or KeyError if the node has deleted the snapshot."""
        if self._remaining is None:
            self._remaining = self._plan(chain, read)
            self._remaining.append(partial(chain.store, self.snapshot.class_name, initial_class))
        self._remaining[0]()
        self._remaining.popleft()
        self.is_complete = not self._remaining

    def _plan(self, chain: Chain, read: ReadSnapshot) -> deque[Callable[[], None]]:
        snapshot, uploads, offset = self.snapshot, deque[Callable[[], None]](), 0
        stored, parts = self._reusable_parts(chain), list[SnapshotPart]()
        for size, file in self._spans(read):
            sizes = {start: min(snapshot.part_bytes, size - start) for start in range(0, size, snapshot.part_bytes)}
            content_ids = {start: _content_id(file, start, snapshot.part_bytes) for start in sizes}
            is_stored = all(content_id in stored for content_id in content_ids.values())  # its checksum covers them all
            for start, content_id in content_ids.items():
                if is_stored:
                    parts.append(stored[content_id])
                else:
                    parts.append(SnapshotPart(snapshot.part_name(len(parts)), sizes[start], content_id))
                    uploads.append(partial(self._upload_part, chain, read, parts[-1], offset + start, file, start))
            offset += size
        if snapshot.has_part_list:
            uploads.append(partial(chain.store, snapshot.part_list_name, msgspec.msgpack.encode(parts)))
        return uploads

    def _reusable_parts(self, chain: Chain) -> dict[str, SnapshotPart]:
        """Return the previous snapshot's parts by content ID, except any that a lifecycle rule or a user deleted."""
        if self.snapshot.has_part_list and self._previous is not None and self._previous.has_part_list:
            with suppress(DamagedArchive):  # then everything is uploaded
                parts = chain.parts(self._previous)
                existing = {stored.name for stored in chain.bucket.list(SNAPSHOT_DIRECTORY)}
                return {part.content_id: part for part in parts if part.content_id and part.name in existing}
        return {}

    def _spans(self, read: ReadSnapshot) -> list[tuple[int, SnapshotFile | None]]:
        """Split the stream into sizes, each with its file if it has one."""
        if not self.snapshot.has_part_list:
            return [(self.snapshot.size, None)]
        length = manifest_length(read(self.meta, 0, HEADER_BYTES)) or 0
        try:
            manifest = read_manifest(io.BytesIO(read(self.meta, 0, length)), self.meta, "on this node")
        except DamagedSnapshot:
            manifest = None
        if manifest is None:
            raise self._damaged_error("manifest")
        return [(length, None), *((file.size, file) for file in manifest.files)]

    def _upload_part(
        self, chain: Chain, read: ReadSnapshot, part: SnapshotPart, offset: int, file: SnapshotFile | None, start: int
    ) -> None:
        """``start`` is the part's position in ``file``. The last part of a damaged file is never stored."""
        data = read(self.meta, offset, part.size)
        if len(data) != part.size:  # it is being deleted
            raise KeyError(self.meta)
        crc = 0 if file is None else google_crc32c.extend(self._crc if start else 0, data)
        if file is not None and start + part.size == file.size and crc != file.crc:
            raise self._damaged_error(f"file {file.name}")
        chain.store(part.name, data)
        self._crc = crc

    def _damaged_error(self, subject: str) -> ArchiveUnavailable:
        return ArchiveUnavailable(
            f"the snapshot at index {self.meta.index} is not archived, because its {subject} is damaged on the "
            "leader's disk. The node's scrub will stop it; to archive snapshots sooner, replace that node"
        )


def _content_id(file: SnapshotFile | None, start: int, part_bytes: int) -> str:
    return f"{file.name}:{file.size}:{file.crc}:{start}:{part_bytes}" if file is not None and file.is_immutable else ""
