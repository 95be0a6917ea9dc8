"""The writer: uploads a leader's log and snapshots, and applies retention.

It has no thread or clock. The caller runs `ArchiveWriter.step` repeatedly, outside the node's event loop. A step
creates at most one record, and hands slower work to ``run_in_background``. The same code runs in a node's archiver
thread and in the simulator.
"""

import random
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Any, NamedTuple

from msgspec import structs

from rayraft.archive.bucket import Bucket
from rayraft.archive.bundles import Bundler
from rayraft.archive.chain import Chain
from rayraft.archive.records import (
    MAX_GAPS,
    ClockReading,
    RecordHeader,
    RecordKind,
    command_identity,
    encode_record,
    last_command_of,
)
from rayraft.archive.timeline import Timeline, log_time_of, reading_of
from rayraft.archive.upload.audit import Auditor
from rayraft.archive.upload.background import BackgroundLane, RunInBackground, run_inline
from rayraft.archive.upload.retention import Retention, confirmed_downtime
from rayraft.archive.upload.snapshot_policy import SnapshotPolicy
from rayraft.archive.upload.snapshot_upload import ReadSnapshot, SnapshotUpload
from rayraft.archive.upload.source import LogPosition, LogSource, UploadProgress
from rayraft.archive.upload.tuning import WriterTuning
from rayraft.errors import ArchiveError, BadConfiguration, DamagedArchive
from rayraft.machine.archive_state import branch_at
from rayraft.raft.types import INITIAL_SNAPSHOT, Entry, EntryKind, total_entry_size
from rayraft.util.backoff import Backoff

STANDBY_POLL_SECONDS = 0.2  # while a new leader is not serving yet


class PendingRecord(NamedTuple):
    """A record whose upload may have failed. Only these exact bytes may be retried under its number."""

    header: RecordHeader
    entries: Sequence[Entry]
    data: bytes
    log_bytes: int  # `ArchiveState.log_bytes` up to its last entry, or less


class ArchiveWriter:
    """Runs a `WriterSession` for each term in which its node leads, and backs off while the store fails."""

    def __init__(
        self,
        source: LogSource,
        read_snapshot: ReadSnapshot,
        initial_class: bytes,
        open_bucket: Callable[[str], Bucket],
        clock: Callable[[], float],
        rng: random.Random,
        tuning: WriterTuning | None = None,
        run_in_background: RunInBackground = run_inline,
    ) -> None:
        self.source, self.read_snapshot, self.initial_class = source, read_snapshot, initial_class
        self.clock, self.tuning, self.run_in_background = clock, tuning or WriterTuning(), run_in_background
        # A term can have several sessions, and each must recognize the others' claims. Keep one writer per process.
        self.nonce = rng.getrandbits(63)
        self._open_bucket = open_bucket
        self._session: WriterSession | None = None
        self._backoff = Backoff(self.tuning.min_backoff, self.tuning.max_backoff)

    def step(self) -> float:
        """Do the most urgent piece of work, and return the seconds until the next step. An earlier step is harmless.

        The writer remains usable after any exception.
        """
        if (wait := self._backoff.retry_at - self.clock()) > 0:
            return wait
        position = self.source.position()
        if self._session is not None and (position is None or not self._session.is_for(position)):
            self._session = None
            self.source.pin_snapshot(None)
        if position is None:
            return STANDBY_POLL_SECONDS
        try:
            if self._session is None:
                chain = Chain(self._open_bucket(position.attachment.settings.url))
                self._session = WriterSession(self, chain, position)
            wait = self._session.step(position)
        except (ArchiveError, BadConfiguration) as error:
            self.source.pin_snapshot(None)  # an outage must not keep more log than the limit allows
            self.source.record_error(str(error))
            return self._backoff.postpone(self.clock())
        except Exception:
            self._session = None
            self.source.pin_snapshot(None)
            raise
        self._backoff.reset()
        return wait


class WriterSession:
    """One leader's run of records, which starts with its claim.

    1. Each record is created directly after ``head``, which is this session's own previous record.
    2. Segments contain only committed entries, without gaps, and never end between an entry and its repair.
    3. A record refers only to complete snapshots.
    4. Progress is reported only for records that are known to be in the archive.
    5. Only retention advances ``oldest``. Lost objects leave a gap.
    """

    def __init__(self, writer: ArchiveWriter, chain: Chain, position: LogPosition) -> None:
        self._writer, self._source, self._tuning, self._chain = writer, writer.source, writer.tuning, chain
        self._key = _session_key(position)
        self._nonce = writer.nonce
        self._claim: RecordHeader | None = None  # to be created in the next step
        self._head: RecordHeader | None = None  # None until the claim has succeeded
        self._last_own_record: RecordHeader | None = None
        self._pending: PendingRecord | None = None
        self._archived_bytes = position.archived_bytes
        self._is_catching_up = False  # the last record left out entries that were ready
        self._snapshots = SnapshotPolicy(writer.source, writer.tuning, writer.clock)

    def _begin(self, claim: RecordHeader, position: LogPosition) -> None:
        """Reset everything that belongs to one claim. The results of earlier background tasks are dropped."""
        chain, tuning, clock = self._chain, self._tuning, self._writer.clock
        lane = partial(BackgroundLane, self._writer.run_in_background, clock)
        self._elapsed_offset = claim.elapsed + confirmed_downtime(chain, claim, position.time) - clock()
        self._head, self._last_own_record, self._last_record_at = claim, claim, -inf
        self._changes: dict[str, Any] = {}  # for the next record
        self._upload: SnapshotUpload | None = None
        self._upload_lane = lane(tuning.min_backoff, tuning.max_backoff)
        self._bundler, self._bundle_lane = Bundler(chain, tuning), lane(tuning.min_backoff, tuning.max_backoff)
        self._bundler.on_record(claim, ())
        self._auditor = Auditor(chain, claim, tuning, clock, lane(tuning.min_backoff, tuning.max_backoff))
        cleanup_lane = lane(tuning.max_backoff, tuning.max_cleanup_backoff)
        self._retention = Retention(chain, tuning, clock, cleanup_lane, self._source.record_cleanup_error)
        self._reported: UploadProgress | None = None
        self._background_is_next = False  # segments must not starve snapshots and retention
        self._snapshots.on_claim(claim, position)

    def is_for(self, position: LogPosition) -> bool:
        return _session_key(position) == self._key

    def step(self, position: LogPosition) -> float:
        head, now = self._head, self._writer.clock()
        if self._pending is not None:
            return self._send_pending(position)
        if head is None:
            return self._advance_claim(position)
        is_behind = position.last_index > head.last_index
        self._collect_background(head, position)
        self._verify(head, position, may_check=not is_behind)
        if self._head is None or self._auditor.start_if_due(head, position) or self._start_bundle():
            return 0.0
        is_blocked = self._snapshots.is_blocking(head, position)
        interval = position.attachment.settings.interval
        is_large = position.log_bytes - self._archived_bytes >= self._tuning.segment_bytes
        is_urgent = position.is_awaited or position.is_final or is_large or self._is_catching_up
        is_snapshot_awaited = self._snapshots.is_awaited(head, position)
        is_urgent = is_urgent or (is_snapshot_awaited and head.last_index < position.snapshot.index)
        segment_at = inf if is_blocked or not is_behind else now if is_urgent else self._last_record_at + interval
        note_at = self._last_record_at + (interval if self._changes else self._heartbeat_interval(head))
        if is_snapshot_awaited and "base" in self._changes:
            note_at = now
        if position.is_final and not is_behind and not is_blocked and (self._auditor.has_passed or not head.lease):
            return self._append_note(head, position, lease=0.0) if head.lease else self._report(head, interval)
        is_record_due = min(segment_at, note_at) <= now
        if self._background_is_next or not is_record_due:
            self._background_is_next = False
            if self._advance_snapshot(head, position, is_blocked):
                return 0.0
            if self._auditor.is_intact and self._retention.start_if_due(head):
                return 0.0
        if not is_record_due:
            return min(segment_at - now, note_at - now, interval)
        self._background_is_next = True
        if segment_at < inf:
            return self._append_segment(head, position)
        return self._append_note(head, position, lease=self._tuning.idle_lease)

    def _collect_background(self, head: RecordHeader, position: LogPosition) -> None:
        """Take the results of background tasks. A failure is raised only if replies or segments depend on the task."""
        self._changes |= self._retention.collect(head)
        if (error := self._upload_lane.collect()) is not None:
            self._source.pin_snapshot(None)  # an outage must not keep more log than the limit allows
            if self._snapshots.is_blocking(head, position):
                raise error
        error = self._auditor.lane.collect()
        if error is not None and not self._auditor.has_passed and (position.is_awaited or position.is_final):
            raise error
        if self._auditor.damage is not None and not self._auditor.needs_new_claim and not self._snapshots.is_base_lost:
            self._snapshots.on_base_lost(head)
            self._upload = None  # it may share parts with the lost snapshot
            self._changes.pop("base", None)
            self._changes.pop("first_segment", None)

    def _start_bundle(self) -> bool:
        self._bundle_lane.collect()  # a bundle is optional, so a failed one is dropped
        if not self._bundle_lane.is_ready or (upload := self._bundler.next_upload()) is None:
            return False
        self._bundle_lane.start(upload, lambda _: self._bundle_lane.reset_backoff())
        return True

    def _verify(self, head: RecordHeader, position: LogPosition, *, may_check: bool, is_new: bool = False) -> None:
        """Report what is verified. If the store does not hold this session's chain, give up the claim."""
        is_needed = position.is_awaited or not head.lease
        self._auditor.verify(head, may_check=may_check and is_needed, is_just_created=is_new)
        if self._progress(head) != self._reported:
            self._report(head, 0.0)
        if self._auditor.needs_new_claim:
            self._give_up_claim()

    def _give_up_claim(self) -> None:
        self._head = None
        self._source.pin_snapshot(None)

    def _heartbeat_interval(self, head: RecordHeader) -> float:
        return self._tuning.idle_heartbeat if head.lease == self._tuning.idle_lease else self._tuning.busy_heartbeat

    # --- claiming -----------------------------------------------------------------------------------------------------

    def _advance_claim(self, position: LogPosition) -> float:
        claim, self._claim = self._claim, None
        if claim is not None:
            if self._chain.claim(claim):
                self._begin(claim, position)
                self._report(claim, 0.0)
            return 0.0
        head = self._last_record(position)
        if reason := self._conflict(head, position):
            self._source.fence(position.term, reason)
            return position.attachment.settings.interval
        if head.last_index > position.last_index:  # a halted leader cannot tell yet whether the archive has its history
            return position.attachment.settings.interval
        self._claim = head.successor(
            RecordKind.CLAIM, term=position.term, nonce=self._nonce, lease=self._tuning.busy_lease
        )
        return 0.0

    def _last_record(self, position: LogPosition) -> RecordHeader:
        """Return the record to claim after. Raises DamagedArchive."""
        head, own, url = self._chain.head(), self._last_own_record, self._chain.url
        if own is not None and (head is None or (head.cluster_id in own.ancestors and head.number < own.number)):
            return own  # the store has lost this whole epoch; the audit after the claim starts the repair
        if head is None:
            raise DamagedArchive(
                f"{url} is empty as seen from this node. If it is a directory, mount it on every machine. "
                "If the archive was deleted, call rayraft.start with archive= again to create a new one"
            )
        if head.epoch < position.attachment.epoch:
            raise DamagedArchive(
                f"{url} is at epoch {head.epoch}, before this group's epoch {position.attachment.epoch}, so it was "
                "rolled back or replaced. Recover it, or call rayraft.start with a new, empty archive="
            )
        return head

    def _conflict(self, head: RecordHeader, position: LogPosition) -> str:
        """Return why this leader's log does not continue the archive, or "" if it does.

        A leader that was merely deposed also sees a conflict, but it cannot commit the fence.
        """
        attachment, url = position.attachment, self._chain.url
        if (head.epoch, head.cluster_id) != (attachment.epoch, attachment.cluster_id):
            what = f"another cluster has taken over the archive {url} (epoch {head.epoch}, not {attachment.epoch})"
        elif (head.term >= position.term and head.nonce != self._nonce) or not self._is_in_log(head, position):
            what = f"another copy of this group's disks has extended the archive {url}"
        else:
            return ""
        return (
            f"{what}, so this group is stale and rejects all calls. Use the other cluster, or shut this group down and "
            "start it again to continue from the archive"
        )

    def _is_in_log(self, head: RecordHeader, position: LogPosition) -> bool:
        if head.last_index > position.commit:
            return False
        branch = branch_at(position.branch_points, head.last_index)
        if head.last_index <= position.last_index and branch not in (None, head.branch):
            return False
        index, _ = head.last_command
        entries = self._source.entries(index, index, 0) if index else []
        return not entries or command_identity(entries[0]) == head.last_command

    # --- records ------------------------------------------------------------------------------------------------------

    def _read_segment(self, head: RecordHeader, position: LogPosition) -> list[Entry]:
        entries: list[Entry] = []
        last, size = head.last_index, 0
        while last < position.last_index and (
            size < self._tuning.segment_bytes or self._source.last_repair(last) > last
        ):
            if not (more := self._source.entries(last + 1, position.last_index, self._tuning.read_bytes)):
                return []  # compacted in the meantime
            entries += more
            last, size = more[-1].index, size + total_entry_size(more)
        return entries

    def _append_segment(self, head: RecordHeader, position: LogPosition) -> float:
        entries = self._read_segment(head, position)
        base = self._changes.get("base", head.base)
        assert base is not None
        if not entries or not self._snapshots.can_append(entries, base):
            return 0.0
        last, number = entries[-1], head.number + 1
        timeline = Timeline(head)
        for entry in entries:
            if (reading := reading_of(entry)) is not None:
                timeline.advance(reading, entry.index - 1)
        self._advance_past(timeline, last.index, position)
        if last.index == position.last_index:
            log_bytes = position.log_bytes
        else:
            log_bytes = self._archived_bytes + sum(len(each.data) for each in entries if each.kind is EntryKind.COMMAND)
        first_segment = self._changes.get("first_segment", head.first_segment)
        self._snapshots.on_segment(number, entries, is_first=not first_segment)
        changes = timeline.changes() | {
            "lease": self._tuning.busy_lease,
            "last_index": last.index,
            "last_term": last.term,
            "last_command": last_command_of(entries) or head.last_command,
            "branch": branch_at(position.branch_points, last.index),
            "first_segment": first_segment or number,
            "last_segment": number,
        }
        return self._append(head, position, changes, log_bytes, entries)

    def _advance_past(self, timeline: Timeline, last_index: int, position: LogPosition) -> None:
        """Advance to just before the first command after ``last_index``, or to the present if there is none."""
        index = last_index
        while index < position.last_index:
            if not (entries := self._source.entries(index + 1, position.last_index, 0)):
                return  # compacted in the meantime
            if entries[0].kind is EntryKind.COMMAND:
                if (reading := reading_of(entries[0])) is not None:
                    timeline.advance(
                        ClockReading(reading.term, reading.log_time - 0.001, reading.time - 0.001), last_index
                    )
                else:
                    latest = min(position.time, log_time_of(entries[0]) + position.clock_offset)
                    timeline.time = max(timeline.time, latest - 0.001)
                return
            index = entries[0].index
        _advance_to(timeline, position.time, last_index, position)

    def _append_note(self, head: RecordHeader, position: LogPosition, *, lease: float) -> float:
        timeline = Timeline(head)
        if head.base is not None and head.last_index >= position.last_index:
            _advance_to(timeline, position.confirmed_time, head.last_index, position)
        return self._append(head, position, timeline.changes() | {"lease": lease}, self._archived_bytes)

    def _append(
        self,
        head: RecordHeader,
        position: LogPosition,
        changes: dict[str, Any],
        log_bytes: int,
        entries: Sequence[Entry] = (),
    ) -> float:
        settings = position.attachment.settings
        header = head.successor(
            RecordKind.SEGMENT if entries else RecordKind.NOTE,
            clock_offset=position.clock_offset,
            machine_name=position.machine_name,
            machine_version=position.machine_version,
            last_token=max(head.last_token, position.last_token),
            shard_count=position.shard_count,
            max_backlog_bytes=settings.max_backlog_bytes,
            interval=settings.interval,
            retention=settings.retention,
            elapsed=self._elapsed_offset + self._writer.clock(),
            **(self._changes | changes),
        )
        self._changes, self._last_record_at = {}, self._writer.clock()
        self._is_catching_up = head.last_index < header.last_index < position.last_index
        self._pending = PendingRecord(header, entries, encode_record(header, entries), log_bytes)
        return self._send_pending(position)

    def _send_pending(self, position: LogPosition) -> float:
        assert self._pending is not None
        header, entries, data, log_bytes = self._pending
        is_appended = self._chain.append(header.number, data)
        self._pending = None
        if not is_appended:
            self._give_up_claim()
            return 0.0
        self._head = self._last_own_record = header
        self._archived_bytes, self._reported = log_bytes, None
        self._bundler.on_record(header, entries)
        self._verify(header, position, may_check=True, is_new=True)
        return 0.0

    def _progress(self, head: RecordHeader) -> UploadProgress:
        auditor, url = self._auditor, self._key[0]
        error = self._upload_lane.error or auditor.lane.error
        if auditor.damage is not None:
            error = f"{url}/{auditor.damage.name} is missing, so the archive is being repaired with a new snapshot"
        is_released = not head.lease and auditor.is_checked(head)
        return UploadProgress(
            url,
            head.last_index,
            self._archived_bytes,
            head.time,
            head.gaps,
            is_released,
            auditor.verified_index,
            error,
            0 if head.base is None else head.base.index,
            0 if head.base is None else head.base.term,
        )

    def _report(self, head: RecordHeader, wait: float) -> float:
        self._reported = self._progress(head)
        self._source.record_progress(self._reported)
        return wait

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def _advance_snapshot(self, head: RecordHeader, position: LogPosition, is_blocked: bool) -> bool:
        """Start, continue or publish a snapshot upload. Return whether there was anything to do."""
        if not self._upload_lane.is_ready:
            return False
        upload = self._upload
        if upload is not None and is_blocked and not self._snapshots.can_continue_from(upload, position):
            upload = None
        if upload is None and (is_blocked or "base" not in self._changes):
            upload = self._snapshots.next_upload(
                structs.replace(head, base=self._changes.get("base", head.base)), position
            )
        if upload is not self._upload or upload is not None:
            self._source.pin_snapshot(None if upload is None else upload.meta)
        self._upload = upload
        if upload is None:
            self._upload_lane.reset_backoff()
            return False
        if not upload.is_complete:
            self._upload_lane.start(partial(self._upload_next_object, upload), self._on_object_uploaded)
            return True
        self._upload, first_segment = None, self._snapshots.on_uploaded(upload)
        if upload.skips_log:
            self._continue_from_snapshot(upload, head, position)
        else:
            self._changes |= {"base": upload.snapshot, "first_segment": first_segment}
        self._source.pin_snapshot(None)
        return True

    def _upload_next_object(self, upload: SnapshotUpload) -> bool:
        """Run in the background. Return False if the node has deleted the snapshot."""
        try:
            upload.upload_next_object(self._chain, self._writer.read_snapshot, self._writer.initial_class)
        except KeyError:
            return False
        return True

    def _on_object_uploaded(self, has_snapshot: bool) -> None:
        self._upload_lane.reset_backoff()
        if not has_snapshot:
            self._upload = None
            self._source.pin_snapshot(None)

    def _continue_from_snapshot(self, upload: SnapshotUpload, head: RecordHeader, position: LogPosition) -> None:
        """Skip the entries that the log or the store no longer has, and record the interval that they covered."""
        timeline, damage = Timeline(head), self._auditor.damage
        # The constructor's result skips no command. It is the state from the first record on.
        is_initial = upload.meta.index == INITIAL_SNAPSHOT.index and damage is None
        if not is_initial:
            self._advance_past(timeline, upload.meta.index, position)
            if timeline.time == head.time and upload.meta.index > head.last_index:
                timeline.time += 0.001  # so that a restore to that time finds the earlier state
        gap = head.time if damage is None else damage.since, timeline.time
        changes = timeline.changes() | {
            "base": upload.snapshot,
            "first_segment": 0,
            "last_index": upload.meta.index,
            "last_term": upload.meta.term,
            "last_command": (0, 0),
            "branch": branch_at(position.branch_points, upload.meta.index),
            "lease": self._tuning.busy_lease,
            "gaps": head.gaps if head.base is None or is_initial else (*head.gaps, gap)[-MAX_GAPS:],
        }
        self._auditor.on_repaired()
        self._append(head, position, changes, upload.log_bytes)


def _advance_to(timeline: Timeline, time: float, last_index: int, position: LogPosition) -> None:
    """Advance to a time by this leader's clock."""
    if not position.is_halted and time > -inf:
        timeline.advance(ClockReading(position.term, time - position.clock_offset, time), last_index)


def _session_key(position: LogPosition) -> tuple[str, int, int]:
    return position.attachment.settings.url, position.attachment.epoch, position.term
