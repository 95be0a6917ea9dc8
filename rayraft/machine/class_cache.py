"""A cache of facts about classes that does not keep the classes alive.

Each execution of a workflow has its own copies of its script's classes, and their methods refer to its globals.
"""

from collections.abc import Callable
from functools import wraps
from weakref import ref


def cache_per_class[T](function: Callable[[type], T]) -> Callable[[type], T]:
    """Cache a function's result for as long as the class exists. The result must not refer to the class."""
    entries: dict[int, tuple[T, ref[type]]] = {}  # by ID, because a metaclass can make a class unhashable

    @wraps(function)
    def cached(cls: type) -> T:
        return (entries.get(id(cls)) or add(cls))[0]

    def add(cls: type) -> tuple[T, ref[type]]:
        key = id(cls)
        entries[key] = entry = function(cls), ref(cls, lambda _: entries.pop(key, None))
        return entry

    return cached
