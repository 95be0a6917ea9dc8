"""Decides whether `start` bootstraps a stopped group, resumes it, restores it or refuses. It does no I/O.

`rayraft.ray.startup.facts` and the simulator gather the facts. Some only emerge once the nodes run: damage, and the
verdict of `rayraft.archive.ownership.judge_resumed`. `start` then stops the nodes and decides again.
"""

import enum
from collections.abc import Sequence
from typing import NamedTuple

from rayraft.archive.ownership import Lineage, has_writer_stopped, lineage_of
from rayraft.archive.records import RecordHeader
from rayraft.raft.quorum import VoteResult, vote_result
from rayraft.raft.types import Configuration, NodeId


class MemberDisk(NamedTuple):
    """The disk of a node that has joined a group with this name."""

    node: NodeId
    cluster_id: str | None  # None if its identity is damaged
    is_damaged: bool = False
    is_superseded: bool = False  # its group was resumed, and turned out not to continue the archive
    log_end: tuple[int, int] = (0, 0)  # the term and the index, if the log was read


class StartFacts(NamedTuple):
    """Everything that the decision depends on."""

    disks: Sequence[MemberDisk] = ()
    configuration: Configuration = Configuration()  # from the newest log, or else every node that the disks mention
    has_existed: bool = False  # something other than its disks shows that the group has run
    is_listed: bool = False  # it is a shard in a complete manifest
    head: RecordHeader | None = None  # the archive's newest record
    head_age: float = 0.0  # a lower bound, in seconds
    lacks_shard_archive: bool = False  # ``head`` counts another shard whose archive is missing
    is_import: bool = False  # `restore` supplies the state, from a backup or from another group's archive
    create: bool = True
    takeover: bool = False


class StartAction(enum.Enum):
    """How a group starts."""

    BOOTSTRAP = "create a new group, with the imported state if there is one"
    RESUME = "start the nodes on their disks; they serve only if they have a quorum"
    AWAIT_WRITER = "decide again once the archive's writer has stopped"
    RESTORE = "set the disks aside, take the archive over, and restore from it"


class Refusal(enum.Enum):
    """Why a group does not start."""

    ARCHIVE_NOT_EMPTY = enum.auto()
    DIRECTORY_NOT_EMPTY = enum.auto()
    MISSING_SHARD = enum.auto()
    MISSING_DISKS = enum.auto()
    NO_SUCH_GROUP = enum.auto()
    FOREIGN_DISKS = enum.auto()
    DAMAGED_DISKS = enum.auto()
    RETIRED_ARCHIVE = enum.auto()
    MISSING_SHARD_ARCHIVE = enum.auto()


def decide_start(facts: StartFacts) -> StartAction | Refusal:
    """Return how the group starts, or why it must not."""
    if facts.is_import:
        if facts.head is not None:
            return Refusal.ARCHIVE_NOT_EMPTY
        return Refusal.DIRECTORY_NOT_EMPTY if facts.disks else StartAction.BOOTSTRAP
    if facts.head is not None:
        return _choose_disks_or_archive(facts, facts.head)
    if facts.disks:
        return Refusal.DAMAGED_DISKS if all(disk.is_damaged for disk in facts.disks) else StartAction.RESUME
    if facts.is_listed:
        return Refusal.MISSING_SHARD
    if facts.has_existed:
        return Refusal.MISSING_DISKS
    return StartAction.BOOTSTRAP if facts.create else Refusal.NO_SUCH_GROUP


def _choose_disks_or_archive(facts: StartFacts, head: RecordHeader) -> StartAction | Refusal:
    disks = [disk for disk in facts.disks if not disk.is_superseded]
    lineages = {
        disk: Lineage.CURRENT if disk.cluster_id is None else lineage_of(head, disk.cluster_id) for disk in disks
    }
    if Lineage.FOREIGN in lineages.values():
        return Refusal.FOREIGN_DISKS
    current = [disk for disk in disks if lineages[disk] is Lineage.CURRENT]
    intact = {disk.node: True for disk in current if not disk.is_damaged}
    if intact and vote_result(facts.configuration, intact) is VoteResult.WON:
        return StartAction.RESUME
    if facts.takeover:
        return StartAction.RESTORE
    if head.is_retired:
        return Refusal.RETIRED_ARCHIVE
    # Even a released archive may lack commands: the group may have been resumed without it. A damaged log cannot tell.
    if any(disk.is_damaged for disk in current):
        return Refusal.DAMAGED_DISKS
    if any(head.lease or _has_run_since(head, disk) for disk in current):
        return StartAction.RESUME  # the missing disks may return, with commands that the archive lacks
    if facts.lacks_shard_archive:  # refuse before the takeover makes this shard's disks stale
        return Refusal.MISSING_SHARD_ARCHIVE
    return StartAction.RESTORE if has_writer_stopped(head, facts.head_age) else StartAction.AWAIT_WRITER


def _has_run_since(head: RecordHeader, disk: MemberDisk) -> bool:
    """An election during the shutdown adds only one empty entry."""
    term, index = disk.log_end
    return term > head.last_term and index > head.last_index + 1
