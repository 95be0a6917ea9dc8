"""The plan for changing the number of shards while an object keeps serving.

The plan yields actions as data, for an operator's client, a supervisor or the simulator to execute. All progress is
stored in the shards themselves, so the plan can be restarted at any time, even while another process executes it.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any, Final, NamedTuple, TypeAlias

from rayraft.errors import BadCall, BadConfiguration
from rayraft.machine.routing_table import Table, decode_table, encode_table
from rayraft.machine.shard_commands import (
    ASSIGN_SHARD,
    EXPORT_SLOTS,
    FINISH_MOVES,
    IMPORT_SLOTS,
    INDEX_KEYS,
    ROUTING_TABLE,
    is_exported_data,
)

SORTED_AT_ONCE: Final = 5_000  # keys; blocks a shard for a few milliseconds
FIRST_SLOTS: Final = 8
MOVE_SECONDS: Final = 0.03  # target duration of a move; each move is followed by an equal pause for other work
SMALL_PART: Final = 64 << 10  # bytes that take a shard a few milliseconds; smaller moves are no faster


class Order(NamedTuple):
    """A command for one shard. Its result is sent back into the plan."""

    group: int
    method: str
    args: tuple[Any, ...]


class Start(NamedTuple):
    """Start new shards configured like the existing ones, unless they are already running."""

    groups: range


class Pause(NamedTuple):
    seconds: float


Steps: TypeAlias = Generator[Order | Start | Pause, Any, Table]
OnProgress: TypeAlias = Callable[[Table], None]


def stored(data: bytes, groups: int) -> Table:
    """Decode the routing table stored by the first shard. ``groups`` is the initial number of shards."""
    return decode_table(data) if data else Table.first(groups)


def reshard(
    founded: int,
    groups: int,
    clock: Callable[[], float],
    on_progress: OnProgress = lambda table: None,
    first_slots: int = FIRST_SLOTS,
) -> Steps:
    """Distribute the keys evenly over ``groups`` shards and return the final routing table.

    ``initial_shards`` is the number of shards at bootstrap. ``on_progress`` is called after each move, and the first
    move covers ``first_slots`` slots. Raises BadConfiguration if another process requests a different number meanwhile,
    and BadCall if the object cannot hand off keys now.
    """
    table = yield from _read(founded)
    for number in range(len(table.joined)):  # first, because this shows whether the class can be split by key
        while (yield Order(number, INDEX_KEYS, (SORTED_AT_ONCE,))):
            pass
    if table.groups != groups:  # before starting shards: an empty shard that the table does not need is stopped
        table = yield from _swap(table, table.resized(groups), founded)
    slots = first_slots
    while True:
        if table.groups != groups:
            raise BadConfiguration(f"another process is resharding the object to {table.groups} shards, not {groups}")
        if len(table.joined) < groups:
            table = yield from _with_new_groups(table, founded)
            continue
        move = table.move or table.next_move(slots)
        if move is None:
            break
        begun = clock()
        if table.move is None:
            table = yield from _swap(table, table.begun(move), founded)
            if table.move != move:
                continue  # another process is also executing this plan
        try:
            part = yield Order(move.source, EXPORT_SLOTS, (move.number, move.slots))
        except BadCall:
            before, table = table, (yield from _read(founded))
            if table.version == before.version:
                raise
            continue  # another process has finished this move
        if not is_exported_data(part):
            yield from _swap(table, table.cancelled(), founded)
            raise BadCall(part.decode())
        yield Order(move.target, IMPORT_SLOTS, (move.number, move.slots, part))
        table = yield from _swap(table, table.ended(), founded)
        took = clock() - begun
        factor = 2.0 if len(part) < SMALL_PART else min(2.0, MOVE_SECONDS / max(took, 1e-6))
        slots = max(1, int(slots * factor))
        on_progress(table)
        yield Pause(took)
    for number in range(len(table.joined)):
        yield Order(number, FINISH_MOVES, (table.last,))
    if len(table.joined) > groups:
        table = yield from _swap(table, table.without_the_empty(), founded)
    return table


def _with_new_groups(table: Table, founded: int) -> Steps:
    last_moves, new = [], range(len(table.joined), table.groups)
    yield Start(new)
    for number in new:
        last_moves.append((yield Order(number, ASSIGN_SHARD, (number, founded, True)))["last"])
    return (yield from _swap(table, table.with_groups(last_moves), founded))


def _read(founded: int) -> Steps:
    data: bytes = yield Order(0, ROUTING_TABLE, (-1, b""))  # no table has this version, so nothing is stored
    return stored(data, founded)


def _swap(table: Table, new: Table, founded: int) -> Steps:
    """Compare and swap the routing table. Return the table that is stored afterwards."""
    data: bytes = yield Order(0, ROUTING_TABLE, (table.version, encode_table(new)))
    return stored(data, founded)
