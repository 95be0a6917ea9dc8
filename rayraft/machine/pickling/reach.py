"""Find the objects that a value holds, without running any of their code."""

import gc
from types import ModuleType
from typing import Any

_UNCHECKED_REDUCTIONS = 10_000  # nested in each other, before `DepthLimit` asks whether they can end
_REDUCTIONS_PER_OBJECT = 4  # a reducer may wrap an object's parts in several calls


def reachable_ids(*roots: Any, skipped: tuple[type, ...] = ()) -> set[int]:
    """Return the IDs of ``roots`` and all that they hold, except through classes, modules and ``skipped`` types."""
    found: set[int] = set()
    waiting = [*roots]
    while waiting:
        each = waiting.pop()
        if id(each) not in found and not issubclass(type(each), (type, ModuleType, *skipped)):
            found.add(id(each))
            waiting += gc.get_referents(each)
    return found


class EndlessReduction(Exception):
    pass


class DepthLimit:
    """Ends the traversal of a value whose pickling hooks keep making new objects, which would fill the memory."""

    def __init__(self, root: Any) -> None:
        self._root = root
        self._max_depth: int | None = None

    def check(self, depth: int, obj: Any) -> None:
        """Raise if ``obj`` is nested deeper than the value has objects."""
        if depth <= _UNCHECKED_REDUCTIONS:
            return
        if self._max_depth is None:
            count = len(reachable_ids(self._root, obj))  # an extension type may hide ``obj`` from the root
            self._max_depth = _UNCHECKED_REDUCTIONS + _REDUCTIONS_PER_OBJECT * count
        if depth > self._max_depth:
            raise EndlessReduction(f"pickling a {type(obj).__qualname__} never ends")
