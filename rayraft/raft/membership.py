"""Membership changes: the rules for moving from one configuration to the next (Raft §6, thesis chapter 4).

A simple change (`apply_simple_change`) affects at most one voter, so every old quorum overlaps every new quorum. Larger
changes use joint consensus (`enter_joint`, `leave_joint`), which needs a majority of both voter sets. These are pure
functions from one `Configuration` to the next, and a CONFIGURATION entry stores the complete result.

Invariants of a configuration (`check` verifies them, and every function here preserves them):

1. ``voters``, ``outgoing``, ``learners``, ``learners_next`` and ``witnesses`` are strictly increasing, and no ID is
   `NO_NODE`.
2. No learner is a voter in either half, and no node in ``learners_next`` is in ``voters`` or ``learners``.
3. ``learners_next`` is a subset of ``outgoing``. A demoted voter votes in the old half until joint consensus ends.
4. Outside joint consensus, ``learners_next`` is empty and ``auto_leave`` is off.
5. Every witness is a voter in one of the halves, and witnesses are a majority of neither. Every quorum therefore
   includes a voter that stores the data and can lead.
6. After the first change, ``highest_id`` is at least every member's ID. IDs are never reused.
7. ``preferred`` lists only members that are not witnesses, without duplicates.
8. A configuration that has members has voters.
"""

import enum
from collections.abc import Iterable, Sequence, Set

import msgspec

from rayraft.raft.ready import ProposalRefused
from rayraft.raft.types import NO_NODE, Configuration, NodeId


class ChangeRefused(ProposalRefused):
    """The membership change is not valid for the current configuration. Nothing was changed."""


class ChangePending(ChangeRefused):
    """The leader cannot change the membership right now. Try again shortly."""


class ChangeKind(enum.IntEnum):
    ADD_VOTER = 1  # also promotes a learner
    ADD_LEARNER = 2  # also demotes a voter
    REMOVE = 3
    ADD_WITNESS = 4


class MembershipChange(msgspec.Struct, frozen=True, array_like=True):
    """A change to one node. It has no effect if the node already has that role or is `NO_NODE`."""

    kind: ChangeKind
    node: NodeId


# --- transitions ------------------------------------------------------------------------------------------------------


def apply_simple_change(configuration: Configuration, changes: Iterable[MembershipChange]) -> Configuration:
    """Return the configuration after ``changes`` to at most one voter and any learners (thesis §4.2.1)."""
    _require_not_joint(configuration)
    draft = _ConfigurationDraft(configuration)
    draft.apply(changes)
    after = draft.to_configuration()
    changed_voters = set(configuration.voters) ^ set(after.voters)
    if len(changed_voters) > 1:
        raise ChangeRefused(
            "more than one voter would change at once. Use joint consensus, or make one change at a time"
        )
    return after


def enter_joint(
    configuration: Configuration, changes: Iterable[MembershipChange], *, auto_leave: bool
) -> Configuration:
    """Return the joint configuration for a change of any size, in which old and new voters both decide (§6).

    With ``auto_leave``, the leader proposes the final configuration as soon as this one is committed.
    """
    _require_not_joint(configuration)
    if not configuration.voters:
        raise ChangeRefused("there are no voters yet. Add the first one with a simple change")
    draft = _ConfigurationDraft(configuration)
    draft.outgoing = set(draft.voters)
    draft.auto_leave = auto_leave
    draft.apply(changes)
    return draft.to_configuration()


def leave_joint(configuration: Configuration) -> Configuration:
    """Return the final configuration, in which the new voters decide alone and demoted voters are learners."""
    if not configuration.is_joint:
        raise ChangeRefused("the group is not in a joint configuration, so there is nothing to leave")
    draft = _ConfigurationDraft(configuration)
    draft.outgoing = set()
    draft.learners |= draft.learners_next
    draft.learners_next = set()
    draft.auto_leave = False
    return draft.to_configuration()


def with_preferred_leaders(configuration: Configuration, nodes: Sequence[NodeId]) -> Configuration:
    """Return the configuration with ``nodes`` as the preferred leaders, most preferred first."""
    for node in nodes:
        if not configuration.has_member(node):
            raise ChangeRefused(f"node {node} is not a member, so it cannot be preferred. Add it first")
        if node in configuration.witnesses:
            raise ChangeRefused(f"node {node} is a witness and never leads. Prefer a node that stores data")
    without_duplicates = tuple(dict.fromkeys(nodes))
    return msgspec.structs.replace(configuration, preferred=without_duplicates)


def needs_joint(configuration: Configuration, changes: Iterable[MembershipChange]) -> bool:
    """Return whether more than one voter would change, which requires joint consensus."""
    draft = _ConfigurationDraft(configuration)
    draft.apply(changes)
    changed_voters = set(configuration.voters) ^ draft.voters
    return len(changed_voters) > 1


def check_ids_not_reused(configuration: Configuration, changes: Iterable[MembershipChange]) -> None:
    """Raise ChangeRefused if a node ID would be reused. Votes cast under that ID may be on a lost disk.

    Only the highest ID is recorded, so every ID up to it that is not a member's counts as removed.
    """
    members = set(configuration.members())
    highest = max([configuration.highest_id, *members])
    removed_now: set[NodeId] = set()
    for change in changes:
        if change.kind is ChangeKind.REMOVE:
            removed_now.add(change.node)
            continue
        was_removed_earlier = change.node not in members and NO_NODE < change.node <= highest
        if was_removed_earlier or change.node in removed_now:
            raise ChangeRefused(
                f"node {change.node} was a member before, and IDs are never reused. Use {highest + 1} or higher"
            )


class _ConfigurationDraft:
    """A mutable configuration to which changes are applied.

    In joint consensus, ``outgoing`` holds the old voters, which changes leave alone, and ``learners_next`` those of
    them that become learners afterward. A witness is a voter that stores no data. ``witnesses`` and
    ``non_witness_nodes`` keep removed nodes, so that removing and adding a node cannot change which of the two it is.
    """

    def __init__(self, before: Configuration) -> None:
        self.voters = set(before.voters)
        self.outgoing = set(before.outgoing)
        self.learners = set(before.learners)
        self.learners_next = set(before.learners_next)
        self.auto_leave = before.auto_leave
        self.witnesses = set(before.witnesses)
        self.non_witness_nodes = set(before.members()) - self.witnesses
        self.preferred = list(before.preferred)
        self.highest_id = max([before.highest_id, *before.members()])

    def apply(self, changes: Iterable[MembershipChange]) -> None:
        """Take each changed node out of its current role, then give it the new one unless it is removed."""
        for change in changes:
            node = change.node
            if node == NO_NODE:
                continue
            for group in (self.voters, self.learners, self.learners_next):
                group.discard(node)
            if change.kind is ChangeKind.REMOVE:
                self.preferred = [other for other in self.preferred if other != node]
                continue
            self._record_witness_status(node, witness=change.kind is ChangeKind.ADD_WITNESS)
            if change.kind is not ChangeKind.ADD_LEARNER:  # a witness is a voter too
                self.voters.add(node)
            elif node in self.outgoing:  # a demoted voter votes until joint consensus ends (invariant 3)
                self.learners_next.add(node)
            else:
                self.learners.add(node)

    def _record_witness_status(self, node: NodeId, *, witness: bool) -> None:
        """Record an added node, and whether it is a witness. Raise ChangeRefused if that would change for a member."""
        remedy = "Remove it and add a node with a new ID"
        if witness:
            if node in self.non_witness_nodes:
                raise ChangeRefused(f"node {node} is not a witness, and that cannot change. {remedy}")
            self.witnesses.add(node)
        else:
            if node in self.witnesses:
                raise ChangeRefused(f"node {node} is a witness, and that cannot change. {remedy}")
            self.non_witness_nodes.add(node)
        self.highest_id = max(self.highest_id, node)

    def to_configuration(self) -> Configuration:
        """Return the finished configuration. Raise ChangeRefused if a quorum could lack a voter that stores data."""
        if not self.voters:
            raise ChangeRefused("no voter would be left. Add another voter first")
        if self.voters <= self.witnesses:
            raise ChangeRefused(
                "only witnesses would vote, and a witness never leads. Keep or add a voter that stores data"
            )
        if witnesses_are_majority(self.voters, self.witnesses):
            raise ChangeRefused(
                "witnesses alone would be a majority and could commit entries that no node stores. Add a voter that "
                "stores data first"
            )
        remaining_witnesses = self.witnesses & (self.voters | self.outgoing)
        return Configuration(
            voters=tuple(sorted(self.voters)),
            outgoing=tuple(sorted(self.outgoing)),
            learners=tuple(sorted(self.learners)),
            learners_next=tuple(sorted(self.learners_next)),
            auto_leave=self.auto_leave,
            witnesses=tuple(sorted(remaining_witnesses)),
            highest_id=self.highest_id,
            preferred=tuple(self.preferred),
        )


def _require_not_joint(configuration: Configuration) -> None:
    if configuration.is_joint and configuration.auto_leave:
        raise ChangePending("the group is in a joint configuration, which ends automatically. Try again shortly")
    if configuration.is_joint:
        raise ChangeRefused("the group is in a joint configuration. Leave it first")


def witnesses_are_majority(voters: Set[NodeId], witnesses: Set[NodeId]) -> bool:
    """Return whether witnesses make up a majority of ``voters``."""
    return 2 * len(voters & witnesses) > len(voters)


# --- encoding of CONFIGURATION entries --------------------------------------------------------------------------------

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Configuration)


def encode_configuration(configuration: Configuration) -> bytes:
    return _encoder.encode(configuration)


def decode_configuration(data: bytes) -> Configuration:
    """Decode a configuration. Fields that an older version did not write get their defaults."""
    return _decoder.decode(data)


# --- invariants -------------------------------------------------------------------------------------------------------


def check(configuration: Configuration) -> None:
    """Verify the module's invariants. The AssertionError names the violated one."""
    for ids in (
        configuration.voters,
        configuration.outgoing,
        configuration.learners,
        configuration.learners_next,
        configuration.witnesses,
    ):
        assert list(ids) == sorted(set(ids)), "1: IDs are strictly increasing"
        assert NO_NODE not in ids, "1: no ID is NO_NODE"

    voters = set(configuration.voters)
    outgoing = set(configuration.outgoing)
    learners = set(configuration.learners)
    learners_next = set(configuration.learners_next)
    assert learners.isdisjoint(voters | outgoing), "2: no learner votes"
    assert learners_next.isdisjoint(voters | learners), "2: a node that will become a learner is not one yet"
    assert learners_next <= outgoing, "3: a node that will become a learner votes until then"
    if not configuration.is_joint:
        assert not learners_next, "4: nothing is pending outside joint consensus"
        assert not configuration.auto_leave, "4: nothing is pending outside joint consensus"

    witnesses = set(configuration.witnesses)
    assert witnesses <= voters | outgoing, "5: witnesses vote"
    if voters:
        assert voters - witnesses, "5: some voter can lead"
    if outgoing:
        assert outgoing - witnesses, "5: some voter in the outgoing half can lead"
    assert not witnesses_are_majority(voters, witnesses), "5: every majority holds the data"
    assert not witnesses_are_majority(outgoing, witnesses), "5: every majority of the outgoing half holds the data"

    members = set(configuration.members())
    if configuration.highest_id != NO_NODE:  # it is unset until the first change
        assert configuration.highest_id >= max(members, default=NO_NODE), "6: no member above highest_id"
    preferred = set(configuration.preferred)
    assert len(preferred) == len(configuration.preferred), "7: preferred nodes are unique"
    assert preferred <= members - witnesses, "7: only members that can lead are preferred"
    if members:
        assert voters, "8: a group has voters"
