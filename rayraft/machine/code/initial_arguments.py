"""Compare the constructor arguments of a later `start` with those that the object was created from."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from rayraft.machine.disk.rows import current_rows
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.pickling.unpickling import ShippedClasses, loads_call

Arguments = Sequence[Any]  # (args, kwargs)


def load_arguments(founding: bytes, given: bytes, names: ShippedClasses) -> tuple[Arguments, Arguments]:
    """Unpickle the stored and the given arguments with the same classes. Call this between commands.

    The constructor's own copy is of no use, because the object may have kept and changed it.
    """
    with current_rows(None):
        return loads_call(founding, names)[1:], loads_call(given, names)


def changed_parameters(
    initial: type, current: type, stored: Arguments, given: Arguments, stand_in: Callable[[Any], Any]
) -> list[str]:
    """Name the parameters whose ``given`` values for the current class differ from those ``stored`` for the first."""
    passed_before, old = _by_parameter(initial, *stored)
    try:
        passed_now, new = _by_parameter(current, *given)
    except TypeError:
        return ["their number or names"]
    passed = [name for name in passed_before | passed_now if name in new]
    return [name for name in passed if name not in old or not _is_equal(old[name], new[name], stand_in)]


def _by_parameter(cls: type, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the arguments by name, without and with the defaults."""
    bound = inspect.signature(cls).bind(*args, **kwargs)
    passed = dict(bound.arguments)
    bound.apply_defaults()
    return passed, bound.arguments


def _is_equal(one: Any, other: Any, stand_in: Callable[[Any], Any]) -> bool:
    """Ignore the order of a dict, which may come from a set."""
    with suppress(Exception):  # arrays have no truth value
        if (one == other) is True:
            return True
    if type(one) is type(other) is dict and one.keys() == other.keys():
        return all(_is_equal(value, other[key], stand_in) for key, value in one.items())
    return digest_of(one, stand_in) == digest_of(other, stand_in)
