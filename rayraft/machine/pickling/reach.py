"""Find the objects that a value holds, without running any of their code."""

import gc
from types import ModuleType
from typing import Any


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
