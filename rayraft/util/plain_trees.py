"""Recognize trees of built-in values level by level, without a Python call for each value."""

import gc
import marshal
from itertools import compress
from typing import Any, NamedTuple

PLAIN_TYPES: frozenset[type] = frozenset({int, str, bytes, float, bool, type(None)})  # immutable and fast to pickle
CONTAINER_TYPES: frozenset[type] = frozenset({dict, list, tuple})
MAX_DEPTH = 16  # of nested containers; this also ends a cycle
MAX_ITEMS = 2_000_000


class PlainTree(NamedTuple):
    """The parts of a value. One that is reachable by several paths appears once for each."""

    containers: list[Any]  # parents first
    levels: list[list[Any]]  # all objects by depth, except that keys which are strings may be missing
    level_types: list[set[type]]  # of the objects in each level


def plain_tree(
    value: Any,
    max_items: int = MAX_ITEMS,
    leaf_types: frozenset[type] = PLAIN_TYPES,
    container_types: frozenset[type] = CONTAINER_TYPES,
) -> PlainTree | None:
    """Return the parts of a value that has only these exact types, or None if it has others, a cycle or too many items.

    The answer is the same for equal values, whichever objects they share, and in every version of Python.
    """
    tree, level = PlainTree([], [], []), [value]
    for _ in range(MAX_DEPTH + 1):
        tree.levels.append(level)
        try:
            kinds = set(map(type, level))
        except TypeError:  # a metaclass can make a class unhashable
            return None
        tree.level_types.append(kinds)
        if kinds <= leaf_types:
            return tree
        if not kinds - leaf_types <= container_types:
            return None
        if not kinds <= container_types:
            level = [*compress(level, map(container_types.__contains__, map(type, level)))]
        max_items -= sum(map(len, level))
        if max_items < 0:
            return None
        tree.containers.extend(level)
        if dict in kinds and _INSTANCE_DICTS_HIDE_VALUES:
            level = [each.copy() if type(each) is dict else each for each in level]
        level = gc.get_referents(*level)
    return None


def plain_bytes(value: Any) -> bytes:
    """Encode a `plain_tree` of the default types. Only types, values and order affect the result."""
    return marshal.dumps(value, 2)  # later versions record which objects are shared or interned


class _Probe:
    def __init__(self) -> None:
        self.attribute = None


_probe = _Probe()
# In Python 3.14.0, the collector reaches these values only through the instance.
_INSTANCE_DICTS_HIDE_VALUES = None not in gc.get_referents(vars(_probe))
