"""Interrupt a query that blocks its node for too long."""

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
CHECKS_PER_TIME_LIMIT = 4  # checks per time limit
_raise_in_thread = ctypes.pythonapi.PyThreadState_SetAsyncExc


class QueryTimeLimitExceeded(BaseException):
    """A query exceeded its time limit. This is not an `Exception`, so ordinary handlers do not catch it."""


class Interrupter:
    """Raises `QueryTimeLimitExceeded` in the thread that runs an object's queries.

    1. The exception is raised only inside `call_interruptibly`, so it never interrupts the node's own bookkeeping.
    2. After the deadline, `call_interruptibly` raises it even if the query catches it, so such a query returns no
       result.
    3. Imports are not interrupted, since a half-imported extension cannot be imported again. Native code is interrupted
       when it returns.
    4. The monitor thread sleeps while there are no queries.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._thread_and_deadline: tuple[int, float] | None = None  # (thread ID, deadline)
        self._in_interruptible_call = self._deadline_passed = False
        self._monitor_awake = False
        self._monitor_wakeups: SimpleQueue[float | None] | None = None

    def run_with_time_limit(self, seconds: float, work: Callable[..., Value], *args: Any) -> Value:
        """Run ``work`` with a time limit of ``seconds``, which applies to each `call_interruptibly` inside it."""
        self._thread_and_deadline = threading.get_ident(), time.monotonic() + seconds
        try:
            if not self._monitor_awake:
                self._wake_monitor(seconds / CHECKS_PER_TIME_LIMIT)
            return work(*args)
        finally:
            with self._lock:
                self._thread_and_deadline, self._deadline_passed = None, False

    def call_interruptibly(self, method: Callable[..., Value], /, *args: Any, **kwargs: Any) -> Value:
        """Call a function that may be interrupted at any point."""
        try:
            self._in_interruptible_call = True
            if self._deadline_passed:
                raise QueryTimeLimitExceeded
            return method(*args, **kwargs)
        finally:
            self._in_interruptible_call = False
            if self._deadline_passed:
                with self._lock:  # wait for the monitor to finish
                    pass
                for _ in range(100):  # a loop makes the interpreter deliver a pending exception
                    pass
                raise QueryTimeLimitExceeded

    def _wake_monitor(self, interval: float) -> None:
        if self._monitor_wakeups is None:
            wakes: SimpleQueue[float | None] = SimpleQueue()
            try:
                args = weakref.ref(self), wakes
                threading.Thread(target=_monitor_deadlines, args=args, name="rayraft-queries", daemon=True).start()
            except RuntimeError:  # the thread cannot start; the next query retries
                return
            self._monitor_wakeups = wakes
            weakref.finalize(self, wakes.put, None)
        self._monitor_awake = True
        self._monitor_wakeups.put(interval)

    def interrupt_if_overdue(self) -> bool:
        """Interrupt the query if its deadline has passed. Return whether to check again."""
        with self._lock:
            self._monitor_awake = False  # first, so a query starting now is either seen or wakes the monitor
            if (running := self._thread_and_deadline) is None:
                return False
            self._monitor_awake = True
            thread, deadline = running
            if (
                not self._deadline_passed
                and time.monotonic() >= deadline
                and not _is_importing(sys._current_frames().get(thread))
            ):
                self._deadline_passed = True
                if self._in_interruptible_call:
                    _raise_in_thread(ctypes.c_ulong(thread), ctypes.py_object(QueryTimeLimitExceeded))
            return True


def _monitor_deadlines(owner: weakref.ref[Interrupter], wakes: SimpleQueue[float | None]) -> None:
    while (interval := wakes.get()) is not None:
        time.sleep(interval)
        while (interrupter := owner()) is not None and interrupter.interrupt_if_overdue():
            time.sleep(interval)
        del interrupter


def _is_importing(frame: FrameType | None) -> bool:
    """Return whether the query running in ``frame`` is importing a module."""
    while frame is not None and frame.f_code is not Interrupter.run_with_time_limit.__code__:
        if frame.f_code.co_filename.startswith("<frozen importlib"):
            return True
        frame = frame.f_back
    return False
