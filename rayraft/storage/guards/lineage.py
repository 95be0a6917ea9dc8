"""The lineage of a disk: the processes that have run on it, and how far each of them got.

A disk ID identifies a disk and all its copies. A lineage also dates it: it only grows, so a disk whose lineage does not
extend an earlier record of itself has been rolled back, and two lineages that conflict belong to clones.
"""

import msgspec
from msgspec.structs import replace

from rayraft.raft.types import NO_NODE, NodeId

MAX_INCARNATIONS = 32  # older ones are forgotten, and then only the positions are compared


class Position(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The promises that a disk has made durable. It never decreases, although the log may be truncated."""

    term: int = 0
    index: int = 0  # the last entry if it is of ``term``, or else 0: a leader may still replace older entries
    voted: bool = False

    @staticmethod
    def of_log(term: int, vote: NodeId, last_index: int, last_term: int) -> Position:
        return Position(term, last_index if last_term == term else 0, vote != NO_NODE)


class Incarnation(msgspec.Struct, frozen=True, array_like=True):
    """One process that took part in the group from this disk."""

    number: int  # the disk's start count
    id: int  # random, because clones reach the same start count
    start: Position


class DiskLineage(msgspec.Struct, frozen=True, array_like=True):
    """What is known about one node's disk.

    1. The incarnations have consecutive numbers.
    2. Their start positions never decrease, and none is above ``position``.
    """

    incarnations: tuple[Incarnation, ...] = ()
    position: Position = Position()
    forked: bool = False  # two copies of the disk have taken part, so neither may continue

    @property
    def current(self) -> int:
        """The ID of the latest incarnation, or 0 if there is none."""
        return self.incarnations[-1].id if self.incarnations else 0

    def includes(self, incarnation_id: int) -> bool:
        return any(incarnation.id == incarnation_id for incarnation in self.incarnations)

    def started(self, incarnation_id: int) -> DiskLineage:
        """Return the lineage after a new process has started at ``position``."""
        new = Incarnation(self._start_count + 1, incarnation_id, self.position)
        return replace(self, incarnations=(*self.incarnations, new)[-MAX_INCARNATIONS:])

    def advanced(self, position: Position) -> DiskLineage:
        return replace(self, position=position) if position > self.position else self

    def extends(self, earlier: DiskLineage) -> bool:
        """Return whether this disk has everything that ``earlier`` records."""
        count = earlier._start_count
        if self._start_count < count:
            return False
        for incarnation in self.incarnations:
            if incarnation.number == count and incarnation.id != earlier.current:
                return False
            if incarnation.number > count:
                return incarnation.start >= earlier.position
        return self.position >= earlier.position

    def conflicts_with(self, other: DiskLineage) -> bool:
        """Return whether the two records cannot both describe one disk."""
        return not self.extends(other) and not other.extends(self)

    def fork_spans_election(self, other: DiskLineage) -> bool:
        """Return whether two conflicting lineages may have backed different leaders.

        Copies that only ever followed one leader do no more harm than a lost disk.
        """
        oldest = max((lineage.incarnations[0].number for lineage in (self, other) if lineage.incarnations), default=0)
        unshared = set(self.incarnations) ^ set(other.incarnations)
        fork = min((each.start for each in unshared if each.number >= oldest), default=Position())
        return not (fork.index and fork.term == self.position.term == other.position.term)

    def describe(self) -> str:
        return f"start {self._start_count}, term {self.position.term}, entry {self.position.index}"

    @property
    def _start_count(self) -> int:
        return self.incarnations[-1].number if self.incarnations else 0

    def check(self) -> None:
        """Raise AssertionError unless the invariants hold."""
        numbers = [incarnation.number for incarnation in self.incarnations]
        positions = [*(incarnation.start for incarnation in self.incarnations), self.position]
        assert numbers == list(range(self._start_count - len(numbers) + 1, self._start_count + 1)), "1: consecutive"
        assert positions == sorted(positions), "2: positions never decrease"
