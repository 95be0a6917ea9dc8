"""The status that one node reports."""

import zlib
from dataclasses import dataclass, field
from typing import Any

from rayraft.archive.upload.source import ArchiveStatus
from rayraft.machine.wire.spans import LeaderSteps
from rayraft.raft.repairs import Repair
from rayraft.raft.types import Configuration, NodeId
from rayraft.replica.faults.divergence import Divergence
from rayraft.versions import between_versions

type RepairKey = tuple[int, tuple[int, int] | None, int]


def repair_key(repair: Repair) -> RepairKey:
    """Return the key that identifies an operator's repair in a status. An upgraded class is reduced to a checksum."""
    return repair.index, repair.skipped, zlib.crc32(repair.upgrade)


@between_versions
@dataclass(slots=True)
class Counters:
    """Counts of the work that this process has done since it started."""

    requests: int = 0
    reads: int = 0
    entries: int = 0
    syncs: int = 0
    snapshots: int = 0
    snapshots_installed: int = 0
    snapshots_refused: int = 0  # rejected by followers because they arrived corrupted
    digests: int = 0  # state digests computed for comparison
    rebuilt: int = 0  # states replaced because they had diverged
    commits: tuple[int, ...] = ()  # commit latency histogram over `rayraft.replica.histograms.BUCKET_BOUNDS_SECONDS`
    handed_over: int = 0  # leadership transfers because this node's disk or machine stalled


@between_versions
@dataclass(frozen=True, slots=True)
class Stuck:
    """A poison entry that a node has stopped applying, after it crashed the process ``deaths`` times."""

    index: int
    # The (request, call) position of the command in the entry, or None if unknown.
    place: tuple[int, int] | None
    command: str
    deaths: int
    reached: int = 0  # the last index applied by earlier processes of this node; callers may have those replies

    def __str__(self) -> str:
        why = f"crashed this node's process {self.deaths} times" if self.deaths else "is held for a repair"
        return (
            f"{self.command} (entry {self.index}) {why}, so neither it nor any later entry is applied. Deploy fixed "
            "code (`rayraft upgrade`), skip the command (`rayraft skip`), or try it again (`rayraft retry`)"
        )


@between_versions
@dataclass(frozen=True, slots=True)
class ReplicaStatus:
    """The status of a replica: its log indexes and, on a leader, the match index of each follower."""

    role: str  # its Raft role, such as "leader" or "follower"
    term: int  # its current Raft term
    leader: NodeId  # the leader's node ID, or 0 if it knows of none
    serves: bool  # whether it is the leader and has applied everything committed before its term
    first_index: int  # the oldest entry in its log
    last_index: int  # the newest entry in its log
    commit: int  # the last entry that it knows to be committed
    applied: int  # the last entry that it has applied
    snapshot: int  # the last entry that its snapshot covers
    match: dict[NodeId, int]  # on a leader, the last entry that each node has stored
    sessions: int  # the number of client sessions
    counters: Counters
    configuration: Configuration  # the newest one in the log
    configuration_committed: bool
    removed: bool  # whether it has been removed from the group, which is permanent
    saving: bool = False  # whether a snapshot is being written
    snapshot_error: str = ""  # why the last snapshot could not be saved or received
    diverged: bool = False  # whether its state is incorrect; it does not serve until the state is replaced
    divergence: Divergence | None = None  # the most recent divergence
    checked: int = 0  # the last index at which its state matched the majority
    answering: tuple[NodeId, ...] = ()  # on a leader, the nodes that responded within an election timeout
    # While this is set, the node votes and stores the log, but serves no clients until an operator intervenes.
    stuck: Stuck | None = None
    steps: LeaderSteps | None = None  # mean latency spans of recent requests; None on a follower or when idle
    honoured: tuple[RepairKey, ...] = ()  # the repairs applied since its state was last loaded
    archive: ArchiveStatus | None = None
    disk_state_bytes: int = 0  # the size of the database behind its DiskDicts
    # The committed hold that this node has stored and still obeys (`rayraft.raft.repairs.Hold`).
    hold_index: int = 0
    hold_target: int = 0
    hold_nodes: tuple[NodeId, ...] = ()
    highest_applied: int = 0  # the last entry that it has ever applied, in any process or through a snapshot
    replay_refusal: str = ""  # why it does not replay its log; it then counts as diverged
    digest_tag: str = ""  # state hashes are comparable only between nodes with the same tag
    warnings: tuple[tuple[str, str], ...] = ()  # the subject and text of each warning that it sends to callers
    reshard: bytes = b""  # on a first shard, its encoded `ReshardRequest`
    joined_shards: int = 0  # on a first shard, the number of shards in its routing table; 0 if it stores none
    keys: int | None = None  # the number of rows in the attributes that are partitioned by key, if it has any
    writing_queries: tuple[str, ...] = ()  # those that run as commands, because they change the object
    method_stats: dict[str, dict[str, Any]] = field(default_factory=dict, compare=False)  # `StatsRecorder.report`
