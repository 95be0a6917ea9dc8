"""Interrupt a query that holds up its node for too long."""

from __future__ import annotations

import ctypes
import sys
import threading
import time
import weakref
from collections.abc import Callable
from queue import SimpleQueue
from types import FrameType
from typing import Any, TypeVar

Value = TypeVar("Value")
CHECKS = 4  # per time limit
_raise_in_thread = ctypes.pythonapi.PyThreadState_SetAsyncExc


class Overtime(BaseException):
    """The time limit has passed. It is no `Exception`, so that the handlers of a query let it through."""


class Interrupter:
    """Raises `Overtime` in the thread that runs the queries of one object.

    1. The exception is raised only inside `call`, so it never breaks off the node's own bookkeeping.
    2. Once it is due, `call` raises it whatever the query does with it: a query that swallows it returns no result.
    3. An import is not interrupted, since a half-imported extension cannot be imported again. Native code is
       interrupted when it returns.
    4. The monitor thread sleeps while there are no queries.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._running: tuple[int, float] | None = None  # the thread, and its deadline
        self._inside = self._due = False
        self._awake = False
        self._wakes: SimpleQueue[float | None] | None = None

    def within(self, seconds: float, work: Callable[..., Value], *args: Any) -> Value:
        """Run ``work``. Each `call` that it makes raises Overtime once ``seconds`` have passed."""
        self._running = threading.get_ident(), time.monotonic() + seconds
        try:
            if not self._awake:
                self._wake(seconds / CHECKS)
            return work(*args)
        finally:
            with self._lock:
                self._running, self._due = None, False

    def call(self, method: Callable[..., Value], /, *args: Any, **kwargs: Any) -> Value:
        """Call a function that may be interrupted at any point."""
        try:
            self._inside = True
            if self._due:
                raise Overtime
            return method(*args, **kwargs)
        finally:
            self._inside = False
            if self._due:
                with self._lock:  # the monitor has finished
                    pass
                for _ in range(100):  # the interpreter delivers a pending exception in a loop
                    pass
                raise Overtime

    def _wake(self, interval: float) -> None:
        if self._wakes is None:
            wakes: SimpleQueue[float | None] = SimpleQueue()
            try:
                args = weakref.ref(self), wakes
                threading.Thread(target=_monitor, args=args, name="rayraft-queries", daemon=True).start()
            except RuntimeError:  # no thread can be started: the next query tries again
                return
            self._wakes = wakes
            weakref.finalize(self, wakes.put, None)
        self._awake = True
        self._wakes.put(interval)

    def check(self) -> bool:
        """Interrupt the query if it is due. Return whether to check again."""
        with self._lock:
            self._awake = False  # first, so that a query that begins now is either seen or wakes the monitor
            if (running := self._running) is None:
                return False
            self._awake = True
            thread, deadline = running
            if not self._due and time.monotonic() >= deadline and not _imports(sys._current_frames().get(thread)):
                self._due = True
                if self._inside:
                    _raise_in_thread(ctypes.c_ulong(thread), ctypes.py_object(Overtime))
            return True


def _monitor(owner: weakref.ref[Interrupter], wakes: SimpleQueue[float | None]) -> None:
    while (interval := wakes.get()) is not None:
        time.sleep(interval)
        while (interrupter := owner()) is not None and interrupter.check():
            time.sleep(interval)
        del interrupter


def _imports(frame: FrameType | None) -> bool:
    """Return whether the query that runs in ``frame`` is importing a module."""
    while frame is not None and frame.f_code is not Interrupter.within.__code__:
        if frame.f_code.co_filename.startswith("<frozen importlib"):
            return True
        frame = frame.f_back
    return False
