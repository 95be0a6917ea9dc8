"""Redirect the clocks and random sources of a process that runs a user's class, and watch what else it uses."""

import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from rayraft.machine.ambient.clocks import redirect_clocks
from rayraft.machine.ambient.outside import watch_outside
from rayraft.machine.ambient.randomness import redirect_random_sources
from rayraft.machine.pickling.global_generators import watch_imports
from rayraft.util.locks import new_rlock
from rayraft.util.redirect import Function, keep_alive, redirect_builtin

# This module of the time-machine package overwrites the C pointers of the clocks, and crashes on redirected ones.
TIME_MACHINE_MODULE = "_time_machine"
_lock = new_rlock()
_is_done = threading.Event()
_undo = keep_alive(ExitStack())
_undo_clocks = keep_alive(ExitStack())
_borrowers: list[object] = []  # the last one to leave undoes the redirects


def redirect_sources() -> None:
    """Idempotent. Code outside the class's methods keeps getting the real clocks and random numbers."""
    if _is_done.is_set():  # a forked child must not need the lock
        return
    with _lock:
        if _is_done.is_set():
            return
        redirect_clocks(_undo_clocks)
        redirect_random_sources(_undo)
        watch_imports(_undo)
        watch_outside()
        if (time_machine := sys.modules.get(TIME_MACHINE_MODULE)) is not None:
            for name in ("patch", "unpatch"):
                redirect_builtin(time_machine, name, lambda original: partial(_on_real_clocks, original), _undo)
        _is_done.set()


def _on_real_clocks(change: Function) -> None:
    with _lock:
        _undo_clocks.close()
        try:
            change()
        finally:
            redirect_clocks(_undo_clocks)


@contextmanager
def temporary_redirects() -> Iterator[None]:
    """Undo the redirects that are made in this context, once all such contexts have ended."""
    with _lock:
        is_permanent = _is_done.is_set() and not _borrowers
        if not is_permanent:
            _borrowers.append(None)
    try:
        yield
    finally:
        with _lock:
            if not is_permanent:
                _borrowers.pop()
                if not _borrowers:
                    _is_done.clear()
                    _undo.close()
                    _undo_clocks.close()
