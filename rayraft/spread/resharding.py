"""The steps by which an object is spread over another number of groups, while it serves.

They are data, for whoever carries them out: an operator's program, a supervisor or the simulator. All that was reached
is in the groups themselves. So the steps can begin anew at any time, also while somebody else takes them.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any, Final, NamedTuple, TypeAlias

from rayraft.errors import BadCall, BadConfiguration
from rayraft.machine.moving import FORGET, JOIN, LEAVE, SHARD, SORT, TABLE, is_part
from rayraft.machine.table import Table, decode_table, encode_table

SORTED_AT_ONCE: Final = 5_000  # keys; a group does nothing else for some milliseconds
FIRST_SLOTS: Final = 8
MOVE_SECONDS: Final = 0.03  # how long keys are to be on their way; after each move there is as much time for other work
SMALL_PART: Final = 64 << 10  # bytes that take a group some milliseconds: with less, a move takes no less time


class Order(NamedTuple):
    """A command for one group. Its result is sent to the steps."""

    group: int
    method: str
    args: tuple[Any, ...]


class Start(NamedTuple):
    """Start groups like the others, unless they run."""

    groups: range


class Pause(NamedTuple):
    seconds: float


Steps: TypeAlias = Generator[Order | Start | Pause, Any, Table]
OnProgress: TypeAlias = Callable[[Table], None]


def stored(data: bytes, groups: int) -> Table:
    """Return the table that the first group has stored. ``groups`` is how many there were at first."""
    return decode_table(data) if data else Table.first(groups)


def reshard(
    founded: int,
    groups: int,
    clock: Callable[[], float],
    on_progress: OnProgress = lambda table: None,
    first_slots: int = FIRST_SLOTS,
) -> Steps:
    """Spread the keys evenly over ``groups`` groups. Return the table at the end.

    ``founded`` is how many there were at first. ``on_progress`` is called after each move, and the first one is of
    ``first_slots``. Raises BadConfiguration if somebody else wants another number meanwhile, and BadCall if the object
    cannot give keys away now.
    """
    table = yield from _read(founded)
    for number in range(len(table.joined)):  # first, because this shows whether the class can be parted
        while (yield Order(number, SORT, (SORTED_AT_ONCE,))):
            pass
    if table.groups != groups:  # before groups are started: an empty one that nobody wants is ended
        table = yield from _swap(table, table.resized(groups), founded)
    slots = first_slots
    while True:
        if table.groups != groups:
            raise BadConfiguration(f"somebody else spreads the object over {table.groups} groups, not {groups}")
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
                continue  # somebody else takes these steps, too
        try:
            part = yield Order(move.source, LEAVE, (move.number, move.slots))
        except BadCall:
            before, table = table, (yield from _read(founded))
            if table.version == before.version:
                raise
            continue  # somebody else has finished this move
        if not is_part(part):
            yield from _swap(table, table.cancelled(), founded)
            raise BadCall(part.decode())
        yield Order(move.target, JOIN, (move.number, move.slots, part))
        table = yield from _swap(table, table.ended(), founded)
        took = clock() - begun
        factor = 2.0 if len(part) < SMALL_PART else min(2.0, MOVE_SECONDS / max(took, 1e-6))
        slots = max(1, int(slots * factor))
        on_progress(table)
        yield Pause(took)
    for number in range(len(table.joined)):
        yield Order(number, FORGET, (table.last,))
    if len(table.joined) > groups:
        table = yield from _swap(table, table.without_the_empty(), founded)
    return table


def _with_new_groups(table: Table, founded: int) -> Steps:
    last_moves, new = [], range(len(table.joined), table.groups)
    yield Start(new)
    for number in new:
        last_moves.append((yield Order(number, SHARD, (number, founded, True)))["last"])
    return (yield from _swap(table, table.with_groups(last_moves), founded))


def _read(founded: int) -> Steps:
    data: bytes = yield Order(0, TABLE, (-1, b""))  # no table has this version, so nothing is stored
    return stored(data, founded)


def _swap(table: Table, new: Table, founded: int) -> Steps:
    """Store a table, unless somebody else has stored one since. Return what is stored."""
    data: bytes = yield Order(0, TABLE, (table.version, encode_table(new)))
    return stored(data, founded)
