"""The plan for changing the number of shards while an object keeps serving.

The plan yields actions as data (`rayraft.sharding.operations`). All progress is stored in the shards themselves, so the
plan can be restarted at any time, even while a driver that has lost its lease still executes a step of it.
"""

from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import Any, Final

from rayraft.errors import BadCall, BadConfiguration, RayraftError
from rayraft.machine.sharding.attributes.commands import MERGE_ATTRIBUTES, AttributeSurvey
from rayraft.machine.sharding.commands import ASSIGN_SHARD, FINISH_MOVES
from rayraft.machine.sharding.moves.commands import PREPARE_RESHARD, Readiness, decode_readiness
from rayraft.machine.sharding.routes import HASH_SLOT_COUNT
from rayraft.machine.sharding.routing_table import (
    HOLD_TABLE,
    ROUTING_TABLE,
    Table,
    decode_stored_table,
    encode_table,
)
from rayraft.sharding.attributes import attribute_obstacle, seed_shard, sharing_obstacle, survey_shards
from rayraft.sharding.broadcast_fence import MIN_PAUSE_SHARE, QUICK_MOVE_SECONDS
from rayraft.sharding.manifest import (
    NewId,
    ensure_manifest,
    identify_shard,
    random_id,
    read_identity,
    read_manifest,
)
from rayraft.sharding.operations import CommandTimer, Concurrently, Pause, Plan, ShardCommand, StartShards, Steps
from rayraft.sharding.transfer import INDEX_BATCH_KEYS, Transfer, stage_fragments
from rayraft.sharding.trimming import trim_shards

FIRST_MOVE_HASH_SLOTS: Final = 8
# The target for the shards' work on one move, unless a command's latency is longer: callers wait that long anyway.
TARGET_MOVE_SECONDS: Final = 0.05
# Added for each idempotency key, because both shards go through all of theirs in a move of any size.
SECONDS_PER_IDEMPOTENCY_KEY: Final = 2e-6
INDEX_BATCH_SECONDS: Final = 0.002  # a batch of keys grows by `INDEX_BATCH_KEYS` for each such span of latency
MAX_INDEX_BATCHES: Final = 25
# Moves below both of these take a shard a few milliseconds, and smaller ones are no faster.
SMALL_MOVE_BYTES, SMALL_MOVE_ROWS = 512 << 10, 1_000
MIN_SHARE_OF_COMPARED_ROWS: Final = 1 / 64  # each move compares a whole dict with its index, so their number is bounded
MAX_MOVE_BYTES: Final = 8 << 20  # a single slot may exceed it
RELOADING_GROWTH, MAX_RELOADING_MOVE_BYTES = 32, 128 << 20  # a reload costs the same for a move of any size
MOVING_PHASE: Final = "moving keys"
HOLD_POLL_SECONDS: Final = 0.05
MAX_MOVE_ATTEMPTS: Final = 5  # in a row, if rows keep changing during the copy
MAX_SURVEYS: Final = 3  # settings differ between shards while a command to all of them is under way

type ReshardPlan = Generator[ShardCommand | StartShards | Pause, Any, Table]
type ProgressCallback = Callable[[Table], None]


def reshard(
    initial_shards: int,
    groups: int,
    clock: Callable[[], float],
    on_progress: ProgressCallback = lambda table: None,
    first_slots: int = FIRST_MOVE_HASH_SLOTS,
    new_id: NewId = random_id,
) -> ReshardPlan:
    """Like `reshard_concurrently`, for an executor that sends one command at a time."""
    plan = reshard_concurrently(initial_shards, groups, clock, on_progress, first_slots, new_id)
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
    new_id: NewId = random_id,
    before_first_move_to: Callable[[int], None] = lambda shard: None,
    on_phase: Callable[[str], None] = lambda phase: None,
) -> Plan[Table]:
    """Distribute the keys evenly over ``groups`` shards and return the final routing table.

    ``initial_shards`` is the number of shards at bootstrap, or 1 for an unsharded group. ``on_progress`` is called
    after each move, and the first move covers ``first_slots`` slots. Raises BadConfiguration if another process
    requests a different number meanwhile, and BadCall if rows or attributes cannot move. Every row is then served by
    one shard.

    New shards are started before anything is changed, so a lack of machines leaves the object as it was.
    ``before_first_move_to`` is called once for each shard that receives keys, while no keys are in transit.
    """
    begun = clock()
    table = yield from _read_table(initial_shards)
    latency = clock() - begun
    identity = yield from read_identity(0)
    is_unsharded = not identity.initial_shards
    if is_unsharded and groups == 1:
        return table
    on_phase("checking the class")
    obstacle = yield from _check_class(table, groups)
    if len(table.joined) < groups and not obstacle:
        on_phase("starting new shards")
        yield StartShards(range(len(table.joined), groups))
    if is_unsharded:
        if obstacle:
            raise BadCall(obstacle)
        yield ShardCommand(0, ASSIGN_SHARD, (0, 1))
    yield from ensure_manifest(initial_shards, new_id)
    on_phase("indexing keys")
    readiness = {} if obstacle else (yield from _prepare(range(len(table.joined)), latency))
    if (obstacle := obstacle or _obstacle(readiness, groups)) and not (table.settled and table.groups == groups):
        table = yield from abort_move(initial_shards)
        yield _finish_moves(table)
        raise BadCall(obstacle)
    if table.groups != groups:
        table = yield from _swap_table(table, table.resized(groups), initial_shards)
    if not table.settled:
        yield from _await_broadcasts(on_phase)
    on_phase(MOVING_PHASE)
    # A stray row stays with its command only if its whole shard moves at once.
    has_strays = any(each.stray for each in readiness.values())
    slots, failures, inherited, targets = first_slots, 0, table.move, set[int]()
    keys_marks: dict[tuple[int, int], bytes] = {}  # by source and target
    while True:
        if table.groups != groups:
            raise BadConfiguration(f"another process is resharding the object to {table.groups} shards, not {groups}")
        if len(table.joined) < groups:
            table = yield from _add_shards(table, initial_shards, new_id)
            continue
        move = table.move or table.next_move(HASH_SLOT_COUNT if has_strays else slots)
        if move is None:
            yield _finish_moves(table)
            if len(table.joined) > groups:
                table = yield from _swap_table(table, table.without_the_empty(), initial_shards)
            if table.settled and table.groups == groups:
                break
            continue  # an upgrade or another reshard has changed the table first
        if table.move is None and move.target not in targets:
            before_first_move_to(move.target)
            targets.add(move.target)
        readiness |= yield from _prepare(range(len(readiness), len(table.joined)), latency)
        begun, timer = clock(), CommandTimer(clock)
        if table.move is None:
            table = yield from _swap_table(table, table.begun(move), initial_shards)
            if table.move != move:
                continue  # another process is also executing this plan
        is_whole_shard = has_strays and move.source not in table.owner_of_slots()
        keys_mark = keys_marks.get((move.source, move.target), b"")
        transfer = Transfer(move, timer, allows_strays=is_whole_shard, keys_mark=keys_mark)
        table = yield from _run_transfer(transfer, table, initial_shards)
        keys_marks[move.source, move.target] = transfer.keys_mark
        failures = 0 if transfer.reason is None else failures + 1
        if move != inherited and (transfer.reason or failures >= MAX_MOVE_ATTEMPTS):
            yield _finish_moves(table)
            raise BadCall(transfer.reason or _unstable_rows_message(move.source))
        took = clock() - begun
        slots = max(1, min(HASH_SLOT_COUNT, int(slots * _growth(transfer, timer))))
        on_progress(table)
        yield Pause(max(MIN_PAUSE_SHARE * took, took - QUICK_MOVE_SECONDS))
    # Retries the merges whose hook raised after it had passed its dry run.
    yield Concurrently([ShardCommand(number, MERGE_ATTRIBUTES, ()) for number in range(groups)])
    return table


def _await_broadcasts(on_phase: Callable[[str], None]) -> Steps[None]:
    """Wait for the commands to all shards that are in flight. While the table is not settled, no more can begin."""
    count_holds = ShardCommand(0, HOLD_TABLE, (), is_query=True)
    if (yield count_holds):
        on_phase("waiting for commands to all shards")
        while (yield count_holds):
            yield Pause(HOLD_POLL_SECONDS)


def undo_reshard(initial_shards: int, previous: int) -> Steps[bool]:
    """End the move in progress, and go back to ``previous`` shards if that moves no key. Return whether it did."""
    table = yield from abort_move(initial_shards)
    if previous > len(table.joined) or table.resized(previous).to_move():
        return False
    if not table.settled:
        yield _finish_moves(table)
        table = yield from _swap_table(table, table.resized(previous).without_the_empty(), initial_shards)
    return table.settled


def abort_move(initial_shards: int) -> Steps[Table]:
    """End the move in progress, if any, so that its keys are served again. Return the routing table."""
    table = yield from _read_table(initial_shards)
    if table.move is not None:
        table = yield from _run_transfer(Transfer(table.move, CommandTimer(float)), table, initial_shards, abort=True)
    if table.settled:  # nobody will resume this reshard
        yield _finish_moves(table)
    return table


def _run_transfer(transfer: Transfer, table: Table, initial_shards: int, *, abort: bool = False) -> Steps[Table]:
    """Run a move and record its outcome. Return the table that is stored afterwards."""
    try:
        ended = yield from transfer.run(table, abort=abort)
    except BadCall:
        stored = yield from _read_table(initial_shards)
        if stored.version == table.version:
            raise
        return stored  # another process has finished this move
    return (yield from _swap_table(table, ended, initial_shards))


def _growth(transfer: Transfer, timer: CommandTimer) -> float:
    """Return the factor by which the next move's number of slots differs from this one's."""
    size, rows = max(1, transfer.size), max(1, transfer.rows)
    if transfer.reloads:
        return min(RELOADING_GROWTH, MAX_RELOADING_MOVE_BYTES / size)
    target_seconds = TARGET_MOVE_SECONDS + SECONDS_PER_IDEMPOTENCY_KEY * transfer.idempotency_keys
    by_time = max(target_seconds, min(timer.latency.values(), default=0.0)) / max(timer.work_seconds, 1e-6)
    at_least = max(
        min(SMALL_MOVE_BYTES / size, SMALL_MOVE_ROWS / rows), MIN_SHARE_OF_COMPARED_ROWS * transfer.compared_rows / rows
    )
    return min(2.0, max(by_time, at_least), MAX_MOVE_BYTES / size)


def _check_class(table: Table, groups: int) -> Steps[str]:
    """Return why the class, its attributes or its rows rule out ``groups`` shards. Only queries are sent."""
    for _ in range(MAX_SURVEYS):
        surveys = yield from survey_shards(range(len(table.joined)))
        if not (obstacle := surveys[0].obstacle or attribute_obstacle(surveys, groups)):
            break
    is_new = table.settled and table.groups != groups  # otherwise it resumes or rolls back as far as it can
    if not obstacle and is_new:
        obstacle = _timer_obstacle(surveys, groups)
    if not obstacle and table.move is None:  # otherwise that move must end first, and each move checks its own rows
        obstacle = yield from sharing_obstacle(surveys, table.resized(groups))
    return obstacle


def _timer_obstacle(surveys: Sequence[AttributeSurvey], groups: int) -> str:
    """Return why timers rule out ``groups`` shards, or "" if no shard that must give up keys has any."""
    is_shrinking = groups < len(surveys)
    for number, survey in enumerate(surveys):
        is_removed = number >= groups
        gives_up_keys = is_removed or not is_shrinking
        if gives_up_keys and survey.has_timers:
            return (
                f"shard {number} of this {survey.class_name} has pending rayraft.after timers, which cannot "
                "move with its keys. Cancel them or wait until they have fired, then reshard again"
            )
    return ""


def _prepare(shards: range, latency: float) -> Steps[dict[int, Readiness]]:
    """Index the shards' keys, then make them refuse stray writes, and return what they have found."""
    keys = INDEX_BATCH_KEYS * max(1, min(MAX_INDEX_BATCHES, int(latency / INDEX_BATCH_SECONDS)))
    if not (unindexed := list(shards)):
        return {}
    while unindexed:
        results = yield Concurrently([ShardCommand(number, PREPARE_RESHARD, (keys,)) for number in unindexed])
        unindexed = [
            number for number, result in zip(unindexed, results, strict=True) if not decode_readiness(result).is_indexed
        ]
    finish = Concurrently([ShardCommand(number, PREPARE_RESHARD, (keys, True)) for number in shards])
    results = yield finish
    if any(decode_readiness(result).misplaced for result in results):
        yield from trim_shards(shards, again=True)
        results = yield finish
    return {number: decode_readiness(result) for number, result in zip(shards, results, strict=True)}


def _obstacle(readiness: dict[int, Readiness], groups: int) -> str:
    """Return why no rows may move. Gathering all of them in the first shard cannot separate any from its command."""
    if groups > 1:
        reasons = [reason for each in readiness.values() for reason in (each.stray, each.misplaced)]
    else:
        reasons = [each.misplaced for number, each in readiness.items() if number]
    return next(filter(None, reasons), "")


def _unstable_rows_message(shard: int) -> str:
    return (
        f"the rows of shard {shard} changed during each of {MAX_MOVE_ATTEMPTS} attempts to move them, so they stay "
        "there. Check that no command adds or deletes rows under other keys than its own, then reshard again"
    )


def _finish_moves(table: Table) -> Concurrently:
    return Concurrently([ShardCommand(number, FINISH_MOVES, (table.last,)) for number in range(len(table.joined))])


def _add_shards(table: Table, initial_shards: int, new_id: NewId) -> Plan[Table]:
    """Start the missing shards and seed them, then enter them in the routing table and the manifest."""
    new = range(len(table.joined), table.groups)
    yield StartShards(new)
    assigned = yield Concurrently([ShardCommand(each, ASSIGN_SHARD, (each, initial_shards, True)) for each in new])
    last_moves = [each["last"] for each in assigned]
    if (stored := (yield from _read_table(initial_shards))).version != table.version:
        return stored  # the shards may have joined since, and served keys
    # Such a shard would ignore the moves whose numbers it has seen.
    if (last := max(last_moves)) and not table.includes_move(last):
        raise BadConfiguration(
            f"shard {new[last_moves.index(last)]} has data from a reshard that the other shards do not remember, so it "
            "cannot be added. Attach their current disks, or move its directories and archive away and reshard again"
        )
    manifest = yield from read_manifest()
    for number, last_move in zip(new, last_moves, strict=True):
        if manifest is not None:
            yield from identify_shard(manifest, number, new_id)
        if not (yield from _seed_joining_shard(number, last_move, table)):
            if (stored := (yield from _read_table(initial_shards))).version != table.version:
                return stored
            raise BadConfiguration(
                f"shard {number} is not empty, or another process is adding it. Reshard again. If this error persists, "
                "shut that shard down and move its directories and archive away"
            )
    table = yield from _swap_table(table, table.with_groups(last_moves), initial_shards)
    yield from ensure_manifest(initial_shards, new_id)
    return table


def _seed_joining_shard(number: int, last_move: int, table: Table) -> Steps[bool]:
    # An older version may have left rows in a removed shard, and seeding would drop them.
    if last_move and (misplaced := (yield from _prepare(range(number, number + 1), 0.0))[number].misplaced):
        raise BadCall(misplaced)
    stage = partial(stage_fragments, number, last_move + 1, CommandTimer(float))
    return (yield from seed_shard(0, number, table, last_move, stage))


def _read_table(initial_shards: int) -> Steps[Table]:
    data: bytes = yield ShardCommand(0, ROUTING_TABLE, (-1, b""))  # no table has this version, so nothing is stored
    return decode_stored_table(data, initial_shards)


def _swap_table(table: Table, new: Table, initial_shards: int) -> Steps[Table]:
    """Compare and swap the routing table. Return the table that is stored afterwards."""
    data: bytes = yield ShardCommand(0, ROUTING_TABLE, (table.version, encode_table(new)))
    return decode_stored_table(data, initial_shards)
