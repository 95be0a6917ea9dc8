"""Subclasses of built-in types, which inherit a ``__reduce__`` that knows only the base's constructor and fields."""

from __future__ import annotations

import copyreg
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from functools import partial
from types import FunctionType, MemberDescriptorType
from typing import Any

from rayraft.machine.fidelity.deferred import Deferred

_CONTAINERS = (Counter, OrderedDict, defaultdict, deque, frozenset, set)
# An AttributeError's object may be anything, and a group's constructor sets its read-only fields.
_OMITTED_FIELDS = frozenset({"obj", "message", "exceptions"})


def builtin_base(cls: type) -> Any:
    """Return the exception or container whose constructor a pickle of ``cls`` has the arguments of, or None."""
    if cls in copyreg.dispatch_table or overrides(cls, "__reduce_ex__"):
        return None
    if issubclass(cls, BaseException):
        base: Any = next(each for each in cls.__mro__ if each.__module__ == "builtins")
    else:
        base = next((each for each in _CONTAINERS if issubclass(cls, each)), cls)
    return base if base is not cls and cls.__reduce__ is base.__reduce__ else None


def overrides(cls: type, *names: str) -> bool:
    """Return whether Python code defines any of these methods of ``cls``."""
    return any(isinstance(getattr(cls, name, None), FunctionType) for name in names)


def subclass_reducer(cls: type) -> Callable[[Any], Any] | None:
    """Return a reducer if pickle would silently change the instances of ``cls``."""
    if not issubclass(cls, (BaseException, Counter, defaultdict)) or overrides(cls, "__getstate__", "__setstate__"):
        return None
    if (base := Counter if cls is Counter else builtin_base(cls)) is None:
        return None
    if not issubclass(cls, BaseException):
        return _reduce_with_attributes
    has_plain_fields = not overrides(cls, "__setattr__") and cls.args is BaseException.args
    return partial(_reduce_exception, base) if has_plain_fields and overrides(cls, "__init__") else None


def exception_fields(error: BaseException) -> dict[str, Any]:
    """Return the attributes of an error that are not in its ``__dict__``, such as ``errno``."""
    members = [each for base in type(error).__mro__ for each in vars(base).values()]
    names = [each.__name__ for each in members if type(each) is MemberDescriptorType]
    return {name: value for name in names if name[:2] != "__" and (value := getattr(error, name, None)) is not None}


def _reduce_exception(base: Any, error: BaseException) -> tuple[Any, ...]:
    """Pickle passes ``args`` to ``__init__``, which then fails or formats the message a second time."""
    cls, args = type(error), error.args
    fields = {name: value for name, value in exception_fields(error).items() if name not in _OMITTED_FIELDS}
    slots = {name: getattr(error, name) for name in copyreg._slotnames(cls) if hasattr(error, name)}  # type: ignore[attr-defined]
    return Deferred(getattr, base, "__new__"), (cls, *args), {"args": args, **fields, **slots, **vars(error)}


def _reduce_with_attributes(container: Any) -> Any:
    if not getattr(container, "__dict__", None):
        return NotImplemented
    cls, args, *rest = container.__reduce__()
    return cls, args, vars(container), *rest[1:]
