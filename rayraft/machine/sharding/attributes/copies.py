"""Separate an object's unpartitioned attributes from its rows."""

import copy
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from inspect import getattr_static
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final

from rayraft.machine.class_cache import cache_per_class
from rayraft.machine.code.classes import LoadedClass, not_loadable_error
from rayraft.machine.code.layout import attributes_of, set_attribute
from rayraft.machine.disk.disk_dict import DiskDict
from rayraft.machine.disk.rows import current_rows
from rayraft.machine.hashing.content import state_content
from rayraft.machine.hashing.digest import DIGEST_HOOK, digest_of
from rayraft.machine.pickling.fidelity.identity import Owner
from rayraft.machine.pickling.recursion import dump_with_substitutes, dumps
from rayraft.machine.pickling.state import (
    CONSUMABLE_TYPES,
    cached_property_names,
    has_custom_state,
    object_state,
    query_only_cached_properties,
    saves_added_attributes,
    state_attributes,
)
from rayraft.machine.pickling.unpickling import loads
from rayraft.machine.sharding.attributes.parts import ATOMS, is_user_defined, outer_parts
from rayraft.machine.sharding.moves.partitions import KEY_VALUE_METADATA, containers_of, is_key_value

MISSING: Final[Any] = object()  # the value of an attribute that is not set
_unfinalized: Final[list[Any]] = []  # emptied copies, whose ``__del__`` would release what the original still uses


def other_attributes(obj: Any) -> dict[str, Any]:
    """Return the attributes that do not move with keys."""
    cls: type = type(obj)
    excluded = {*containers_of(obj), *query_only_cached_properties(cls), *KEY_VALUE_METADATA * is_key_value(obj)}
    return {name: each for name, each in attributes_of(obj).items() if not (name in excluded or name.startswith("__"))}


def unpartitioned_attributes(obj: Any) -> dict[str, Any]:
    """Return those `other_attributes` that the state holds by name or by reference."""
    if not (found := other_attributes(obj)) or not has_custom_state(type(obj)):
        return found
    if saves_added_attributes(type(obj)):
        return {name: each for name, each in found.items() if _is_picklable(each)}
    state = object_state(obj)
    stored = {} if is_key_value(obj) else state_attributes(state) or {}
    found = other_attributes(obj)  # ``__getstate__`` may have replaced some
    if stored and stored.keys() <= attributes_of(obj).keys():
        return {
            name: each
            for name, each in found.items()
            if name in stored and (stored[name] is each or _is_picklable(each))
        }
    parts = {id(part) for part in outer_parts(state)}
    return {name: each for name, each in found.items() if id(each) in parts}


@contextmanager
def shallow_copy(obj: Any, values: Mapping[str, Any]) -> Iterator[Any]:
    """Yield a temporary object that shares the attributes of ``obj``, except for ``values``."""
    new: Any = copy.copy(obj) if hasattr(obj, "__pydantic_private__") else object.__new__(type(obj))
    own = attributes_of(obj)
    try:
        for name, value in (own | dict(values)).items():
            if value is not MISSING:
                set_attribute(new, name, value)
        yield new
    finally:
        for name, value in attributes_of(new).items():  # ``__getstate__`` may consume a shared value and replace it
            if isinstance(shared := own.get(name), CONSUMABLE_TYPES) and value is not shared and name not in values:
                set_attribute(obj, name, value)
        if hasattr(type(new), "__del__"):
            _unfinalized.append(new)
            for name in attributes_of(new):
                with suppress(AttributeError):
                    object.__delattr__(new, name)


def _is_picklable(value: Any) -> bool:
    try:
        dumps(value)
    except Exception:
        return False
    return True


def mutable_parts(value: Any, boundary: Collection[int]) -> dict[int, Any]:
    """Return the mutable objects in ``value`` by ID, without looking into those in ``boundary``."""
    found: dict[int, Any] = {}
    pending = [value]
    while pending:
        part = pending.pop()
        if isinstance(part, (tuple, frozenset)):
            pending += part
        elif isinstance(part, MethodType):
            pending.append(part.__self__)
        elif id(part) not in found and not isinstance(part, (*ATOMS, FunctionType, ModuleType)):
            found[id(part)] = part
            if id(part) not in boundary and not isinstance(part, DiskDict):
                pending += attributes_of(part).values()
                if isinstance(part, (dict, list, set, deque)):
                    pending += part.values() if isinstance(part, dict) else part
                elif isinstance(part, partial):
                    pending += [part.func, part.args, *part.keywords.values()]
    return found


def value_digest(value: Any) -> bytes:
    return b"" if value is MISSING else digest_of(value, _saved_content)


def _saved_content(value: Any) -> Any:
    """Include what the digests of replicas skip, because a reshard would drop it or leave it stale."""
    cls: type = type(value)
    has_unhashed_state = user_cached_properties(cls) or is_user_defined(getattr(cls, DIGEST_HOOK, None))
    if (content := state_content(value)) is value and has_unhashed_state:
        with suppress(TypeError):  # it needs a registered reducer
            return cls, [[*part] if isinstance(part, Iterator) else part for part in value.__reduce_ex__(4)[1:]]
    return content


@cache_per_class
def user_cached_properties(cls: type) -> list[str]:
    return sorted(name for name in cached_property_names(cls) if is_user_defined(getattr_static(cls, name).func))


def dump_without_rows(obj: Any, values: Mapping[str, Any], origins: Iterable[Any] = ()) -> bytes:
    """Pickle the state of a copy of ``obj`` that has no rows, and whose attributes ``values`` overrides.

    References to ``obj``, to the ``origins`` of the values or to their containers lead to the copy and its containers.
    """
    substitutes: dict[int, Any] = {}

    def substitute(part: Any) -> Any:
        if type(part) is DiskDict and id(part) not in substitutes:  # its rows stay on this node's disk
            with current_rows(None):
                substitutes[id(part)] = DiskDict(part.items())
            originals.append(part)
        return substitutes.get(id(part), part)

    originals: list[Any] = []  # keeps their IDs from being reused
    with current_rows(None):
        attributes = {name: empty_like(container) for name, container in containers_of(obj).items()}
    substitutes |= {id(empty): empty for empty in attributes.values()}
    for origin in (owners := (obj, *origins)):
        substitutes |= {id(getattr(origin, name)): empty for name, empty in attributes.items() if hasattr(origin, name)}
    if is_key_value(obj):
        attributes |= {"_keys": type(obj._keys)(attributes["_data"]), "_notes": None}
    with shallow_copy(obj, attributes | dict(values)) as new:
        substitutes |= {id(owner): new for owner in owners}
        return dump_with_substitutes(new, substitute)


def load_copy(loaded: LoadedClass, state: bytes) -> Any:
    """Build an object from the result of `dump_without_rows`."""
    owner = Owner(loaded.cls)
    try:
        return owner.build(owner.load(loads, state, loaded.names))
    except (ImportError, MemoryError) as error:  # the problem may be specific to this node
        raise not_loadable_error(f"the attributes of a {loaded.cls.__name__} cannot be unpickled", error) from error


def empty_like(container: Any) -> Any:
    if type(container) in (dict, set, DiskDict):
        return type(container)()
    empty = copy.copy(container)  # keeps the factory of a defaultdict
    empty.clear()
    return empty
