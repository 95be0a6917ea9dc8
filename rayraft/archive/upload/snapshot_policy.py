"""Decide when to upload a snapshot: when it saves a restore about as much time as loading it takes."""

from array import array
from bisect import bisect_right
from collections.abc import Callable, Sequence
from math import inf

from rayraft.archive.records import ArchivedSnapshot, RecordHeader
from rayraft.archive.upload.snapshot_upload import SnapshotUpload
from rayraft.archive.upload.source import LogPosition, LogSource
from rayraft.archive.upload.tuning import WriterTuning
from rayraft.raft.repairs import decode_repair
from rayraft.raft.types import Entry, EntryKind, total_entry_size

MIN_SAVING = 0.75  # of the replay budget. A snapshot that saves less is too old to be worth its upload
SAMPLED_ENTRIES = 16


class SegmentIndex:
    """One session's segments after the archive's snapshot. There can be a million, so they are kept in arrays."""

    def __init__(self, earlier_bytes: int = 0) -> None:
        """``earlier_bytes`` is the size of the log between that snapshot and the session's first segment."""
        self._last_indexes, self._numbers = array("q"), array("q")
        self._offsets = array("q", [0, earlier_bytes])  # in the log: of the snapshot, each segment, and the end

    def append(self, number: int, entries: Sequence[Entry]) -> None:
        self._last_indexes.append(entries[-1].index)
        self._numbers.append(number)
        self._offsets.append(self._offsets[-1] + total_entry_size(entries))

    def first_after(self, index: int) -> int:
        """Return the number of the first segment with entries after ``index``, or 0."""
        count = bisect_right(self._last_indexes, index)
        return self._numbers[count] if count < len(self._numbers) else 0

    def bytes_up_to(self, index: int) -> int:
        """Return the size of the log that a snapshot at ``index`` replaces, in whole segments."""
        return self._offsets[bisect_right(self._last_indexes, index) + 1] - self._offsets[0]

    def drop_up_to(self, index: int) -> None:
        count = bisect_right(self._last_indexes, index)
        del self._last_indexes[:count], self._numbers[:count], self._offsets[:count]
        self._offsets[0] = self._offsets[1]


class SnapshotPolicy:
    """Decides which snapshots one writer session uploads.

    1. A snapshot either lines up with this session's segments, or replaces entries that cannot be archived.
    2. A group's first snapshot has every command from before the archive was created.
    """

    def __init__(self, source: LogSource, tuning: WriterTuning, clock: Callable[[], float]) -> None:
        self._source, self._tuning, self._clock = source, tuning, clock
        self._segments = SegmentIndex()
        self._first_usable_index = 0  # older snapshots do not line up with ``_segments``
        self._required_index = 0  # the archive must continue from a snapshot at this index or later
        self._last_upload_at = self._first_segment_at = self._requested_at = -inf
        self.is_base_lost = False
        self._index_at_request = 0  # of the node's snapshot when a newer one was requested

    def on_claim(self, claim: RecordHeader, position: LogPosition) -> None:
        self._segments = SegmentIndex(self._estimate_earlier_bytes(claim, position))
        self._first_usable_index, self._first_segment_at = claim.last_index, self._clock()
        if claim.base is None:
            self._required_index = position.last_index

    def _estimate_earlier_bytes(self, claim: RecordHeader, position: LogPosition) -> int:
        """Return the size of the log that earlier writers have added to the snapshot. No header has it."""
        if claim.base is None or not claim.first_segment:
            return 0
        local = range(max(claim.base.index + 1, position.first_index), claim.last_index + 1)
        indexes = local[len(local) // (2 * SAMPLED_ENTRIES) :: 1 + len(local) // SAMPLED_ENTRIES]
        sample = [entry for index in indexes for entry in self._source.entries(index, index, 0)]
        return (claim.last_index - claim.base.index) * total_entry_size(sample) // max(1, len(sample))

    def on_base_lost(self, head: RecordHeader) -> None:
        self.is_base_lost, self._required_index = True, max(self._required_index, head.last_index)

    def on_segment(self, number: int, entries: Sequence[Entry], *, is_first: bool) -> None:
        """Count a segment. ``is_first`` means that it is the first one after the archive's snapshot."""
        if is_first:
            self._first_segment_at = self._clock()
        self._segments.append(number, entries)

    def on_uploaded(self, upload: SnapshotUpload) -> int:
        """Return the number of the first segment with entries after the uploaded snapshot, or 0."""
        self._last_upload_at = self._first_segment_at = self._clock()
        self.is_base_lost = False
        self._segments.drop_up_to(upload.meta.index)
        return self._segments.first_after(upload.meta.index)

    def is_blocking(self, head: RecordHeader, position: LogPosition) -> bool:
        """Return whether the archive needs a snapshot before any more segments."""
        if head.base is None or self.is_base_lost:
            return True
        return head.last_index < max(position.first_index - 1, self._required_index)

    def is_awaited(self, head: RecordHeader, position: LogPosition) -> bool:
        """Return whether the archive needs the node's snapshot or a later one, however little replay it saves."""
        if head.base is None or head.base.index >= position.snapshot.index:
            return False
        has_other_seed = head.base.seed_number != position.seed_number
        return has_other_seed or head.base.index < position.wanted_snapshot_index <= position.snapshot.index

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
            is_overdue, is_worthwhile = self._assess(head, head.base, position)
            if self.is_awaited(head, position):
                is_overdue = is_worthwhile = True
            is_usable = is_worthwhile and index > head.base.index and index >= self._first_usable_index
        else:
            return None
        if is_usable:
            self._requested_at = -inf
            previous = None if self.is_base_lost else head.base
            return SnapshotUpload(position, head.claim, self._tuning.part_bytes, previous, skips_log=is_blocking)
        # The request is repeated, because a snapshot can fail or turn out to be too old.
        may_request = index != self._index_at_request or self._clock() >= self._requested_at + self._tuning.busy_lease
        if is_overdue and may_request:
            self._requested_at, self._index_at_request = self._clock(), index
            self._source.request_snapshot()
        return None

    def _assess(self, head: RecordHeader, base: ArchivedSnapshot, position: LogPosition) -> tuple[bool, bool]:
        """Return whether a snapshot is worth requesting, and whether the node's current one is worth uploading."""
        tuning, settings, now = self._tuning, position.attachment.settings, self._clock()
        age = now - self._first_segment_at
        if age >= settings.retention / 2 or head.first_segment < head.oldest:  # only a snapshot lets segments expire
            return True, True
        size = position.snapshot_bytes or base.size
        if position.snapshot_has_files:  # it costs only what has changed
            size = min(size, tuning.changed_file_bytes)
        records, log = self._replay_cost(head, head.last_index, base, size)
        # Snapshots get at most half as many requests as segments.
        pause = 2 * (1 + -(-size // tuning.part_bytes)) * settings.interval
        if log < 1:  # then the snapshot may be much larger than the changes
            pause = max(pause, tuning.min_snapshot_interval)
        if records + log < 1 or now < self._last_upload_at + pause:
            return False, False
        # A node whose log grows quickly takes snapshots by itself, and another one would only slow it down.
        is_overdue = records >= 1 or age >= tuning.snapshot_request_delay
        return is_overdue, sum(self._replay_cost(head, position.snapshot.index, base, size)) >= MIN_SAVING

    def _replay_cost(self, head: RecordHeader, index: int, base: ArchivedSnapshot, size: int) -> tuple[float, float]:
        """Return the cost of fetching the records and of applying the log from ``base`` to ``index``.

        Both are fractions of the replay budget for a snapshot of ``size`` bytes.
        """
        tuning = self._tuning
        records = (self._segments.first_after(index) or head.last_segment + 1) - head.first_segment
        log_bytes = self._segments.bytes_up_to(index) + (index - base.index) * tuning.replay_bytes_per_entry
        return (
            records / tuning.max_replay_records(size),
            log_bytes / max(tuning.min_replay_bytes, tuning.replay_fraction * size),
        )
