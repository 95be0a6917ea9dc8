"""The routing table of a sharded object: which shard owns each slot, and the next move to balance them."""

import zlib
from array import array
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import lru_cache
from itertools import islice
from typing import Any, Final

import msgspec

from rayraft.machine.sharding.moves.state import ABORTED, MOVED, TARGET_PHASES
from rayraft.machine.sharding.routes import HASH_SLOT_COUNT, initial_shard_for_slot

ROUTING_TABLE: Final = "__rayraft_table__"  # as a command, replaces the routing table; as a query, returns it
# As a command, sets or releases a hold (`rayraft.sharding.broadcast_fence`); as a query, counts the holds.
HOLD_TABLE: Final = "__rayraft_hold__"

SLOT_IN_TRANSIT = -1  # the owner of a slot that is in transit between shards


class Move(msgspec.Struct, frozen=True, array_like=True):
    """A transfer of slots from one shard to another."""

    number: int
    source: int
    target: int
    slots: list[int]


class Table(msgspec.Struct, frozen=True, array_like=True):
    """The routing table. The first shard stores it, and any client can fetch it.

    1. ``version`` increases with each change, and a change is accepted only if it is based on the latest version.
    2. Moves never overlap.
    """

    version: int
    groups: int  # the target number of shards
    owners: bytes  # the shard of each slot, two bytes per slot
    joined: list[int]  # for each existing shard, the last move that involved it
    last: int = 0  # the last completed move
    move: Move | None = None  # the move in progress

    def __repr__(self) -> str:
        """Summarize the table, which users print from a reshard's ``on_progress``. Its fields would fill pages."""
        return f"<Table version {self.version}: target shards {self.groups}, slots left to move {self.to_move()}>"

    @classmethod
    def first(cls, groups: int) -> Table:
        """Return the initial table, before any keys have moved."""
        return cls(0, groups, _initial_owners(groups, HASH_SLOT_COUNT), [0] * groups)

    @property
    def settled(self) -> bool:
        """Whether the shard count matches the target and the slots are balanced."""
        return self.move is None and not self.to_move() and len(self.joined) == self.groups

    def owner_of_slots(self) -> list[int]:
        """Return the shard of each slot, or `SLOT_IN_TRANSIT`."""
        owners = array("H", self.owners).tolist()
        for slot in self.move.slots if self.move is not None else ():
            owners[slot] = SLOT_IN_TRANSIT
        return owners

    def is_consistent_with(self, last_moves: Mapping[int, int], phases: Mapping[int, str] = {}) -> bool:
        """Return whether shards in these phases of their last moves could have existed together with this table."""
        ahead = {shard for shard, last in last_moves.items() if last != self.joined[shard]}
        if any(phases.get(shard, "") not in ("", MOVED, ABORTED) for shard in last_moves.keys() - ahead):
            return False
        move = self.move
        if move is None or not ahead:
            return not ahead
        source, target = (phases.get(shard, "") if shard in ahead else "" for shard in (move.source, move.target))
        return (
            ahead in ({move.source}, {move.source, move.target})
            and {last_moves[shard] for shard in ahead} == {move.number}
            and target in TARGET_PHASES.get(source, ())
        )

    def shards_behind(self, last_moves: Mapping[int, int]) -> list[int]:
        """Return the shards that have forgotten a completed move. Read ``last_moves`` after this table."""
        return [shard for shard, last in sorted(last_moves.items()) if last < self.joined[shard]]

    def includes_move(self, number: int) -> bool:
        """Return whether a move has begun. Read this table after the shard that reported ``number``."""
        return number <= (self.last if self.move is None else self.move.number)

    def to_move(self) -> int:
        """Return the number of slots that still have to move."""
        return sum(max(0, count) for count in self._surplus_slots_by_shard().values())

    def next_move(self, most: int) -> Move | None:
        """Return the next move of up to ``most`` slots, or None if the shards are balanced."""
        owners, surplus = array("H", self.owners), self._surplus_slots_by_shard()
        source, target = max(surplus, key=surplus.__getitem__), min(surplus, key=surplus.__getitem__)
        count = min(surplus[source], -surplus[target], most)
        if count <= 0:
            return None
        slots = islice((slot for slot in range(HASH_SLOT_COUNT - 1, -1, -1) if owners[slot] == source), count)
        return Move(self.last + 1, source, target, list(slots))

    def leaving_slots(self) -> dict[int, list[int]]:
        """Return the slots that each shard has yet to give up. Like `next_move`, it takes them from the end."""
        owned: dict[int, list[int]] = {}
        for slot, shard in enumerate(array("H", self.owners)):
            owned.setdefault(shard, []).append(slot)
        return {shard: owned[shard][-count:] for shard, count in self._surplus_slots_by_shard().items() if count > 0}

    def _surplus_slots_by_shard(self) -> dict[int, int]:
        """Return how many more hash slots each shard owns than its even share. The largest shards keep the
        remainder.
        """
        counts = Counter(dict.fromkeys(range(max(self.groups, len(self.joined))), 0))
        counts.update(array("H", self.owners))
        share, more = divmod(HASH_SLOT_COUNT, self.groups)
        staying = sorted(range(self.groups), key=lambda group: -counts[group])
        shares = {group: share + (rank < more) for rank, group in enumerate(staying)}
        return {group: count - shares.get(group, 0) for group, count in counts.items()}

    # --- changes ------------------------------------------------------------------------------------------------------

    def _next_version(self, **changes: Any) -> Table:
        return msgspec.structs.replace(self, version=self.version + 1, **changes)

    def resized(self, groups: int) -> Table:
        """Return the table with a new target shard count. Start any new shards, then call `with_groups`."""
        return self._next_version(groups=groups)

    def with_groups(self, last_moves: Sequence[int]) -> Table:
        """Return the table with new shards. They own no keys now, but may have taken part in earlier moves."""
        return self._next_version(joined=[*self.joined, *last_moves])

    def begun(self, move: Move) -> Table:
        return self._next_version(move=move)

    def ended(self) -> Table:
        """Return the table after the current move completes."""
        move = self.move
        assert move is not None
        owners, joined = array("H", self.owners), list(self.joined)
        for slot in move.slots:
            owners[slot] = move.target
        joined[move.source] = joined[move.target] = move.number
        return self._next_version(owners=owners.tobytes(), joined=joined, last=move.number, move=None)

    def cancelled(self, *, involves_target: bool = True) -> Table:
        """Return the table after the source shard aborts the current move."""
        move = self.move
        assert move is not None
        joined = list(self.joined)
        for shard in (move.source, move.target)[: 1 + involves_target]:
            joined[shard] = move.number
        return self._next_version(joined=joined, last=move.number, move=None)

    def without_the_empty(self) -> Table:
        """Return the table without the trailing shards that have been drained."""
        return self._next_version(joined=self.joined[: self.groups])


@lru_cache(maxsize=8)
def _initial_owners(groups: int, slot_count: int) -> bytes:
    return array("H", [initial_shard_for_slot(slot, groups) for slot in range(slot_count)]).tobytes()


def encode_table(table: Table) -> bytes:
    """Encode and compress a table. Adjacent slots mostly share an owner, so it shrinks about 100-fold."""
    return zlib.compress(msgspec.msgpack.encode(table), 1)


def decode_table(data: bytes) -> Table:
    return msgspec.msgpack.decode(zlib.decompress(data), type=Table)


def decode_stored_table(data: bytes, groups: int) -> Table:
    """Decode the routing table stored by the first shard. ``groups`` is the initial number of shards."""
    return decode_table(data) if data else Table.first(groups)
