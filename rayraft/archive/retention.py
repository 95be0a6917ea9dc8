"""Retention: delete the records and snapshots that no point in the retention period needs."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from rayraft.archive.chain import Chain, last_record_before
from rayraft.archive.records import SNAPSHOT_DIRECTORY, RecordHeader, record_name, snapshot_index
from rayraft.errors import DamagedArchive

DELETE_BATCH_OBJECTS = 200  # few enough that the next segment is not delayed for long


def new_oldest_record(chain: Chain, head: RecordHeader, now: float) -> int:
    """Return the oldest record to keep restorable: the last one before the retention period."""
    header = last_record_before(chain, head, now - head.retention)
    return head.oldest if header is None else header.number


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

    def __init__(self, chain: Chain, head: RecordHeader, now: float) -> None:
        self._chain = chain
        self._oldest = chain.header(new_oldest_record(chain, head, now))
        self._batches: Iterator[list[str]] | None = None
        self.changes = {"oldest": self._oldest.number}

    def step(self, head: RecordHeader) -> bool:
        """Delete a batch of objects if ``head`` allows it, and return whether the pass is complete."""
        if head.oldest < self._oldest.number:
            return False
        if self._batches is None:
            self._batches = expired_objects(self._chain, head, self._oldest)
        if (batch := next(self._batches, None)) is not None:
            self._chain.bucket.delete(batch)
            return False
        self.changes["deleted_below"] = max(head.deleted_below, first_needed_record(self._oldest))
        return True
