"""Locks in a state, and the objects for waiting and background work that a state cannot use.

Commands never overlap, so a lock holds no information: it is saved and hashed as a free one. The pickles name only the
standard library. This module does not import asyncio, which is slow to load.
"""

import _thread
import copyreg
import sys
import threading
from collections.abc import Iterable
from typing import Any

import cloudpickle

from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.pickling.fidelity.subclasses import PICKLING_HOOKS, overrides
from rayraft.machine.wire.requests import ACTOR_RULES, WHOLE_STATE_RULES

TIMER_ADVICE = "For background work, call rayraft.after(seconds, self.method) from a command, and again in that method"
_WAITING = "A command cannot block. Keep {} and wait with @rayraft.command(when=lambda self: {})"
_QUEUE_ADVICE = _WAITING.format("the items in a deque", "self.items") + ", or use rayraft.Queue"
_REPLACEMENTS = {
    "Condition": _WAITING.format("only the data", "self.items"),
    "Event": _WAITING.format("a flag", "self.is_set"),
    "Semaphore": _WAITING.format("a count", "self.free > 0") + ", or use rayraft.Semaphore",
    "Barrier": _WAITING.format("a count", "self.arrived >= self.parties") + ", or use rayraft.Barrier",
    "Queue": _QUEUE_ADVICE,
    "SimpleQueue": _QUEUE_ADVICE,
    "Thread": TIMER_ADVICE,
    "ThreadPoolExecutor": TIMER_ADVICE,
    "Task": TIMER_ADVICE,
}
_CONCURRENCY_PACKAGES = frozenset({"asyncio", "concurrent", "multiprocessing", "queue", "threading"})
# By class ID, because a metaclass can make a class unhashable.
_FACTORIES: dict[int, Any] = {id(type(make())): make for make in (_thread.allocate_lock, threading.RLock)}


def saves_locks(cls: type) -> bool:
    """Return whether the state of ``cls`` may hold locks. Only the commands of an older log cannot save them."""
    is_key_value = hasattr(cls, "__rayraft_keys__")
    return not APPLY_CONTEXT.predates(WHOLE_STATE_RULES if is_key_value else ACTOR_RULES)


def is_lock_class(cls: type) -> bool:
    """A class for which the program has registered its own reducer does not count."""
    is_lock = id(cls) in _FACTORIES or cls is getattr(sys.modules.get("asyncio"), "Lock", None)
    return is_lock and cls not in cloudpickle.Pickler.dispatch_table


def is_held(lock: Any) -> bool:
    return bool(lock.locked())


def reduce_lock(obj: Any) -> tuple[Any, ...] | None:
    """Return the reduce tuple of a lock, or None for another object.

    Raise TypeError for a condition, which every blocking object of `threading` and `queue` contains.
    """
    cls = type(obj)
    if is_lock_class(cls):
        if id(cls) in _FACTORIES:
            return _FACTORIES[id(cls)], ()
        return copyreg.__newobj__, (cls,), _attributes_when_free(obj)  # type: ignore[attr-defined]
    if issubclass(cls, threading.Condition) and not overrides(cls, *PICKLING_HOOKS):
        lock = getattr(obj.acquire, "__self__", None)
        if is_lock_class(type(lock)) and cls not in cloudpickle.Pickler.dispatch_table:
            raise TypeError("cannot pickle 'threading.Condition' object")
    return None


def _attributes_when_free(lock: Any) -> dict[str, Any]:
    return {name: value for name, value in vars(lock).items() if name != "_loop"} | dict(vars(type(lock)()))


def lock_content(lock: Any) -> Any:
    """Return what to hash in place of a lock. A free `asyncio.Lock` stands for itself, because logs have its digest."""
    cls = type(lock)
    if id(cls) in _FACTORIES:
        return "lock", cls.__name__
    vars(free := cls()).update(_attributes_when_free(lock))
    return lock if vars(free) == vars(lock) else free


def memo_sharing_locks(parts: Iterable[Any]) -> dict[int, Any]:
    """Return a memo with which `copy.deepcopy` shares the locks among ``parts`` instead of failing."""
    return {id(part): part for part in parts if id(type(part)) in _FACTORIES}


def replacement_for(cls: type) -> str:
    """Say what to use instead of a standard class for waiting or background work. Return "" for other classes."""
    for base in cls.__mro__:
        package = str(base.__module__).lstrip("_").partition(".")[0]
        if package in _CONCURRENCY_PACKAGES and base.__name__ in _REPLACEMENTS:
            return _REPLACEMENTS[base.__name__]
    return ""
