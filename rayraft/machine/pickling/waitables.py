"""Pickle the events, conditions, semaphores and queues of a running program with what outlasts its threads and tasks.

An event keeps its flag, a queue its items, and a semaphore its count. Nobody waits for the loaded object, and nobody is
inside a ``with`` block on it.
"""

from __future__ import annotations

import asyncio
import copyreg
import gc
import queue
import sys
import threading
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from types import MethodType
from typing import Any

from rayraft.machine.pickling.fidelity.subclasses import PICKLING_HOOKS, overrides

_OF_TASKS = asyncio.Lock, asyncio.Event, asyncio.Condition, asyncio.Semaphore, asyncio.Queue
_OF_THREADS = threading.Event, threading.Condition, queue.Queue
_WAITER_LISTS = "_waiters", "_getters", "_putters"
_QUEUE_LOCKS = "mutex", "not_empty", "not_full", "all_tasks_done"


def is_waitable(kind: type) -> bool:
    return issubclass(kind, _OF_TASKS + _OF_THREADS) and not overrides(kind, *PICKLING_HOOKS)


class WaitableReducer:
    """Reduces the waitable objects of one pickle."""

    def __init__(self) -> None:
        self._borrowed: Counter[int] | None = None  # see `_count_with_blocks`

    def reduce(self, obj: Any) -> tuple[Any, ...]:
        state: dict[str, Any] = {name: deque() if name in _WAITER_LISTS else each for name, each in vars(obj).items()}
        state.pop("_loop", None)
        if isinstance(obj, asyncio.Lock):
            state["_locked"] = False
        elif isinstance(obj, asyncio.Semaphore):
            state["_value"] += self._borrowed_permits(obj)
        elif isinstance(obj, asyncio.Queue):  # nobody would call ``task_done`` for the items that are taken
            state["_unfinished_tasks"] = min(state["_unfinished_tasks"], obj.qsize())
            state["_finished"] = asyncio.Event()
            if not state["_unfinished_tasks"]:
                state["_finished"].set()
        elif isinstance(obj, queue.Queue):
            state["unfinished_tasks"] = min(obj.unfinished_tasks, obj._qsize())
        return copyreg.__newobj__, (type(obj),), state  # type: ignore[attr-defined]

    def _borrowed_permits(self, semaphore: asyncio.Semaphore) -> int:
        if self._borrowed is None:
            self._borrowed = _count_with_blocks()
        granted = [each for each in semaphore._waiters or () if each.done() and not each.cancelled()]
        return self._borrowed[id(semaphore)] + len(granted)


def _count_with_blocks() -> Counter[int]:
    """Count the ``async with`` blocks that suspended tasks are in, by the ID of the semaphore.

    A coroutine holds the ``__aexit__`` of each block on its stack, from before it has entered the block.
    """
    blocks: Counter[int] = Counter()
    for coroutine in _coroutines():
        # In Python 3.10, the stack belongs to the coroutine's frame.
        stack_owner = coroutine if sys.version_info >= (3, 11) else getattr(coroutine, "cr_frame", None)
        for held, following in pairwise([*gc.get_referents(stack_owner), None]):
            if type(held) is MethodType and held.__func__ is asyncio.Semaphore.__aexit__:
                blocks[id(held.__self__)] += 1
            elif held is asyncio.Semaphore.__aexit__:  # Python 3.14 does not bind it
                blocks[id(following)] += 1
        if getattr(coroutine, "cr_code", None) is asyncio.Semaphore.__aenter__.__code__:
            blocks[id(coroutine.cr_frame.f_locals["self"])] -= 1
    return +blocks


def _coroutines() -> Iterator[Any]:
    # The public function sees only one loop, and needs to be told which in a thread that saves in the background.
    tasks = {*getattr(asyncio.tasks, "_all_tasks", ()), *getattr(asyncio.tasks, "_scheduled_tasks", ())}
    with suppress(RuntimeError):
        tasks |= asyncio.all_tasks()
    for task in tasks:
        awaited = task.get_coro()
        while awaited is not None:
            yield awaited
            awaited = getattr(awaited, "cr_await", None)


def take_over_waiters(replaced: Any, loaded: Any) -> None:
    """Make two waitable objects one, for the threads and tasks that got ``replaced`` before ``loaded`` was there."""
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
        vars(loaded).update({name: value for name, value in vars(replaced).items() if name in _WAITER_LISTS})
        replaced.__dict__ = vars(loaded)
