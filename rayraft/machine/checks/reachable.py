"""Find the objects in a state: those that pickle would save, and those that a ``__getstate__`` hides from it."""

import gc
import sys
from collections.abc import Iterable, Iterator
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

from rayraft.machine.class_cache import cache_per_class
from rayraft.machine.disk.rows import RowStore
from rayraft.machine.pickling.arguments import PICKLE_PROTOCOL, PLAIN_TYPES

_OUTSIDE_THE_STATE = (type, FunctionType, BuiltinFunctionType, ModuleType, RowStore)
_PLAIN_TYPE_IDS = frozenset(map(id, PLAIN_TYPES))  # a metaclass can make a class unhashable
_SUPPORTS_GC = 1 << 14  # `Py_TPFLAGS_HAVE_GC`
_MAX_REPEATED_PARTS = 16  # so few plain values are cheaper to read again than to remember


def reachable(roots: Iterable[Any]) -> Iterator[Any]:
    """Yield every object but plain values, at least once. Classes, functions and modules are not entered."""
    seen: dict[int, Any] = {}  # by ID; the reference keeps the ID from being reused
    pending = list(roots)
    while pending:
        value = pending.pop()
        if id(value) in seen:
            continue
        yield value
        kind: type = type(value)
        parts = [] if issubclass(kind, _OUTSIDE_THE_STATE) else _parts_of(value)
        objects = [part for part in parts if id(type(part)) not in _PLAIN_TYPE_IDS]
        if objects or kind is not tuple or len(parts) > _MAX_REPEATED_PARTS:
            seen[id(value)] = value
        pending += objects


def packages_in(roots: Iterable[Any]) -> set[str]:
    """Return the top-level modules of the `reachable` classes and functions, and of all bases of the objects."""
    named: dict[int, Any] = {}  # by ID
    for value in reachable(roots):
        kind = type(value)
        each = value if issubclass(kind, (type, FunctionType, BuiltinFunctionType)) else kind
        named[id(each)] = each
    with_bases = (base for each in named.values() for base in getattr(each, "__mro__", [each]))
    return {str(each.__module__).partition(".")[0] for each in with_bases}


def _parts_of(value: Any) -> list[Any]:
    parts = gc.get_referents(value)
    kind: type = type(value)
    if kind is tuple or not _hides_parts(kind):
        return parts
    try:
        reduced = value.__reduce_ex__(PICKLE_PROTOCOL)
    except Exception:  # its owner saves it in another way
        return parts
    for part in reduced[1:]:  # unpacked, so that no remembered tuple keeps a copy of the data alive
        parts += part if type(part) is tuple else [part]
    return parts


@cache_per_class
def _hides_parts(cls: type) -> bool:
    """Return whether a package's native class may hold objects that the collector cannot see, as an array does."""
    bases = (base for base in cls.__mro__ if not base.__flags__ & _SUPPORTS_GC)
    return any(str(base.__module__).partition(".")[0] not in sys.stdlib_module_names for base in bases)
