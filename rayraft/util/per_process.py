"""The owner of all state that a forked child must not share with its parent: sessions, sockets, threads and locks.

A server such as uWSGI forks in C, where Python's at-fork handlers do not run, so a fork is detected on use.
"""

import contextlib
import mmap
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any

from rayraft.util.locks import new_lock, new_rlock

_MADV_WIPEONFORK = 18  # Linux 4.14 and later


class _PidFlag:
    """The portable form of `Process.flag`."""

    def __init__(self) -> None:
        self._pid = os.getpid()

    def __getitem__(self, _: int) -> int:
        return self._pid == os.getpid()

    def __setitem__(self, _: int, value: int) -> None:
        self._pid = os.getpid() if value else 0


def _new_flag() -> mmap.mmap | _PidFlag:
    """Prefer a page that the kernel zeroes in a child. It needs no system call, and a reused PID cannot fool it."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError, AttributeError):
            page = mmap.mmap(-1, mmap.PAGESIZE, mmap.MAP_PRIVATE)
            page.madvise(_MADV_WIPEONFORK)
            page[0] = 1
            try:
                page.madvise(-1)
            except OSError:  # an emulator that ignores advice accepts this too
                return page
    return _PidFlag()


class Process:
    """One operating system process. An object that belongs to a process keeps this, and checks it on use."""

    def __init__(self, *, is_forked: bool = False) -> None:
        self.flag = _new_flag()  # ``flag[0]`` is `is_current`, for hot paths
        self.is_forked = is_forked
        self.uses_ray = self.is_forked_from_ray = False
        self._child_by_pid: dict[int, Process] = {}  # lets a child's threads agree without an inherited lock
        self._setup_lock = new_rlock()  # reentrant, because finalizers may run during the setup
        self._has_begun_setup = False

    @property
    def is_current(self) -> bool:
        """False in every descendant of the process."""
        return bool(self.flag[0])

    def park_if_inherited(self) -> None:
        """Suspend a background thread of an ancestor forever.

        Under gevent, threads survive a fork. `threading` forgets them, and prints an error if one of them returns.
        """
        while not self.flag[0]:
            time.sleep(3600)


def is_ray_initialized() -> bool:
    return bool(getattr(sys.modules.get("ray"), "is_initialized", bool)())


_current = Process()
_current.uses_ray = is_ray_initialized()
_resets: weakref.WeakKeyDictionary[Any, Callable[[Any], None]] = weakref.WeakKeyDictionary()


def current_process() -> Process:
    """Return this process. The first call in a forked child runs the functions given to `reset_after_fork`."""
    process = _current
    return process if process.flag[0] else _enter_child(process, may_inherit_ray=process.uses_ray)


def _enter_child(parent: Process, *, may_inherit_ray: bool) -> Process:
    """A child that detects the fork late may have connected to Ray by itself, hence ``may_inherit_ray``."""
    global _current
    child = parent._child_by_pid.setdefault(os.getpid(), Process(is_forked=True))
    with child._setup_lock:
        if not child._has_begun_setup:
            child._has_begun_setup, parent.flag[0] = True, 0
            child.uses_ray = child.is_forked_from_ray = may_inherit_ray and is_ray_initialized()
            for owner, reset in list(_resets.items()):
                reset(owner)
            _current = child
    return child


def reset_after_fork[T](owner: T, reset: Callable[[T], None]) -> None:
    """Call ``reset(owner)`` in each descendant that inherits ``owner``. It must not block, raise or use a socket."""
    current_process()  # an earlier fork does not count
    _resets[owner] = reset


class PerProcess[T]:
    """A value that each process creates on first use, which is usually after gevent has patched the standard library.

    A child keeps its parent's value alive but unreachable, because a finalizer could act on the parent's resources.
    """

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._values: dict[Process, T] = {}
        self._locks: dict[Process, threading.RLock] = {}

    def __call__(self) -> T:
        process = current_process()
        if process not in self._values:
            with self._locks.setdefault(process, new_rlock()):
                if process not in self._values:
                    self._values[process] = self._create()
        return self._values[process]


def per_process_lock() -> PerProcess[threading.Lock]:
    """Return a lock that is free in a forked child, whichever thread held it at the fork."""
    return PerProcess(new_lock)


# An idle child must close its copies of sockets and file locks too, or they would outlive its parent.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=lambda: _enter_child(_current, may_inherit_ray=True))
