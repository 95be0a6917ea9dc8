"""Locate the unpicklable value in a state or class, and name it as it appears in the user's code."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

import cloudpickle

from rayraft.machine.code.functions import functions_of, outer_values, used_globals
from rayraft.machine.recursion import is_too_deep, nesting_depth
from rayraft.machine.state import attributes_in, object_state

_DEEPEST = 20
_LONGEST_KEY = 40
_Parts: TypeAlias = Sequence[tuple[Any, Any]]  # (name, value) pairs


def _kind(value: Any) -> str:
    return f"{type(value).__module__}.{type(value).__qualname__}"


def pickles(value: Any) -> bool:
    try:
        cloudpickle.dumps(value)
    except Exception:
        return False
    return True


def stays_behind(cls: type) -> str:
    """Describe the member that prevents a class from being pickled by value, or return "" if none is found.

    Classes in modules that the nodes can import are not affected.
    """
    bases = [base for base in cls.__mro__ if base.__module__ == cls.__module__]
    members = [(f"{base.__name__}.{name}", value) for base in bases for name, value in vars(base).items()]
    members = [(name, value) for name, value in members if not pickles(value)]
    used = [
        (f"{name}, which uses {each}", value)
        for name, member in members
        for function in functions_of(member)
        for each, value in (used_globals(function) | outer_values(function)).items()
        if not isinstance(value, type) and not pickles(value)
    ]
    plain = [(name, value) for name, value in members if not any(functions_of(value))]
    # Plain members come first, since any unpicklable one also breaks every function that refers to the class.
    return next((f"{name}, a {_kind(value)}" for name, value in (*plain, *used)), members[0][0] if members else "")


def why_not_saved(obj: Any, error: Exception) -> str:
    """Explain why pickling the state of ``obj`` raised ``error``, and how to fix it."""
    try:
        found = _first(list((attributes_in(object_state(obj)) or {}).items()))
        what, culprit = (f"the attribute {found[0]!r}", _culprit_in(*found)) if found else ("the state", "")
    except Exception:  # `__getstate__` raised, and `error` explains why
        what, culprit = "the state", ""
    if is_too_deep(error):
        return (
            f"{what} of {type(obj).__name__} has objects nested {nesting_depth(obj):,} deep, which exceeds this node's "
            f"stack, so no snapshot can be saved ({error}). Store the objects in a dict by ID, and link them by ID"
        )
    return (
        f"{what} of {type(obj).__name__} cannot be pickled ({culprit or error}), so no snapshot can be saved. Create "
        "it inside the method that needs it, or omit it in __getstate__ and recreate it in __setstate__"
    )


def _culprit_in(attribute: str, value: Any) -> str:
    """Name the innermost unpicklable part of an attribute, as in ``self.jobs[3].guard is a _thread.lock``.

    This costs about two picklings of the attribute per nesting level.
    """
    path = f"self.{attribute}"
    for _ in range(_DEEPEST):
        parts, write = _parts_of(value)
        if (found := _first(parts)) is None:
            break
        path, value = path + write(found[0]), found[1]
    return f"{path} is a {_kind(value)}"


def _parts_of(value: Any) -> tuple[_Parts, Callable[[Any], str]]:
    """Return a value's named parts, and a function that formats a name as a subscript or attribute access."""
    if isinstance(value, dict):
        return list(value.items()), _subscript
    if isinstance(value, (list, tuple)):
        return list(enumerate(value)), _subscript
    try:
        reduced = value.__reduce_ex__(2)
    except Exception:
        return [], str
    state = reduced[2] if isinstance(reduced, tuple) and len(reduced) > 2 else None
    return list((attributes_in(state) or {}).items()), ".{}".format


def _subscript(key: Any) -> str:
    text = repr(key)
    return f"[{text if len(text) <= _LONGEST_KEY else text[:_LONGEST_KEY] + '…'}]"


def _first(parts: _Parts) -> tuple[Any, Any] | None:
    """Return the first unpicklable part. Bisection is far faster than pickling each part separately."""
    if not parts or pickles(parts):
        return None
    while len(parts) > 1:
        half = parts[: len(parts) // 2]
        parts = parts[len(half) :] if pickles(half) else half
    return None if pickles(parts[0][1]) else parts[0]
