"""Lets threads that wait notice that they were interrupted.

Ctrl-C wakes a thread. `ray.cancel` does not: for a task it only sets Python's flag for Ctrl-C, which is seen when the
main thread runs again, and for a method of an actor it sets a flag of Ray's.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

CHECK_SECONDS = 0.1  # between two checks of a waiting thread

# Raises an exception if what runs in this thread was cancelled, and returns whether that can happen in this process.
check_cancelled: Callable[[], bool] = lambda: False  # noqa: E731


def wait_for(wait: Callable[[float], bool], timeout_s: float) -> bool:
    """Return whether ``wait(seconds)`` returns True within ``timeout_s``. Raise what interrupts this thread."""
    deadline = time.monotonic() + timeout_s
    longest = CHECK_SECONDS
    while True:
        left = deadline - time.monotonic()
        if wait(max(0.0, min(left, longest))):
            return True
        if left <= longest:
            return False
        may_be_cancelled = check_cancelled() or threading.get_ident() == threading.main_thread().ident
        longest = CHECK_SECONDS if may_be_cancelled else threading.TIMEOUT_MAX
