"""The plan for changing the number of shards while an object keeps serving.

The plan yields actions as data, for an operator's client, a supervisor or the simulator to execute. All progress is
stored in the shards themselves, so the plan can be restarted at any time, even while another process executes it.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any, Final, NamedTuple, TypeAlias

from rayraft.errors import BadCall, BadConfiguration, RayraftError
from rayraft.machine.routes import HASH_SLOT_COUNT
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
# The target for the shards' work on one move, unless a command's latency is longer: callers wait that long anyway.
TARGET_MOVE_SECONDS: Final = 0.03
SORT_BATCH_SECONDS: Final = 0.005  # a batch of keys grows by `SORT_BATCH_KEYS` for each such span of latency
MAX_SORT_BATCHES: Final = 10
SMALL_MOVE_BYTES: Final = 64 << 10  # bytes that take a shard a few milliseconds; smaller moves are no faster


class ShardCommand(NamedTuple):
    """A command for one shard. Its result is sent back into the plan."""

    group: int
    method: str
    args: tuple[Any, ...]


class Concurrently(NamedTuple):
    """Commands for different shards, to send without waiting for each other. Their results are sent back as a list."""

    commands: list[ShardCommand]


class StartShards(NamedTuple):
    """Start new shards configured like the existing ones, unless they are already running."""

    groups: range


class Pause(NamedTuple):
    seconds: float


ReshardPlan: TypeAlias = Generator[ShardCommand | StartShards | Pause, Any, Table]
ConcurrentPlan: TypeAlias = Generator[ShardCommand | Concurrently | StartShards | Pause, Any, Table]
ProgressCallback: TypeAlias = Callable[[Table], None]


def decode_stored_table(data: bytes, groups: int) -> Table:
    """Decode the routing table stored by the first shard. ``groups`` is the initial number of shards."""
    return decode_table(data) if data else Table.first(groups)


class _CommandTimer:
    """Separates the time that shards spend on commands from the latency of the network and the log.

    Smaller moves do not reduce that latency, so counting it would shrink them to the minimum on a slow network.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.latency: dict[int, float] = {}  # the duration of the fastest command, by shard
        self.work_seconds = 0.0

    def run(self, command: ShardCommand) -> Generator[ShardCommand, Any, Any]:
        begun = self._clock()
        result = yield command
        took = self._clock() - begun
        self.latency[command.group] = min(took, self.latency.get(command.group, took))
        self.work_seconds += took - self.latency[command.group]
        return result

    def probe(self, *shards: int) -> Generator[ShardCommand, Any, None]:
        """Measure the latency of the shards that have not been measured, with a command that changes nothing."""
        for shard in shards:
            if shard not in self.latency:
                yield from self.run(_read_table_command(shard))


def reshard(
    initial_shards: int,
    groups: int,
    clock: Callable[[], float],
    on_progress: ProgressCallback = lambda table: None,
    first_slots: int = FIRST_MOVE_HASH_SLOTS,
) -> ReshardPlan:
    """Like `reshard_concurrently`, for an executor that sends one command at a time."""
    plan = reshard_concurrently(initial_shards, groups, clock, on_progress, first_slots)
    try:
        operation = next(plan)
        while True:
            try:
                if isinstance(operation, Concurrently):
                    result = []
                    for command in operation.commands:
                        result.append((yield command))
                else:
                    result = yield operation
            except RayraftError as error:
                operation = plan.throw(error)
            else:
                operation = plan.send(result)
    except StopIteration as end:
        table: Table = end.value
        return table


def reshard_concurrently(
    initial_shards: int,
    groups: int,
    clock: Callable[[], float],
    on_progress: ProgressCallback = lambda table: None,
    first_slots: int = FIRST_MOVE_HASH_SLOTS,
) -> ConcurrentPlan:
    """Distribute the keys evenly over ``groups`` shards and return the final routing table.

    ``initial_shards`` is the number of shards at bootstrap. ``on_progress`` is called after each move, and the first
    move covers ``first_slots`` slots. Raises BadConfiguration if another process requests a different number meanwhile,
    and BadCall if the object cannot hand off keys now.
    """
    timer = _CommandTimer(clock)
    table = decode_stored_table((yield from timer.run(_read_table_command(0))), initial_shards)
    yield from _index_keys(table, timer.latency[0])  # first, because this shows whether the class can be split by key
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
        yield from timer.probe(move.source, move.target)
        begun, timer.work_seconds = clock(), 0.0
        if table.move is None:
            table = yield from _swap_table(table, table.begun(move), initial_shards)
            if table.move != move:
                continue  # another process is also executing this plan
        try:
            part = yield from timer.run(ShardCommand(move.source, EXPORT_SLOTS, (move.number, move.slots)))
        except BadCall:
            before, table = table, (yield from _read_table(initial_shards))
            if table.version == before.version:
                raise
            continue  # another process has finished this move
        if not is_exported_data(part):
            yield from _swap_table(table, table.cancelled(), initial_shards)
            raise BadCall(part.decode())
        yield from timer.run(ShardCommand(move.target, IMPORT_SLOTS, (move.number, move.slots, part)))
        table = yield from _swap_table(table, table.ended(), initial_shards)
        took = clock() - begun
        target_seconds = max(TARGET_MOVE_SECONDS, min(timer.latency.values()))
        factor = 2.0 if len(part) < SMALL_MOVE_BYTES else min(2.0, target_seconds / max(timer.work_seconds, 1e-6))
        slots = max(1, min(HASH_SLOT_COUNT, int(slots * factor)))
        on_progress(table)
        yield Pause(took)  # includes the latency, because calls that waited for the move need round trips too
    yield Concurrently([ShardCommand(number, FINISH_MOVES, (table.last,)) for number in range(len(table.joined))])
    if len(table.joined) > groups:
        table = yield from _swap_table(table, table.without_the_empty(), initial_shards)
    return table


def _index_keys(table: Table, latency: float) -> Generator[Concurrently, Any, None]:
    keys = SORT_BATCH_KEYS * max(1, min(MAX_SORT_BATCHES, int(latency / SORT_BATCH_SECONDS)))
    shards = list(range(len(table.joined)))
    while shards:
        has_more = yield Concurrently([ShardCommand(number, INDEX_KEYS, (keys,)) for number in shards])
        shards = [number for number, more in zip(shards, has_more, strict=True) if more]


def _add_shards(table: Table, initial_shards: int) -> ConcurrentPlan:
    new = range(len(table.joined), table.groups)
    yield StartShards(new)
    assigned = yield Concurrently([ShardCommand(each, ASSIGN_SHARD, (each, initial_shards, True)) for each in new])
    return (yield from _swap_table(table, table.with_groups([each["last"] for each in assigned]), initial_shards))


def _read_table_command(shard: int) -> ShardCommand:
    return ShardCommand(shard, ROUTING_TABLE, (-1, b""))  # no table has this version, so nothing is stored


def _read_table(initial_shards: int) -> ReshardPlan:
    data: bytes = yield _read_table_command(0)
    return decode_stored_table(data, initial_shards)


def _swap_table(table: Table, new: Table, initial_shards: int) -> ReshardPlan:
    """Compare and swap the routing table. Return the table that is stored afterwards."""
    data: bytes = yield ShardCommand(0, ROUTING_TABLE, (table.version, encode_table(new)))
    return decode_stored_table(data, initial_shards)
