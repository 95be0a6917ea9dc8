"""Quorum checks shared by the quorum and membership tests."""

from collections.abc import Iterator
from itertools import chain, combinations

from rayraft.raft.quorum import VoteResult, vote_result
from rayraft.raft.types import Configuration, NodeId


def subsets(nodes: frozenset[NodeId]) -> Iterator[frozenset[NodeId]]:
    ordered = sorted(nodes)
    return map(frozenset, chain.from_iterable(combinations(ordered, size) for size in range(len(ordered) + 1)))


def is_quorum(configuration: Configuration, nodes: frozenset[NodeId]) -> bool:
    return vote_result(configuration, dict.fromkeys(nodes, True)) is VoteResult.WON


def check_overlap(one: Configuration, other: Configuration) -> None:
    """Check that every quorum of ``one`` shares a node with every quorum of ``other``."""
    for nodes in subsets(one.all_voters()):
        if is_quorum(one, nodes):
            assert not is_quorum(other, other.all_voters() - nodes)
