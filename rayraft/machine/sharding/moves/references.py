"""Follow the references between objects in memory, and tell which of those objects can change."""

import gc
import logging
import sys
from collections.abc import Collection, Container, Iterator
from datetime import tzinfo
from enum import Enum, auto
from functools import partial
from operator import attrgetter, itemgetter, methodcaller
from types import (
    BuiltinFunctionType,
    CellType,
    FrameType,
    FunctionType,
    MappingProxyType,
    MethodType,
    ModuleType,
)
from typing import Any, Final

from rayraft.machine.code.layout import attributes_of
from rayraft.machine.disk.disk_dict import DiskDict
from rayraft.machine.sharding.attributes.parts import ATOMS, CACHED_FUNCTION, LOCK_TYPES, has_state_hooks

_LOGGERS: Final = (logging.Logger, logging.LoggerAdapter)
_CONSTANTS: Final = (*ATOMS, *LOCK_TYPES, *_LOGGERS, CACHED_FUNCTION, ModuleType, FrameType, tzinfo)
_CALLABLES: Final = (FunctionType, BuiltinFunctionType, MethodType, partial, attrgetter, itemgetter, methodcaller)
_WRAPPERS: Final = (tuple, frozenset, slice, CellType, MappingProxyType, *_CALLABLES)
_HANDLE_PACKAGES: Final = ("ray", "rayraft")  # their objects stand for something elsewhere, or are sealed values
_DATA_PACKAGES: Final = ("numpy", "pandas", "polars", "pyarrow", "torch")  # their objects share private parts


class Nature(Enum):
    CONSTANT = auto()  # a copy is as good as the original
    WRAPPER = auto()  # cannot change, but its parts may
    MUTABLE = auto()


class Walker:
    """Most steps run on a whole level of objects, because a state may have millions."""

    def __init__(self, owner: Any) -> None:
        """References to ``owner`` are not followed, because a move redirects them to the other shard's object."""
        self._owner = owner
        self._natures: dict[int, Nature] = {}  # by class ID, because a metaclass can make a class unhashable
        self._special: set[int] = set()  # the classes for which the garbage collector's referents are not the parts
        self._immutable: dict[int, Any] = {}  # holds the objects, so that their IDs are not reused

    def walk(self, roots: list[Any], known: Container[int] = ()) -> tuple[dict[int, Any], list[int]]:
        """Return the objects in ``roots`` by ID, except constants, and the target's ID for each reference to them.

        Those in ``known`` are returned, but not entered.
        """
        found: dict[int, Any] = {}
        references: list[int] = []
        level = roots
        while level := self._without_constants(level):
            ids = [*map(id, level)]
            references += ids
            new = dict(zip(ids, level, strict=True))
            new.pop(id(self._owner), None)
            for key in [*filter(found.__contains__, new)]:
                del new[key]
            found |= new
            for key in [*filter(known.__contains__, new)]:
                del new[key]
            level = self._parts(new.values())
        return found, references

    def _without_constants(self, values: list[Any]) -> list[Any]:
        known, constant = self._natures.get, Nature.CONSTANT
        return [each for each in values if (known(id(type(each))) or self._nature(type(each))) is not constant]

    def first_mutable(self, values: list[Any]) -> Any:
        """Return one of ``values`` or a part of one that can change, or None. No immutable object is entered twice."""
        entered: dict[int, Any] = {}
        while level := self._without_constants(values):
            values = []
            for part in level:
                if part is self._owner or id(part) in entered or id(part) in self._immutable:
                    continue
                entered[id(part)] = part
                if isinstance(part, tuple):
                    values += part
                elif (nature := self._nature(type(part))) is Nature.MUTABLE and not _is_inert(part):
                    return part
                elif isinstance(part, MappingProxyType):
                    values += part.values()
                elif _is_frozen(type(part)):  # unlike its ``__dict__``
                    values += [each for name, each in attributes_of(part).items() if not name.startswith("__")]
                elif nature is Nature.WRAPPER:
                    values += self._parts([part])
        self._immutable |= entered
        return None

    def _nature(self, kind: type) -> Nature:
        if (nature := self._natures.get(id(kind))) is None:
            nature = self._natures[id(kind)] = _nature_of(kind)
            if kind in (FunctionType, partial, DiskDict) or _package(kind) in _DATA_PACKAGES or has_state_hooks(kind):
                self._special.add(id(kind))
        return nature

    def _parts(self, values: Collection[Any]) -> list[Any]:
        if self._special.isdisjoint(map(id, map(type, values))):
            return gc.get_referents(*values)
        parts: list[Any] = []
        for value in values:
            parts += _special_parts(value) if id(type(value)) in self._special else gc.get_referents(value)
        return parts


def is_array(value: Any) -> bool:
    return isinstance(value, getattr(sys.modules.get("numpy"), "ndarray", ()))


def _nature_of(kind: type) -> Nature:
    package = _package(kind)
    if kind is object or issubclass(kind, _CONSTANTS) or (package in _HANDLE_PACKAGES and kind is not DiskDict):
        return Nature.CONSTANT
    if issubclass(kind, _WRAPPERS) or _is_frozen(kind):
        return Nature.WRAPPER
    # A library hashes only immutable objects by value. A user's entity may hash its ID, and a tensor its address.
    is_library = package in sys.stdlib_module_names or package in _DATA_PACKAGES
    hashes_value = kind.__hash__ not in (None, object.__hash__) and not hasattr(kind, "__setitem__")
    return Nature.CONSTANT if is_library and hashes_value else Nature.MUTABLE


def _package(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]


def _is_frozen(kind: type) -> bool:
    """Return whether dataclasses, attrs, msgspec or Pydantic declare a class as frozen."""
    options = getattr(kind, "__dataclass_params__", None) or getattr(kind, "__struct_config__", None)
    model_config = getattr(kind, "model_config", None)
    return bool(
        getattr(options, "frozen", False)
        or getattr(kind.__setattr__, "__name__", "") == "_frozen_setattrs"
        or (isinstance(model_config, dict) and model_config.get("frozen"))
    )


def _is_inert(value: Any) -> bool:
    """Return whether an instance of a mutable class is a sentinel without data, or a read-only array."""
    if is_array(value):
        return not value.flags.writeable and value.dtype != object
    kind: Any = type(value)
    is_plain = kind.__new__ is object.__new__ and _package(kind) not in _DATA_PACKAGES
    return is_plain and not attributes_of(value)


def _special_parts(value: Any) -> list[Any]:
    """Leave out a function's globals, and whatever state hooks do not save."""
    if type(value) is FunctionType:
        return [value.__closure__, value.__defaults__]
    if type(value) is partial:
        return [value.func, value.args, *value.keywords.values()]
    if is_array(value):
        return [*value.flat] if value.dtype == object else []
    if type(value) is DiskDict or _package(type(value)) in _DATA_PACKAGES:
        return []
    try:
        reduced = value.__reduce_ex__(4)
    except Exception:  # it needs a registered reducer, or the move reports the error
        return gc.get_referents(value)
    return [[[*part] if isinstance(part, Iterator) else part for part in reduced[1:]]]
