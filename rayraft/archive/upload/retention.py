"""Retention: delete the records and snapshots that no point in the retention period needs.

Age is measured by `RecordHeader.elapsed`, so no wall clock can expire anything.
"""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from math import inf

from rayraft.archive.bundles import expired_bundles
from rayraft.archive.chain import Chain, bisect_records
from rayraft.archive.records import SNAPSHOT_DIRECTORY, RecordHeader, record_name, snapshot_index
from rayraft.archive.upload.background import BackgroundLane
from rayraft.archive.upload.tuning import WriterTuning
from rayraft.archive.urls import is_url
from rayraft.errors import DamagedArchive

DELETE_BATCH_OBJECTS = 200
MAX_CLAIMS_AFTER_DOWNTIME = 5


def confirmed_downtime(chain: Chain, claim: RecordHeader, now: float) -> float:
    """Return the time without a writer before ``claim``, as far as the wall clock and the store's clock agree on it."""
    if not is_url(chain.url):  # a directory may be dated by the same clock
        return 0.0
    listed = list(islice(chain.listed_records(), MAX_CLAIMS_AFTER_DOWNTIME + 1))
    header = claim
    for number, stored in listed[1:] if listed and listed[0][0] == claim.number else ():
        if number != header.previous_claim:
            return max(0.0, min(now - claim.time, listed[0][1].modified - stored.modified - 1.0))  # stores round times
        try:
            header = chain.header(number)
        except DamagedArchive:
            break
    return 0.0


def new_oldest_record(chain: Chain, head: RecordHeader) -> RecordHeader | None:
    """Return the last record before the retention period or else the oldest one, or None if that cannot be read."""
    limit = head.elapsed - head.retention
    expired, retained = bisect_records(chain, range(head.oldest, head.number + 1), lambda each: each.elapsed <= limit)
    return expired or (retained if retained is not None and retained.number == head.oldest else None)


def first_needed_record(oldest: RecordHeader) -> int:
    return oldest.first_segment or oldest.number


def expired_objects(chain: Chain, head: RecordHeader, oldest: RecordHeader) -> Iterator[list[str]]:
    """Yield the names to delete, in batches. ``head``, which must be in the archive, names ``oldest`` as its oldest.

    Later records never refer to an older snapshot or segment than ``oldest`` does, so deleting these is safe at any
    later time, even for a writer that has been replaced.
    """
    claims, claim, first = set(), oldest.claim, head.deleted_below
    while claim >= first and claim not in claims:
        claims.add(claim)
        try:
            claim = chain.header(claim).previous_claim
        except DamagedArchive:  # the earlier claims are unknown, so the records before this one are kept
            first = claim
    numbers = range(first, first_needed_record(oldest))
    yield from _batches(record_name(number) for number in numbers if number not in claims)
    yield from _batches(expired_bundles(chain, first_needed_record(oldest)))
    needed = oldest.base.index if oldest.base else 0
    shared = shared_part_names(chain, oldest)
    expired = []
    for stored in chain.bucket.list(SNAPSHOT_DIRECTORY):  # in index order
        if (index := snapshot_index(stored.name)) is not None:
            if index >= needed:
                break
            if stored.name not in shared:
                expired.append(stored.name)
    yield from _batches(iter(expired))


def shared_part_names(chain: Chain, oldest: RecordHeader) -> set[str]:
    """Return the parts of older snapshots that are still needed.

    A snapshot reuses only parts of its direct predecessor, so any later one needs no more of them than ``oldest``.
    """
    base = oldest.base
    return {part.name for part in chain.parts(base)} if base is not None and base.has_part_list else set()


def _batches(names: Iterator[str]) -> Iterator[list[str]]:
    while batch := list(islice(names, DELETE_BATCH_OBJECTS)):
        yield batch


class Cleanup:
    """One pass of retention, in short steps. The writer puts ``changes`` into its next record between the steps.

    1. Nothing is deleted before a record in the archive says that it can no longer be restored.
    """

    def __init__(self, chain: Chain, oldest: RecordHeader) -> None:
        self._chain, self._oldest = chain, oldest
        self._batches: Iterator[list[str]] | None = None
        self.changes = {"oldest": oldest.number}

    def step(self, head: RecordHeader) -> bool:
        """Delete a batch of objects if ``head`` allows it, and return whether the pass is complete."""
        if head.oldest < self._oldest.number:
            return False
        if self._batches is None:
            self._batches = expired_objects(self._chain, head, self._oldest)
        if (batch := next(self._batches, None)) is None:
            self.changes["deleted_below"] = max(head.deleted_below, first_needed_record(self._oldest))
            return True
        if self._chain.header(head.number) != head:  # another volume or bucket may have taken this one's place
            raise DamagedArchive(f"{self._chain.url} no longer holds this group's newest records")
        self._chain.bucket.delete(batch)
        return False


class Retention:
    """Schedules a writer's passes, and retries one that fails."""

    def __init__(
        self,
        chain: Chain,
        tuning: WriterTuning,
        clock: Callable[[], float],
        lane: BackgroundLane,
        record_error: Callable[[str], None],
    ) -> None:
        self._chain = chain
        self._tuning = tuning
        self._clock = clock
        self._lane = lane
        self._record_error = record_error
        self._cleanup: Cleanup | None = None
        self._next_pass_at = -inf
        self._last_pass_record: int | None = None  # the head when the last pass began
        self._changes: dict[str, int] = {}

    def collect(self, head: RecordHeader) -> dict[str, int]:
        """Take the result of the last step, and return the fields that the next record must change."""
        if self._lane.collect() is not None:  # uploads go on: a policy may forbid deletes
            self._cleanup, self._next_pass_at, self._last_pass_record = None, -inf, None
            self._record_error(self._lane.error)
        return {name: value for name, value in self._changes.items() if value > getattr(head, name)}

    def start_if_due(self, head: RecordHeader) -> bool:
        """Start the next step in the background, and return whether one was due."""
        cleanup, now = self._cleanup, self._clock()
        if not self._lane.is_ready:
            return False
        if cleanup is not None:
            if head.oldest < cleanup.changes["oldest"]:
                return False  # until the next record has announced it
            self._lane.start(partial(cleanup.step, head), self._on_step)
            return True
        if now < self._next_pass_at or not head.retention or self._is_too_idle(head):
            return False
        self._last_pass_record = head.number
        self._next_pass_at = now + head.retention / self._tuning.cleanups_per_retention
        self._lane.start(partial(new_oldest_record, self._chain, head), self._on_planned)
        return True

    def _is_too_idle(self, head: RecordHeader) -> bool:
        last = self._last_pass_record
        return last is not None and head.last_segment <= last and head.number - last < self._tuning.idle_cleanup_records

    def _on_planned(self, oldest: RecordHeader | None) -> None:
        self._cleanup = None if oldest is None else Cleanup(self._chain, oldest)
        self._on_step(oldest is None)

    def _on_step(self, is_complete: bool) -> None:
        if self._cleanup is not None:
            self._changes |= self._cleanup.changes
        if is_complete:
            self._cleanup = None
            self._lane.reset_backoff()
            self._record_error("")
