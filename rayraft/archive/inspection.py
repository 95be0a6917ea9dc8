"""Describe an archive from the outside. Nothing here writes to the store or unpickles anything."""

import enum
from collections.abc import Iterable
from contextlib import suppress
from itertools import count

import msgspec

from rayraft.archive.chain import Chain
from rayraft.archive.layout import check_shard_number, has_remains
from rayraft.archive.records import RecordHeader
from rayraft.archive.restoring import earliest_time
from rayraft.archive.retrying import RetryingBucket
from rayraft.archive.urls import open_bucket
from rayraft.errors import DamagedArchive, WrongArchive

SHARD_LOOKAHEAD = 8  # the search for shards ends after this many missing ones in a row


class WriterState(enum.Enum):
    LIVE = "live"  # its newest record is within its lease
    RELEASED = "released"  # it has shut down, and everything is archived
    RETIRED = "retired"  # its group has gone on with another archive, or without one
    EXPIRED = "expired"  # it has crashed, or it cannot reach the store


class ArchiveInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of one group's archive. The field names are the keys of `rayraft archive info --json`."""

    url: str
    group: str
    class_name: str
    class_version: int
    epoch: int
    restorable_from: float | None  # Unix times; None until the first snapshot of an existing group is complete
    restorable_until: float | None
    gaps: tuple[tuple[float, float], ...]
    last_index: int
    snapshot_index: int | None  # 0 for the initial object
    snapshot_bytes: int
    records_since_snapshot: int  # the segments that a restore replays, and the heartbeats between them
    retention_s: float  # 0 until a leader has written a record
    writer: WriterState
    last_write: float  # Unix time, by the store's clock


class DamagedArchiveInfo(msgspec.Struct, frozen=True):
    """What is known of an archive whose oldest or newest record is damaged."""

    url: str
    error: str
    group: str | None  # None, like the time, if no header is intact
    newest_intact_time: float | None


def find_chains(url: str) -> list[Chain]:
    """Return the chain at ``url``, or one per shard. A shard that is missing has an empty chain.

    Raises WrongArchive if there is none, ArchiveUnavailable or BadConfiguration.
    """
    root = Chain(RetryingBucket(open_bucket(url)))
    shards = [] if root.newest_object() is None else [root]  # the only group, or the first shard in the root layout
    shard_count = len(shards)
    for number in count(shard_count):
        shards.append(Chain(RetryingBucket(open_bucket(f"{root.url}/shard-{number}"))))
        if shards[-1].newest_object() is not None:
            shard_count = len(shards)
        elif len(shards) >= shard_count + SHARD_LOOKAHEAD:
            break
    if not shard_count:
        if remains := [chain for chain in (root, shards[0]) if has_remains(chain.bucket)]:
            return remains
        raise WrongArchive(f"{root.url} contains no archive. Use the location that was passed to rayraft.start")
    if shards[0].newest_object() is None and has_remains(root.bucket):
        shards[0] = root
    for number, chain in enumerate(shards[:shard_count]):
        with suppress(DamagedArchive):
            if (head := chain.newest_intact_header()) is not None:
                check_shard_number(chain.url, head, number)
                shard_count = max(shard_count, head.shard_count)
    return shards[:shard_count]


def gaps_after(gaps: Iterable[tuple[float, float]], time: float) -> tuple[tuple[float, float], ...]:
    """Return the gaps that end after ``time``. A header also lists gaps that retention has made irrelevant."""
    return tuple(gap for gap in gaps if gap[1] > time)


def describe_archive(chain: Chain, now: float) -> ArchiveInfo:
    """Summarize an archive from its newest and oldest headers. Raises DamagedArchive or ArchiveUnavailable."""
    head, last_write, earliest = _read_ends(chain)
    if head.lease:
        writer = WriterState.LIVE if now - last_write <= head.lease else WriterState.EXPIRED
    else:
        writer = WriterState.RETIRED if head.is_retired else WriterState.RELEASED
    return ArchiveInfo(
        url=chain.url,
        group=head.group,
        class_name=head.machine_name,
        class_version=head.machine_version,
        epoch=head.epoch,
        restorable_from=earliest,
        restorable_until=None if earliest is None else head.time,
        gaps=gaps_after(head.gaps, earliest or 0.0),
        last_index=head.last_index,
        snapshot_index=head.base.index if head.base else None,
        snapshot_bytes=head.base.size if head.base else 0,
        records_since_snapshot=head.last_segment - head.first_segment + 1 if head.first_segment else 0,
        retention_s=head.retention,
        writer=writer,
        last_write=last_write,
    )


def describe_damaged_archive(chain: Chain, error: DamagedArchive) -> DamagedArchiveInfo:
    """Summarize an archive for which `describe_archive` raised ``error``. Raises ArchiveUnavailable."""
    try:
        head = chain.newest_intact_header()
    except DamagedArchive:
        head = None
    return DamagedArchiveInfo(chain.url, str(error), *((None, None) if head is None else (head.group, head.time)))


def _read_ends(chain: Chain) -> tuple[RecordHeader, float, float | None]:
    """Return the newest header, the time of its upload, and the earliest time that can be restored."""
    failed_oldest = None
    while True:
        if (newest := chain.newest_object()) is None:
            raise DamagedArchive(f"{chain.url} is missing. Recover it from the store's versioning or a copy")
        head = chain.header(newest[0])
        try:
            return head, newest[1].modified, earliest_time(chain, head) if head.base else None
        except DamagedArchive:
            if head.oldest == failed_oldest:
                raise
            failed_oldest = head.oldest  # retention may have deleted it since the head was read
