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

SORT_BATCH_KEYS: Final = 5_000  # keys; blocks a shard for a few milliseconds
FIRST_MOVE_HASH_SLOTS: Final = 8
TARGET_MOVE_SECONDS: Final = 0.03  # target duration of a move; each move is followed by an equal pause for other work
SMALL_MOVE_BYTES: Final = 64 << 10  # bytes that take a shard a few milliseconds; smaller moves are no faster


class ShardCommand(NamedTuple):
    """A command for one shard. Its result is sent back into the plan."""

    group: int
    method: str
    args: tuple[Any, ...]


class StartShards(NamedTuple):
    """Start new shards configured like the existing ones, unless they are already running."""

    groups: range


class Pause(NamedTuple):
    seconds: float


ReshardPlan: TypeAlias = Generator[ShardCommand | StartShards | Pause, Any, Table]
ProgressCallback: TypeAlias = Callable[[Table], None]


def decode_stored_table(data: bytes, groups: int) -> Table:
    """Decode the routing table stored by the first shard. ``groups`` is the initial number of shards."""
    return decode_table(data) if data else Table.first(groups)


def reshard(
    initial_shards: int,
    groups: int,
    clock: Callable[[], float],
    on_progress: ProgressCallback = lambda table: None,
    first_slots: int = FIRST_MOVE_HASH_SLOTS,
) -> ReshardPlan:
    """Distribute the keys evenly over ``groups`` shards and return the final routing table.

    ``initial_shards`` is the number of shards at bootstrap. ``on_progress`` is called after each move, and the first
    move covers ``first_slots`` slots. Raises BadConfiguration if another process requests a different number meanwhile,
    and BadCall if the object cannot hand off keys now.
    """
    table = yield from _read_table(initial_shards)
    for number in range(len(table.joined)):  # first, because this shows whether the class can be split by key
        while (yield ShardCommand(number, INDEX_KEYS, (SORT_BATCH_KEYS,))):
            pass
    if table.groups != groups:  # before starting shards: an empty shard that the table does not need is stopped
        table = yield from _swap_table(table, table.resized(groups), initial_shards)
    slots = first_slots
    while True:
        if table.groups != groups:
            raise BadConfiguration(f"another process is resharding the object to {table.groups} shards, not {groups}")
        if len(table.joined) < groups:
            table = yield from _add_shards(table, initial_shards)
            continue
        move = table.move or table.next_move(slots)
        if move is None:
            break
        begun = clock()
        if table.move is None:
            table = yield from _swap_table(table, table.begun(move), initial_shards)
            if table.move != move:
                continue  # another process is also executing this plan
        try:
            part = yield ShardCommand(move.source, EXPORT_SLOTS, (move.number, move.slots))
        except BadCall:
            before, table = table, (yield from _read_table(initial_shards))
            if table.version == before.version:
                raise
            continue  # another process has finished this move
        if not is_exported_data(part):
            yield from _swap_table(table, table.cancelled(), initial_shards)
            raise BadCall(part.decode())
        yield ShardCommand(move.target, IMPORT_SLOTS, (move.number, move.slots, part))
        table = yield from _swap_table(table, table.ended(), initial_shards)
        took = clock() - begun
        factor = 2.0 if len(part) < SMALL_MOVE_BYTES else min(2.0, TARGET_MOVE_SECONDS / max(took, 1e-6))
        slots = max(1, int(slots * factor))
        on_progress(table)
        yield Pause(took)
    for number in range(len(table.joined)):
        yield ShardCommand(number, FINISH_MOVES, (table.last,))
    if len(table.joined) > groups:
        table = yield from _swap_table(table, table.without_the_empty(), initial_shards)
    return table


def _add_shards(table: Table, initial_shards: int) -> ReshardPlan:
    last_moves, new = [], range(len(table.joined), table.groups)
    yield StartShards(new)
    for number in new:
        last_moves.append((yield ShardCommand(number, ASSIGN_SHARD, (number, initial_shards, True)))["last"])
    return (yield from _swap_table(table, table.with_groups(last_moves), initial_shards))


def _read_table(initial_shards: int) -> ReshardPlan:
    data: bytes = yield ShardCommand(0, ROUTING_TABLE, (-1, b""))  # no table has this version, so nothing is stored
    return decode_stored_table(data, initial_shards)


def _swap_table(table: Table, new: Table, initial_shards: int) -> ReshardPlan:
    """Compare and swap the routing table. Return the table that is stored afterwards."""
    data: bytes = yield ShardCommand(0, ROUTING_TABLE, (table.version, encode_table(new)))
    return decode_stored_table(data, initial_shards)
