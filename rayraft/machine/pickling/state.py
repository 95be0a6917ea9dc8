"""Get and set an object's state separately from its class, for snapshots, digests and upgrades."""

import dis
import inspect
from collections.abc import Iterator, Mapping
from functools import cached_property
from queue import Queue, SimpleQueue
from types import FunctionType
from typing import Any

from rayraft.machine.api.decorators import explicit_marks
from rayraft.machine.class_cache import cache_per_class
from rayraft.machine.code.functions import functions_for_attribute, nested_code_objects, used_globals
from rayraft.machine.code.layout import attributes_of, set_attribute

CONSUMABLE_TYPES = (Iterator, Queue, SimpleQueue)  # to save one, ``__getstate__`` may drain and replace it
_STORE_MODULE_PREFIX = "rayraft.machine.keyvalue"
_STORE_ATTRIBUTES = frozenset({"_data", "_keys", "_notes"})


class RollbackFailed(BaseException):
    """The object is inconsistent, and cannot be reloaded. It is not an `Exception`, so it counts as a crash."""


def object_from_state(cls: type, state: Any, blank: Any = None, added: Mapping[str, Any] = {}) -> Any:
    """Build an object from the result of `object_state`, as pickle does. Fill ``blank``, if there is one."""
    obj: Any = object.__new__(cls) if blank is None else blank
    if added and saves_added_attributes(cls):  # first, because ``__setstate__`` may rebuild them
        for name, value in added.items():
            set_attribute(obj, name, value)
    if state is not None and hasattr(cls, "__setstate__"):  # an empty instance's ``__getattr__`` may recurse
        obj.__setstate__(state)
    else:
        set_plain_state(obj, state)
    return obj


def set_plain_state(obj: Any, state: Any) -> None:
    """Set the attributes and slots in ``state``, as pickle does for a class without ``__setstate__``."""
    attributes, slots = _split_state(state)
    getattr(obj, "__dict__", {}).update(attributes or {})
    for name, value in (slots or {}).items():
        setattr(obj, name, value)


def object_state(obj: Any) -> Any:
    """Return the state that pickle would store (``__getstate__``, ``__dict__``, slots), minus query-only caches."""
    cls: type = type(obj)
    caches = query_only_cached_properties(cls)
    if caches and not caches.isdisjoint(vars(obj)):
        return _state_without_attributes(obj, caches)
    reduced = obj.__reduce_ex__(2)
    return reduced[2] if len(reduced) > 2 else None


def added_attributes(obj: Any) -> dict[str, Any]:
    """Return the attributes of a `KeyValue` subclass that its inherited ``__getstate__`` omits.

    Groups store the source of `KeyValue` and log digests of its state, so these are saved next to that state.
    """
    cls: type = type(obj)
    if not saves_added_attributes(cls):
        return {}
    omitted = _STORE_ATTRIBUTES | query_only_cached_properties(cls)
    return {name: value for name, value in attributes_of(obj).items() if name not in omitted}


def saved_attributes(obj: Any) -> dict[str, Any]:
    """Return the attributes that a snapshot holds, by name, or all of them if ``__getstate__`` hides their names."""
    if saves_added_attributes(type(obj)):
        return attributes_of(obj)
    named = state_attributes(object_state(obj))
    return attributes_of(obj) if named is None else named


@cache_per_class
def saves_added_attributes(cls: type) -> bool:
    return has_store_state(cls) and not _is_from_store(cls)


def has_store_state(cls: type) -> bool:
    """Return whether ``cls`` has the ``__getstate__`` of `KeyValue` or `DiskKeyValue`."""
    return _is_from_store(getattr(cls, "__getstate__", None))


def overrides_store_state(cls: type) -> bool:
    """Return whether ``cls`` is a `KeyValue` subclass with its own ``__getstate__``."""
    return store_base(cls) is not None and not has_store_state(cls)


def store_base(cls: type) -> Any:
    """Return the `KeyValue` or `DiskKeyValue` that ``cls`` derives from, in its own version, or None."""
    return next(filter(_is_from_store, cls.__mro__), None)


def unrestored_attributes(obj: Any) -> list[str]:
    """Return the attributes of a `KeyValue` subclass that has its own ``__getstate__``, but no ``__setstate__``."""
    cls: type = type(obj)
    if not overrides_store_state(cls) or not _is_from_store(getattr(cls, "__setstate__", None)):
        return []
    return [name for name in attributes_of(obj) if name not in _STORE_ATTRIBUTES]


def _is_from_store(definition: Any) -> bool:
    return str(getattr(definition, "__module__", "")).startswith(_STORE_MODULE_PREFIX)


def _state_without_attributes(obj: Any, names: frozenset[str]) -> Any:
    """Hide ``names`` from ``__getstate__``. The state may have any form, and a copy would run ``__del__``."""
    own = vars(obj)
    object.__setattr__(obj, "__dict__", {name: value for name, value in own.items() if name not in names})
    try:
        return object_state(obj)
    finally:
        own.update(vars(obj))  # ``__getstate__`` may flush a buffer
        for name in own.keys() - vars(obj).keys() - names:
            del own[name]
        object.__setattr__(obj, "__dict__", own)


def _split_state(state: Any) -> tuple[Any, Any]:
    """Split a result of `object_state` into its attributes and its slots."""
    return state if isinstance(state, tuple) and len(state) == 2 else (state, None)


def state_attributes(state: Any) -> dict[str, Any] | None:
    """Return all attributes in a result of `object_state`, or None if ``__getstate__`` gave it another form."""
    parts = [part or {} for part in _split_state(state)]
    return {**parts[0], **parts[1]} if all(isinstance(part, dict) for part in parts) else None


def has_custom_state(cls: type) -> bool:
    return hasattr(cls, "__setstate__") or cls.__getstate__ is not object.__getstate__  # type: ignore[comparison-overlap]


# --- cached properties ------------------------------------------------------------------------------------------------


@cache_per_class
def cached_property_names(cls: type) -> frozenset[str]:
    """Return the attribute names of a class's cached properties."""
    names = {name for base in cls.__mro__ for name, member in vars(base).items() if isinstance(member, cached_property)}
    return frozenset(name for name in names if isinstance(inspect.getattr_static(cls, name), cached_property))


@cache_per_class
def query_only_cached_properties(cls: type) -> frozenset[str]:
    """Return the cached properties that no command reads, according to the class's bytecode.

    They are not part of the state: queries fill them on only one node, and they can be recomputed. A cached property
    that a command reads is kept like any other attribute, because it may hold data that cannot be recomputed. An
    example is `self.orders[number] = order`, where ``orders`` is a cached property that starts as an empty dict.
    """
    names = cached_property_names(cls)
    return names - _attributes_read_by_commands(cls) if names else names


def _attributes_read_by_commands(cls: type) -> set[str]:
    """Return the attribute names that commands, special methods and the functions they call may read."""
    commands = {name for name, mark in explicit_marks(cls).items() if mark.is_command}
    if not commands:  # any method may be one
        return set(dir(cls))
    read: set[str] = set()
    new = commands | {name for name in dir(cls) if name.startswith("__")}
    while new:
        read |= new
        functions = [function for name in new for function in functions_for_attribute(cls, name)]
        for function in functions:  # grows during iteration
            called = [each for each in used_globals(function).values() if isinstance(each, FunctionType)]
            functions += [each for each in called if each.__module__ == function.__module__ and each not in functions]
        new = {name for function in functions for name in _attributes_read_by(function, cls)} - read
    return read


def _attributes_read_by(function: FunctionType, cls: type) -> Iterator[str]:
    """Yield the attributes that a function reads. Setting or deleting an attribute does not count."""
    for code in nested_code_objects(function.__code__):
        for instruction in dis.get_instructions(code):
            if instruction.opname.startswith(("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER")):
                yield str(instruction.argval)
        if "getattr" in code.co_names or "attrgetter" in code.co_names:  # it could read any attribute
            yield from cached_property_names(cls)
