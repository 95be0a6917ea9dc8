"""A standby thread that runs a node's event loop while a slow query occupies the node thread.

A query runs on the node thread, because a handoff to another thread would cost more than most queries. It cannot be
interrupted, because that would leave module state half updated. So when it is slow, the event loop moves instead.
"""

import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from queue import SimpleQueue
from typing import Any

from rayraft.machine.object_thread import Jobs, serve, settle, stop_serving
from rayraft.machine.user_code import UserCall

TakeOver = Callable[[UserCall], None]  # runs the event loop until the call has ended
CHECKS_PER_TIME_LIMIT = 4
_takeover = threading.local()  # on a standby thread, ``jobs`` leads to the node thread


def on_node_thread(work: Callable[[], object]) -> None:
    """Run ``work`` for the event loop. A standby thread hands it to the node thread, which first ends its call."""
    jobs: Jobs | None = getattr(_takeover, "jobs", None)
    if jobs is None:
        work()
        return
    outcome: Future[object] = Future()
    jobs.put(partial(settle, outcome, work))
    outcome.result()


class Standby:
    """Takes over from the node thread when a call exceeds ``time_limit`` seconds.

    1. A call always runs to its end, on the thread where it started.
    2. Only one thread at a time runs the node's own code: ``take_over`` starts only while the node thread is in `run`,
       and `run` returns only after ``take_over`` has.
    3. The standby thread sleeps while there are no calls.
    """

    def __init__(self, time_limit: float) -> None:
        self.time_limit = time_limit
        self._watched: tuple[TakeOver, float] | None = None  # the running call's callback and deadline
        self._overdue: tuple[UserCall, Jobs] | None = None
        self._is_awake = False
        self._wakeups: SimpleQueue[float | None] | None = None

    def run[Value](self, take_over: TakeOver, work: Callable[..., Value], *args: Any) -> Value:
        """Return ``work(*args)``. If it exceeds the time limit, the standby thread calls ``take_over`` meanwhile."""
        self._watched = take_over, time.monotonic() + self.time_limit
        try:
            if not self._is_awake:
                self._wake()
            return work(*args)
        finally:
            self._watched = None  # first, so that a takeover starting now is either seen below or canceled
            if self._overdue is not None:
                self.end()

    def begin(self, take_over: TakeOver) -> None:
        """Treat the caller's work until `end` as a call of `run`, unless it is within one already."""
        if self._watched is None:
            self._watched = take_over, time.monotonic() + self.time_limit
            if not self._is_awake:
                self._wake()

    def end(self) -> None:
        self._watched = None
        if (overdue := self._overdue) is not None:
            call, jobs = overdue
            call.finish()
            serve(jobs)  # until the takeover has ended

    def _wake(self) -> None:
        if self._wakeups is None:
            wakeups: SimpleQueue[float | None] = SimpleQueue()
            try:
                args = weakref.ref(self), wakeups
                threading.Thread(target=_stand_by, args=args, name="rayraft-standby", daemon=True).start()
            except RuntimeError:  # the thread cannot start; the next call retries
                return
            self._wakeups = wakeups
            weakref.finalize(self, wakeups.put, None)
        self._is_awake = True
        self._wakeups.put(self.time_limit / CHECKS_PER_TIME_LIMIT)

    def take_over_if_overdue(self) -> bool:
        """Take over until the running call ends, if its deadline has passed. Return whether to check again."""
        self._is_awake = False  # first, so that a call starting now is either seen or wakes this thread
        if (watched := self._watched) is None:
            return False
        self._is_awake = True
        take_over, deadline = watched
        if time.monotonic() < deadline:
            return True
        call = UserCall()
        jobs: Jobs = SimpleQueue()
        _takeover.jobs = jobs
        self._overdue = call, jobs  # from now on, the node thread waits in `end` when its call returns
        try:
            if self._watched is watched:  # otherwise the call has just returned, perhaps without seeing `_overdue`
                take_over(call)
        finally:
            call.finish()
            self._overdue = None
            stop_serving(jobs)  # releases the node thread
        return True


def _stand_by(owner: weakref.ref[Standby], wakeups: SimpleQueue[float | None]) -> None:
    while (interval := wakeups.get()) is not None:
        time.sleep(interval)
        while (standby := owner()) is not None and standby.take_over_if_overdue():
            time.sleep(interval)
        del standby
