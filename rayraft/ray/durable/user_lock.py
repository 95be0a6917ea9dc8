"""The lock that ``lock=`` names, which a save must be able to take on a thread that already holds it."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

log = logging.getLogger("rayraft")
WARNING_SECONDS = 10.0
_PlainLock = type(threading.Lock())
_LOCK_TYPES = _PlainLock, type(threading.RLock()), threading.Condition


def locks_of(actor: Any) -> list[Any]:
    return [value for value in getattr(actor, "__dict__", {}).copy().values() if isinstance(value, _LOCK_TYPES)]


class OwnedLock:
    """A `threading.Lock` that knows which thread holds it. Other references to the original stay valid."""

    def __init__(self, lock: Any) -> None:
        self._lock = lock
        self.owner: int | None = None

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        is_acquired: bool = self._lock.acquire(blocking, timeout)
        if is_acquired:
            self.owner = threading.get_ident()
        return is_acquired

    def release(self) -> None:
        self.owner = None
        self._lock.release()

    def locked(self) -> bool:
        return bool(self._lock.locked())

    __enter__ = acquire

    def __exit__(self, *error: object) -> None:
        self.release()

    def __reduce__(self) -> tuple[Any, ...]:
        return threading.Lock, ()


class UserLock:
    """A generator or coroutine that is suspended in a ``with`` block holds the lock on the thread that saves.

    Waiting for it there would never end. It is also needless, because no other thread can be changing the state.
    """

    def __init__(self, actor: Any, name: str | None) -> None:
        self._actor = actor
        self.name = name

    @contextmanager
    def held(self) -> Iterator[None]:
        while True:
            with self.attempt(WARNING_SECONDS) as is_held:
                if is_held:
                    yield
                    return
            text = "saving %s is waiting for self.%s, which another thread holds"
            log.warning(text, type(self._actor).__name__, self.name)

    @contextmanager
    def attempt(self, seconds: float) -> Iterator[bool]:
        """Hold the lock if it is free within that time, and yield whether it was."""
        lock = None if self.name is None else self._lock(self.name)
        plain = lock._lock if isinstance(lock, threading.Condition) else lock  # type: ignore[attr-defined]
        if lock is None or (isinstance(plain, OwnedLock) and plain.owner == threading.get_ident()):
            yield True
        elif not lock.acquire(timeout=seconds):
            yield False
        else:
            try:
                yield True
            finally:
                lock.release()

    def _lock(self, name: str) -> Any:
        """Return the lock. A plain one is replaced in the actor's attributes and conditions."""
        lock = getattr(self._actor, name)
        plain = lock._lock if isinstance(lock, threading.Condition) else lock  # type: ignore[attr-defined]
        if type(plain) is not _PlainLock:
            return lock
        owned = OwnedLock(plain)
        for each in [lock, *locks_of(self._actor)]:
            if isinstance(each, threading.Condition) and vars(each)["_lock"] is plain:
                vars(each).update(_lock=owned, acquire=owned.acquire, release=owned.release)
        if lock is plain and not isinstance(getattr(type(self._actor), name, None), property):
            object.__setattr__(self._actor, name, owned)
        return getattr(self._actor, name)
