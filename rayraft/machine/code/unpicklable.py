"""Find what cannot be pickled, in a state or in a class, and name it as a user would find it in the code."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

import cloudpickle

from rayraft.machine.code.functions import functions_of, outer_values, used_globals
from rayraft.machine.depth import depth_of, is_too_deep
from rayraft.machine.state import attributes_in, object_state

_DEEPEST = 20
_LONGEST_KEY = 40
_Parts: TypeAlias = Sequence[tuple[Any, Any]]  # by their names


def _kind(value: Any) -> str:
    return f"{type(value).__module__}.{type(value).__qualname__}"


def pickles(value: Any) -> bool:
    try:
        cloudpickle.dumps(value)
    except Exception:
        return False
    return True


def stays_behind(cls: type) -> str:
    """Return the member that keeps a class from being pickled by value, with what it uses; empty if none is found.

    A class in a module that the nodes can import does not have the problem.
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
    # A function that uses its class fails for any plain member, so those come first.
    return next((f"{name}, a {_kind(value)}" for name, value in (*plain, *used)), members[0][0] if members else "")


def why_not_saved(obj: Any, error: Exception) -> str:
    """Say why pickling the state of ``obj`` has raised ``error``, and what to do."""
    try:
        found = _first(list((attributes_in(object_state(obj)) or {}).items()))
        what, culprit = (f"the attribute {found[0]!r}", _culprit_in(*found)) if found else ("the state", "")
    except Exception:  # `__getstate__` raises, and `error` says what
        what, culprit = "the state", ""
    if is_too_deep(error):
        return (
            f"{what} of {type(obj).__name__} has objects inside of each other, {depth_of(obj):,} deep, and "
            f"this node has no room to follow them, so no snapshot can be saved ({error}). Keep them in a "
            "dictionary by number, and let each have the numbers of its neighbours"
        )
    return (
        f"{what} of {type(obj).__name__} cannot be pickled ({culprit or error}), so no snapshot can be saved. "
        "Create it inside the method that needs it, or leave it out in __getstate__ and create it again in "
        "__setstate__"
    )


def _culprit_in(attribute: str, value: Any) -> str:
    """Name the innermost part of an attribute that cannot be pickled, as in ``self.jobs[3].guard is a _thread.lock``.

    This takes as long as pickling it twice for each level down to that part.
    """
    path = f"self.{attribute}"
    for _ in range(_DEEPEST):
        parts, write = _parts_of(value)
        if (found := _first(parts)) is None:
            break
        path, value = path + write(found[0]), found[1]
    return f"{path} is a {_kind(value)}"


def _parts_of(value: Any) -> tuple[_Parts, Callable[[Any], str]]:
    """Return the parts of a value with their names, and how to write such a name behind the value."""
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
    """Return the first part that cannot be pickled. Search by halves: pickling each part alone takes far longer."""
    if not parts or pickles(parts):
        return None
    while len(parts) > 1:
        half = parts[: len(parts) // 2]
        parts = parts[len(half) :] if pickles(half) else half
    return None if pickles(parts[0][1]) else parts[0]
