"""Pickle the events, conditions, semaphores and queues of a running program with what outlasts its threads and tasks.

An event keeps its flag, and a queue its items. Nobody waits for the loaded object, and nobody holds it.
"""

import asyncio
import copyreg
import queue
import threading
from collections import deque
from typing import Any

from rayraft.machine.pickling.fidelity.subclasses import PICKLING_HOOKS, overrides

_OF_TASKS = asyncio.Lock, asyncio.Event, asyncio.Condition, asyncio.Semaphore, asyncio.Queue
_OF_THREADS = threading.Event, threading.Condition, queue.Queue
_WAITER_LISTS = "_waiters", "_getters", "_putters"
_QUEUE_LOCKS = "mutex", "not_empty", "not_full", "all_tasks_done"
_PERMIT_COUNTS = "_value", "_bound_value"
_MADE_BY_CALL = "_rayraft_made_by_call"  # a stored attribute of a semaphore that does not come from `__init__`


def is_waitable(kind: type) -> bool:
    return issubclass(kind, _OF_TASKS + _OF_THREADS) and not overrides(kind, *PICKLING_HOOKS)


def reduce_waitable(obj: Any, **changes: Any) -> tuple[Any, ...]:
    state: dict[str, Any] = {name: deque() if name in _WAITER_LISTS else each for name, each in vars(obj).items()}
    state.pop("_loop", None)
    if isinstance(obj, asyncio.Lock):
        state["_locked"] = False
    elif isinstance(obj, asyncio.Queue):  # nobody would call ``task_done`` for the items that are taken
        state["_unfinished_tasks"] = min(state["_unfinished_tasks"], obj.qsize())
        state["_finished"] = asyncio.Event()
        if not state["_unfinished_tasks"]:
            state["_finished"].set()
    elif isinstance(obj, queue.Queue):
        state["unfinished_tasks"] = min(obj.unfinished_tasks, obj._qsize())
    return copyreg.__newobj__, (type(obj),), state | changes  # type: ignore[attr-defined]


def reduce_semaphore(semaphore: Any, initial_permits: int | None) -> tuple[Any, ...] | None:
    """Save a semaphore with all its permits, or return None if their number is unknown.

    ``initial_permits`` is what it had when the actor started, or None if a call has made it.
    """
    permits = getattr(semaphore, "_bound_value", initial_permits)
    if permits is None:
        return None
    mark = {_MADE_BY_CALL: True} if initial_permits is None else {}
    return reduce_waitable(semaphore, _value=permits, **mark)


def take_over_waiters(replaced: Any, loaded: Any) -> None:
    """Make two waitable objects one, for the threads and tasks that got ``replaced`` before ``loaded`` was there.

    A semaphore keeps the permits of ``replaced``, unless a call has put ``loaded`` in its place.
    """
    if type(replaced) is not type(loaded) or not is_waitable(type(loaded)):
        return
    if isinstance(loaded, queue.Queue):
        with replaced.not_empty:
            vars(loaded).update({name: getattr(replaced, name) for name in _QUEUE_LOCKS})
            replaced.__dict__ = vars(loaded)
            replaced.not_empty.notify_all()
            replaced.not_full.notify_all()
    elif isinstance(loaded, threading.Event):
        vars(loaded)["_cond"] = replaced._cond
        replaced.__dict__ = vars(loaded)
        if loaded.is_set():
            loaded.set()
    elif isinstance(loaded, threading.Condition):  # it has no content
        loaded.__dict__ = vars(replaced)
    else:
        kept = _WAITER_LISTS if hasattr(loaded, _MADE_BY_CALL) else _WAITER_LISTS + _PERMIT_COUNTS
        vars(loaded).update({name: value for name, value in vars(replaced).items() if name in kept})
        replaced.__dict__ = vars(loaded)
