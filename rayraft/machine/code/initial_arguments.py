"""Compare the constructor arguments of a later start with those that the object was created from.

Each argument is reduced to its plain part: the numbers, strings and hashes that make up its content. Whatever has no
content that lasts, such as a lock, a handle or a random generator, is left out.
"""

import copyreg
import dataclasses
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, SimpleNamespace
from typing import Any, NamedTuple

from rayraft.errors import BadConfiguration
from rayraft.machine.code.fingerprint import bytecode_fingerprint
from rayraft.machine.code.former_names import former_names
from rayraft.machine.code.functions import closure_values
from rayraft.machine.code.modules import MAIN_MODULE
from rayraft.machine.code.varying_values import varies_without_edits
from rayraft.machine.hashing.content import content_digest, has_converter, polars_content
from rayraft.machine.hashing.digest import digest_of, reduced_content
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.machine.pickling.fidelity.survey import is_subclass
from rayraft.machine.pickling.state import state_attributes
from rayraft.machine.pickling.stored_source import is_placeholder
from rayraft.util.annotations import signature_of

_SCALAR_TYPES = PLAIN_TYPES | {complex, Decimal, Fraction, date, range, timedelta}
_NOT_PLAIN = ...  # stands for a value that is not compared, and keeps its identity when pickled
_MAX_SEPARATE_ITEMS = 1000
_MAX_DEPTH, _MAX_KEY_DEPTH = 50, 5
_CLASS_NAMES = "its class"  # the field with the current and former names of an object's class


class PlainArguments(NamedTuple):
    """The plain part of a constructor's arguments. Both fields can be unpickled without the user's code."""

    values: dict[str, Any]  # by parameter, including the defaults
    passed: list[str]  # the parameters that the caller has passed


def plain_arguments(cls: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> PlainArguments:
    """Return the plain part of the arguments in ``cls(*args, **kwargs)``. Raises TypeError if they do not fit."""
    bound = signature_of(cls).bind_partial(*args, **kwargs)
    passed = list(bound.arguments)
    bound.apply_defaults()
    values = {name: _plain_part(value, {}, _MAX_DEPTH) for name, value in bound.arguments.items()}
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
    return _differing_fields({name: part for name, part in before.items() if name in passed}, given.values)


def _differing_fields(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[str]:
    """Name the parts that differ. For an object, name its fields, as in ``settings.rate``."""
    paths = []
    for name, new in after.items():
        if _differs(old := before.get(name, _NOT_PLAIN), new):
            inner = _differing_fields(vars(old), vars(new)) if type(old) is type(new) is SimpleNamespace else []
            paths += [f"{name}.{field}" for field in inner if " " not in field] or [name]  # such as "its code"
    return paths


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


def _plain_part(value: Any, visited: dict[int, Any], depth: int) -> Any:
    """Copy ``value`` with `_NOT_PLAIN` for its other parts, and for those that are ``visited`` or below ``depth``."""
    if type(value) in _SCALAR_TYPES:
        return value
    if isinstance(value, PurePath):
        return str(value)
    if id(value) in visited or not depth:
        return _NOT_PLAIN
    visited[id(value)] = value  # the reference keeps the ID from being reused
    try:
        part = _compound_part(value, lambda item: _plain_part(item, visited, depth - 1), depth)
    except Exception:  # it cannot be pickled
        return _NOT_PLAIN
    if isinstance(value, (Enum, list, tuple, deque, set, frozenset, dict)) or _compared_fields(value):
        del visited[id(value)]  # any other object is copied once, because a graph has too many paths
    return part


def _compound_part(value: Any, part_of: Callable[[Any], Any], depth: int) -> Any:
    if is_subclass(type(value), "numpy", "generic"):
        return part_of(value.item())
    if isinstance(value, Enum):
        return part_of(value.value)
    if isinstance(value, (list, tuple, deque)):
        items = tuple(map(part_of, value))
        return _NOT_PLAIN if _has_nothing_plain(items) else items
    if isinstance(value, (set, frozenset)):
        members = frozenset(_plain_key(member, depth) for member in value)
        return _NOT_PLAIN if _NOT_PLAIN in members else members
    if isinstance(value, dict):
        entries = {_plain_key(key, depth): part_of(item) for key, item in value.items()}
        return _NOT_PLAIN if _NOT_PLAIN in entries or _has_nothing_plain(entries.values()) else entries
    if type(value) is object or varies_without_edits(value):
        return _NOT_PLAIN
    if has_converter(type(value)) or is_subclass(type(value), "torch", "Tensor") or polars_content(value):
        return content_digest(polars_content(value) or value)
    fields = {name: part_of(item) for name, item in _fields_of(value).items()}
    named = value if isinstance(value, (type, FunctionType, BuiltinFunctionType)) else type(value)
    fields[_CLASS_NAMES] = named.__name__, *(name for _, name in former_names([named]))
    return SimpleNamespace(**fields)


def _fields_of(value: Any) -> dict[str, Any]:
    """Return the content of an object by name: its fields, or else what pickle would store."""
    if isinstance(value, FunctionType):
        is_stored_by_value = value.__module__ == MAIN_MODULE or "<" in value.__qualname__
        if not is_stored_by_value or is_placeholder(value.__code__):
            return {}
        code = digest_of(bytecode_fingerprint(value.__code__, value.__doc__))
        return {"its code": code, "its defaults": (value.__defaults__, value.__kwdefaults__), **closure_values(value)}
    if isinstance(value, type):
        return {}
    if (names := _compared_fields(value)) or dataclasses.is_dataclass(value):
        return {name: getattr(value, name) for name in names if hasattr(value, name)}
    reducer = copyreg.dispatch_table.get(type(value))
    reduced = reducer(value) if reducer else value.__reduce_ex__(2)
    if isinstance(reduced, str):
        return {"its name": reduced}
    arguments, state, items, pairs = reduced_content(*reduced)
    content = [each for each in arguments if each is not type(value)], [*(items or ())], [*(pairs or ())]
    return {"its content": content, **(state_attributes(state) or {"its state": state})}


def _compared_fields(value: Any) -> list[str]:
    """Return the fields of a dataclass, an attrs class, a Pydantic model or a namespace."""
    kind = type(value)
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind) if field.compare]
    if kind is SimpleNamespace or is_subclass(kind, "argparse", "Namespace"):
        return [*vars(value)]
    attrs_fields = [field.name for field in getattr(kind, "__attrs_attrs__", ()) if field.eq]
    if hasattr(kind, "__pydantic_fields__"):
        return [*kind.__pydantic_fields__, *(value.__pydantic_extra__ or ())]
    return attrs_fields


def _plain_key(key: Any, depth: int) -> Any:
    """Return the same for a key wherever it is in its container."""
    part = _plain_part(key, {}, min(depth - 1, _MAX_KEY_DEPTH))
    try:
        hash(part)
    except TypeError:  # an object with fields
        return digest_of(part, _without_class_names)
    return part


def _without_class_names(part: Any) -> Any:
    return (
        sorted(item for item in vars(part).items() if item[0] != _CLASS_NAMES)
        if type(part) is SimpleNamespace
        else part
    )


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
        before, after = dict(vars(old)), dict(vars(new))
        names = before.pop(_CLASS_NAMES, ()), after.pop(_CLASS_NAMES, ())
        is_other_class = all(names) and set(names[0]).isdisjoint(names[1])
        return is_other_class or any(_differs(item, after.get(name, _NOT_PLAIN)) for name, item in before.items())
    return bool(old != new) and repr(old) != repr(new)  # NaN is not equal to itself
