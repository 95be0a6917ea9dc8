"""Find the data that ``__getstate__`` saves in another form, such as a dump of a database."""

import copy
import pickle
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from rayraft.machine.code.layout import set_attribute
from rayraft.machine.disk.disk_dict import DiskDict
from rayraft.machine.disk.rows import current_rows
from rayraft.machine.pickling.locks import memo_sharing_locks
from rayraft.machine.pickling.state import object_state, saves_added_attributes
from rayraft.machine.sharding.attributes.aliases import digest_without_rows, row_holders
from rayraft.machine.sharding.attributes.copies import (
    MISSING,
    empty_like,
    mutable_parts,
    other_attributes,
    shallow_copy,
    value_digest,
)
from rayraft.machine.sharding.attributes.initial import InitialValues
from rayraft.machine.sharding.attributes.parts import ATOMS, LOCK_TYPES, is_shallow_copy, saved_rows
from rayraft.machine.sharding.moves.partitions import containers_of


def hidden_attributes(obj: Any, saved: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes that are not ``saved`` as they are, but whose data may be."""
    cls: type = type(obj)
    found = {} if saves_added_attributes(cls) else other_attributes(obj)
    return {name: each for name, each in found.items() if name not in saved and not isinstance(each, LOCK_TYPES)}


def digest_of_changes(obj: Any, hidden: dict[str, Any], construct: Callable[[], InitialValues]) -> bytes:
    """Hash the parts of the state that resetting ``hidden`` would change. Return b"" if there are none."""
    rows, state = containers_of(obj), object_state(obj)
    if type(state) is dict:
        plain = rows | {name: each for name, each in other_attributes(obj).items() if isinstance(each, ATOMS)}
        if all(plain.get(name, MISSING) is part for name, part in state.items()):
            return b""
    saved, initial = saved_rows(state, rows), construct()
    needed = rows.keys() - saved.keys()  # only rows that ``__getstate__`` converts need copies
    for absent in (MISSING, None):  # ``__getstate__`` may require a lazily created attribute
        values = {name: initial.values.get(name, absent) for name in hidden}
        with suppress(Exception), _detached_copy(obj, values, needed) as reset:
            holders = row_holders([obj, reset, *initial.objects], rows)
            emptied = [(each, getattr(reset, name)) for name, each in saved.items()]
            changes = [*_differences(state, object_state(reset), emptied, holders)]
            return value_digest(changes) if changes else b""
    return digest_without_rows(state, row_holders([obj], rows))


@contextmanager
def _detached_copy(obj: Any, values: dict[str, Any], with_rows: set[str]) -> Iterator[Any]:
    """Yield a copy whose ``__getstate__`` cannot change the data of ``obj``."""
    rows = containers_of(obj)
    own = rows | {name: each for name, each in other_attributes(obj).items() if not isinstance(each, LOCK_TYPES)}
    with current_rows(None):
        empty = {name: empty_like(each) for name, each in rows.items() if name not in with_rows}
    with shallow_copy(obj, own | empty | values) as new:
        memo = {id(obj): new} | {id(rows[name]): each for name, each in empty.items()}
        for name in own.keys() - empty.keys() - values.keys():
            if type(own[name]) is dict and {*map(type, own[name].values())} <= {*ATOMS}:  # much faster
                set_attribute(new, name, memo.setdefault(id(own[name]), own[name].copy()))
            elif not isinstance(own[name], DiskDict):  # a query cannot write to it
                memo |= memo_sharing_locks(mutable_parts(own[name], memo).values())
                set_attribute(new, name, copy.deepcopy(own[name], memo))
        yield new


def _is_same(first: Any, second: Any) -> bool:
    """Compare two values faster than by their digests, with false negatives. An ``__eq__`` may ignore fields."""
    if first is second or isinstance(first, DiskDict) or isinstance(second, DiskDict):
        return first is second
    with suppress(Exception):  # arrays have no truth value
        return (first == second) is True and pickle.dumps(first) == pickle.dumps(second)
    return False


def _differences(state: Any, baseline: Any, emptied: list[tuple[Any, Any]], holders: dict[int, str]) -> Iterator[bytes]:
    is_rows = any(state is rows and is_shallow_copy(baseline, empty) for rows, empty in emptied)
    if is_rows or _is_same(state, baseline):
        return
    if type(state) is type(baseline) is dict and all(baseline[key] is None for key in baseline.keys() - state.keys()):
        for key, part in state.items():
            yield from _differences(part, baseline.get(key, ...), emptied, holders)
    elif type(state) is type(baseline) in (tuple, list) and len(state) == len(baseline):
        for part, other in zip(state, baseline, strict=True):
            yield from _differences(part, other, emptied, holders)
    elif (digest := digest_without_rows(state, holders)) != digest_without_rows(baseline, holders):
        yield digest
