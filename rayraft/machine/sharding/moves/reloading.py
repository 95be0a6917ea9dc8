"""Decide whether an object must be reloaded when its rows move, so that it rebuilds its indexes and caches."""

from __future__ import annotations

import logging
import threading
from typing import Any, Final

from rayraft.machine.code.layout import attributes_of
from rayraft.machine.state import object_state, query_only_cached_properties

LOCK_TYPES: Final = (type(threading.Lock()), type(threading.RLock()), threading.Condition)
_UNRELATED_TO_ROWS: Final = (*LOCK_TYPES, logging.Logger, logging.LoggerAdapter)
_LIBRARIES: Final = {"rayraft", "pydantic", "attr", "dataclasses"}  # their state hooks omit nothing of the user's


def clear_cached_properties(obj: Any) -> None:
    for name in query_only_cached_properties(type(obj)):
        vars(obj).pop(name, None)


def needs_reload(obj: Any) -> bool:
    """Return whether the class's own state hooks omit or convert an attribute that may depend on the rows."""
    modules = (getattr(getattr(type(obj), hook, None), "__module__", "") for hook in ("__getstate__", "__setstate__"))
    if {module.partition(".")[0] for module in modules if module} <= _LIBRARIES:
        return False
    state = object_state(obj)
    return type(state) is not dict or not all(
        isinstance(value, _UNRELATED_TO_ROWS) or (name in state and state[name] is value)
        for name, value in attributes_of(obj).items()
    )
