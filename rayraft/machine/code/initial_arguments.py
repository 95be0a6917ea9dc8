"""Compare the constructor arguments of a later start with those that the object was created from.

Only plain values are compared: numbers, strings, and containers of them. Anything else, such as an array of random
weights or a handle, may differ between two runs of one program.
"""

import dataclasses
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any, NamedTuple

from rayraft.errors import BadConfiguration
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.machine.pickling.fidelity.survey import is_subclass
from rayraft.util.annotations import signature_of

_SCALAR_TYPES = PLAIN_TYPES | {complex, Decimal, Fraction, date, range, timedelta}
_NOT_PLAIN = ...  # stands for a value that is not compared, and keeps its identity when pickled
_MAX_SEPARATE_ITEMS = 1000


class PlainArguments(NamedTuple):
    """The plain part of a constructor's arguments. Both fields can be unpickled without the user's code."""

    values: dict[str, Any]  # by parameter, including the defaults
    passed: list[str]  # the parameters that the caller has passed


def plain_arguments(cls: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> PlainArguments:
    """Return the plain part of the arguments in ``cls(*args, **kwargs)``. Raises TypeError if they do not fit."""
    bound = signature_of(cls).bind_partial(*args, **kwargs)
    passed = list(bound.arguments)
    bound.apply_defaults()
    values = {name: _plain_part(value, ()) for name, value in bound.arguments.items()}
    return PlainArguments(values, passed)


def changed_parameters(stored: PlainArguments, cls: type, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[str]:
    """Name the parameters of ``cls`` for which ``args`` and ``kwargs`` have other plain values than ``stored``.

    A parameter that an upgrade has added counts as stored with its default. Raises BadConfiguration if the arguments do
    not fit the constructor.
    """
    try:
        given = plain_arguments(cls, args, kwargs)
    except TypeError as error:
        raise BadConfiguration(f"the args and kwargs do not fit {cls.__name__}.__init__: {error}") from None
    return differing_parameters(stored, given, plain_arguments(cls, (), {}))


def differing_parameters(stored: PlainArguments, given: PlainArguments, defaults: PlainArguments) -> list[str]:
    """Name the parameters that either caller has passed, and whose plain values differ."""
    before = defaults.values | stored.values
    passed = {*stored.passed, *given.passed}
    return [
        name for name, value in given.values.items() if name in passed and _differs(before.get(name, _NOT_PLAIN), value)
    ]


def concealed(arguments: PlainArguments) -> PlainArguments:
    """Replace texts and long containers with their hashes, which compare alike, but are short and reveal no secret."""
    return PlainArguments({name: _conceal(part) for name, part in arguments.values.items()}, arguments.passed)


def _conceal(part: Any) -> Any:
    if isinstance(part, (str, bytes, frozenset)) or (isinstance(part, tuple) and len(part) > _MAX_SEPARATE_ITEMS):
        return digest_of(part)
    if isinstance(part, tuple):
        return tuple(map(_conceal, part))
    if isinstance(part, dict):
        entries = {_conceal(key): _conceal(item) for key, item in part.items()}
        return entries if len(entries) <= _MAX_SEPARATE_ITEMS else digest_of(frozenset(map(digest_of, entries.items())))
    if isinstance(part, SimpleNamespace):
        return SimpleNamespace(**{name: _conceal(item) for name, item in vars(part).items()})
    return part


def _plain_part(value: Any, parents: tuple[int, ...]) -> Any:
    """Copy ``value`` with `_NOT_PLAIN` for its other parts. ``parents`` has the IDs of the containers around it."""
    if type(value) in _SCALAR_TYPES:
        return value
    if isinstance(value, PurePath):
        return str(value)
    if is_subclass(type(value), "numpy", "generic"):
        return value.item() if type(value.item()) in _SCALAR_TYPES else _NOT_PLAIN
    if id(value) in parents:  # it contains itself
        return _NOT_PLAIN
    parents = (*parents, id(value))
    if isinstance(value, Enum):
        return _plain_part(value.value, parents)
    if isinstance(value, (list, tuple, deque)):
        items = tuple(_plain_part(item, parents) for item in value)
        return _NOT_PLAIN if _has_nothing_plain(items) else items
    if isinstance(value, (set, frozenset)):
        members = frozenset(_plain_key(member, parents) for member in value)
        return _NOT_PLAIN if _NOT_PLAIN in members else members
    if isinstance(value, dict):
        entries = {_plain_key(key, parents): _plain_part(item, parents) for key, item in value.items()}
        return _NOT_PLAIN if _NOT_PLAIN in entries or _has_nothing_plain(entries.values()) else entries
    if names := _compared_fields(value):
        return SimpleNamespace(**{name: _plain_part(getattr(value, name, _NOT_PLAIN), parents) for name in names})
    return _NOT_PLAIN


def _compared_fields(value: Any) -> list[str]:
    """Return the fields of a dataclass, an attrs class, a Pydantic model or a namespace."""
    kind = type(value)
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind) if field.compare]
    if kind is SimpleNamespace or is_subclass(kind, "argparse", "Namespace"):
        return [*vars(value)]
    attrs_fields = [field.name for field in getattr(kind, "__attrs_attrs__", ()) if field.eq]
    return attrs_fields or [*getattr(kind, "__pydantic_fields__", ())]


def _plain_key(key: Any, parents: tuple[int, ...]) -> Any:
    part = _plain_part(key, parents)
    try:
        hash(part)
    except TypeError:  # a frozen dataclass
        return _NOT_PLAIN
    return part


def _has_nothing_plain(parts: Collection[Any]) -> bool:
    """Not even the length of such a container is compared: a list of workers may grow with the cluster."""
    return bool(parts) and all(part is _NOT_PLAIN for part in parts)


def _differs(old: Any, new: Any) -> bool:
    """Compare two results of `_plain_part`."""
    if old is _NOT_PLAIN or new is _NOT_PLAIN:
        return False
    if type(old) is type(new) is tuple:
        return len(old) != len(new) or any(map(_differs, old, new))
    if type(old) is type(new) is dict:
        return old.keys() != new.keys() or any(_differs(item, new[key]) for key, item in old.items())
    if type(old) is type(new) is SimpleNamespace:  # an upgrade may have added or removed a field
        return any(_differs(item, getattr(new, name, _NOT_PLAIN)) for name, item in vars(old).items())
    return bool(old != new) and repr(old) != repr(new)  # NaN is not equal to itself
