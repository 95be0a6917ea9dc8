"""Find out during a snapshot whether the state holds a set, whose order the snapshot does not preserve."""

import gc
import mmap
import sys
from collections.abc import Callable, Iterable
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, BinaryIO

from rayraft.machine.disk.rows import RowStore
from rayraft.machine.pickling.arguments import PLAIN_TYPES

_OUTSIDE_THE_STATE = (type, FunctionType, BuiltinFunctionType, ModuleType, RowStore)


class SetSearch:
    """Searches the state in the child or thread that saves it, so the node does not wait for the search."""

    def __init__(self, roots: Callable[[], Iterable[Any]], save: Callable[[BinaryIO], None]) -> None:
        self._roots, self._save = roots, save
        self._outcome = mmap.mmap(-1, 1)  # shared with a forked child

    @property
    def has_found_set(self) -> bool:
        return bool(self._outcome[0])

    def search_and_save(self, stream: BinaryIO) -> None:
        self._outcome[0] = holds_set(self._roots())
        self._save(stream)


def _is_not_plain(value: Any) -> bool:
    return type(value) not in PLAIN_TYPES


# Python 3.15 does not track a frozenset of plain values, or the tuples around it.
_may_hold_set = _is_not_plain if sys.version_info >= (3, 15) else gc.is_tracked


def holds_set(roots: Iterable[Any]) -> bool:
    """Search the objects themselves, because a ``__getstate__`` may save a set as a list."""
    seen: set[int] = set()
    pending = list(roots)
    while pending:
        value = pending.pop()
        if issubclass(type(value), (set, frozenset)):
            return True
        if id(value) not in seen and not issubclass(type(value), _OUTSIDE_THE_STATE):
            seen.add(id(value))
            pending += filter(_may_hold_set, gc.get_referents(value))
    return False
