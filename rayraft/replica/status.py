"""The status that one node reports."""

from __future__ import annotations

import zlib
from dataclasses import dataclass
from typing import TypeAlias

from rayraft.machine.steps import LeaderSteps
from rayraft.raft.repairs import Repair
from rayraft.raft.types import Configuration, NodeId
from rayraft.replica.divergence import Divergence
from rayraft.versions import between_versions

RepairKey: TypeAlias = tuple[int, tuple[int, int] | None, int]


def repair_key(repair: Repair) -> RepairKey:
    """Return what identifies a repair in a status: its class is replaced by a checksum."""
    return repair.index, repair.skipped, zlib.crc32(repair.upgrade)


@between_versions
@dataclass(slots=True)
class Counters:
    """The work that this process has done since it started."""

    requests: int = 0
    reads: int = 0
    entries: int = 0
    syncs: int = 0
    snapshots: int = 0
    snapshots_installed: int = 0
    snapshots_refused: int = 0  # by followers, because they arrived damaged
    digests: int = 0  # digests of the state, computed for comparison
    rebuilt: int = 0  # states replaced because they had diverged
    commits: tuple[int, ...] = ()  # how long they took: counts for `rayraft.replica.durations.BOUNDS`
    handed_over: int = 0  # leaderships given up because this node's disk or machine stalled


@between_versions
@dataclass(frozen=True, slots=True)
class Stuck:
    """An entry that a node does not apply again, because its process has ended there too often."""

    index: int
    # The position of the command in the entry: (request, call); None: not known.
    place: tuple[int, int] | None
    command: str
    deaths: int
    reached: int = 0  # the last index that earlier processes of this node have applied: callers may have these answers

    def __str__(self) -> str:
        return (
            f"{self.command} (entry {self.index}) ended the process of this node {self.deaths} times, so it is not "
            "applied again, nor is anything after it. Go on with repaired code (`rayraft upgrade`), without this "
            "command (`rayraft skip`), or try it again (`rayraft retry`)"
        )


@between_versions
@dataclass(frozen=True, slots=True)
class ReplicaStatus:
    """The status of a replica: indexes of its log, and what a leader knows that each follower holds."""

    role: str
    term: int
    leader: NodeId
    serves: bool  # it leads, and has applied all that was committed before its term
    first_index: int
    last_index: int
    commit: int
    applied: int
    snapshot: int
    match: dict[NodeId, int]
    sessions: int
    counters: Counters
    configuration: Configuration  # the newest in the log
    configuration_committed: bool
    removed: bool  # it was a member and was removed, which is final
    saving: bool = False  # a snapshot is being written
    snapshot_error: str = ""  # why the last snapshot could not be saved or received
    diverged: bool = False  # its state is wrong: it does not serve until the state is replaced
    divergence: Divergence | None = None  # the last time that states differed
    checked: int = 0  # the last index at which its state was compared with the others, and was right
    answering: tuple[NodeId, ...] = ()  # the nodes that a leader has heard from within an election timeout
    # With it the node votes and stores the log, but serves nobody until an operator decides.
    stuck: Stuck | None = None
    steps: LeaderSteps | None = None  # of recent requests, on average; None on a follower, and without requests
    honoured: tuple[RepairKey, ...] = ()  # the repairs that it has applied since its state was last loaded
