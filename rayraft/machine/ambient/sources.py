"""Redirect the clocks and random sources of a process that runs a user's class, and watch what else it uses."""

import threading

from rayraft.machine.ambient.clocks import redirect_clocks
from rayraft.machine.ambient.outside import watch_outside
from rayraft.machine.ambient.randomness import redirect_random_sources
from rayraft.machine.pickling.global_generators import watch_imports
from rayraft.util.locks import new_lock

_lock = new_lock()
_is_done = threading.Event()


def redirect_sources() -> None:
    """Idempotent. Code outside the class's methods keeps getting the real clocks and random numbers."""
    if _is_done.is_set():  # a forked child must not need the lock
        return
    with _lock:
        if not _is_done.is_set():
            redirect_clocks()
            redirect_random_sources()
            watch_imports()
            watch_outside()
            _is_done.set()
