"""Changes of membership: which configuration may follow which (Raft §6, thesis chapter 4).

One step may change one voter (`simple`): then every quorum before it shares a node with every quorum after it. Larger
changes go through joint consensus (`enter_joint`, `leave_joint`), in which both sets of voters decide. These are pure
functions from one `Configuration` to the next; a CONFIGURATION entry holds the whole result.

Invariants of a configuration (`check` verifies them; every function here keeps them):

1. ``voters``, ``outgoing``, ``learners``, ``learners_next`` and ``witnesses`` ascend strictly; no id is `NO_NODE`.
2. No learner is a voter of either half, and no node in ``learners_next`` is in ``voters`` or ``learners``.
3. ``learners_next`` is a part of ``outgoing``: a demoted voter votes in the old half until the joint phase ends.
4. Outside joint consensus ``learners_next`` is empty and ``auto_leave`` is off.
5. Witnesses are voters of either half, and a majority of neither: every quorum has a voter that stores the data and can
   lead.
6. ``highest_id`` is at least the id of every member, once there was a change: ids are never used again.
7. ``preferred`` names members that are not witnesses, each once.
8. If there are members, there are voters.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence, Set

import msgspec

from rayraft.raft.ready import ProposalRefused
from rayraft.raft.types import NO_NODE, Configuration, NodeId


class ChangeRefused(ProposalRefused):
    """This change of membership cannot follow the configuration in force; nothing was changed."""


class ChangePending(ChangeRefused):
    """The leader cannot change the members now, but will be able to shortly: try again."""


class ChangeKind(enum.IntEnum):
    ADD_VOTER = 1  # also promotes a learner
    ADD_LEARNER = 2  # also demotes a voter
    REMOVE = 3
    ADD_WITNESS = 4


class MembershipChange(msgspec.Struct, frozen=True, array_like=True):
    """A change of one node. It has no effect if the node is already so, or is `NO_NODE`."""

    kind: ChangeKind
    node: NodeId


# --- from one configuration to the next -------------------------------------------------------------------------------


def simple(configuration: Configuration, changes: Iterable[MembershipChange]) -> Configuration:
    """Return the configuration after ``changes`` of at most one voter and any number of learners (thesis §4.2.1)."""
    _require_settled(configuration)
    draft = _Draft(configuration)
    draft.apply(changes)
    after = draft.finish()
    if len(set(configuration.voters) ^ set(after.voters)) > 1:
        raise ChangeRefused(
            "more than one voter would change at once: use joint consensus, or one change after the other"
        )
    return after


def enter_joint(
    configuration: Configuration, changes: Iterable[MembershipChange], *, auto_leave: bool
) -> Configuration:
    """Return the first half of a change of any size: the old voters decide together with the new ones (§6).

    With ``auto_leave`` the leader proposes the second half as soon as this one is committed.
    """
    _require_settled(configuration)
    if not configuration.voters:
        raise ChangeRefused("there are no voters yet: make the first one a member by a simple change")
    draft = _Draft(configuration)
    draft.outgoing = set(draft.voters)
    draft.auto_leave = auto_leave
    draft.apply(changes)
    return draft.finish()


def leave_joint(configuration: Configuration) -> Configuration:
    """Return the second half: the new voters decide alone, and demoted voters become learners."""
    if not configuration.is_joint:
        raise ChangeRefused("no joint configuration is in force: there is nothing to leave")
    draft = _Draft(configuration)
    draft.outgoing = set()
    draft.learners |= draft.learners_next
    draft.learners_next = set()
    draft.auto_leave = False
    return draft.finish()


def prefer(configuration: Configuration, nodes: Sequence[NodeId]) -> Configuration:
    """Return the same members with ``nodes`` as preferred leaders, the most preferred first."""
    for node in nodes:
        if not configuration.has_member(node):
            raise ChangeRefused(f"node {node} is not a member, so it cannot be preferred: add it first")
        if node in configuration.witnesses:
            raise ChangeRefused(f"node {node} is a witness and never leads: prefer one that stores data")
    return msgspec.structs.replace(configuration, preferred=tuple(dict.fromkeys(nodes)))


def needs_joint(configuration: Configuration, changes: Iterable[MembershipChange]) -> bool:
    """Return whether more than one voter would change, which `simple` refuses and `enter_joint` may allow."""
    draft = _Draft(configuration)
    draft.apply(changes)
    return len(set(configuration.voters) ^ draft.voters) > 1


def check_fresh(configuration: Configuration, changes: Iterable[MembershipChange]) -> None:
    """Raise ChangeRefused if an id would be used again: votes that were given under it may be on a lost disk."""
    members = set(configuration.members())
    highest = max([configuration.highest_id, *members])
    removed: set[NodeId] = set()
    for change in changes:
        if change.kind is ChangeKind.REMOVE:
            removed.add(change.node)
        elif change.node in removed or (change.node not in members and NO_NODE < change.node <= highest):
            raise ChangeRefused(
                f"node {change.node} was a member before, and ids are never used again: use {highest + 1} or higher"
            )


class _Draft:
    """A configuration that is being changed."""

    def __init__(self, before: Configuration) -> None:
        self.voters, self.outgoing = set(before.voters), set(before.outgoing)
        self.learners, self.learners_next = set(before.learners), set(before.learners_next)
        self.auto_leave = before.auto_leave
        self.witnesses = set(before.witnesses)  # also those that these changes remove again
        self.with_data = set(before.members()) - self.witnesses  # likewise, the members that are not witnesses
        self.preferred = list(before.preferred)
        self.highest_id = max([before.highest_id, *before.members()])

    def apply(self, changes: Iterable[MembershipChange]) -> None:
        for change in changes:
            node = change.node
            if node == NO_NODE:
                continue
            for group in (self.voters, self.learners, self.learners_next):
                group.discard(node)
            if change.kind is ChangeKind.REMOVE:
                self.preferred = [other for other in self.preferred if other != node]
                continue
            self._note_kind(node, witness=change.kind is ChangeKind.ADD_WITNESS)
            if change.kind is not ChangeKind.ADD_LEARNER:
                self.voters.add(node)
            elif node in self.outgoing:
                self.learners_next.add(node)
            else:
                self.learners.add(node)

    def _note_kind(self, node: NodeId, *, witness: bool) -> None:
        if node in (self.with_data if witness else self.witnesses):
            raise ChangeRefused(
                f"node {node} is {'not a witness' if witness else 'a witness'}, and that cannot change: "
                f"remove it and add a node with a new id"
            )
        (self.witnesses if witness else self.with_data).add(node)
        self.highest_id = max(self.highest_id, node)

    def finish(self) -> Configuration:
        if not self.voters:
            raise ChangeRefused("no voter would be left: add another voter first")
        if self.voters <= self.witnesses:
            raise ChangeRefused(
                "only witnesses would vote, and a witness never leads: keep or add a voter that stores data"
            )
        if witnesses_decide(self.voters, self.witnesses):
            raise ChangeRefused(
                "witnesses alone would be a majority, and could commit what no disk holds: add a voter with data first"
            )
        return Configuration(
            voters=tuple(sorted(self.voters)),
            outgoing=tuple(sorted(self.outgoing)),
            learners=tuple(sorted(self.learners)),
            learners_next=tuple(sorted(self.learners_next)),
            auto_leave=self.auto_leave,
            witnesses=tuple(sorted(self.witnesses & (self.voters | self.outgoing))),
            highest_id=self.highest_id,
            preferred=tuple(self.preferred),
        )


def _require_settled(configuration: Configuration) -> None:
    if configuration.is_joint and configuration.auto_leave:
        raise ChangePending("a joint configuration is in force, and ends by itself: ask again shortly")
    if configuration.is_joint:
        raise ChangeRefused("a joint configuration is in force: leave it first")


def witnesses_decide(voters: Set[NodeId], witnesses: Set[NodeId]) -> bool:
    """Return whether the witnesses among ``voters`` are a majority of them."""
    return 2 * len(voters & witnesses) > len(voters)


# --- the data of a CONFIGURATION entry --------------------------------------------------------------------------------

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Configuration)


def encode_configuration(configuration: Configuration) -> bytes:
    return _encoder.encode(configuration)


def decode_configuration(data: bytes) -> Configuration:
    """Decode a configuration; fields that an older version did not write get their defaults."""
    return _decoder.decode(data)


# --- the invariants ---------------------------------------------------------------------------------------------------


def check(configuration: Configuration) -> None:
    """Verify the invariants stated at the top; AssertionError names the one that broke."""
    c = configuration
    for ids in (c.voters, c.outgoing, c.learners, c.learners_next, c.witnesses):
        assert list(ids) == sorted(set(ids)), "1: ids ascend, each once"
        assert NO_NODE not in ids, "1: no id is NO_NODE"
    voters, outgoing, witnesses = set(c.voters), set(c.outgoing), set(c.witnesses)
    assert not set(c.learners) & (voters | outgoing), "2: no learner votes"
    assert not set(c.learners_next) & (voters | set(c.learners)), "2: a node that will become a learner is not one yet"
    assert set(c.learners_next) <= outgoing, "3: a node that will become a learner votes until then"
    assert c.is_joint or not (c.learners_next or c.auto_leave), "4: nothing waits outside joint consensus"
    assert witnesses <= voters | outgoing, "5: witnesses vote"
    assert not voters or voters - witnesses, "5: somebody can lead"
    assert not outgoing or outgoing - witnesses, "5: somebody can lead the outgoing half"
    assert not witnesses_decide(voters, witnesses), "5: every majority holds the data"
    assert not witnesses_decide(outgoing, witnesses), "5: every majority of the outgoing half holds the data"
    members = set(c.members())
    assert not c.highest_id or c.highest_id >= max(members, default=NO_NODE), "6: no member above highest_id"
    assert len(set(c.preferred)) == len(c.preferred), "7: each preferred node once"
    assert set(c.preferred) <= members - witnesses, "7: only members that can lead are preferred"
    assert voters or not members, "8: a group has voters"
