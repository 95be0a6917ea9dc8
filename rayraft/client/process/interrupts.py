"""Make blocking waits interruptible.

Ctrl-C wakes a blocked thread, but `ray.cancel` does not. For a task it only sets Python's interrupt flag, which is seen
when the main thread next runs, and for an actor method it sets a flag in Ray.
"""

import threading
import time
from collections.abc import Callable
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from rayraft.util.locks import new_rlock

CANCEL_CHECK_SECONDS = 0.1  # how often a waiting thread checks for cancellation

# Raises if this thread's work was cancelled, and returns whether cancellation is possible in this process.
check_cancelled: Callable[[], bool] = lambda: False  # noqa: E731


def wait_for(wait: Callable[[float], bool], timeout_s: float) -> bool:
    """Return whether ``wait(seconds)`` returns True within ``timeout_s``. Raise if this thread is interrupted."""
    deadline = time.monotonic() + timeout_s
    longest = CANCEL_CHECK_SECONDS
    while True:
        left = deadline - time.monotonic()
        if wait(max(0.0, min(left, longest))):
            return True
        if left <= longest:
            return False
        may_be_cancelled = check_cancelled() or threading.get_ident() == threading.main_thread().ident
        longest = CANCEL_CHECK_SECONDS if may_be_cancelled else threading.TIMEOUT_MAX


def try_acquire(lock: Any, timeout_s: float, acquired: list[bool]) -> bool:
    """Try to acquire a lock. On success, also make ``acquired`` nonempty, because Ctrl-C can discard a return value."""
    acquired.extend(filter(None, map(lock.acquire, [True], [timeout_s])))  # C code, which no signal handler splits
    return bool(acquired)


class SafeCondition(threading.Condition):
    """A condition whose lock Ctrl-C cannot leave held. The base class acquires and releases it in Python code."""

    if not TYPE_CHECKING:
        __enter__ = property(attrgetter("_lock.__enter__"))
        __exit__ = property(attrgetter("_lock.__exit__"))

    def __init__(self, lock: threading.RLock | None = None) -> None:
        super().__init__(lock or new_rlock())

    def wait(self, timeout: float | None = None) -> bool:
        try:
            return super().wait(timeout)
        except BaseException:
            if not self._is_owned():  # type: ignore[attr-defined]
                self.acquire()
            raise


class SafeEvent(threading.Event):
    """An event whose lock Ctrl-C cannot leave held."""

    def __init__(self) -> None:
        super().__init__()
        self._cond = SafeCondition()
