"""Look inside a state or an attribute without pickling it."""

import copyreg
import gc
import sys
import threading
from collections.abc import Collection, Iterator
from contextlib import suppress
from datetime import date, time, timedelta
from enum import Enum
from functools import cache
from itertools import compress
from numbers import Number
from operator import is_
from pathlib import PurePath
from re import Pattern
from types import FunctionType
from typing import Any, Final
from uuid import UUID

from rayraft.machine.disk.disk_dict import DiskDict

ATOMS: Final = (type(None), Number, str, bytes, range, Enum, date, time, timedelta, PurePath, Pattern, UUID, type)
CACHED_FUNCTION: Final[Any] = type(cache(len))
LOCK_TYPES: Final = (type(threading.Lock()), type(threading.RLock()), threading.Condition)
_HOOKS: Final = ("__getstate__", "__setstate__", "__reduce__", "__reduce_ex__")
_MAX_STATE_DEPTH, _MAX_STATE_FIELDS = 3, 100  # bound the search for rows in a state
# Their hooks and caches hide nothing that depends on rows.
_LIBRARIES: Final = {*sys.stdlib_module_names, "rayraft", "attr", "pydantic", "numpy", "pandas", "sklearn", "torch"}


def is_user_defined(class_or_function: Any) -> bool:
    module = getattr(class_or_function, "__module__", "")
    return bool(module) and module.partition(".")[0] not in _LIBRARIES


def has_state_hooks(cls: type) -> bool:
    """Return whether the user's code decides how pickle saves or loads the instances."""
    hooks = [getattr(cls, name, None) for name in _HOOKS]
    hooks += [reducer for kind, reducer in copyreg.dispatch_table.items() if kind is cls]
    return any(map(is_user_defined, hooks))


def is_shallow_copy(part: Any, rows: Any) -> bool:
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
    found = {name: parts.pop(id(each)) for name, each in rows.items() if id(each) in parts}
    for name, each in rows.items():
        copies = (key for key, part in parts.items() if name not in found and is_shallow_copy(part, each))
        if isinstance(each, DiskDict):
            found[name] = each
        elif (key := next(copies, None)) is not None:
            found[name] = parts.pop(key)
    return found


def types_in(value: Any, boundary: set[int], ends: tuple[type, ...]) -> tuple[list[type], int]:
    """Return the types in ``value`` at any depth, and how many references that took to follow.

    This skips the objects in ``boundary`` and the instances of ``ends``, and does not look into them.
    """
    found, seen, level, references = dict[int, type](), set(boundary), [value], 0
    while level:  # most steps run in C, because an attribute may have millions of parts
        references += len(level)
        wanted = {key for key, kind in _types_by_id(level).items() if not issubclass(kind, ends)}
        level = [*compress(level, map(wanted.__contains__, map(id, map(type, level))))] if wanted else []
        parts = dict(zip(map(id, level), level, strict=True))
        for key in parts.keys() & seen:
            del parts[key]
        seen.update(parts)
        found |= (kinds := _types_by_id(parts.values()))
        if any(issubclass(kind, (FunctionType, _array_type())) for kind in kinds.values()):
            level = [each for part in parts.values() for each in _referents(part)]
        else:
            level = gc.get_referents(*parts.values())
    return [*found.values()], references


def _array_type() -> Any:
    return getattr(sys.modules.get("numpy"), "ndarray", ())


def _referents(value: Any) -> list[Any]:
    """Like `gc.get_referents`, without a function's globals and with an array's elements."""
    if type(value) is FunctionType:
        return [value.__closure__, value.__defaults__, value.__kwdefaults__, vars(value)]
    if issubclass(type(value), _array_type()) and value.dtype == object:
        return [*value.flat, *gc.get_referents(value)]
    return gc.get_referents(value)


def _types_by_id(values: Collection[Any]) -> dict[int, type]:
    kinds = [*map(type, values)]
    with suppress(TypeError):  # a metaclass can make its classes unhashable
        kinds = [*set(kinds)]
    return {id(kind): kind for kind in kinds}
