"""The commands by which keys go from one group to another (`rayraft.spread.resharding` gives them, in order).

Who gives them may die at any point, and somebody else then begins with the same move again: each command can be
repeated.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import cloudpickle

from rayraft.errors import BadCall
from rayraft.machine.code.border import loads
from rayraft.machine.code.former import Name
from rayraft.machine.parting import check_parts, extract_keys, insert_keys, keys_of, present
from rayraft.machine.services import Services
from rayraft.machine.shards import Index, Shard
from rayraft.machine.table import decode_table

SHARD: Final = "__rayraft_shard__"  # notes which part of a spread object a group has
TABLE: Final = "__rayraft_table__"  # as a command: replaces the table; as a query: returns it
SORT: Final = "__rayraft_sort__"  # prepares a group for moves
LEAVE: Final = "__rayraft_leave__"  # takes keys out of a group
FORGET: Final = "__rayraft_forget__"  # ends the moves of a group
JOIN: Final = "__rayraft_join__"  # gives them to another one


def commands(services: Services, obj: Any, names: Mapping[Name, type]) -> dict[str, Callable[..., Any]]:
    """Return these commands for an object. ``names`` has the classes that came with its class."""
    return {
        SHARD: partial(found, services),
        TABLE: partial(swap_table, services),
        SORT: partial(sort, services, obj),
        LEAVE: partial(export_slots, services, obj),
        FORGET: partial(forget, services),
        JOIN: partial(import_slots, services, obj, names),
    }


def found(services: Services, number: int, of: int, empty: bool = False) -> dict[str, int]:
    """Note that this group has part ``number`` of an object, unless it has one already. Return which it has."""
    shard = services.shard
    shard.found(number, of, empty=empty)
    return {"number": shard.number, "of": shard.of, "last": shard.last}


def swap_table(services: Services, version: int, table: bytes) -> bytes:
    """Store a table if that with the number ``version`` is stored now; 0: none. Return the one that is stored then."""
    shard = services.shard
    if version == (decode_table(shard.table).version if shard.table else 0):
        shard.table = table
    return shard.table


def sort(services: Services, obj: Any, count: int) -> bool:
    """Sort so many more keys by their slots, for moves to come. Return whether there are others."""
    shard = services.shard
    if shard.index is None:
        check_parts(type(obj))
        shard.know_slots()
        shard.index = Index(keys_of(obj))
    return shard.index.sort(count)


def forget(services: Services, move: int) -> None:
    """Forget what was kept for moves, up to the one with this number, which has ended."""
    shard = services.shard
    shard.index = None
    if shard.exported is not None and shard.exported.move <= move:
        shard.exported = None


def export_slots(services: Services, obj: Any, move: int, slots: list[int]) -> bytes:
    """Take the keys of these slots out of the object, and return what it had of them (`is_part`).

    If they cannot go, return why, as text. Then they stay, and so does this answer: whoever repeats the move gets the
    same.
    """
    shard = services.shard
    if not shard.begin(move):
        if shard.exported is None or shard.exported.move != move:
            raise BadCall(f"move {move} is over")
        return shard.exported.part
    if services.timers.waiting and not hasattr(obj, "__rayraft_leave__"):
        reason = "has ordered calls with rayraft.after, which cannot go with its keys: wait until they were made"
        return _refuse(shard, move, f"a {type(obj).__name__} {reason}")
    if shard.index is None:
        shard.index = Index(keys_of(obj))
    keys = present(obj, shard.index.pop_slots(slots))
    part = extract_keys(obj, keys)
    try:
        packed: bytes = cloudpickle.dumps((keys, part, services.fences))
    except Exception as error:
        insert_keys(obj, part)
        shard.index = None
        return _refuse(shard, move, f"what a {type(obj).__name__} has of some keys cannot be pickled: {error}")
    shard.give(move, slots, packed)
    return packed


def _refuse(shard: Shard, move: int, reason: str) -> bytes:
    answer = reason.encode()
    shard.give(move, (), answer)
    return answer


def is_part(answer: bytes) -> bool:
    """Return whether `export_slots` has returned a part, not a reason."""
    return answer.startswith(pickle.PROTO)


def import_slots(
    services: Services, obj: Any, names: Mapping[Name, type], move: int, slots: list[int], packed: bytes
) -> None:
    """Add to the object what `export_slots` has returned."""
    shard = services.shard
    if shard.begin(move):
        keys, part, fences = loads(packed, names)
        insert_keys(obj, part)
        services.join_fences(fences)
        shard.acquire(move, slots)
        if shard.index is not None:
            shard.index.join(keys)
