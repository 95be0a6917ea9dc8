"""The writer: uploads a leader's log and snapshots, and applies retention.

It has no thread or clock. The caller runs `ArchiveWriter.step` repeatedly, outside the node's event loop, and each step
changes the store at most once. The same code runs in a node's archiver thread and in the simulator.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from math import inf
from typing import Any, NamedTuple

from msgspec import structs

from rayraft.archive.bucket import Bucket
from rayraft.archive.chain import Chain
from rayraft.archive.records import (
    MAX_GAPS,
    RecordHeader,
    RecordKind,
    command_identity,
    encode_record,
    last_command_of,
    record_name,
)
from rayraft.archive.retention import Cleanup
from rayraft.archive.snapshot_upload import ReadSnapshot, SnapshotPolicy, SnapshotUpload
from rayraft.archive.source import LogPosition, LogSource, UploadProgress, entry_time
from rayraft.archive.tuning import WriterTuning
from rayraft.errors import ArchiveError, BadConfiguration, DamagedArchive
from rayraft.machine.archive_state import branch_at
from rayraft.raft.types import Entry, EntryKind, total_entry_size

STANDBY_POLL_SECONDS = 0.2  # while a new leader is not serving yet


class PendingRecord(NamedTuple):
    """A record whose upload may have failed. Only these exact bytes may be retried under its number."""

    header: RecordHeader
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
    ) -> None:
        self.source, self.read_snapshot, self.initial_class = source, read_snapshot, initial_class
        self.clock, self.tuning = clock, tuning or WriterTuning()
        # A term can have several sessions, and each must recognize the others' claims. Keep one writer per process.
        self.nonce = rng.getrandbits(63)
        self._open_bucket = open_bucket
        self._session: WriterSession | None = None
        self._backoff, self._retry_at = 0.0, -inf

    def step(self) -> float:
        """Do the most urgent piece of work, and return the seconds until the next step. An earlier step is harmless.

        The writer remains usable after any exception.
        """
        if (wait := self._retry_at - self.clock()) > 0:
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
            self._backoff = min(self.tuning.max_backoff, max(self.tuning.min_backoff, 2 * self._backoff))
            self._retry_at = self.clock() + self._backoff
            return self._backoff
        except Exception:
            self._session = None
            self.source.pin_snapshot(None)
            raise
        self._backoff = 0.0
        return wait


class WriterSession:
    """One leader's run of records, which starts with its claim.

    1. Each record is created directly after ``head``, which is this session's own previous record.
    2. Segments contain only committed entries, without gaps, and never end between an entry and its repair.
    3. A record refers only to complete snapshots.
    4. Progress is reported only for records that are known to be in the archive.
    """

    def __init__(self, writer: ArchiveWriter, chain: Chain, position: LogPosition) -> None:
        self._writer, self._source, self._tuning, self._chain = writer, writer.source, writer.tuning, chain
        self._key = _session_key(position)
        self._nonce = writer.nonce
        self._claim: RecordHeader | None = None  # to be created in the next step
        self._head: RecordHeader | None = None  # None until the claim has succeeded
        self._pending: PendingRecord | None = None
        self._changes: dict[str, Any] = {}  # for the next record
        self._archived_bytes = position.archived_bytes
        self._last_record_at = -inf
        self._is_catching_up = False  # the last record left out entries that were ready
        self._snapshots = SnapshotPolicy(writer.source, writer.tuning, writer.clock)
        self._upload: SnapshotUpload | None = None
        self._cleanup: Cleanup | None = None
        self._next_cleanup_at = -inf
        self._last_cleanup_record: int | None = None  # the head when the last pass began
        self._next_base_check, self._next_base_check_at, self._has_checked_final_base = 0, -inf, False
        self._background_is_next = False  # segments must not starve snapshots and retention

    def is_for(self, position: LogPosition) -> bool:
        return _session_key(position) == self._key

    def step(self, position: LogPosition) -> float:
        head, now = self._head, self._writer.clock()
        if self._pending is not None:
            return self._send_pending()
        if head is None:
            return self._advance_claim(position)
        is_behind = position.last_index > head.last_index
        is_check_due = head.number >= self._next_base_check or (is_behind and now >= self._next_base_check_at)
        if is_check_due or (position.is_final and not self._has_checked_final_base):
            self._check_base(head, position)
        is_blocked = self._snapshots.is_blocking(head, position)
        interval = position.attachment.settings.interval
        is_large = position.log_bytes - self._archived_bytes >= self._tuning.segment_bytes
        is_urgent = position.is_awaited or position.is_final or is_large or self._is_catching_up
        segment_at = inf if is_blocked or not is_behind else now if is_urgent else self._last_record_at + interval
        note_at = self._last_record_at + (interval if self._changes else self._heartbeat_interval(head))
        if position.is_final and not is_behind and not is_blocked:
            return self._append_note(head, position, lease=0.0) if head.lease else self._report(head, interval)
        is_record_due = min(segment_at, note_at) <= now
        if self._background_is_next or not is_record_due:
            self._background_is_next = False
            if self._advance_snapshot(head, position, is_blocked) or self._advance_cleanup(head, position):
                return 0.0
        if not is_record_due:
            return min(segment_at - now, note_at - now, interval)
        self._background_is_next = True
        if segment_at < inf:
            return self._append_segment(head, position)
        return self._append_note(head, position, lease=self._tuning.idle_lease)

    def _heartbeat_interval(self, head: RecordHeader) -> float:
        return self._tuning.idle_heartbeat if head.lease == self._tuning.idle_lease else self._tuning.busy_heartbeat

    # --- claiming -----------------------------------------------------------------------------------------------------

    def _advance_claim(self, position: LogPosition) -> float:
        claim, self._claim = self._claim, None
        if claim is not None:
            if self._chain.claim(claim):
                self._head, self._last_record_at = claim, -inf
                self._snapshots.on_claim(claim, position)
                self._changes, self._upload, self._cleanup = {}, None, None
                self._report(claim, 0.0)
            return 0.0
        head = self._chain.head()
        if head is None:
            raise DamagedArchive(
                f"{self._chain.url} is empty as seen from this node. If it is a directory, mount it on every machine. "
                "If the archive was deleted, call rayraft.start with archive= again to create a new one"
            )
        if reason := self._conflict(head, position):
            self._source.fence(position.term, reason)
            return position.attachment.settings.interval
        if head.last_index > position.last_index:  # a halted leader cannot tell yet whether the archive has its history
            return position.attachment.settings.interval
        self._claim = head.successor(
            RecordKind.CLAIM, term=position.term, nonce=self._nonce, lease=self._tuning.busy_lease
        )
        return 0.0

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
        if last.index == position.last_index:
            time, log_bytes = position.time, position.log_bytes
        else:
            time = self._time_of_entry_after(last.index, position)
            log_bytes = self._archived_bytes + sum(len(each.data) for each in entries if each.kind is EntryKind.COMMAND)
        first_segment = self._changes.get("first_segment", head.first_segment)
        self._snapshots.on_segment(number, entries, is_first=not first_segment)
        changes = {
            "time": max(head.time, time),
            "lease": self._tuning.busy_lease,
            "last_index": last.index,
            "last_term": last.term,
            "last_command": last_command_of(entries) or head.last_command,
            "branch": branch_at(position.branch_points, last.index),
            "first_segment": first_segment or number,
            "last_segment": number,
        }
        return self._append(head, position, changes, log_bytes, entries)

    def _time_of_entry_after(self, index: int, position: LogPosition) -> float:
        """Return a time just before the first command after ``index``, or now if there is none."""
        while index < position.last_index and (entries := self._source.entries(index + 1, position.last_index, 0)):
            if (time := entry_time(entries[0], position.clock_offset)) is not None:
                return min(time, position.time) - 0.001
            index = entries[0].index
        return position.time

    def _append_note(self, head: RecordHeader, position: LogPosition, *, lease: float) -> float:
        is_current = head.base is not None and head.last_index >= position.last_index
        changes = {"lease": lease, "time": max(head.time, position.confirmed_time) if is_current else head.time}
        return self._append(head, position, changes, self._archived_bytes)

    def _append(
        self,
        head: RecordHeader,
        position: LogPosition,
        changes: dict[str, Any],
        log_bytes: int,
        entries: list[Entry] | None = None,
    ) -> float:
        header = head.successor(
            RecordKind.SEGMENT if entries else RecordKind.NOTE,
            clock_offset=position.clock_offset,
            machine_name=position.machine_name,
            machine_version=position.machine_version,
            last_token=max(head.last_token, position.last_token),
            retention=position.attachment.settings.retention,
            **(self._changes | changes),
        )
        self._changes, self._last_record_at = {}, self._writer.clock()
        self._is_catching_up = head.last_index < header.last_index < position.last_index
        self._pending = PendingRecord(header, encode_record(header, entries or ()), log_bytes)
        return self._send_pending()

    def _send_pending(self) -> float:
        assert self._pending is not None
        header, data, log_bytes = self._pending
        is_appended = self._chain.append(header.number, data)
        self._pending, self._head = None, header if is_appended else None
        if not is_appended:
            self._source.pin_snapshot(None)
            return 0.0
        self._archived_bytes = log_bytes
        return self._report(header, 0.0)

    def _report(self, head: RecordHeader, wait: float) -> float:
        self._source.record_progress(
            UploadProgress(self._key[0], head.last_index, self._archived_bytes, head.time, head.gaps, not head.lease)
        )
        return wait

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def _advance_snapshot(self, head: RecordHeader, position: LogPosition, is_blocked: bool) -> bool:
        """Start, continue or publish a snapshot upload. Return whether there was anything to do."""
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
            return False
        if not upload.is_complete:
            try:
                upload.upload_next_object(self._chain, self._writer.read_snapshot, self._writer.initial_class)
            except KeyError:
                self._upload = None
                self._source.pin_snapshot(None)
            return True
        if upload.skips_log and self._snapshots.is_base_lost:
            self._cleanup = None
            self._changes |= {"oldest": head.number + 1, "deleted_below": head.number + 1}
        self._upload, first_segment = None, self._snapshots.on_uploaded(upload)
        if upload.skips_log:
            self._continue_from_snapshot(upload, head, position)
        else:
            self._changes |= {"base": upload.snapshot, "first_segment": first_segment}
        self._source.pin_snapshot(None)
        return True

    def _check_base(self, head: RecordHeader, position: LogPosition) -> None:
        """Start over from a snapshot if the oldest objects that a restore needs are gone. Appends do not notice."""
        names = [] if head.base is None else [head.base.class_name]
        names += [record_name(head.first_segment)] if head.first_segment else []
        if any(self._chain.bucket.read(name, 1) is None for name in names):
            self._snapshots.on_base_lost(head)
        self._next_base_check_at = self._writer.clock() + self._tuning.base_check_seconds
        self._next_base_check = head.number + self._tuning.base_check_records
        self._has_checked_final_base = position.is_final

    def _continue_from_snapshot(self, upload: SnapshotUpload, head: RecordHeader, position: LogPosition) -> None:
        """Skip the entries that are no longer in the log, and record the interval that they covered."""
        time = max(head.time, self._time_of_entry_after(upload.meta.index, position))
        changes = {
            "base": upload.snapshot,
            "first_segment": 0,
            "last_index": upload.meta.index,
            "last_term": upload.meta.term,
            "last_command": (0, 0),
            "branch": branch_at(position.branch_points, upload.meta.index),
            "time": time,
            "lease": self._tuning.busy_lease,
            "gaps": head.gaps if head.base is None else (*head.gaps, (head.time, time))[-MAX_GAPS:],
        }
        self._append(head, position, changes, upload.log_bytes)

    # --- retention ----------------------------------------------------------------------------------------------------

    def _advance_cleanup(self, head: RecordHeader, position: LogPosition) -> bool:
        """Start or continue a pass of retention. Return whether there was anything to do."""
        cleanup, now = self._cleanup, self._writer.clock()
        if cleanup is None:
            if now < self._next_cleanup_at or not head.retention or self._is_too_idle_for_cleanup(head):
                return False
            self._last_cleanup_record = head.number
            self._next_cleanup_at = now + head.retention / self._tuning.cleanups_per_retention
        elif head.oldest < cleanup.changes["oldest"]:
            return False  # until the next record has announced it
        self._cleanup = None
        try:
            if cleanup is None:
                cleanup = self._cleanup = Cleanup(self._chain, head, position.time)
            elif not cleanup.step(head):
                self._cleanup = cleanup
        except ArchiveError as error:  # uploads go on: a policy may forbid deletes, or old objects may be damaged
            self._source.record_cleanup_error(str(error))
            return True
        if self._cleanup is None:
            self._source.record_cleanup_error("")
        self._changes |= {name: value for name, value in cleanup.changes.items() if value != getattr(head, name)}
        return True

    def _is_too_idle_for_cleanup(self, head: RecordHeader) -> bool:
        last = self._last_cleanup_record
        return last is not None and head.last_segment <= last and head.number - last < self._tuning.idle_cleanup_records


def _session_key(position: LogPosition) -> tuple[str, int, int]:
    return position.attachment.settings.url, position.attachment.epoch, position.term
