"""When a snapshot is due, and which entries the log keeps afterward. These functions are pure."""

from collections.abc import Collection, Mapping, Reversible
from dataclasses import dataclass
from itertools import accumulate, islice
from math import inf

from rayraft.machine.archive_state import ArchiveState
from rayraft.raft.progress import FollowerProgress
from rayraft.raft.quorum import UNBOUNDED_INDEX
from rayraft.raft.types import NodeId, SnapshotMeta
from rayraft.replica.config import DEFAULT_SNAPSHOT_BYTES, DEFAULT_SNAPSHOT_TRAILING, ReplicaConfig

# A snapshot of a state in memory is a pass over all of it, so it is due later than one of a state on disk: after this
# multiple of ``max_replay_time``. The replay can grow to twice that, until a comparison has verified the snapshot.
MEMORY_REPLAY_TIME_FACTOR = 5
REPLAY_SECONDS_PER_SNAPSHOT_SECOND = 10  # for a state in memory
IDLE_SNAPSHOT_TRAILING = 100_000
LOG_BYTES_PER_SNAPSHOT_BYTE = 2  # saving and loading a byte costs about as much as logging and applying one
FREE_BYTES_PER_LOG_BYTE = 32  # many nodes may share the disk, and each needs room for its next snapshot


@dataclass(slots=True)
class Interval:
    """What a node has applied since it last attempted a snapshot or restored one."""

    start_index: int
    max_entries: int
    max_bytes: int
    log_bytes: int = 0
    replay_seconds: float = 0.0  # the time that applying the entries took
    max_replay_seconds: float = 0.0  # the last result of `replay_limit`, so that a put need not compute it


def first_interval(config: ReplicaConfig, node: NodeId, members: Collection[NodeId], start_index: int) -> Interval:
    """Start each member at a different point in the interval, so that they do not all take snapshots at once."""
    share = sorted(members).index(node) / len(members) if node in members else 0.0
    entries = max(1, round((1 - share) * config.snapshot_entries))
    return Interval(start_index, entries, config.snapshot_bytes, int(share * config.snapshot_bytes))


def is_snapshot_due(interval: Interval, applied: int) -> bool:
    entries = applied - interval.start_index
    return entries >= interval.max_entries or (entries > 0 and interval.log_bytes >= interval.max_bytes)


def log_limit(config: ReplicaConfig, snapshot_size: int, free_bytes: int) -> int:
    """Return the bytes of log at which a snapshot of a state in memory is due, if the last one had ``snapshot_size``.

    With a fixed limit, a stream of large calls would spend most of its time on snapshots of a large state. The limit
    does not grow if the settings ask for a short log, if nothing else bounds the replay, or if disk space is scarce.
    """
    if config.snapshot_bytes < DEFAULT_SNAPSHOT_BYTES or config.max_replay_time is None:
        return config.snapshot_bytes
    log_bytes = min(LOG_BYTES_PER_SNAPSHOT_BYTE * snapshot_size, free_bytes // FREE_BYTES_PER_LOG_BYTE)
    return max(config.snapshot_bytes, log_bytes)


def replay_limit(config: ReplicaConfig, snapshot_seconds: float, *, is_in_memory: bool) -> float:
    """Return the replay time at which a snapshot is due, if the last one cost ``snapshot_seconds``."""
    if config.max_replay_time is None:
        return inf
    if not is_in_memory:
        return max(config.max_replay_time, snapshot_seconds)
    return max(
        MEMORY_REPLAY_TIME_FACTOR * config.max_replay_time, REPLAY_SECONDS_PER_SNAPSHOT_SECOND * snapshot_seconds
    )


def trailing_limit(config: ReplicaConfig, *, is_idle: bool) -> int:
    """Return the most entries to keep before a snapshot.

    One that is taken only because the object is idle leaves the log to `rayraft history`, unless the settings ask for
    a short log.
    """
    if is_idle and config.snapshot_trailing >= DEFAULT_SNAPSHOT_TRAILING:
        return max(config.snapshot_trailing, IDLE_SNAPSHOT_TRAILING)
    return config.snapshot_trailing


def trailing_entry_count(config: ReplicaConfig, entry_sizes: Reversible[int], *, is_idle: bool = False) -> int:
    """Return how many of the last entries to keep, so that a slightly lagging follower needs no snapshot."""
    sizes = islice(reversed(entry_sizes), trailing_limit(config, is_idle=is_idle))
    return sum(total <= config.snapshot_trailing_bytes for total in accumulate(sizes))


def first_index_for_archive(archive: ArchiveState, uploading: SnapshotMeta | None) -> int:
    """Return the first entry that the archive needs. It gives up a backlog that exceeds its limit."""
    if archive.attachment is None or archive.fenced:
        return UNBOUNDED_INDEX
    fits = archive.log_bytes - archive.archived_bytes <= archive.attachment.settings.max_backlog_bytes
    first = archive.archived_index + 1 if fits else UNBOUNDED_INDEX
    return first if uploading is None else min(first, uploading.index + 1)


def first_index_for_followers(
    followers: Mapping[NodeId, FollowerProgress],
    receiving: Mapping[NodeId, int],
    first_index: int,
    interval_bytes: Mapping[int, int],
    limit: int,
) -> int:
    """Return the first entry that a lagging follower needs, if that takes at most ``limit`` bytes of log.

    A large state takes longer to transfer than the interval between snapshots, so without this the follower would need
    another snapshot each time that it has received one. ``receiving`` has the indexes of the snapshots being sent.
    """
    first = UNBOUNDED_INDEX
    for node, progress in followers.items():
        # A follower that is behind the log may be installing a snapshot.
        position = receiving.get(node, progress.match if progress.match + 1 >= first_index else progress.next - 1)
        needed_bytes = sum(size for index, size in interval_bytes.items() if index > position)
        if not progress.witness and position + 1 >= first_index and needed_bytes <= limit:
            first = min(first, position + 1)
    return first
