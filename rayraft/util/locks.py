"""Locks that Ctrl-C cannot leave held in a ``with`` statement. Use them for whatever a user's thread may lock.

Python 3.14 runs signal handlers after an ``__enter__`` that is written in C, but before the block is protected
(https://github.com/python/cpython/issues/148874). If a handler raises there, ``__exit__`` is never called. It runs none
after an ``__enter__`` that is written in Python, so a wrapper provides one.
"""

import threading
from operator import attrgetter
from typing import Any, cast


class _Lock:
    """Wraps a lock. All methods but ``__enter__`` are the lock's own, since Ctrl-C could stop one in Python early."""

    __slots__ = ("__exit__", "_acquisitions", "_lock", "acquire", "release")

    def __init__(self, lock: Any) -> None:
        self._lock = lock
        self.acquire = lock.acquire
        self.release = lock.release
        self.__exit__ = lock.__exit__
        self._acquisitions = iter(self.acquire, None)  # endless: each step acquires the lock

    def __enter__(self) -> bool:
        for _ in self._acquisitions:  # signal handlers run after a call, but not after a step of an iterator
            break
        return True

    locked = property(attrgetter("_lock.locked"))


class _RLock(_Lock):
    """Adds the methods that `threading.Condition` needs from a reentrant lock."""

    __slots__ = ()

    _is_owned = property(attrgetter("_lock._is_owned"))
    _release_save = property(attrgetter("_lock._release_save"))
    _acquire_restore = property(attrgetter("_lock._acquire_restore"))


def new_lock() -> threading.Lock:
    lock = threading.Lock()  # looked up now, because gevent may replace the class
    return cast("threading.Lock", _Lock(lock))


def new_rlock() -> threading.RLock:
    lock = threading.RLock()
    return cast("threading.RLock", _RLock(lock))
