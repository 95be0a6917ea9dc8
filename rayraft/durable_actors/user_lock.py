"""The lock that ``lock=`` names, which rayraft and the actor's code must be able to hold on one thread at once."""

import logging
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from rayraft.durable_actors.reachable import reachable

log = logging.getLogger("rayraft")
WARNING_SECONDS = 10.0
_PlainLock = type(threading.Lock())


class OwnedLock:
    """A `threading.Lock` that knows which thread holds it. Other references to the original stay valid."""

    def __init__(self, lock: Any) -> None:
        self._lock = lock
        self.owner: int | None = None
        self._stand_in: Any = None  # what the owner gets while the lock is lent to it

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        is_acquired: bool = self._for_this_thread().acquire(blocking, timeout)
        if is_acquired:
            self.owner = threading.get_ident()
        return is_acquired

    def release(self) -> None:
        lock = self._for_this_thread()
        if lock is self._lock:
            self.owner = None
        lock.release()

    def _for_this_thread(self) -> Any:
        is_borrower = self.owner == threading.get_ident() and self._stand_in is not None
        return self._stand_in if is_borrower else self._lock

    @contextmanager
    def lent(self) -> Iterator[None]:
        """Let the thread that holds the lock use it as a free one. It stays held for all other threads."""
        earlier = self._stand_in
        self._stand_in = threading.Lock()
        try:
            yield
        finally:
            self._stand_in = earlier

    def locked(self) -> bool:
        return bool(self._lock.locked())

    __enter__ = acquire

    def __exit__(self, *error: object) -> None:
        self.release()

    def __repr__(self) -> str:
        return repr(self._lock)

    def __reduce__(self) -> tuple[Any, ...]:
        return threading.Lock, ()


def locks_of(actor: Any) -> list[Any]:
    lock_types = _PlainLock, OwnedLock, type(threading.RLock()), threading.Condition
    return [value for value in getattr(actor, "__dict__", {}).copy().values() if isinstance(value, lock_types)]


class UserLock:
    """A generator or coroutine that is suspended in a ``with`` block holds the lock on the thread that saves.

    Waiting for it there would never end. It is also needless, because no other thread can be changing the state.
    Likewise, a save or a load runs the user's properties and pickling methods, which may take the lock.
    """

    def __init__(self, actor: Any, name: str | None) -> None:
        self._actor = actor
        self.name = name
        self._wrapped: Any = None  # the last plain lock that has got an `OwnedLock`

    @contextmanager
    def held(self) -> Iterator[None]:
        while True:
            with self.attempt(WARNING_SECONDS) as is_held:
                if is_held:
                    yield
                    return
            text = "saving or loading %s is waiting for self.%s, which another thread holds"
            log.warning(text, type(self._actor).__name__, self.name)

    @contextmanager
    def attempt(self, seconds: float) -> Iterator[bool]:
        """Hold the lock if it is free within that time, and yield whether it was."""
        lock = None if self.name is None else self._lock(self.name)
        inner = _without_condition(lock)
        if lock is None or (isinstance(inner, OwnedLock) and inner.owner == threading.get_ident()):
            with _lent(inner):
                yield True
        elif not lock.acquire(timeout=seconds):
            yield False
        else:
            try:
                with _lent(inner):
                    yield True
            finally:
                lock.release()

    def _lock(self, name: str) -> Any:
        """Return the lock. A plain one is replaced in the attributes of the actor and of the objects that it holds."""
        lock = getattr(self._actor, name)
        plain = _without_condition(lock)
        if type(plain) is not _PlainLock or plain is self._wrapped:
            return lock
        self._wrapped = plain
        owned = OwnedLock(plain)
        attributes = [lock, *getattr(self._actor, "__dict__", {}).values()]
        for holder in [self._actor, *reachable(attributes, self._actor)]:
            if type(holder).__dictoffset__ and type(holder) not in (OwnedLock, UserLock):
                _replace_lock(holder, plain, owned)
        if lock is plain and not isinstance(getattr(type(self._actor), name, None), property):
            object.__setattr__(self._actor, name, owned)  # it may be in a slot, or in the class
        return getattr(self._actor, name)


def _without_condition(lock: Any) -> Any:
    return vars(lock)["_lock"] if isinstance(lock, threading.Condition) else lock


def _lent(lock: Any) -> AbstractContextManager[None]:
    """An RLock needs no lending."""
    return lock.lent() if isinstance(lock, OwnedLock) else nullcontext()


def _replace_lock(holder: Any, plain: Any, owned: OwnedLock) -> None:
    attributes = vars(holder)
    for name, value in attributes.copy().items():
        if value is plain:
            attributes[name] = owned
            if isinstance(holder, threading.Condition):
                attributes.update(acquire=owned.acquire, release=owned.release)
