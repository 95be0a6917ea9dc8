"""Decide when to upload a node's snapshot, and upload it in parts, so that segments can be uploaded in between."""

from __future__ import annotations

import io
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import TypeAlias

import google_crc32c
import msgspec

from rayraft.archive.chain import Chain
from rayraft.archive.records import SNAPSHOT_DIRECTORY, ArchivedSnapshot, RecordHeader, SnapshotPart
from rayraft.archive.source import LogPosition, LogSource
from rayraft.archive.tuning import WriterTuning
from rayraft.errors import ArchiveUnavailable, DamagedArchive, DamagedSnapshot
from rayraft.raft.repairs import decode_repair
from rayraft.raft.types import Entry, EntryKind, SnapshotMeta, total_entry_size
from rayraft.storage.manifest import SnapshotFile, manifest_length, read_manifest
from rayraft.storage.snapshot_format import HEADER_BYTES

# Returns a byte range of a local snapshot, like `SnapshotStore.read`. It runs on the writer's thread.
ReadSnapshot: TypeAlias = Callable[[SnapshotMeta, int, int], bytes]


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
        self.snapshot = ArchivedSnapshot(self.meta.index, self.meta.term, claim, size, part_bytes, has_files)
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


class SnapshotPolicy:
    """Decides which snapshots one writer session uploads.

    1. A snapshot either lines up with this session's segments, or replaces entries that cannot be archived.
    2. A group's first snapshot has every command from before the archive was created.
    """

    def __init__(self, source: LogSource, tuning: WriterTuning, clock: Callable[[], float]) -> None:
        self._source, self._tuning, self._clock = source, tuning, clock
        self._segments: list[tuple[int, int]] = []  # the last index and number of this session's recent segments
        self._first_usable_index = 0  # older snapshots do not line up with ``_segments``
        self._required_index = 0  # the archive must continue from a snapshot at this index or later
        self._replay_bytes = 0  # in the segments since the last upload began
        self._last_upload_at = self._first_segment_at = self._requested_at = -inf
        self.is_base_lost = False
        self._index_at_request = 0  # of the node's snapshot when a newer one was requested

    def on_claim(self, claim: RecordHeader, position: LogPosition) -> None:
        self._segments, self._first_usable_index, self._first_segment_at = [], claim.last_index, self._clock()
        if claim.base is None:
            self._required_index = position.last_index

    def on_base_lost(self, head: RecordHeader) -> None:
        self.is_base_lost, self._required_index = True, max(self._required_index, head.last_index)

    def on_segment(self, number: int, entries: Sequence[Entry], *, is_first: bool) -> None:
        """Count a segment. ``is_first`` means that it is the first one after the archive's snapshot."""
        if is_first:
            self._first_segment_at = self._clock()
        self._replay_bytes += total_entry_size(entries)
        self._segments.append((entries[-1].index, number))

    def on_uploaded(self, upload: SnapshotUpload) -> int:
        """Return the number of the first segment with entries after the uploaded snapshot, or 0."""
        self._last_upload_at = self._first_segment_at = self._clock()
        self.is_base_lost = False
        self._segments = [(index, number) for index, number in self._segments if index > upload.meta.index]
        return self._segments[0][1] if self._segments else 0

    def is_blocking(self, head: RecordHeader, position: LogPosition) -> bool:
        """Return whether the archive needs a snapshot before any more segments."""
        if head.base is None or self.is_base_lost:
            return True
        return head.last_index < max(position.first_index - 1, self._required_index)

    def can_append(self, entries: Sequence[Entry], base: ArchivedSnapshot) -> bool:
        """Return False, and require a newer snapshot, if ``base`` has applied a command that these entries skip."""
        for entry in entries:
            if entry.kind is EntryKind.REPAIR and decode_repair(entry.data).index <= base.index:
                self._required_index = entry.index
        return self._required_index < entries[0].index

    def can_continue_from(self, upload: SnapshotUpload, position: LogPosition) -> bool:
        return upload.skips_log and upload.meta.index >= max(position.first_index - 1, self._required_index)

    def next_upload(self, head: RecordHeader, position: LogPosition) -> SnapshotUpload | None:
        """Return the upload to start now, if any. Request a snapshot if one is overdue and the node has none to use."""
        index, is_blocking = position.snapshot.index, self.is_blocking(head, position)
        if is_blocking:
            is_overdue, is_usable = True, index >= self._required_index
        elif head.first_segment and head.base is not None and index <= head.last_index:
            is_overdue = self._is_overdue(head, position)
            is_usable = index > head.base.index and index >= self._first_usable_index
        else:
            return None
        if is_usable and (is_overdue or self._is_due(position)):
            self._replay_bytes, self._requested_at = 0, -inf
            previous = None if self.is_base_lost else head.base
            return SnapshotUpload(position, head.claim, self._tuning.part_bytes, previous, skips_log=is_blocking)
        # The request is repeated, because a snapshot can fail or turn out to be too old.
        may_request = index != self._index_at_request or self._clock() >= self._requested_at + self._tuning.busy_lease
        if is_overdue and may_request:
            self._requested_at, self._index_at_request = self._clock(), index
            self._source.request_snapshot()
        return None

    def _is_due(self, position: LogPosition) -> bool:
        tuning = self._tuning
        # A snapshot of files costs only what has changed.
        size = min(position.snapshot_bytes, tuning.changed_file_bytes if position.snapshot_has_files else inf)
        replay_limit = max(tuning.min_replay_bytes, tuning.replay_fraction * size)
        # Snapshots get at most half as many requests as segments.
        pause = 2 * (1 + -(-size // tuning.part_bytes)) * position.attachment.settings.interval
        return self._replay_bytes >= replay_limit and self._clock() >= self._last_upload_at + pause

    def _is_overdue(self, head: RecordHeader, position: LogPosition) -> bool:
        """Return whether a restore would need too many records, or old segments would keep retention from working."""
        tuning = self._tuning
        size = 0 if position.snapshot_has_files else position.snapshot_bytes
        limit = max(tuning.snapshot_records, size // tuning.snapshot_bytes_per_record)
        age = self._clock() - self._first_segment_at
        return head.last_segment - head.first_segment >= limit or age >= position.attachment.settings.retention / 2
