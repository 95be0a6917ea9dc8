"""Tell whether script classes would still pickle as they did, several times faster than pickling them."""

import abc
import gc
import io
import sys
from collections.abc import Callable, Collection, Iterable
from functools import partial
from itertools import chain, repeat
from operator import attrgetter, is_
from types import (
    CellType,
    CodeType,
    FunctionType,
    GetSetDescriptorType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any, BinaryIO

import cloudpickle

from rayraft.machine.code.class_parts import is_by_value
from rayraft.machine.code.functions import used_globals
from rayraft.machine.hashing.enums import is_default_pickled_enum
from rayraft.machine.pickling import cloudpickle_private
from rayraft.machine.pickling.arguments import PICKLE_PROTOCOL, PLAIN_TYPES, ValuePickler
from rayraft.machine.pickling.fidelity.subclasses import PICKLING_HOOKS
from rayraft.machine.pickling.type_hints import is_class_by_value
from rayraft.util.annotations import annotations_of

_IMMUTABLE_TYPES = frozenset({CodeType, GetSetDescriptorType, MemberDescriptorType})
_WRAPPER_TYPES = frozenset({CellType, MappingProxyType, MethodType, classmethod, staticmethod, property})
_UNBOUND = object()
_new_value_pickler = partial(ValuePickler, protocol=PICKLE_PROTOCOL)
_class_header = attrgetter("__name__", "__qualname__", "__bases__", "__class__")


class PickleWatch:
    """Remembers what each mutable object in the pickle of ``value`` refers to, and compares that by identity.

    An *opaque* object, such as an iterator or an array, has state that only its reducer can see, so it is pickled
    again. Any change counts, even to an equal value. This may raise anything that pickling does.
    """

    def __init__(self, value: Any, new_pickler: Callable[[BinaryIO], ValuePickler] = _new_value_pickler) -> None:
        self._new_pickler = new_pickler
        self._collections: list[Collection[Any]] = []
        self._holders: list[Any] = []  # the garbage collector lists their attributes
        self._classes: list[type] = []
        self._scopes: list[dict[str, Any]] = []  # the globals of a function, once for each of its names
        self._names: list[str] = []
        self._opaque: list[Any] = []
        self._watched = new_pickler(io.BytesIO())  # its memo has the objects that are not opaque

        visited = self._visit_all(value)
        self._references = self._current_references()
        self._facts = self._current_facts()
        # Another thread may have added an object after its container was visited, and its changes would be missed.
        self._is_complete = all(id(each) in visited for each in self._references if type(each) not in PLAIN_TYPES)

    def is_unchanged(self) -> bool:
        try:
            references = self._current_references()
            are_same = len(references) == len(self._references) and all(map(is_, references, self._references))
            return are_same and self._is_complete and self._current_facts() == self._facts
        except Exception:  # an opaque object can no longer be pickled, or another thread is changing a container
            return False

    def _current_references(self) -> list[Any]:
        return [
            *chain.from_iterable(self._collections),
            *gc.get_referents(*self._holders),
            *chain.from_iterable(map(_class_header, self._classes)),
            *map(dict.get, self._scopes, self._names, repeat(_UNBOUND)),
        ]

    def _current_facts(self) -> tuple[Any, ...]:
        stream = io.BytesIO()
        if self._opaque:
            pickler = self._new_pickler(stream)
            pickler.memo = self._watched.memo
            pickler.dump(self._opaque)
        # A pickle also has the virtual subclasses of a class, and the imported submodules that a function uses.
        process = abc.get_cache_token(), len(sys.modules), cloudpickle.list_registry_pickle_by_value()
        return [*map(len, self._collections)], stream.getvalue(), process

    def _visit_all(self, value: Any) -> set[int]:
        """Return the IDs of the objects that were found, including those that the pickle omits."""
        found: dict[int, Any] = {}
        omitted: list[Any] = [_UNBOUND]
        pending = [value]
        while pending:
            each = pending.pop()
            if type(each) not in PLAIN_TYPES and id(each) not in found:
                found[id(each)] = each
                pending += self._visit(each, omitted)
        visited = {*found, *map(id, omitted)}
        for each in self._opaque:
            del found[id(each)]
        self._watched.memo = {key: (slot, each) for slot, (key, each) in enumerate(found.items())}
        return visited

    def _visit(self, value: Any, omitted: list[Any]) -> Iterable[Any]:
        """Start to watch one object, and return those that are pickled with it."""
        kind = type(value)
        if kind is tuple or kind is frozenset:
            return [*value]
        if kind is list or kind is set:
            self._collections.append(value)
            return [*value]
        if kind is dict:
            self._collections += value, value.values()
            return [*value, *value.values()]
        if issubclass(kind, type):
            return self._visit_class(value, omitted)
        if kind is FunctionType:
            return self._visit_function(value, omitted)
        if kind in _IMMUTABLE_TYPES or (kind is ModuleType and cloudpickle_private.should_pickle_by_reference(value)):
            return []
        if is_default_pickled_enum(value):
            return [kind, value._value_]
        if kind in _WRAPPER_TYPES or _is_pickled_as_attributes(kind):
            attributes = [vars(value)] if kind.__dictoffset__ else []  # this may create the dict
            self._holders.append(value)
            return [*attributes, *gc.get_referents(value)]
        self._opaque.append(value)
        return [kind]

    def _visit_class(self, cls: type, omitted: list[Any]) -> list[Any]:
        reduced = self._watched.reducer_override(cls)  # first, because it may cache the annotations in the class
        omitted += *vars(cls).values(), *_class_header(cls)
        if not is_class_by_value(reduced):
            return []
        self._collections += vars(cls), vars(cls).values()
        self._classes.append(cls)
        _, arguments, (attributes, _), *_ = reduced
        return [*arguments, *attributes.values()]

    def _visit_function(self, function: FunctionType, omitted: list[Any]) -> list[Any]:
        if not is_by_value(function):
            return []
        pickled = [vars(function), annotations_of(function), function.__closure__, function.__doc__]
        pickled += function.__defaults__, function.__kwdefaults__, *used_globals(function).values()
        omitted += gc.get_referents(function)
        self._holders.append(function)
        for name in cloudpickle_private.extract_code_globals(function.__code__):
            self._scopes.append(function.__globals__)
            self._names.append(name)
        return pickled


def _is_pickled_as_attributes(kind: Any) -> bool:
    """Return whether the pickle of an instance has only its class, its ``__dict__`` and its slots."""
    has_hooks = any(getattr(kind, name, None) is not getattr(object, name, None) for name in PICKLING_HOOKS)
    has_computed_attributes = hasattr(kind, "__getattr__") or kind.__getattribute__ is not object.__getattribute__
    return not (has_hooks or has_computed_attributes or issubclass(kind, (list, dict)) or _has_reducer(kind))


def _has_reducer(kind: type) -> bool:
    try:
        return ValuePickler.dispatch_table[kind] is not None  # unlike ``in``, this loads the rules for Ray's types
    except KeyError:
        return False
