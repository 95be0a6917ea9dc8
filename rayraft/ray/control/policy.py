"""The supervisor's policy. This module is pure: it maps one view of the group to at most one operation.

The only state kept between passes is how long each node has been in its condition, so any supervisor can continue where
another stopped. Invariants, which `check_invariants` verifies:

1. At most one operation runs at a time, except for moves of nodes that are down. No membership change starts while
   another is in progress.
2. A member is replaced only while a majority of the voters serves. A draining member counts, because it serves until
   its replacement has caught up.
3. A member is replaced only if a machine is free, and only after it has been unhealthy for as long as the rules
   require. A drain ends the wait (`_is_urgent`).
4. A replacement in progress is finished or withdrawn before the next one begins, unless the next one is urgent. No
   member gets a second replacement.
5. A healthy member is replaced only if an operator began the replacement and appears to have been interrupted, or if
   its machine is draining.
6. A process is killed only if its machine is up and it has been unresponsive for as long as the rules require.
7. A member whose disk is on another machine moves there and is not replaced. A serving member moves only while a
   majority of the voters is healthy without it; otherwise it is replaced.
8. A retired learner can never run again, so it is removed and not replaced.
9. The only voter that is removed without a replacement is a draining witness beside a single full voter.
"""

import enum
import math
from collections.abc import Sequence, Set
from dataclasses import dataclass

import msgspec

from rayraft.raft.quorum import majority
from rayraft.raft.types import NO_NODE, NodeId
from rayraft.util.backoff import Backoff

REMOVED_NODE_GRACE_SECONDS = 15.0  # time for the operator who removed a node to stop its actor
REPLACEMENT_GRACE_SECONDS = 60.0  # time for an operator to finish a replacement
JOIN_GRACE_SECONDS = 300.0  # time for an operator to add a newly started node to the group
MAX_RESTART_BACKOFF_FACTOR = 64  # the largest multiple of `restart_after` for a node that is killed repeatedly


class Health(enum.Enum):
    HEALTHY = "well"
    DRAINING = "leaving"  # healthy, but its machine is draining
    DOWN = "away"  # unresponsive or not running; it may come back
    DAMAGED = "damaged"  # its disk is lost or damaged, so it cannot recover on its own
    NO_ACTOR = "gone"  # it has no actor, so Ray will not restart it


class Rules(msgspec.Struct, frozen=True, kw_only=True):
    """How many seconds a supervisor waits before it replaces a node or kills a process. None means never."""

    replace_after: float | None = 300.0  # for a node that is down
    rebuild_after: float | None = 30.0  # for a node whose disk is damaged
    restart_after: float | None = 60.0  # for an unresponsive process

    def replacement_delay(self, health: Health) -> float | None:
        return self.rebuild_after if health is Health.DAMAGED else self.replace_after


@dataclass(frozen=True, slots=True)
class UnresponsivePeriod:
    """A period in which a node with an actor has responded to neither the supervisor nor a peer. It may be hung."""

    since: float  # the start of the period, or the last kill
    kill_count: int = 0  # the number of kills since the node last responded

    def restart_delay(self, rules: Rules) -> float | None:
        """Return the delay before killing the process. It doubles each time, in case the node is slow to start."""
        if (initial := rules.restart_after) is None:
            return None
        return Backoff(initial, MAX_RESTART_BACKOFF_FACTOR * initial, self.kill_count).delay


@dataclass(frozen=True, slots=True)
class Member:
    """A member of the group as the supervisor sees it."""

    node: NodeId
    is_voter: bool
    health: Health
    health_since: float  # when its current health was first observed
    machine_up: bool = True
    has_spare_machine: bool = True  # a machine is free for a replacement
    replaces_node: NodeId = NO_NODE  # the node that it was started to replace
    operator_requested: bool = False  # True if an operator requested the replacement
    unresponsive_period: UnresponsivePeriod | None = None
    is_leader: bool = False
    can_be_leader: bool = True  # False for a witness
    disk_is_on_other_machine: bool = False  # another machine has its disk
    may_relocate_soon: bool = False  # a machine has yet to report its disks, or the disk is on the head, a last resort
    disk_outlives_machine: bool = False  # its disk outlives its machine, so a drain is no reason to copy its data
    spare_has_volume: bool = False  # the disk of a replacement would outlive its machine too
    # When its machine goes or went away, if that machine was last seen draining. Only the order of deadlines matters.
    drain_deadline: float | None = None
    replaces_learner: bool = False  # ``replaces_node`` is a learner, so this member stays one
    is_lagging: bool = False  # it has yet to catch up with the leader
    disk_is_retired: bool = False  # its disk is marked as removed, because adding it was abandoned
    problem: str = ""  # the problem as shown by `rayraft status`; if empty, ``health`` is shown

    @property
    def is_serving(self) -> bool:
        return self.health in (Health.HEALTHY, Health.DRAINING)

    @property
    def is_drained(self) -> bool:
        """Whether its machine is draining, or has left after a drain."""
        return self.health is Health.DRAINING or self.drain_deadline is not None

    @property
    def leaves_at(self) -> float:
        return math.inf if self.drain_deadline is None else self.drain_deadline

    def __str__(self) -> str:
        return f"node {self.node} {self.problem or f'is {self.health.value}'}"


@dataclass(frozen=True, slots=True)
class NonMember:
    """A node actor that is not a member of the group."""

    node: NodeId
    was_member: bool
    first_seen_at: float
    replaces_node: NodeId = NO_NODE


@dataclass(frozen=True, slots=True)
class GroupView:
    """The group at one moment, as the supervisor sees it."""

    members: tuple[Member, ...]
    non_members: tuple[NonMember, ...] = ()
    disks_to_retire: Set[NodeId] = frozenset()  # removed nodes whose disks are not marked yet
    has_leader: bool = True  # the group has a serving leader
    is_reconfiguring: bool = False  # a membership change is in progress
    is_stuck_on_poison_command: bool = False  # the nodes are up but stuck on a poison command, waiting for an operator
    preferred_leaders: tuple[NodeId, ...] = ()  # most preferred first


# --- operations -------------------------------------------------------------------------------------------------------


class Action(enum.Enum):
    """The kind of an operation. Each value is the description shown by `rayraft status`."""

    RECREATE_ACTOR = "restarting node {node} on its existing machine and disk"
    MOVE_NODE = "moving node {node} to the machine that has its disk"
    RESTART_PROCESS = "killing the unresponsive process of node {node} so that Ray restarts it"
    TRANSFER_LEADERSHIP = "transferring leadership to node {successor} because the machine of node {node} is draining"
    BEGIN_REPLACEMENT = "starting a new node to replace node {node}"
    FINISH_REPLACEMENT = "replacing node {node} with node {successor}"
    WITHDRAW_REPLACEMENT = "removing node {node}, a replacement that is no longer needed or usable"
    REMOVE_LEARNER = "removing node {node}, a learner that could not be added"
    REMOVE_WITNESS = "removing node {node}, a draining witness whose loss would stop the group's only full node"
    STOP_NON_MEMBER = "stopping the actor of node {node}, which is not a member"
    RETIRE_DISK = "marking the disk of node {node}, which was removed while it was down"


@dataclass(frozen=True, slots=True)
class RepairOperation:
    action: Action
    node: NodeId
    successor_node: NodeId = NO_NODE

    def __str__(self) -> str:
        return self.action.value.format(node=self.node, successor=self.successor_node)


@dataclass(frozen=True, slots=True)
class Decision:
    """The next operation, if any, and notes for the operator."""

    operation: RepairOperation | None = None
    notes: tuple[str, ...] = ()  # why an expected operation is not being run
    note_node_ids: tuple[NodeId, ...] = ()  # the node that each of the leading notes refers to


def decide(view: GroupView, rules: Rules, now: float) -> Decision:
    """Return the next operation, or the reasons why there is none."""
    for member in view.members:
        if member.disk_is_on_other_machine and not member.is_serving:
            return Decision(RepairOperation(Action.MOVE_NODE, member.node))
        if member.health is Health.NO_ACTOR and member.machine_up:
            return Decision(RepairOperation(Action.RECREATE_ACTOR, member.node))
        if _is_hung(member, rules, now):
            return Decision(RepairOperation(Action.RESTART_PROCESS, member.node))
    if not view.has_leader and view.is_stuck_on_poison_command:
        return Decision(notes=("the nodes are stuck on a poison command and need an operator's decision",))
    intact = [member for member in view.members if member.is_voter and member.health is not Health.DAMAGED]
    if not view.has_leader and len(intact) < majority(sum(member.is_voter for member in view.members)):
        return Decision(
            notes=(
                "too few voters have a usable disk to elect a leader. Attach their current disks, or shut the group "
                "down and run `rayraft recover`",
            )
        )
    if not view.has_leader:
        return Decision(
            notes=(
                "the group has no serving leader, so nothing can be replaced until a majority of the voters is back",
            )
        )
    if (transfer := _leadership_transfer(view)) is not None:
        return Decision(transfer)
    change = _change_members(view, rules, now)
    if change.operation is not None and any(member.is_drained for member in view.members):
        return change  # a drain has a deadline, and the cleanup has none
    return _clean_up(view, now) or change


def _clean_up(view: GroupView, now: float) -> Decision | None:
    """Stop the actors and mark the disks of nodes that are not members."""
    for non_member in view.non_members:
        if now - non_member.first_seen_at >= _grace_period(non_member):
            return Decision(RepairOperation(Action.STOP_NON_MEMBER, non_member.node))
    if view.disks_to_retire:
        return Decision(RepairOperation(Action.RETIRE_DISK, min(view.disks_to_retire)))
    return None


def _change_members(view: GroupView, rules: Rules, now: float) -> Decision:
    if view.is_reconfiguring:
        return Decision(notes=("a membership change is in progress",))
    for member in view.members:
        if member.disk_is_retired and not member.is_voter:
            return Decision(RepairOperation(Action.REMOVE_LEARNER, member.node))
    if rules.replace_after is not None and (witness := _draining_witness_of_two_voters(view)) is not None:
        return Decision(RepairOperation(Action.REMOVE_WITNESS, witness.node))
    for member in view.members:
        if member.disk_is_on_other_machine and _majority_is_healthy(view, member.node):
            return Decision(RepairOperation(Action.MOVE_NODE, member.node))
    begun = _continue_replacement(view, rules, now)
    if begun is None:
        return _begin_replacement(view, view.members, rules, now)
    if begun.operation is not None and not _waits_for_a_copy(view, begun.operation):
        return begun
    busy = {node for old, new in replacements_in_progress(view) for node in (old.node, new.node)}
    urgent = [member for member in view.members if member.node not in busy and _is_urgent(view, member)]
    next_one = _begin_replacement(view, urgent, rules, now)
    if next_one.operation is not None:
        return next_one
    return Decision(begun.operation, (*next_one.notes, *begun.notes), next_one.note_node_ids)


def _draining_witness_of_two_voters(view: GroupView) -> Member | None:
    """Return a witness that can only be removed, because a quorum would need its replacement before that has joined.

    Two voters tolerate no failure, so the full node alone keeps every copy and is more available.
    """
    voters = [member for member in view.members if member.is_voter]
    if len(voters) != 2:
        return None
    return next((voter for voter in voters if voter.health is Health.DRAINING and not voter.can_be_leader), None)


def operations_of(view: GroupView, decision: Decision) -> list[RepairOperation]:
    """Return the operations to run now. All down nodes are relocated together, as a quorum may need several."""
    moves = [
        RepairOperation(Action.MOVE_NODE, member.node)
        for member in view.members
        if member.disk_is_on_other_machine and not member.is_serving
    ]
    if decision.operation is None:
        return []
    return moves if decision.operation in moves else [decision.operation]


def _leadership_transfer(view: GroupView) -> RepairOperation | None:
    leader = next((member for member in view.members if member.is_leader and member.health is Health.DRAINING), None)
    able = [
        member.node
        for member in view.members
        if member.is_voter and member.can_be_leader and member.health is Health.HEALTHY and not member.is_lagging
    ]
    if leader is None or not able:
        return None
    successor = next((node for node in view.preferred_leaders if node in able), min(able))
    return RepairOperation(Action.TRANSFER_LEADERSHIP, leader.node, successor)


def preferred_leaders_after(view: GroupView, transfer: RepairOperation) -> tuple[NodeId, ...]:
    """Return the preferred leaders under which no draining node regains leadership after ``transfer``."""
    draining = {member.node for member in view.members if member.health is Health.DRAINING}
    if draining.isdisjoint(view.preferred_leaders):
        return view.preferred_leaders
    staying = [node for node in view.preferred_leaders if node not in draining]
    return tuple(dict.fromkeys([*staying, transfer.successor_node]))


def _is_hung(member: Member, rules: Rules, now: float) -> bool:
    if member.unresponsive_period is None or not member.machine_up:
        return False
    delay = member.unresponsive_period.restart_delay(rules)
    return delay is not None and now - member.unresponsive_period.since >= delay


def _operator_may_be_active(new: Member, now: float) -> bool:
    """Return whether the operator who started the node may still be working on it."""
    return new.operator_requested and now - new.health_since < REPLACEMENT_GRACE_SECONDS


def _grace_period(non_member: NonMember) -> float:
    if non_member.was_member:
        return REMOVED_NODE_GRACE_SECONDS
    return REPLACEMENT_GRACE_SECONDS if non_member.replaces_node else JOIN_GRACE_SECONDS


def replacements_in_progress(view: GroupView) -> list[tuple[Member, Member]]:
    """Return each member that is being replaced, with the member that was started to replace it."""
    members = {member.node: member for member in view.members}
    return [(members[new.replaces_node], new) for new in view.members if new.replaces_node in members]


def _continue_replacement(view: GroupView, rules: Rules, now: float) -> Decision | None:
    """Finish or withdraw a replacement that any supervisor or operator has begun."""
    members = {member.node: member for member in view.members}
    claimed: set[NodeId] = set()
    for new in sorted(view.members, key=lambda member: member.node):
        old = members.get(new.replaces_node)
        if not new.replaces_node or (old is None and (new.is_voter or new.replaces_learner)):
            continue  # the replacement is complete
        if old is None or old.node in claimed or _is_pointless(old, new, now):
            return Decision(RepairOperation(Action.WITHDRAW_REPLACEMENT, new.node))
        claimed.add(old.node)
    notes = []
    pairs = replacements_in_progress(view)
    for old, new in sorted(pairs, key=lambda pair: (pair[1].is_lagging, pair[0].leaves_at, pair[1].node)):
        if not new.is_serving:
            notes.append(f"node {new.node}, started to replace node {old.node}, is not responding")
        elif not _majority_is_healthy(view):
            notes.append(f"node {old.node} cannot be replaced: {_too_few_voters_note(view)}")
        elif _operator_may_be_active(new, now) and (new.is_lagging or not old.is_drained):
            notes.append(f"an operator is replacing node {old.node} with node {new.node}")
        else:
            return Decision(RepairOperation(Action.FINISH_REPLACEMENT, old.node, new.node))
    return Decision(notes=tuple(notes)) if notes else None


def _is_pointless(old: Member, new: Member, now: float) -> bool:
    """Return whether the group gains nothing by waiting for ``new`` to replace ``old``."""
    if old.health is Health.HEALTHY and not new.operator_requested:
        return True
    if not new.is_serving:
        cannot_wait = old.is_drained and old.has_spare_machine and not new.machine_up
        return new.is_drained or cannot_wait or now - new.health_since >= REPLACEMENT_GRACE_SECONDS
    if not new.is_drained:
        return False
    # A draining replacement still buys time, if it outlasts the old node and no better machine can be ready first.
    outlasts = not old.is_serving or new.leaves_at > old.leaves_at
    return not outlasts or (new.is_lagging and old.has_spare_machine)


def _waits_for_a_copy(view: GroupView, operation: RepairOperation) -> bool:
    """Return whether ``operation`` finishes a replacement whose new node is still catching up."""
    return any(member.node == operation.successor_node and member.is_lagging for member in view.members)


def _is_urgent(view: GroupView, member: Member) -> bool:
    """Return whether a drain makes the replacement of ``member`` due at once.

    A node on a volume waits for a new machine to mount it, unless a spare machine has a volume of its own. A voter that
    is down loses its grace period if a draining witness cannot leave before it.
    """
    if member.is_drained and (not member.disk_outlives_machine or (member.is_serving and member.spare_has_volume)):
        return True
    if member.is_serving or not member.is_voter:
        return False
    witnesses = [other for other in view.members if other.health is Health.DRAINING and not other.can_be_leader]
    return any(_is_urgent(view, witness) and not _can_be_replaced(view, witness) for witness in witnesses)


def _can_be_replaced(view: GroupView, member: Member) -> bool:
    """Return whether the quorum allows it. A new witness votes at once, so the others must be a majority without it."""
    return _majority_is_healthy(view, NO_NODE if member.can_be_leader else member.node)


def _begin_replacement(view: GroupView, candidates: Sequence[Member], rules: Rules, now: float) -> Decision:
    """Replace the first of ``candidates`` that the rules and the quorum allow.

    Draining members go first, voters before learners and then by deadline. The others follow, longest unhealthy first.
    """

    def rank(member: Member) -> tuple[bool, bool, float, float, NodeId]:
        if member.health is Health.DRAINING:
            return False, not member.is_voter, member.leaves_at, member.health_since, member.node
        return True, False, 0.0, member.health_since, member.node

    notes: list[str] = []
    about: list[NodeId] = []
    for member in sorted(candidates, key=rank):
        if member.health is Health.HEALTHY:
            continue
        reason = _reason_to_wait(view, member, rules, now)
        if not reason:
            return Decision(RepairOperation(Action.BEGIN_REPLACEMENT, member.node), tuple(notes), tuple(about))
        notes.append(reason)
        about.append(member.node)
    return Decision(notes=tuple(notes), note_node_ids=tuple(about))


def _reason_to_wait(view: GroupView, member: Member, rules: Rules, now: float) -> str:
    """Return why the unhealthy ``member`` is not replaced now, or "" if it is."""
    delay = rules.replacement_delay(member.health)
    if rules.replace_after is not None and _is_urgent(view, member):
        delay = 0.0
    if delay is None:
        return f"{member} and will not be replaced, because the settings disable replacement"
    if not member.has_spare_machine:
        return (
            f"{member}, and no machine is free to replace it. Add one, or let nodes share a machine (allow_colocated)"
        )
    if (left := delay - (now - member.health_since)) > 0:
        return f"{member} and will be replaced in {left:.0f} s"
    if not _can_be_replaced(view, member):
        return f"node {member.node} cannot be replaced: {_too_few_voters_note(view)}"
    # A member that could move is only still here because its move would cost the group its majority.
    if member.may_relocate_soon and not member.disk_is_on_other_machine:
        return f"{member} and will not be replaced while it may still move to a machine that has its disk"
    return ""


def _majority_is_healthy(view: GroupView, without: NodeId = NO_NODE) -> bool:
    voters = [member for member in view.members if member.is_voter]
    well = [member for member in voters if member.is_serving and member.node != without]
    return len(well) >= majority(len(voters))


def _too_few_voters_note(view: GroupView) -> str:
    voters = [member for member in view.members if member.is_voter]
    well = sum(member.is_serving for member in voters)
    return f"only {well} of {len(voters)} voters are healthy, too few to replace a node safely"


@dataclass(frozen=True, slots=True)
class Supervision:
    """The status that a supervisor reports."""

    rules: Rules
    looks: int  # the number of passes since the supervisor started
    notes: Sequence[str]  # why an expected operation is not being run
    steps: Sequence[str]  # the most recent operations, oldest first
    error: str | None  # the error from the last pass or operation, if it failed
    about: Sequence[NodeId] = ()  # the node that each of the leading notes refers to; it may have recovered


# --- invariants -------------------------------------------------------------------------------------------------------


def check_invariants(view: GroupView, rules: Rules, now: float, decision: Decision) -> None:
    """Verify the module's invariants independently of `decide`. The AssertionError names the violated one."""
    operation = decision.operation
    if operation is None:
        return
    members = {member.node: member for member in view.members}
    if operation.action is Action.RESTART_PROCESS:
        hanging = members[operation.node]
        assert hanging.machine_up, "6: its machine is up"
        assert hanging.unresponsive_period is not None, "6: it is unresponsive"
        assert rules.restart_after is not None, "6: the rules allow it"
        assert now - hanging.unresponsive_period.since >= rules.restart_after, "6: it was silent for long enough"
    voters = [member for member in view.members if member.is_voter]
    others = [member for member in voters if member.is_serving and member.node != operation.node]
    if operation.action is Action.MOVE_NODE:
        assert members[operation.node].disk_is_on_other_machine, "7: its disk is elsewhere"
        assert not members[operation.node].is_serving or 2 * len(others) > len(voters), "7: a majority stays"
    if operation.action is Action.REMOVE_LEARNER:
        assert members[operation.node].disk_is_retired, "8: it has retired"
        assert not members[operation.node].is_voter, "8: it is a learner"
    if operation.action is Action.REMOVE_WITNESS:
        assert members[operation.node].is_drained, "9: it is draining"
        assert not members[operation.node].can_be_leader, "9: it is a witness"
        assert len(voters) == 2, "9: one other voter is left"
    if operation.action in (
        Action.BEGIN_REPLACEMENT,
        Action.FINISH_REPLACEMENT,
        Action.WITHDRAW_REPLACEMENT,
        Action.REMOVE_LEARNER,
        Action.REMOVE_WITNESS,
    ):
        assert view.has_leader, "1: a leader can commit the change"
        assert not view.is_reconfiguring, "1: one change at a time"
    if operation.action in (Action.BEGIN_REPLACEMENT, Action.FINISH_REPLACEMENT):
        old = members[operation.node]
        ordered = operation.action is Action.FINISH_REPLACEMENT and members[operation.successor_node].operator_requested
        assert old.health is not Health.HEALTHY or ordered, "5: a healthy member stays"
        assert 2 * sum(member.is_serving for member in voters) > len(voters), "2: a majority serves"
    if operation.action is Action.BEGIN_REPLACEMENT:
        delay = rules.rebuild_after if old.health is Health.DAMAGED else rules.replace_after
        is_drained = old.is_drained and (not old.disk_outlives_machine or old.spare_has_volume)
        witness_drains = any(member.is_drained and not member.can_be_leader for member in voters)
        is_urgent = rules.replace_after is not None and (is_drained or (witness_drains and not old.is_serving))
        assert is_urgent or delay is not None, "3: the rules allow it"
        assert is_urgent or now - old.health_since >= (delay or 0.0), "3: it was unhealthy for long enough"
        assert old.is_voter or not old.disk_is_retired, "8: a retired learner is not replaced"
        assert old.has_spare_machine, "3: a machine is free"
        if old.disk_is_on_other_machine:
            assert old.is_serving, "7: a move comes first"
            assert 2 * len(others) <= len(voters), "7: a move that keeps a majority comes first"
        else:
            assert not old.may_relocate_soon, "7: the search for its disk comes first"
        replacements = [m for m in view.members if m.replaces_node]
        halfway = [m for m in replacements if m.replaces_node in members or not (m.is_voter or m.replaces_learner)]
        assert not halfway or is_urgent, "4: a replacement in progress finishes first"
        assert all(old.node not in (m.node, m.replaces_node) for m in halfway), "4: it has no replacement yet"
    if operation.action is Action.FINISH_REPLACEMENT:
        new = members[operation.successor_node]
        assert new.replaces_node == operation.node, "4: the new node was started to replace this one"
        assert new.is_serving, "4: the new node is healthy"
        is_abandoned = now - new.health_since >= REPLACEMENT_GRACE_SECONDS
        assert is_abandoned or old.is_drained or not new.operator_requested, "5: its operator is not interrupted"
