"""Verify that the store still holds a writer's chain. A successful create proves nothing about the earlier objects.

A *check* covers the records since the last one, and an *audit* everything that a restore of the latest state needs.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import NamedTuple

from rayraft.archive.chain import Chain, bisect_records
from rayraft.archive.records import SNAPSHOT_DIRECTORY, ArchivedSnapshot, RecordHeader, record_name
from rayraft.archive.upload.background import BackgroundLane
from rayraft.archive.upload.retention import first_needed_record
from rayraft.archive.upload.source import LogPosition
from rayraft.archive.upload.tuning import WriterTuning
from rayraft.archive.urls import is_url
from rayraft.errors import DamagedArchive

RECORDS_PER_LISTING = 1_000
# An audit that needs more requests than this makes the next one due proportionally later.
USUAL_AUDIT_REQUESTS = 3
_ANY_RECORD = 0  # a record number that every chain has reached
_LONG_AGO = -inf  # a time that every clock has passed


class Damage(NamedTuple):
    name: str  # of a missing object
    since: float  # the last Unix time that does not depend on it, or 0


class AuditResult(NamedTuple):
    is_superseded: bool = False  # the newest record is not this writer's
    damage: Damage | None = None


def audit(chain: Chain, head: RecordHeader) -> AuditResult:
    """Look for the objects that ``head`` needs. Its writer may append meanwhile. Raises ArchiveUnavailable."""
    first = first_needed_record(head)
    listed = chain.numbers_from(first)
    if not listed or listed[0] < head.number:
        return AuditResult(is_superseded=True)
    if listed[0] > head.number and not _has_record(chain, listed[0], lambda newest: newest.claim == head.claim):
        return AuditResult(is_superseded=True)
    hole = min(set(range(first, head.number + 1)).difference(listed), default=None)
    if head.base is not None and (name := _missing_object(chain, head.base)):
        return AuditResult(damage=Damage(name, _last_time(chain, head, lambda header: header.base != head.base)))
    if hole is not None:
        return AuditResult(damage=Damage(record_name(hole), _last_time(chain, head, lambda each: each.number < hole)))
    return AuditResult()


def _has_record(chain: Chain, number: int, matches: Callable[[RecordHeader], bool]) -> bool:
    with suppress(DamagedArchive):
        return matches(chain.header(number))
    return False


def _missing_object(chain: Chain, snapshot: ArchivedSnapshot) -> str:
    try:
        needed = [snapshot.class_name, *(part.name for part in chain.parts(snapshot))]
    except DamagedArchive:
        return snapshot.part_list_name
    directory = SNAPSHOT_DIRECTORY if snapshot.has_part_list else snapshot.class_name.rpartition("/")[0]
    existing = {stored.name for stored in chain.bucket.list(directory)}
    return next((name for name in needed if name not in existing), "")


def _last_time(chain: Chain, head: RecordHeader, is_intact: Callable[[RecordHeader], bool]) -> float:
    intact, _ = bisect_records(chain, range(head.oldest, head.number), is_intact)
    return 0.0 if intact is None else intact.time


class Auditor:
    """Decides how much of the chain after one claim may be acknowledged as archived.

    1. ``verified_index`` advances only if an audit has passed recently, and no damage is known.
    2. The records up to it were checked after their upload, or were uploaded within ``check_seconds`` of a check.
    3. Damage is repaired only directly after a claim, because only a claim finds the real end of the store's chain.
    """

    def __init__(
        self, chain: Chain, claim: RecordHeader, tuning: WriterTuning, clock: Callable[[], float], lane: BackgroundLane
    ) -> None:
        self._chain, self._tuning, self._clock, self.lane = chain, tuning, clock, lane
        self._check_seconds = tuning.check_seconds if is_url(chain.url) else 0.0  # a directory's requests are free
        self._checked, self._checked_at = claim, _LONG_AGO
        self._due_number = _ANY_RECORD  # the next audit is due once the chain has this record
        self._due_at = _LONG_AGO  # or at this time, if the writer is busy
        self._valid_until = _LONG_AGO  # how long the last audit counts as recent
        self._is_first_audit, self._has_audited_final_state = True, False
        self.verified_index = 0
        self.damage: Damage | None = None
        self.needs_new_claim = False

    def start_if_due(self, head: RecordHeader, position: LogPosition) -> bool:
        """Start an audit in the background, and return whether one was due."""
        if position.is_final and not self._has_audited_final_state:
            self._require_new_audit()
        if not self._is_due(head, position) or self.damage is not None or not self.lane.is_ready:
            return False
        run_audit = partial(audit, self._chain, head)
        on_audited = partial(self._on_audited, head, position.is_final)
        self.lane.start(run_audit, on_audited)
        return True

    def _require_new_audit(self) -> None:
        """Stop relying on the last audit, and make the next one due at once."""
        self._valid_until = _LONG_AGO
        self._due_number = _ANY_RECORD

    def _is_due(self, head: RecordHeader, position: LogPosition) -> bool:
        if head.number >= self._due_number:
            return True
        # Time alone makes no audit due, so an idle group sends the store no requests for one.
        is_busy = position.is_awaited or position.is_final or position.last_index > head.last_index
        return is_busy and self._clock() >= self._due_at

    def _on_audited(self, head: RecordHeader, is_final: bool, result: AuditResult) -> None:
        self.lane.reset_backoff()
        is_first, self._is_first_audit = self._is_first_audit, False
        if result.is_superseded or result.damage is not None:
            self.verified_index = 0
            self._require_new_audit()
            self.damage, self.needs_new_claim = result.damage, result.is_superseded or not is_first
            return
        requests = 2 + (head.number - first_needed_record(head)) // RECORDS_PER_LISTING
        scale = max(1.0, requests / USUAL_AUDIT_REQUESTS)
        pause = scale * self._tuning.base_check_seconds
        self._due_number = head.number + round(scale * self._tuning.base_check_records)
        self._due_at, self._valid_until = self._clock() + pause, self._clock() + 2 * pause
        self._checked = max(self._checked, head, key=lambda header: header.number)
        self._has_audited_final_state = is_final

    def on_repaired(self) -> None:
        self.damage = None

    @property
    def is_intact(self) -> bool:
        """Whether the last audit has passed, however long ago."""
        return self._valid_until > _LONG_AGO

    @property
    def has_passed(self) -> bool:
        """Whether the last audit has passed, and is recent."""
        return self._clock() < self._valid_until

    def is_checked(self, head: RecordHeader) -> bool:
        return self._checked.number == head.number

    def verify(self, head: RecordHeader, *, may_check: bool, is_just_created: bool = False) -> None:
        """Advance ``verified_index`` to ``head`` if possible. Raises ArchiveUnavailable."""
        if not self.has_passed:
            return
        now = self._clock()
        is_recent = head.lease and now < self._checked_at + self._check_seconds  # a release is always checked
        if not self.is_checked(head) and not is_recent:
            if not may_check:
                return
            if not self._holds_records_up_to(head, is_just_created):
                self.verified_index = 0
                self._valid_until = _LONG_AGO
                self.needs_new_claim = True
                return
            self._checked, self._checked_at = head, now
        self.verified_index = head.last_index

    def _holds_records_up_to(self, head: RecordHeader, is_just_created: bool) -> bool:
        known = self._checked if self._checked.number >= head.oldest else head  # otherwise it may have expired
        if not (is_just_created and head.number == known.number + 1):
            first = max(self._checked.number, min(head.oldest, first_needed_record(head)))
            if self._chain.numbers_from(first) != list(range(head.number, first - 1, -1)):
                return False
        return _has_record(self._chain, known.number, known.__eq__)
