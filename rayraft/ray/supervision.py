"""What a supervisor does next. This module is pure: from one look at the group it decides on at most one step.

From look to look it only remembers since when each node has been in its condition, so any supervisor can go on where
another one ended. What must hold (`check` verifies it):

1. At most one step at a time, except for moves of nodes that are down, and none that changes the members while
   another change is under way.
2. A member is replaced only while a majority of the voters is well, itself not counted.
3. A member is replaced only when it has been ill for as long as the rules say, and only where there is room.
4. A replacement that was begun is finished or withdrawn before the next one begins.
5. A healthy member is replaced only where an operator began that, and seems to have been interrupted, or where its
   machine is about to be taken away with its disk.
6. A process is ended only if it has answered nobody for as long as the rules say, on a machine that is up.
7. A member whose disk another machine has moves there and is not replaced. One that serves moves only while a majority
   of the voters is well without it.
8. A learner that has retired can never run again, so it is removed and not replaced.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence, Set
from dataclasses import dataclass

import msgspec

from rayraft.raft.quorum import majority
from rayraft.raft.types import NO_NODE, NodeId

STRANGER_SECONDS = 15.0  # for the operator who removed a node to end its actor
HALFWAY_SECONDS = 60.0  # for the operator who started a node in the place of another one
ABANDONED_SECONDS = 300.0  # for the operator who started a node that is to become a member
MOST_PATIENCE = 64  # times `restart_after`, for a node whose process was ended again and again


class Health(enum.Enum):
    WELL = "well"
    LEAVING = "leaving"  # it is well, and its machine is about to be taken away
    AWAY = "away"  # it does not answer, or does not run; it may come back
    DAMAGED = "damaged"  # its disk is lost or damaged: it will not come back by itself
    GONE = "gone"  # Ray has no actor of it, so nothing would start it again


class Rules(msgspec.Struct, frozen=True, kw_only=True):
    """How long a supervisor waits before it replaces a node or ends a process, in seconds; None: for ever."""

    replace_after: float | None = 300.0  # for a node that is away
    rebuild_after: float | None = 30.0  # for a node whose disk is damaged
    restart_after: float | None = 60.0  # for a process that answers nobody

    def patience(self, health: Health) -> float | None:
        if health is Health.LEAVING:
            return None if self.replace_after is None else 0.0
        return self.rebuild_after if health is Health.DAMAGED else self.replace_after


@dataclass(frozen=True, slots=True)
class Silence:
    """Since when a node with an actor has answered neither the supervisor nor any other node: it may hang."""

    since: float  # or since its process was last ended
    ended: int = 0  # how often its process was ended since the node last answered

    def patience(self, rules: Rules) -> float | None:
        """Return how long to wait before ending the process: longer each time, for a node may only be slow to start."""
        return None if rules.restart_after is None else rules.restart_after * min(2**self.ended, MOST_PATIENCE)


@dataclass(frozen=True, slots=True)
class Member:
    """A member of the group as the supervisor sees it."""

    node: NodeId
    votes: bool
    health: Health
    since: float  # when its health was first seen to be so
    machine_up: bool = True
    room: bool = True  # another machine is free for a node that takes its place
    replaces: NodeId = NO_NODE  # the node whose place it was started to take
    ordered: bool = False  # by an operator; False: by a supervisor
    silence: Silence | None = None
    leads: bool = False
    may_lead: bool = True  # False: a witness
    can_move: bool = False  # another machine has its disk
    may_move_soon: bool = False  # a machine has yet to report its disks, or the head has this one and is a last resort
    on_volume: bool = False  # its disk outlives its machine, so a drain is no reason to copy its data
    retired: bool = False  # its disk is marked as removed: whoever added it has given up
    trouble: str = ""  # what is wrong, in the words of `rayraft status`; empty: ``health`` says it

    @property
    def serves(self) -> bool:
        return self.health in (Health.WELL, Health.LEAVING)

    def __str__(self) -> str:
        return f"node {self.node} {self.trouble or f'is {self.health.value}'}"


@dataclass(frozen=True, slots=True)
class Stranger:
    """An actor of a node that is not a member."""

    node: NodeId
    was_member: bool
    since: float
    replaces: NodeId = NO_NODE


@dataclass(frozen=True, slots=True)
class GroupView:
    """The group at one moment, as the supervisor sees it."""

    members: tuple[Member, ...]
    strangers: tuple[Stranger, ...] = ()
    unmarked: Set[NodeId] = frozenset()  # removed nodes whose disks are not marked yet
    led: bool = True  # a leader serves
    changing: bool = False  # a change of the members is under way
    stuck: bool = False  # the nodes are up, and wait for an operator to decide about a command


# --- steps ------------------------------------------------------------------------------------------------------------


class Action(enum.Enum):
    """What a step does, in the words of `rayraft status`."""

    REVIVE = "starting node {node} again, on its machine and disk"
    MOVE = "moving node {node} to the machine that has its disk"
    RESTART = "ending the process of node {node}, which answers nobody, so that Ray starts a new one"
    TRANSFER = "having node {successor} lead, because the machine of node {node} is taken away"
    BEGIN = "starting a new node to replace node {node}"
    FINISH = "replacing node {node} with node {successor}"
    WITHDRAW = "removing node {node}, which was started for a place that is not free"
    DROP = "removing node {node}, a learner that could not be added"
    DISMISS = "ending the actor of node {node}, which is not a member"
    MARK_DISK = "marking the disk of node {node}, which was removed while it was away"


@dataclass(frozen=True, slots=True)
class Step:
    action: Action
    node: NodeId
    successor: NodeId = NO_NODE

    def __str__(self) -> str:
        return self.action.value.format(node=self.node, successor=self.successor)


@dataclass(frozen=True, slots=True)
class Decision:
    """The next step, if any, and notes for the operator."""

    step: Step | None = None
    notes: tuple[str, ...] = ()  # why a step that an operator may expect is not taken
    about: tuple[NodeId, ...] = ()  # the node that each of the first notes is about


def decide(view: GroupView, rules: Rules, now: float) -> Decision:
    """Return the next step, or why there is none."""
    for member in view.members:
        if member.can_move and not member.serves:
            return Decision(Step(Action.MOVE, member.node))
        if member.health is Health.GONE and member.machine_up:
            return Decision(Step(Action.REVIVE, member.node))
        if _hangs(member, rules, now):
            return Decision(Step(Action.RESTART, member.node))
    if not view.led and view.stuck:
        return Decision(notes=("the nodes are stuck at a command, about which an operator has to decide",))
    if not view.led:
        return Decision(notes=("no leader serves: nothing can be replaced until a majority of the voters is back",))
    if (transfer := _transfer_lead(view)) is not None:
        return Decision(transfer)
    for stranger in view.strangers:
        if now - stranger.since >= _patience_with(stranger):
            return Decision(Step(Action.DISMISS, stranger.node))
    if view.unmarked:
        return Decision(Step(Action.MARK_DISK, min(view.unmarked)))
    if view.changing:
        return Decision(notes=("a change of the members is under way",))
    for member in view.members:
        if member.retired and not member.votes:
            return Decision(Step(Action.DROP, member.node))
    for member in view.members:
        if member.can_move and _majority_is_well(view, member.node):
            return Decision(Step(Action.MOVE, member.node))
    return _continue_replacement(view, rules, now) or _begin(view, rules, now)


def steps_of(view: GroupView, decision: Decision) -> list[Step]:
    """Return the decided step. Nodes that are down all move together: a majority may need several of them."""
    moves = [Step(Action.MOVE, member.node) for member in view.members if member.can_move and not member.serves]
    return moves if decision.step in moves else [decision.step] if decision.step is not None else []


def _transfer_lead(view: GroupView) -> Step | None:
    leader = next((member for member in view.members if member.leads and member.health is Health.LEAVING), None)
    able = [member.node for member in view.members if member.votes and member.may_lead and member.health is Health.WELL]
    return Step(Action.TRANSFER, leader.node, min(able)) if leader is not None and able else None


def _hangs(member: Member, rules: Rules, now: float) -> bool:
    if member.silence is None or not member.machine_up:
        return False
    patience = member.silence.patience(rules)
    return patience is not None and now - member.silence.since >= patience


def _is_with_operator(new: Member, now: float) -> bool:
    """Return whether the operator who started the node may still be working on it, and must not be disturbed."""
    return new.ordered and now - new.since < HALFWAY_SECONDS


def _patience_with(stranger: Stranger) -> float:
    if stranger.was_member:
        return STRANGER_SECONDS
    return HALFWAY_SECONDS if stranger.replaces else ABANDONED_SECONDS


def _continue_replacement(view: GroupView, rules: Rules, now: float) -> Decision | None:
    """Finish or withdraw a replacement that was begun, by any supervisor or operator."""
    members = {member.node: member for member in view.members}
    claimed: set[NodeId] = set()
    for new in sorted(view.members, key=lambda member: member.node):
        old = members.get(new.replaces)
        if not new.replaces or (old is None and new.votes):
            continue  # it took the place
        if old is None or (old.health is Health.WELL and not new.ordered) or new.replaces in claimed:
            return Decision(Step(Action.WITHDRAW, new.node))
        claimed.add(new.replaces)
    for new in sorted(view.members, key=lambda member: member.node):
        if new.replaces not in claimed:
            continue
        if not new.serves:
            if now - new.since >= HALFWAY_SECONDS:
                return Decision(Step(Action.WITHDRAW, new.node))
            return Decision(notes=(f"node {new.node}, started to replace node {new.replaces}, does not answer",))
        if not _majority_is_well(view, new.replaces):
            return Decision(notes=(f"node {new.replaces} is not replaced: {_too_few(view)}",))
        if _is_with_operator(new, now):
            return Decision(notes=(f"an operator replaces node {new.replaces} with node {new.node}",))
        return Decision(Step(Action.FINISH, new.replaces, new.node))
    return None


def _begin(view: GroupView, rules: Rules, now: float) -> Decision:
    """Replace the member that has been ill for longest, if the rules and the others allow it."""
    notes, about = [], []
    for member in sorted(view.members, key=lambda member: (member.since, member.node)):
        waits = member.health is Health.LEAVING and member.on_volume
        patience = rules.patience(Health.AWAY if waits else member.health)
        if member.health is Health.WELL:
            continue
        about.append(member.node)
        if patience is None:
            notes.append(f"{member}, and is never replaced: the settings forbid it")
        elif now - member.since < patience:
            left = patience - (now - member.since)
            notes.append(f"{member}, and is replaced in {left:.0f} s")
        elif not _majority_is_well(view, member.node):
            notes.append(f"node {member.node} is not replaced: {_too_few(view)}")
        elif member.may_move_soon:
            notes.append(f"{member}, and is not replaced while it may still move to a machine that has its disk")
        elif not member.room:
            notes.append(
                f"{member}, and no machine is free to replace it: add one, or allow nodes to share one "
                "(allow_colocated)"
            )
        else:
            return Decision(Step(Action.BEGIN, member.node), tuple(notes), tuple(about))
    return Decision(notes=tuple(notes), about=tuple(about))


def _majority_is_well(view: GroupView, without: NodeId) -> bool:
    voters = [member for member in view.members if member.votes]
    well = [member for member in voters if member.serves and member.node != without]
    return len(well) >= majority(len(voters))


def _too_few(view: GroupView) -> str:
    voters = [member for member in view.members if member.votes]
    well = sum(member.serves for member in voters)
    return f"only {well} of {len(voters)} voters are well, too few to replace a node safely"


@dataclass(frozen=True, slots=True)
class Supervision:
    """What a supervisor reports about itself."""

    rules: Rules
    looks: int  # since it was started
    notes: Sequence[str]  # why a step that an operator may expect is not taken
    steps: Sequence[str]  # the last ones, oldest first
    error: str | None  # of the last look or step, if it failed
    about: Sequence[NodeId] = ()  # the node that each of the first notes is about; it may be well again


# --- the invariants ---------------------------------------------------------------------------------------------------


def check(view: GroupView, rules: Rules, now: float, decision: Decision) -> None:
    """Verify the invariants above independently of `decide`. The AssertionError names the one that is broken."""
    step = decision.step
    if step is None:
        return
    members = {member.node: member for member in view.members}
    if step.action is Action.RESTART:
        hanging = members[step.node]
        assert hanging.machine_up, "6: its machine is up"
        assert hanging.silence is not None, "6: nobody hears from it"
        assert rules.restart_after is not None, "6: the rules allow it"
        assert now - hanging.silence.since >= rules.restart_after, "6: it was silent for long enough"
    voters = [member for member in view.members if member.votes]
    others = [member for member in voters if member.serves and member.node != step.node]
    if step.action is Action.MOVE:
        assert members[step.node].can_move, "7: its disk is elsewhere"
        assert not members[step.node].serves or 2 * len(others) > len(voters), "7: a majority stays"
    if step.action is Action.DROP:
        assert members[step.node].retired, "8: it has retired"
        assert not members[step.node].votes, "8: it is a learner"
    if step.action in (Action.BEGIN, Action.FINISH, Action.WITHDRAW, Action.DROP):
        assert view.led, "1: somebody can carry the change out"
        assert not view.changing, "1: one change at a time"
    if step.action in (Action.BEGIN, Action.FINISH):
        old = members[step.node]
        ordered = step.action is Action.FINISH and members[step.successor].ordered
        assert old.health is not Health.WELL or ordered, "5: a healthy member stays"
        assert 2 * len(others) > len(voters), "2: a majority is well"
    if step.action is Action.BEGIN:
        patience = rules.rebuild_after if old.health is Health.DAMAGED else rules.replace_after
        assert patience is not None, "3: the rules allow it"
        is_urgent = old.health is Health.LEAVING and not old.on_volume
        assert now - old.since >= patience or is_urgent, "3: it was ill for long enough"
        assert old.votes or not old.retired, "8: a retired learner is not replaced"
        assert old.room, "3: there is room"
        assert not old.can_move, "7: a move comes first"
        assert not old.may_move_soon, "7: so does the search for its disk"
        halfway = [m for m in view.members if m.replaces and (m.replaces in members or not m.votes)]
        assert not halfway, "4: what was begun is finished first"
    if step.action is Action.FINISH:
        new = members[step.successor]
        assert new.replaces == step.node, "4: the new one was started for this place"
        assert new.serves, "4: the new one is well"
        assert now - new.since >= HALFWAY_SECONDS or not new.ordered, "5: its operator is left in peace"
