"""Restore: choose a point in an archive, and write it to a new node's disk as a snapshot and a log."""

import math
import time as clocks
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import partial

import msgspec

from rayraft.archive.bundles import read_segments
from rayraft.archive.chain import Chain, bisect_records
from rayraft.archive.records import ArchivedSnapshot, RecordHeader, damaged_error, record_name
from rayraft.archive.timeline import (
    TOLERANCE_SECONDS,
    ClockPeriod,
    UndatedEntry,
    clock_periods,
    first_dated_record,
    last_index_at,
    last_index_proposed_by,
)
from rayraft.errors import DamagedArchive, WrongArchive
from rayraft.machine.api.services import TOKENS_PER_SECOND
from rayraft.machine.archive_state import Attach, Attachment, encode_control
from rayraft.machine.paused_runs import encode_pause_request
from rayraft.machine.wire.requests import CommandBatch, encode_trimmed_batch
from rayraft.raft.repairs import Repairs
from rayraft.raft.types import NO_NODE, Configuration, Entry, EntryKind, HardState, SnapshotMeta
from rayraft.storage.guards.identity import cluster_creation_time, successor_time
from rayraft.storage.protocol import LogStore, SnapshotStore

MAX_WAIT_SECONDS, POLL_SECONDS = 120.0, 0.25  # for a live writer to reach the requested time


class RestorePoint(msgspec.Struct, frozen=True):
    """A prefix of an archived log: a snapshot and the entries after it, up to ``last_index``."""

    base: ArchivedSnapshot
    first_segment: int
    last_segment: int
    last_index: int
    last_term: int
    time: float
    machine_name: str
    machine_version: int
    record: int = 0  # the point expires with this record


def format_time(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def point_of(url: str, header: RecordHeader) -> RestorePoint:
    """Return the point at the end of a record. Raises DamagedArchive."""
    if header.base is None:
        raise DamagedArchive(
            f"{url} cannot be restored: {header.group!r} stopped before its first snapshot was uploaded. Start the "
            "group from its disks. If they are lost, delete the archive to start with an empty object"
        )
    return RestorePoint(
        header.base,
        header.first_segment,
        header.last_segment,
        header.last_index,
        header.last_term,
        header.time,
        header.machine_name,
        header.machine_version,
        header.number,
    )


def point_at(chain: Chain, head: RecordHeader, time: float) -> RestorePoint:
    """Return the point with the commands up to the moment at which the leader's clock showed ``time``.

    Raises WrongArchive if the archive does not cover that moment, or if there are two such moments.
    """
    periods = clock_periods(head)
    found = ((each, _point_in(chain, head, each, time)) for each in periods if each.start <= time <= each.end)
    points = {point.last_index: (period, point) for period, point in found if point is not None}
    if len(points) == 1:
        return _with_commands_in_flight(chain, *points.popitem()[1])
    with unless_expired(chain, head.oldest):
        earliest = earliest_time(chain, head)
    steps = periods[0].later_steps
    jump = next((step for step in steps if min(step.before, step.after) <= time <= max(step.before, step.after)), None)
    if jump is None and time > head.time:
        problem = (
            f"it ends at {format_time(head.time)}, and its group may have acknowledged commands since. Choose that "
            "time or an earlier one, or omit the time to restore the latest archived state"
        )
    elif time < earliest or not steps:
        problem = f"its history starts at {format_time(math.ceil(earliest))}. Choose a later time"
    else:
        jump = jump or min(steps, key=lambda step: min(abs(step.before - time), abs(step.after - time)))
        problem = (
            f"the leader's clock jumped from {format_time(jump.before)} to {format_time(jump.after)}, so that time is "
            "ambiguous. Choose a time at which the clock was right"
        )
    raise _not_covered_error(chain, time, problem)


def _not_covered_error(chain: Chain, time: float, problem: str) -> WrongArchive:
    return WrongArchive(f"{chain.url} cannot be restored to {format_time(time)}: {problem}")


def _point_in(chain: Chain, head: RecordHeader, period: ClockPeriod, time: float) -> RestorePoint | None:
    if head.number in period.records and head.time <= time:
        return None if head.base is None else point_of(chain.url, head)
    before, _ = bisect_records(chain, period.records, lambda header: header.time <= time)
    if before is None and period.records.start > first_dated_record(head):
        with unless_expired(chain, period.records.start - 1):
            before = chain.header(period.records.start - 1)
    if before is None or before.base is None:
        return None
    point = msgspec.structs.replace(point_of(chain.url, before), time=time)
    if before.time == time and before.number in period.records:
        return point
    with unless_expired(chain, before.number):
        header, entries = chain.record(before.number + 1)
    interval = f"{format_time(before.time)} to {format_time(math.ceil(header.time))}"
    if header.last_index - len(entries) != before.last_index:  # a snapshot, or a record from before a rollback
        problem = f"the archive was unreachable or damaged, and the log from {interval} was not kept"
        raise _not_covered_error(chain, time, f"{problem}. Choose a time outside that interval")
    is_one_writer = header.claim == before.claim != before.number
    if header.clock is None and is_one_writer and header.clock_offset - before.clock_offset > TOLERANCE_SECONDS:
        problem = f"the leader's clock jumped from {interval}"  # older records list no clock steps
        raise _not_covered_error(chain, time, f"{problem}. Choose a time outside that interval")
    try:
        last_index = last_index_at(time, period, before, header, entries)
    except UndatedEntry as error:
        problem = f"commands before {format_time(math.ceil(error.args[1]))} were logged while the archive was off"
        raise _not_covered_error(chain, time, f"{problem}, so their times are unknown. Choose a later time") from None
    return None if last_index is None else _extended(point, header, entries, last_index)


def _with_commands_in_flight(chain: Chain, period: ClockPeriod, point: RestorePoint) -> RestorePoint:
    """Add the commands that were proposed by the point's time, but committed only after a later record was written."""
    numbers = range(point.record + 1, period.records.stop)
    with suppress(DamagedArchive):  # none of them was acknowledged by that time, so the point is valid without them
        while following := bisect_records(chain, numbers, partial(_ends_by, point.last_index))[1]:
            header, entries = chain.record(following.number)
            if header.last_index - len(entries) != point.last_index:  # a gap, or the point ends within this record
                break
            point = _extended(point, header, entries, last_index_proposed_by(point.time, period, entries))
            if point.last_index < header.last_index:
                break
    return point


def _ends_by(index: int, header: RecordHeader) -> bool:
    return header.last_index <= index


def _extended(point: RestorePoint, header: RecordHeader, entries: list[Entry], last_index: int) -> RestorePoint:
    """Extend a point by the entries up to ``last_index`` of the segment that follows it."""
    while (safe := Repairs(entries).safe_commit_index(last_index, last_index)) < last_index:
        last_index = safe  # a poison command needs its repair
    if last_index <= point.last_index:
        return point
    return msgspec.structs.replace(
        point,
        first_segment=point.first_segment or header.number,
        last_segment=header.number,
        last_index=last_index,
        last_term=entries[last_index - point.last_index - 1].term,
        machine_version=header.machine_version,
    )


def chosen_point(chain: Chain, time: float | None) -> tuple[RecordHeader, RestorePoint]:
    """Return the newest usable header, and the point at ``time`` or else the latest. Raises an ArchiveError.

    If a live writer has not reached ``time`` yet, this waits for its next record.
    """
    head = None if time is None else chain.newest_intact_header()
    if head is None or time is None or head.time < time or head.clock_steps:  # then the records after it matter
        head = _head_after(chain, -math.inf if time is None else time)
    return head, point_of(chain.url, head) if time is None else point_at(chain, head, time)


def _head_after(chain: Chain, time: float) -> RecordHeader:
    deadline = clocks.monotonic() + MAX_WAIT_SECONDS
    while (newest := chain.newest_object()) is not None:
        head = chain.header(newest[0])
        is_live = head.lease and clocks.time() - newest[1].modified <= head.lease
        is_covered = any(period.start <= time <= period.end for period in clock_periods(head))
        if head.time >= time or is_covered or not is_live or clocks.monotonic() >= deadline:
            return head
        clocks.sleep(POLL_SECONDS)
    raise DamagedArchive(f"{chain.url} is missing, so it cannot be restored")


def earliest_time(chain: Chain, head: RecordHeader) -> float:
    """Return the earliest time that can be restored."""
    numbers = range(first_dated_record(head), head.number)
    if ends := [end for start, end in head.gaps if not start]:  # everything before such a gap was lost
        first = bisect_records(chain, numbers, lambda header: header.time < ends[-1])[1] or head
    elif (first := chain.header(numbers.start)).base is None:  # the first snapshot of an existing group comes later
        first = bisect_records(chain, numbers, lambda header: header.base is None)[1] or head
    return first.time


@contextmanager
def unless_expired(chain: Chain, record: int) -> Iterator[None]:
    """Turn DamagedArchive into WrongArchive if retention has deleted what the point after ``record`` needs."""
    try:
        yield
    except DamagedArchive:
        if (head := chain.newest_intact_header()) is None or head.oldest <= record:
            raise
        raise WrongArchive(
            f"the point that was being restored from {chain.url} has expired in the meantime: its history now starts "
            f"at {format_time(math.ceil(earliest_time(chain, head)))}. Restore a later time, or raise retention_days"
        ) from None


def bootstrap_time_after(head: RecordHeader, now: float, age: float = 0.0, others: int = 0) -> int:
    """Return the bootstrap time for a group that continues from ``head``, which is ``age`` seconds old.

    A group's fencing tokens start at its bootstrap time (`Services.next_token`). The result is past the old group's
    clock and tokens, so tokens that were issued but not archived are skipped even if this machine's clock is behind.
    For ``others``, see `successor_time`.
    """
    token_time = max(cluster_creation_time(head.cluster_id), head.last_token // TOKENS_PER_SECOND)
    now = max(now, head.time + age + 1)
    return successor_time(now, token_time, elapsed=now - head.time, others=others)


def archived_entries(chain: Chain, point: RestorePoint) -> Iterator[list[Entry]]:
    """Yield the entries between the point's snapshot and its end, a segment at a time. Raises an ArchiveError."""
    with unless_expired(chain, point.record):
        yield from _entries_of(chain, point)


def _entries_of(chain: Chain, point: RestorePoint) -> Iterator[list[Entry]]:
    last = point.base.index
    for header, entries in read_segments(chain, point.first_segment, point.last_segment) if point.first_segment else ():
        needed = [entry for entry in entries if last < entry.index <= point.last_index]
        if [entry.index for entry in needed] != list(range(last + 1, last + 1 + len(needed))):
            raise damaged_error(chain.url, record_name(header.number), f"does not continue the log at entry {last + 1}")
        if needed:
            last += len(needed)
            yield needed
    if last != point.last_index:
        problem = f"ends at entry {last} instead of {point.last_index}"
        raise damaged_error(chain.url, record_name(point.last_segment), problem)


def closing_entry(point: RestorePoint, attachment: Attachment | None, *, is_outdated: bool = False) -> Entry:
    return closing_entry_after(point.last_index, point.last_term, attachment, is_outdated=is_outdated)


def closing_entry_after(
    index: int, term: int, attachment: Attachment | None = None, *, is_outdated: bool = False
) -> Entry:
    """Return the entry that ends a restored log. It expires the old group's sessions and replaces its attachment.

    Without an attachment the new group is a copy beside the old one, so the entry also pauses its workflow runs.
    The same holds if the archive ``is_outdated``, because the old group has gone on without it.
    """
    pause = [encode_pause_request()] if attachment is None or is_outdated else []
    batch = CommandBatch(0, [encode_control(Attach(attachment, restored=True), 1), *pause])
    data = encode_trimmed_batch(batch)  # so that a new field of a batch does not change the entry
    return Entry(index + 1, max(1, term), EntryKind.COMMAND, data)


def _without_members(entry: Entry) -> Entry:
    """Drop a change of the old group's members. Its digests stay, because they check the replay."""
    return Entry(entry.index, entry.term, EntryKind.NOOP) if entry.kind is EntryKind.CONFIGURATION else entry


def restore_to_disk(
    chain: Chain,
    point: RestorePoint,
    closing: Entry,
    configuration: Configuration,
    log: LogStore,
    snapshots: SnapshotStore,
) -> None:
    """Durably fill an empty disk with ``point`` and ``closing``. The node then starts as it does after a restart.

    Raises an ArchiveError, DamagedSnapshot or DiskFailed.
    """
    base = point.base
    if base.index:
        meta, offset = SnapshotMeta(base.index, base.term, configuration), 0
        with unless_expired(chain, point.record):
            for part in chain.snapshot_parts(base):
                snapshots.receive(meta, offset, part, base.size)  # it skips what an interrupted attempt has stored
                offset += len(part)
        snapshots.finish(meta)
        log.install(meta, HardState(base.term, NO_NODE, base.index))
    for entries in archived_entries(chain, point):
        kept = [_without_members(each) for each in entries]
        log.write(HardState(closing.term, NO_NODE, entries[-1].index), kept)
    log.write(HardState(closing.term, NO_NODE, closing.index), [closing])
    log.sync()
