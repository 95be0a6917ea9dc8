"""Pickle the arguments of calls: what nodes open, what stays sealed or closed, and what is refused."""

from __future__ import annotations

import io
from collections import ChainMap
from collections.abc import Mapping
from typing import Any, ClassVar, TypeAlias

import cloudpickle

from rayraft.errors import BadCall
from rayraft.machine.foreign import ForeignClass, keep_closed
from rayraft.machine.sealed import Sealed

PROTOCOL = 5
PLAIN: frozenset[type] = frozenset({int, str, bytes, float, bool, type(None)})  # immutable, and quick to pickle
# The arguments of each method that nobody but callers opens, by position and by name. True: the values of a dictionary.
SealedArguments: TypeAlias = Mapping[str, Mapping[int | str, bool]]
_STRINGS = frozenset({str})


def is_flat(value: Any, plain: frozenset[type] = PLAIN) -> bool:
    """Whether it is a list, or a dictionary by strings, of plain values: then a shallow copy is a full copy."""
    kind = type(value)
    if kind is dict:
        return _STRINGS.issuperset(map(type, value)) and plain.issuperset(map(type, value.values()))
    return kind is list and plain.issuperset(map(type, value))


def seal(method: str, name: int | str, argument: Any, sealed: Mapping[int | str, bool]) -> Any:
    """Return an argument as the nodes get it: sealed, if they never open it and it is not plain."""
    inside = sealed.get(name)
    if inside is None or type(argument) in PLAIN:
        return argument
    try:
        if not inside:
            return argument if is_flat(argument) else Sealed(pickled(argument))
        if not isinstance(argument, Mapping):
            return argument
        return {key: value if type(value) in PLAIN else Sealed(pickled(value)) for key, value in argument.items()}
    except Exception as error:
        raise cannot_travel(method, [(name + 1 if isinstance(name, int) else name, argument)], error) from error


class ValuePickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles what a caller sends: classes of its ``__main__`` by value, because their name means nothing elsewhere."""

    dispatch_table: ClassVar = ChainMap[type, Any]({}, *cloudpickle.Pickler.dispatch_table.maps)


def refuse_argument(kind: type, why: str) -> None:
    """Refuse calls with an object of this class, also deep inside an argument, because it does not survive."""

    def refuse(_: Any) -> Any:
        raise BadCall(why)

    ValuePickler.dispatch_table[kind] = refuse


def close_argument(cls: type, kind: ForeignClass) -> None:
    """Let nodes keep objects of this class closed, also deep inside an argument (`rayraft.machine.foreign`)."""
    ValuePickler.dispatch_table[cls] = keep_closed(cls, kind)


def pickled(value: Any) -> bytes:
    stream = io.BytesIO()
    ValuePickler(stream, PROTOCOL).dump(value)
    return stream.getvalue()


def cannot_travel(method: str, arguments: list[tuple[int | str, Any]], error: Exception) -> BadCall:
    which = "an argument"
    for name, argument in arguments:
        try:
            pickled(argument)
        except Exception:
            which = f"argument {name} (a {type(argument).__name__})"
            break
    if isinstance(error, BadCall):
        return BadCall(f"{which} of {method}() cannot be kept: {error}")
    return BadCall(
        f"{which} of {method}() cannot be serialised: {error}. Pass data only: locks, open files and connections "
        "cannot be sent"
    )
