"""A node's canonical copies of the script classes that arrive in arguments, and were not shipped with its class.

Each process that runs a script has its own copy of a class, and instances of two copies never compare equal. So a node
uses one copy for all classes with the same definition: name, bases, fields, methods and scalar attributes.

Replicas serve different queries, restart from different snapshots and collect garbage at different times, so a command
must behave the same whether or not a node already has its classes:

1. Only commands and snapshots add or change a canonical class.
2. A command replaces a class's attributes, and so the globals and helper functions of its methods.
3. Reassigning a scalar does not change the definition, because the first values travel with the class.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any
from weakref import WeakValueDictionary

from rayraft.machine.class_cache import cache_per_class
from rayraft.machine.code import cloudpickle_private
from rayraft.machine.code.fingerprint import code_digest, is_scalar_attribute
from rayraft.machine.fidelity.constants import pinned_classes

_FIRST_SCALARS = "__rayraft_first_scalars__"  # an attribute of a class whose scalars have been reassigned
_canonical_classes: WeakValueDictionary[str, type] = WeakValueDictionary()  # by definition
_classes_in_use: WeakValueDictionary[int, type] = WeakValueDictionary()  # by ID; the state may have instances
_is_dry_run: ContextVar[bool] = ContextVar("rayraft_is_dry_run", default=False)


class Purpose(Enum):
    """What a pickle is loaded for, which determines its effect on the canonical classes."""

    QUERY = auto()  # none; also for validation and routing
    COMMAND = auto()  # it adds its new classes and updates the others
    LEGACY_COMMAND = auto()  # logged before `CLASS_RULES`; it only adds its new classes
    STATE = auto()  # its classes replace the existing ones, as its objects do


def qualified_class_name(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def canonical_classes() -> list[type]:
    return list(_canonical_classes.values())


def is_in_use(cls: type) -> bool:
    return id(cls) in _classes_in_use


@contextmanager
def dry_run() -> Iterator[None]:
    """Load copies of the state without changing the classes of the live one."""
    token = _is_dry_run.set(True)
    try:
        yield
    finally:
        _is_dry_run.reset(token)


@dataclass
class _ClassHistory:
    first_scalars: dict[str, Any] | None = None  # from the first call that this process has sent it in
    is_unpickled: bool = False


_history_of = cache_per_class(lambda cls: _ClassHistory())


def record_first_scalars(cls: type, attributes: dict[str, Any]) -> None:
    """Add the scalars that this process first sent to a class's ``attributes``, if they have changed since."""
    scalars = {name: value for name, value in attributes.items() if is_scalar_attribute(name, value)}
    if (history := _history_of(cls)).first_scalars is None:
        history.first_scalars = scalars
    elif history.first_scalars != scalars:
        attributes.setdefault(_FIRST_SCALARS, history.first_scalars)


def is_original(cls: type) -> bool:
    """Return whether this process has defined a class itself, and has sent it in a call."""
    history = _history_of(cls)
    return history.first_scalars is not None and not history.is_unpickled


def set_class_state(cls: type, state: Any, *, even_if_original: bool = False) -> None:
    """Give a class its pickled attributes. A client's original keeps its own, so its methods keep their globals."""
    is_live = _is_dry_run.get() and is_in_use(cls)
    if is_live or id(cls) in pinned_classes or (is_original(cls) and not even_if_original):
        return
    history = _history_of(cls)
    if history.is_unpickled and is_in_use(cls):
        for name in vars(cls).keys() - state[0].keys() - getattr(cls, "_member_map_", {}).keys():
            if not name.endswith("_") and not hasattr(vars(cls)[name], "__get__"):
                delattr(cls, name)
    history.is_unpickled = True
    cloudpickle_private.class_setstate(cls, state)


def canonicalize(classes: list[type], purpose: Purpose) -> list[type]:
    """Choose the canonical copy of each newly built class, and return those that have replaced another copy.

    Later loads get these for as long as the caller keeps them alive.
    """
    table = ChainMap({}, _canonical_classes) if purpose is Purpose.QUERY else _canonical_classes
    chosen, replaced = list[type](), list[type]()
    # Namesakes in one pickle come from a factory, so only the last is merged with other copies.
    for definition, cls in {_definition(cls): cls for cls in classes}.items():
        if definition and (known := table.setdefault(definition, cls)) is not cls:
            canonical, other = (cls, known) if purpose is Purpose.STATE else (known, cls)
            table[definition] = canonical
            cloudpickle_private.redirect_tracked_classes(other, canonical)
            chosen.append(canonical)
            replaced.append(other)
    if purpose is not Purpose.QUERY:
        _classes_in_use.update({id(cls): cls for cls in classes if cls not in replaced})
    for cls in replaced:
        _forget_subclasses(cls)
    return chosen


def _definition(cls: type) -> str:
    """Return the key that equal classes share, or "" if the class cannot be compared."""
    members = [(name, member._value_) for name, member in getattr(cls, "_member_map_", {}).items()]
    fields = [[*vars(base).get("__annotations__", ())] for base in cls.__mro__ if base.__module__ == cls.__module__]
    metaclass = code_digest(type(cls), with_values=False) if type(cls).__module__ == cls.__module__ else ""
    code = code_digest(cls, attributes=_defining_attributes)
    return code and repr((*map(qualified_class_name, (cls, *cls.__bases__)), fields, members, metaclass, code))


def _defining_attributes(cls: type) -> Mapping[str, Any]:
    others = {name: value for name, value in vars(cls).items() if not is_scalar_attribute(name, value)}
    return {**others, **vars(cls).get(_FIRST_SCALARS, vars(cls))}


def _forget_subclasses(replaced: type) -> None:
    """Make the next load rebuild them on the canonical base."""
    cls: type
    for cls in type.__subclasses__(replaced):
        cloudpickle_private.redirect_tracked_classes(cls, None)
        for definition in [key for key, each in _canonical_classes.items() if each is cls]:
            del _canonical_classes[definition]
        _forget_subclasses(cls)
