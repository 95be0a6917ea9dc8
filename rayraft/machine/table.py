"""Which group has which keys of an object that is spread over several, and which move comes next to even that out."""

from __future__ import annotations

import zlib
from array import array
from collections import Counter
from collections.abc import Sequence
from itertools import islice
from typing import Any

import msgspec

from rayraft.machine.routes import SLOTS, shard_of_slot

MOVING = -1  # in place of a group: the keys are on their way between two


class Move(msgspec.Struct, frozen=True, array_like=True):
    """Keys that go from one group to another, by their slots."""

    number: int
    source: int
    target: int
    slots: list[int]


class Table(msgspec.Struct, frozen=True, array_like=True):
    """The first group stores this. Everybody who calls the object can ask for it.

    1. ``version`` grows with each change, and a change counts only if it was made to the newest version.
    2. One move ends before the next begins.
    """

    version: int
    groups: int  # how many there are to be
    owners: bytes  # the group of each slot, in two bytes
    joined: list[int]  # for each group there is: the last move in which it took part
    last: int = 0  # the last move that has ended
    move: Move | None = None  # the one under way

    @classmethod
    def first(cls, groups: int) -> Table:
        """Return the table of an object in which no key was moved."""
        owners = array("H", [shard_of_slot(slot, groups) for slot in range(SLOTS)])
        return cls(0, groups, owners.tobytes(), [0] * groups)

    @property
    def settled(self) -> bool:
        """Return whether there are as many groups as there are to be, and each has its share."""
        return self.move is None and not self.to_move() and len(self.joined) == self.groups

    def owner_of_slots(self) -> list[int]:
        """Return the group of each slot, or `MOVING`."""
        found = array("H", self.owners).tolist()
        for slot in self.move.slots if self.move is not None else ():
            found[slot] = MOVING
        return found

    def to_move(self) -> int:
        """Return how many slots still have to go to another group."""
        return sum(max(0, count) for count in self._surplus().values())

    def next_move(self, most: int) -> Move | None:
        """Return the move of up to ``most`` slots that evens out the groups; None if they are even."""
        owners, over = array("H", self.owners), self._surplus()
        source, target = max(over, key=over.__getitem__), min(over, key=over.__getitem__)
        count = min(over[source], -over[target], most)
        if count <= 0:
            return None
        slots = islice((slot for slot in range(SLOTS - 1, -1, -1) if owners[slot] == source), count)
        return Move(self.last + 1, source, target, list(slots))

    def _surplus(self) -> dict[int, int]:
        """Return how many slots each group has beyond its share. The largest ones keep what cannot be divided."""
        counts = Counter(dict.fromkeys(range(max(self.groups, len(self.joined))), 0))
        counts.update(array("H", self.owners))
        share, more = divmod(SLOTS, self.groups)
        staying = sorted(range(self.groups), key=lambda group: -counts[group])
        shares = {group: share + (rank < more) for rank, group in enumerate(staying)}
        return {group: count - shares.get(group, 0) for group, count in counts.items()}

    # --- changes ------------------------------------------------------------------------------------------------------

    def _next(self, **changes: Any) -> Table:
        return msgspec.structs.replace(self, version=self.version + 1, **changes)

    def resized(self, groups: int) -> Table:
        """Return the table for another number of groups. New ones are to be started, and then `with_groups`."""
        return self._next(groups=groups)

    def with_groups(self, last_moves: Sequence[int]) -> Table:
        """Return the table with new groups. They have no keys now, but may have had some before their last moves."""
        return self._next(joined=[*self.joined, *last_moves])

    def begun(self, move: Move) -> Table:
        return self._next(move=move)

    def ended(self) -> Table:
        """Return the table after the move that is under way."""
        move = self.move
        assert move is not None
        owners, joined = array("H", self.owners), list(self.joined)
        for slot in move.slots:
            owners[slot] = move.target
        joined[move.source] = joined[move.target] = move.number
        return self._next(owners=owners.tobytes(), joined=joined, last=move.number, move=None)

    def cancelled(self) -> Table:
        """Return the table after a move for which the source has refused to give the keys."""
        move = self.move
        assert move is not None
        joined = list(self.joined)
        joined[move.source] = move.number
        return self._next(joined=joined, last=move.number, move=None)

    def without_the_empty(self) -> Table:
        """Return the table without the last groups, which have given away all they had."""
        return self._next(joined=self.joined[: self.groups])


def encode_table(table: Table) -> bytes:
    """Neighbouring slots mostly have the same owner, so this takes a hundredth of the bytes."""
    return zlib.compress(msgspec.msgpack.encode(table), 1)


def decode_table(data: bytes) -> Table:
    return msgspec.msgpack.decode(zlib.decompress(data), type=Table)
