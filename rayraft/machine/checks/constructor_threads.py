"""Refuse a thread that ``__init__`` leaves working on its object, which a copy from a snapshot replaces."""

import gc
from collections.abc import Iterable
from threading import Thread
from types import FunctionType, ModuleType
from typing import Any

from rayraft.errors import BadConfiguration
from rayraft.machine.pickling.locks import TIMER_ADVICE

# Enough for a closure or a partial. A library's thread may reach anything in the process by a longer path.
_MAX_REFERENCES = 4


def check_threads(threads: Iterable[Thread], obj: Any) -> None:
    """Raise BadConfiguration if one of the ``threads`` is alive, and its target or its arguments refer to ``obj``."""
    for thread in threads:
        if thread.is_alive() and _refers_to(thread, obj):
            raise BadConfiguration(
                f"{type(obj).__name__}.__init__ has left a thread running that uses the object ({thread.name}). Nodes "
                "load a copy of the object, so the thread's work would be lost. Join the thread before __init__ "
                f"returns, or remove it. {TIMER_ADVICE}"
            )


def _refers_to(thread: Thread, obj: Any) -> bool:
    values = list(vars(thread).values())
    for _ in range(_MAX_REFERENCES):
        if any(value is obj for value in values):
            return True
        values = [referent for value in values for referent in _referents(value)]
    return any(value is obj for value in values)


def _referents(value: Any) -> list[Any]:
    """Return what a value refers to, apart from global namespaces."""
    if type(value) is FunctionType:
        return [*(value.__closure__ or ()), *(value.__defaults__ or ())]
    return [] if issubclass(type(value), (type, ModuleType)) else gc.get_referents(value)
