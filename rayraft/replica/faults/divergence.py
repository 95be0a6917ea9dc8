"""The results of comparing replica states: the verdict in the log, and the divergence that is reported."""

from collections import Counter
from dataclasses import dataclass

import msgspec

from rayraft.machine.hashing import FOREIGN_ROWS, UNTAGGED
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


class TaggedVerdict(Verdict, frozen=True, array_like=True):
    """A verdict with the tag and digest of every node. Untagged nodes read only the inherited fields."""

    all_voters: tuple[NodeId, ...] = ()
    reports: dict[NodeId, tuple[str, bytes]] = {}

    def lone_checksum(self, index: int, digest: bytes | None) -> int | None:
        """Return the checksum of the results in a lone replica's tag, if it had this whole state at ``index``."""
        if index != self.index or len(self.all_voters) != 1:
            return None
        tag, logged = self.reports.get(self.all_voters[0], (UNTAGGED, b""))
        _, _, checksum = tag.partition("/")
        return int(checksum, 16) if checksum and logged == digest and FOREIGN_ROWS not in tag else None


def make_verdict(index: int, voters: tuple[NodeId, ...], reports: dict[NodeId, tuple[str, bytes]]) -> Verdict:
    """Return the verdict to log for the nodes' tags and digests."""
    digests = _comparable_digests(reports, UNTAGGED, None)
    if all(tag == UNTAGGED for tag, _ in reports.values()):
        return Verdict(index, voters, digests)
    # An untagged node needs a majority to record its snapshots, so incomparable nodes do not count if the rest agree.
    counted = tuple(node for node in voters if node in digests or node not in reports) or tuple(digests)
    return TaggedVerdict(index, counted if len(set(digests.values())) == 1 else voters, digests, voters, reports)


def comparable_part(verdict: Verdict, tag: str, own: bytes | None) -> tuple[Verdict, bool]:
    """Return what a verdict proves to a node with this tag and digest, and whether any nodes were left out."""
    if tag == UNTAGGED:
        return verdict, False
    if isinstance(verdict, TaggedVerdict) and verdict.reports:
        digests = _comparable_digests(verdict.reports, tag, own)
        return Verdict(verdict.index, verdict.all_voters, digests), len(digests) < len(verdict.reports)
    digests = {node: digest for node, digest in verdict.digests.items() if digest == own}
    return Verdict(verdict.index, verdict.voters, digests), bool(verdict.digests)


def nodes_with_tag(verdict: Verdict, part: str) -> set[NodeId]:
    """Return the nodes whose tag contains ``part``."""
    reports = verdict.reports if isinstance(verdict, TaggedVerdict) else {}
    return {node for node, (tag, _) in reports.items() if part in tag}


def _comparable_digests(reports: dict[NodeId, tuple[str, bytes]], tag: str, own: bytes | None) -> dict[NodeId, bytes]:
    known = {own, *(digest for other, digest in reports.values() if other == tag)}
    return {node: digest for node, (_, digest) in reports.items() if digest in known}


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
    in_replay: bool = False  # whether the state was compared with a digest from before the node started

    def __str__(self) -> str:
        names = " and ".join(map(str, self.nodes))
        is_was = "differed" if self.over else "differs"
        other = "the one from before its restart" if self.in_replay else "that of the majority"
        who = f"the state of node {names} {is_was} from {other} at index {self.index}"
        if not self.by_majority:
            is_was = "differed" if self.over else "differ"
            who = f"the states {is_was} at index {self.index} and no majority agreed (suspected: node {names})"
        why = self.culprit or "the command that caused it is not known yet"
        rule = "" if self.by_query else ". A command must depend only on the state and its arguments"
        return f"{who}; {why}{rule}"
