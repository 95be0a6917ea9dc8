"""Describe what decorators have made of a class or a function, which its bytecode does not show.

This is all that can be compared in a notebook, which has no source. A description is the same for a by-value copy.
"""

import inspect
import typing
from annotationlib import ForwardRef
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from functools import partial
from types import FunctionType, ModuleType
from typing import Any

from rayraft.machine.code.functions import closure_values
from rayraft.machine.code.layout import attributes_of
from rayraft.machine.code.varying_values import varies_without_edits
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.machine.user_class import MARK_ATTRIBUTE

_CLASS_OPTIONS = (
    "__rayraft_by_key__",
    "__rayraft_formerly__",
    "__slots__",
    "__match_args__",
    "__attrs_attrs__",
    "__pydantic_fields__",
    "__pydantic_decorators__",
)
_PYDANTIC_CLASS_ADDRESS = "cls_ref"
_VARIADIC_FLAGS = inspect.CO_VARARGS | inspect.CO_VARKEYWORDS
_MAX_DEPTH = 12


class Options:
    """``name_of`` names a class or a function, and ``is_users`` tells whether the user has written one."""

    def __init__(self, name_of: Callable[[Any], str], is_users: Callable[[Any], bool]) -> None:
        self._name_of, self._is_users = name_of, is_users
        self._enclosing: list[int] = []
        self.code: list[Any] = []  # the user's classes and functions that were described only by name

    def of_class(self, cls: type) -> Any:
        return [self.describe(each) for each in (type(cls), *map(vars(cls).get, _CLASS_OPTIONS))]

    def describe(self, value: Any) -> Any:
        """Return plain data that shows how ``value`` is configured."""
        if type(value) in PLAIN_TYPES:
            return value
        if id(value) in self._enclosing or len(self._enclosing) > _MAX_DEPTH:
            return None
        self._enclosing.append(id(value))
        try:
            return self._describe_compound(value)
        except Exception:  # an object's own methods may raise anything
            return type(value).__name__
        finally:
            self._enclosing.pop()

    def _describe_compound(self, value: Any) -> Any:
        if isinstance(value, ModuleType):
            return value.__name__
        if isinstance(value, ForwardRef):  # like the class that it may be resolved to
            return value.__forward_arg__ if value.__forward_arg__.isidentifier() else None
        if self._is_users(value):
            self.code.append(value)
        elif self._is_users(type(value)):
            self.code.append(type(value))
        if isinstance(value, type) or (isinstance(value, FunctionType) and not self._is_users(value)):
            return self._name_of(value)
        if isinstance(value, (set, frozenset)):
            return sorted(digest_of(self.describe(each)) for each in value)
        return self._name_of(type(value)), [*map(self.describe, self._parts(value))]

    def _parts(self, value: Any) -> Iterable[Any]:
        if isinstance(value, (list, tuple)):
            return value
        if isinstance(value, Mapping):
            return value.items()
        if isinstance(value, Enum):
            return [value.value]
        if origin := typing.get_origin(value):
            return origin, *typing.get_args(value)
        if isinstance(value, property):
            return value.fget, value.fset, value.fdel
        if isinstance(value, partial):
            return value.func, value.args, value.keywords
        if isinstance(value, (staticmethod, classmethod)) or inspect.ismethod(value):
            return [value.__func__]
        if isinstance(value, FunctionType):
            code = value.__code__
            signature = code.co_argcount, code.co_posonlyargcount, code.co_flags & _VARIADIC_FLAGS
            defaults = *(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()
            held = _without_state([*defaults, *closure_values(value).values()])
            return signature, vars(value).get(MARK_ATTRIBUTE), *held
        if hasattr(value, "cache_parameters"):
            return value.cache_parameters(), value.__wrapped__
        return self._public_attributes(value)

    def _public_attributes(self, value: Any) -> Iterable[Any]:
        attributes = attributes_of(value)
        names = sorted(name for name in attributes if name[0] != "_" and name != _PYDANTIC_CLASS_ADDRESS)
        values = [attributes[name] for name in names]
        if callable(value) or hasattr(value, "__get__"):
            return _without_state(values)
        return values or [digest_of(value) if _is_value(value) else None]


def _is_value(value: Any) -> bool:
    """Return whether an object is compared by content and hashable, like a number or a date."""
    kind: Any = type(value)
    return kind.__eq__ is not object.__eq__ and kind.__hash__ is not None


def _without_state(values: Iterable[Any]) -> list[Any]:
    """Omit what calls may change in a wrapper: caches, and objects that are neither values nor code."""

    def is_state(value: Any) -> bool:
        is_setting = _is_value(value) or callable(value) or isinstance(value, Enum)
        return not is_setting or varies_without_edits(value)

    return [None if is_state(value) else value for value in values]
