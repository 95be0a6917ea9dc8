"""Tells which objects consist of their attributes, and reads those."""

import dataclasses
import sys
from contextlib import suppress
from enum import Enum
from functools import cache
from types import MemberDescriptorType, SimpleNamespace
from typing import Any, Final

from rayraft.machine.code.modules import MAIN_MODULE, is_user_module
from rayraft.machine.pickling.state import cached_property_names

_PICKLE_METHODS: Final = frozenset({"__getstate__", "__reduce__", "__reduce_ex__"})


def is_library_class(cls: type) -> bool:
    """Return whether a class comes from the standard library or an installed package."""
    return cls.__module__ != MAIN_MODULE and cls.__module__ in sys.modules and not _is_user_module(cls.__module__)


@cache
def _is_user_module(module: str) -> bool:
    return is_user_module(module)


def has_own_attributes(cls: type) -> bool:
    """Return whether an instance's state is its attributes, as opposed to a custom pickled form."""
    if cls is SimpleNamespace:
        return True
    if issubclass(cls, (Enum, type)) or (is_library_class(cls) and not dataclasses.is_dataclass(cls)):
        return False
    return dataclasses.is_dataclass(cls) or all(
        _PICKLE_METHODS.isdisjoint(vars(b)) for b in cls.__mro__ if not is_library_class(b)
    )


def attributes_of(value: Any) -> dict[str, Any]:
    """Return an object's attributes and slots, without cached properties."""
    cls: type = type(value)
    attributes = dict(getattr(value, "__dict__", ()))
    for base in cls.__mro__:
        for name, slot in vars(base).items() if "__slots__" in vars(base) else ():
            if type(slot) is MemberDescriptorType and name != "__dict__":
                with suppress(AttributeError):
                    attributes[name] = slot.__get__(value)
    for name in cached_property_names(cls):
        attributes.pop(name, None)
    return attributes
