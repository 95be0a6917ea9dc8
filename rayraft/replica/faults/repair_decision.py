"""What an operator does next about a poison command, as a pure function of the nodes' statuses.

Real and simulated operators call `decide`, send the requests that it returns, and call it again. The statuses may be
stale and the requests late, because the leader checks each request against its log (`rayraft.raft.repairs`).
"""

import enum
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from rayraft.raft.repairs import Repair
from rayraft.raft.types import NodeId
from rayraft.replica.administration import AdminRequest, CommitRepair, PlaceHold, ReleaseHold, TryAgain
from rayraft.replica.status import ReplicaStatus, Stuck


@dataclass(frozen=True, slots=True)
class Goal:
    """What an operator wants: ``repair``, or a retry if that is None. The flags are those of `skip_command`."""

    repair: Repair | None = None
    ignore_unreachable: bool = False
    allow_acknowledged: bool = False


class RepairVerdict(enum.Enum):
    """Whether a goal can be pursued, and if not, why."""

    PROCEED = enum.auto()
    PAST = enum.auto()  # final: the leader has applied the entry, with or without the repair
    APPLIED = enum.auto()  # final: the nodes have applied the entry before, so it may have been acknowledged
    NO_LEADER = enum.auto()
    NOT_STUCK = enum.auto()  # the nodes may still be able to apply the entry
    ABSENT = enum.auto()  # the nodes are unreachable or were removed, and may have applied the entry
    UNANSWERED = enum.auto()  # the nodes have not stored the hold yet


@dataclass(frozen=True, slots=True)
class RepairStep:
    """A verdict, the nodes that it is about, and the requests to send."""

    verdict: RepairVerdict
    nodes: list[NodeId] = field(default_factory=list)
    requests: list[tuple[NodeId, AdminRequest]] = field(default_factory=list)


def furthest_stuck(statuses: Iterable[ReplicaStatus]) -> Stuck | None:
    """Return the command that the most advanced node is stuck on, as described by a node that has identified it."""
    stuck = (status.stuck for status in statuses if status.stuck is not None)
    return max(stuck, key=lambda each: (each.index, each.place is not None), default=None)


def decide(goal: Goal, statuses: Mapping[NodeId, ReplicaStatus]) -> RepairStep:
    """Return the next step toward ``goal``, given the statuses of the nodes that responded.

    1. A repair is requested only if every node that the hold names has stored that hold and reports that it has never
       applied the entry. Only the flags of ``goal`` waive an answer.
    2. A hold has no owner. Any operator can use or release it, so one who dies does not block the others.
    """
    leaders = [status for status in statuses.values() if status.role == "leader"]
    leader = max(leaders, key=lambda status: status.term, default=None)
    release: list[tuple[NodeId, AdminRequest]] = []
    if leader is not None and leader.hold_index:
        release.append((leader.leader, ReleaseHold(leader.hold_index)))
    if goal.repair is None:
        retries = [(node, TryAgain(status.stuck.index)) for node, status in statuses.items() if status.stuck]
        return RepairStep(RepairVerdict.PROCEED, requests=[*retries, *release])
    if leader is None:
        return RepairStep(RepairVerdict.NO_LEADER)
    index = goal.repair.index
    if leader.serves or (leader.stuck is not None and leader.stuck.index > index):
        return RepairStep(RepairVerdict.PAST)

    is_held, members = leader.hold_target == index, leader.configuration.members()
    nodes = leader.hold_nodes if is_held else [node for node in members if node not in leader.configuration.witnesses]
    present = {node: statuses[node] for node in nodes if node in statuses and node in members}
    if running := [node for node, status in present.items() if status.stuck is None]:
        return RepairStep(RepairVerdict.NOT_STUCK, running)
    applied = [node for node in nodes if node in statuses and statuses[node].highest_applied >= index]
    if applied and not goal.allow_acknowledged:
        return RepairStep(RepairVerdict.APPLIED, applied, release)
    if (absent := [node for node in nodes if node not in present]) and not goal.ignore_unreachable:
        return RepairStep(RepairVerdict.ABSENT, absent)
    if not is_held:
        return RepairStep(RepairVerdict.PROCEED, requests=[(leader.leader, PlaceHold(index))])
    unanswered = [node for node, status in present.items() if status.hold_index != leader.hold_index]
    if goal.ignore_unreachable:  # a node that the leader cannot reach is absent too
        unanswered = [node for node in unanswered if node in leader.answering]
    if unanswered:
        return RepairStep(RepairVerdict.UNANSWERED, unanswered)
    return RepairStep(RepairVerdict.PROCEED, requests=[(leader.leader, CommitRepair(leader.hold_index, goal.repair))])
