"""Find the data that ``__getstate__`` saves in another form, such as a dump of a database."""

from __future__ import annotations

import copy
import gc
import pickle
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from operator import is_
from types import FunctionType, ModuleType
from typing import Any, Final

from rayraft.machine.code.layout import set_attribute
from rayraft.machine.disk.disk_dict import DiskDict
from rayraft.machine.disk.rows import current_rows
from rayraft.machine.sharding.attributes.access import ATOMS
from rayraft.machine.sharding.attributes.aliases import digest_without_rows, row_holders
from rayraft.machine.sharding.attributes.copies import MISSING, empty_like, other_attributes, shallow_copy, value_digest
from rayraft.machine.sharding.attributes.initial import InitialValues
from rayraft.machine.sharding.moves.partitions import containers_of
from rayraft.machine.state import object_state, saves_added_attributes

LOCK_TYPES: Final = (type(threading.Lock()), type(threading.RLock()), threading.Condition)
_MAX_WRAPPER_DEPTH: Final = 3  # references from a wrapper to what it writes
_MAX_STATE_DEPTH, _MAX_STATE_FIELDS = 3, 100  # bound the search for rows in a state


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
                set_attribute(new, name, copy.deepcopy(own[name], memo))
        yield new


def _is_same(first: Any, second: Any) -> bool:
    """Compare two values faster than by their digests, with false negatives. An ``__eq__`` may ignore fields."""
    if first is second or isinstance(first, DiskDict) or isinstance(second, DiskDict):
        return first is second
    with suppress(Exception):  # arrays have no truth value
        return (first == second) is True and pickle.dumps(first) == pickle.dumps(second)
    return False


def _is_shallow_copy(part: Any, rows: Any) -> bool:
    if isinstance(part, dict) and isinstance(rows, dict):
        return part.keys() == rows.keys() and all(map(is_, map(part.get, rows), rows.values()))
    return part is rows or (isinstance(part, set) and part == rows)


def outer_parts(state: Any, depth: int = _MAX_STATE_DEPTH) -> Iterator[Any]:
    """Yield a value, and the items of its small dicts, tuples and lists."""
    yield state
    parts = state.values() if type(state) is dict else state if type(state) in (tuple, list) else ()
    for part in parts if depth > 0 and len(parts) <= _MAX_STATE_FIELDS else ():
        yield from outer_parts(part, depth - 1)


def saved_rows(state: Any, rows: dict[str, Any]) -> dict[str, Any]:
    """Return the one part of ``state`` that stands for each unconverted container. Other parts may equal it."""
    parts = {id(part): part for part in outer_parts(state)}
    found = {name: parts.pop(id(each), each) for name, each in rows.items() if id(each) in parts}
    for name, each in rows.items():
        copies = (key for key, part in parts.items() if name not in found and _is_shallow_copy(part, each))
        if isinstance(each, DiskDict):
            found[name] = each
        elif (key := next(copies, None)) is not None:
            found[name] = parts.pop(key)
    return found


def _differences(state: Any, baseline: Any, emptied: list[tuple[Any, Any]], holders: dict[int, str]) -> Iterator[bytes]:
    is_rows = any(state is rows and _is_shallow_copy(baseline, empty) for rows, empty in emptied)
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


def reachable(value: Any, holders: dict[int, str]) -> set[int]:
    """Return the IDs of ``value`` and of the objects that it can write to."""
    found, level, ends = {id(value)}, [value], (*ATOMS, type, FunctionType, ModuleType)
    for _ in range(_MAX_WRAPPER_DEPTH):
        level = [each for each in gc.get_referents(*level) if not isinstance(each, ends) and id(each) not in holders]
        found.update(map(id, level))
    return found


def wraps(wrapper: Any, value: Any, holders: dict[int, str]) -> bool:
    """Return whether ``wrapper`` can write to ``value``, as a CSV writer does to its buffer."""
    return not isinstance(value, ATOMS) and id(value) in reachable(wrapper, holders)
