"""The results of comparing replica states: the verdict in the log, and the divergence that is reported."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

import msgspec

from rayraft.raft.quorum import majority
from rayraft.raft.types import NodeId
from rayraft.versions import between_versions


class Verdict(msgspec.Struct, frozen=True, array_like=True):
    """The state digests that the nodes computed at log ``index``. The majority of ``voters`` is taken as correct."""

    index: int
    voters: tuple[NodeId, ...]
    digests: dict[NodeId, bytes]

    def majority_digest(self) -> bytes | None:
        """Return the digest that a majority of the voters share, or None."""
        votes = Counter(self.digests[node] for node in self.voters if node in self.digests)
        digest, count = max(votes.items(), key=lambda item: item[1], default=(None, 0))
        return digest if count >= majority(len(self.voters)) else None

    def suspects(self) -> tuple[NodeId, ...]:
        """Return the nodes whose state digest differs from the most common digest. On a tie, return all nodes."""
        groups = Counter(self.digests.values()).most_common(2)
        tied = len(groups) == 2 and groups[0][1] == groups[1][1]
        right = self.majority_digest() or (None if tied or not groups else groups[0][0])
        return tuple(sorted(node for node, digest in self.digests.items() if digest != right))


@between_versions
@dataclass(frozen=True, slots=True)
class Divergence:
    """A mismatch between replica states: its index, the nodes involved and, once known, the cause (``culprit``)."""

    index: int
    nodes: tuple[NodeId, ...]
    by_majority: bool  # whether a majority agrees, so ``nodes`` are known to be incorrect
    culprit: str = ""
    over: bool = False  # whether it is resolved: a later comparison found all states equal
    by_query: bool = False  # whether ``culprit`` names a query that modifies the object

    def __str__(self) -> str:
        names = " and ".join(map(str, self.nodes))
        is_was = "differed" if self.over else "differs"
        who = f"the state of node {names} {is_was} from that of the majority at index {self.index}"
        if not self.by_majority:
            is_was = "differed" if self.over else "differ"
            who = f"the states {is_was} at index {self.index} and no majority agreed (suspected: node {names})"
        why = self.culprit or "the command that caused it is not known yet"
        rule = "" if self.by_query else ". A command must depend only on the state and its arguments"
        return f"{who}; {why}{rule}"
