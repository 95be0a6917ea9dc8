"""Quorum arithmetic: the committed index and the election result, for simple and joint configurations.

A quorum of a voter set is any majority of it. A quorum of a joint configuration is a majority of both ``voters`` and
``outgoing`` (Raft §6). Learners never count.

Safety rests on overlap: any two quorums of a voter set share a node. A joint quorum therefore overlaps every quorum of
either half, and every quorum of another configuration that shares a half, so two disjoint sets of nodes can never both
decide.

An empty half commits everything and wins every vote, so a simple configuration is a joint one with an empty
``outgoing``. Results are ordered so that a joint result is the ``min`` of the results of its halves. These pure
functions run for every response, so they allocate as little as possible.

IDs must be unique within a half, which `membership` guarantees.
"""

import enum
from collections.abc import Collection, Mapping
from itertools import repeat
from typing import Final

from rayraft.raft.types import Configuration, NodeId

UNBOUNDED_INDEX: Final = (1 << 63) - 1
"""The committed index of an empty configuration. It exceeds every index, so it is the identity for ``min``."""


class VoteResult(enum.IntEnum):
    """The state of an election. WON and LOST are final, because outstanding votes cannot change them."""

    LOST = 1
    PENDING = 2
    WON = 3


def majority(n: int) -> int:
    """Return the size of the smallest quorum of ``n`` voters."""
    return n // 2 + 1


def committed_index[Number: (int, float)](configuration: Configuration, match: Mapping[NodeId, Number]) -> Number:
    """Return the highest index that a quorum has stored, or ``UNBOUNDED_INDEX`` if there are no voters.

    ``match`` maps each node to its match index, and a missing node counts as 0. The values may also be read rounds or
    timestamps, in which case the result is the highest one that a quorum has confirmed. A leader may commit this index
    only if the entry is of its own term (§5.4.2), which the caller must check.
    """
    committed: Number = UNBOUNDED_INDEX
    for voters in (configuration.voters, configuration.outgoing):
        if voters:
            ascending = sorted(map(match.get, voters, repeat(0)))  # `match.get(voter, 0)` for each voter
            # Without the minority that is furthest behind, the lowest value left is one that a majority has reached.
            minority = len(voters) - majority(len(voters))
            committed = min(committed, ascending[minority])
    return committed


def vote_result(configuration: Configuration, votes: Mapping[NodeId, bool]) -> VoteResult:
    """Return the election result so far (§5.2, §6). A node missing from ``votes`` has not responded yet.

    If ``votes`` is True for every responsive node, ``WON`` means that those nodes form a quorum.
    """
    result = _majority_vote(configuration.voters, votes)
    if not configuration.outgoing:
        return result
    return min(result, _majority_vote(configuration.outgoing, votes))


def _majority_vote(voters: Collection[NodeId], votes: Mapping[NodeId, bool]) -> VoteResult:
    """Return the result within one half of a configuration. An empty half never blocks a win."""
    if not voters:
        return VoteResult.WON
    granted = 0
    pending = 0
    for node in voters:
        vote = votes.get(node)
        if vote is None:
            pending += 1
        elif vote:
            granted += 1
    needed = majority(len(voters))
    if granted >= needed:
        return VoteResult.WON
    if granted + pending >= needed:
        return VoteResult.PENDING
    return VoteResult.LOST
