"""The version of rayraft, and pickles of records that other versions can read: in calls of Ray, and stored by users."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any, TypeVar

import msgspec

__version__ = "0.1.0"
Record = TypeVar("Record", bound=type)
Named = TypeVar("Named")


def pickled_as(module: str, name: str = "") -> Callable[[Named], Named]:
    """Have pickles name a class or function as older versions do: by the module where it was, or by its former name.

    A short file there imports it, for processes that open such a pickle first.
    """

    def decorate(named: Any) -> Any:
        named.__module__ = module
        named.__qualname__ = name or named.__qualname__
        setattr(sys.modules.setdefault(module, ModuleType(module)), named.__qualname__, named)
        return named

    return decorate


def between_versions(cls: Record) -> Record:
    """Pickle a dataclass or Struct by the names of its fields, so that it can grow.

    Fields that this version does not know are ignored, and fields that an older one did not send get their defaults. So
    every field that is added needs a default.
    """

    def reduce(self: Any) -> tuple[Any, ...]:
        return _made, (cls, {name: getattr(self, name) for name in _fields(cls)})

    cls.__reduce__ = reduce  # type: ignore[assignment]
    if dataclasses.is_dataclass(cls):  # the first version pickled the list of its values
        cls.__setstate__ = _set_fields  # type: ignore[attr-defined]
    return cls


def stored_with(first: int) -> Callable[[Record], Record]:
    """Pickle a frozen dataclass as the list of its values, as its oldest version did: users may have stored it.

    The fields after the ``first`` ones came later. They are left out from the point where all have their defaults, so
    that an equal object has the same pickle, and the same digest, in every version.
    """

    def decorate(cls: Record) -> Record:
        fields = dataclasses.fields(cls)

        def getstate(self: Any) -> list[Any]:
            values = [getattr(self, field.name) for field in fields]
            while len(values) > first and values[-1] == _default(fields[len(values) - 1]):
                values.pop()
            return values

        cls.__getstate__ = getstate  # type: ignore[attr-defined]
        cls.__setstate__ = _set_fields  # type: ignore[attr-defined]
        return cls

    return decorate


def _set_fields(self: Any, state: list[Any]) -> None:
    """Set the fields to a list of values. Those that it lacks get their defaults."""
    fields = dataclasses.fields(self)
    rest = [_default(field) for field in fields[len(state) :]]
    for field, value in zip(fields, [*state, *rest], strict=False):  # a newer version may have stored more
        object.__setattr__(self, field.name, value)


def _default(field: dataclasses.Field[Any]) -> Any:
    return field.default if field.default_factory is dataclasses.MISSING else field.default_factory()


def _made(cls: type, values: dict[str, Any]) -> Any:
    return cls(**{name: values[name] for name in _fields(cls) if name in values})


def _fields(cls: Any) -> tuple[str, ...]:
    if issubclass(cls, msgspec.Struct):
        return tuple(cls.__struct_fields__)
    return tuple(field.name for field in dataclasses.fields(cls) if field.init)
