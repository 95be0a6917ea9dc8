"""Find a change to an attribute that neither `by_key` nor ``__rayraft_split__`` names.

Each attribute is noted before a command, and compared after it.

1. The cost does not grow with an attribute's size. The search has a budget, and a large dict reports its accesses.
2. Every node finds the same. Only saved data counts, and what is searched depends on nothing else, such as a cache.

A change beyond the budget stays in its shard, and makes `reshard` refuse.
"""

import copyreg
import itertools
import math
import random
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from operator import is_
from types import MethodType, MethodWrapperType, SimpleNamespace
from typing import Any, Final

from rayraft.machine.class_cache import cache_per_class
from rayraft.machine.code.layout import attributes_of
from rayraft.machine.disk.disk_dict import DiskDict, stored_table_of
from rayraft.machine.disk.tables import MISSING
from rayraft.machine.hashing.content import content_digest
from rayraft.machine.hashing.digest import DIGEST_HOOK
from rayraft.machine.pickling.state import (
    cached_property_names,
    has_custom_state,
    object_state,
    query_only_cached_properties,
    state_attributes,
)
from rayraft.machine.sharding.attributes.parts import has_state_hooks, is_shallow_copy, is_user_defined, outer_parts
from rayraft.machine.sharding.isolation.foreign_rows import CONTAINERS, MAX_ITEMS, is_equal, is_same, items_of, layout
from rayraft.machine.sharding.isolation.interception import SCALAR_TYPES, Interceptions, Listener, stored_value

MAX_OBJECTS: Final = 256  # per attribute, divided among its parts
MAX_COPIED_KEYS: Final = 32  # a larger dict or set is intercepted
MAX_LOOKUPS: Final = 100  # of mutable values in one such dict
MAX_HASHED_CELLS: Final = 1_000  # of a data frame or a tensor
# Other class attributes may be caches, which a query can fill on a single node without being noticed.
_COUNTER_TYPES: Final = int, float, list, itertools.count
_FIXED_SHARES: Final = 8  # divides a budget where the number of parts may differ between nodes


class UndeclaredAttributes:
    """The attributes of an object as they were before one command."""

    def __init__(self, obj: Any, declared: Collection[str], rows: Iterable[Any], interceptions: Interceptions) -> None:
        cls: type = type(obj)
        self._object = obj
        self._skipped = {*declared, *query_only_cached_properties(cls), *_unsaved_names(cls)}
        self._in_class = [name for name in _class_attributes(cls) if type(getattr(cls, name, None)) in _COUNTER_TYPES]
        self.interceptions = interceptions
        self.stops = frozenset(map(id, [obj, *rows]))  # a helper may refer back to these
        self.tables: dict[int, _Table] = {}  # by the ID of the dict or set
        self.was_written: dict[bytes, bool] = {}  # by the prefix of a DiskDict's table
        self._watches = {name: self.watch(value, MAX_OBJECTS, self.stops) for name, value in self._values().items()}

    def _values(self) -> dict[str, Any]:
        cls: type = type(self._object)
        values = {name: getattr(cls, name, MISSING) for name in self._in_class} | attributes_of(self._object)
        return {name: value for name, value in values.items() if name not in self._skipped and name[:2] != "__"}

    def watch(self, value: Any, budget: int, ancestors: frozenset[int]) -> _Watch:
        if type(value) in SCALAR_TYPES or not budget or id(value) in ancestors:
            return _Watch(value)
        return _ContentWatch(self, value, budget, ancestors | {id(value)})

    def on_disk_write(self, prefix: bytes, is_unchanged: Callable[[], bool]) -> None:
        if prefix in self.was_written and not is_unchanged():
            self.was_written[prefix] = True

    def changed(self) -> list[str]:
        return _changed_fields(self._object, self._watches, self._values(), cached_property_names(type(self._object)))


class _Watch:
    """A value whose content is not searched."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def has_changed(self) -> bool:
        return False


class _ContentWatch(_Watch):
    def __init__(self, owner: UndeclaredAttributes, value: Any, budget: int, ancestors: frozenset[int]) -> None:
        self.value = value
        self._owner = owner
        self._items = _content(value)
        self._parts: list[_Watch] = []
        self._prefix = b""
        if type(value) is DiskDict and (table := stored_table_of(value)) is not None:
            self._prefix = table.prefix
            owner.was_written.setdefault(table.prefix, False)
        elif _is_table(value):
            if id(value) not in owner.tables:
                owner.tables[id(value)] = _Table(owner, value)
            self._parts.append(owner.tables[id(value)])
        fields = _fields_of(value)
        parts = _mutable(self._items)
        part_count = _FIXED_SHARES if _may_omit_fields(type(value)) else len(parts) + len(_mutable(fields.values()))
        share = (budget - 1) // max(part_count, 1)
        self._fields = {name: owner.watch(field, share, ancestors) for name, field in fields.items()}
        if share:
            self._parts += [owner.watch(part, share, ancestors) for part in parts]

    def has_changed(self) -> bool:
        has_new_parts = self._owner.was_written.get(self._prefix) or any(part.has_changed() for part in self._parts)
        if has_new_parts or not _has_same_items(self.value, self._items, _content(self.value)):
            return _saves_items(self.value)
        if not (fields := _fields_of(self.value)) and not self._fields:
            return False
        unset = [name for name in fields if name not in self._fields or self._fields[name].value is None]
        lazy = [name for name in unset if name.startswith("_")]
        return bool(_changed_fields(self.value, self._fields, fields, lazy))


class _Table(_Watch, Listener):
    """The entries of a large dict or set that the command uses."""

    def __init__(self, owner: UndeclaredAttributes, value: Any) -> None:
        self.value = value
        self._owner = owner
        self._overwritten: dict[Any, Any] = {}
        self._found: dict[Any, _Watch] = {}
        self._is_comparing = False
        owner.interceptions.add(value, self)

    def on_write(self, key: Any) -> None:
        self._overwritten.setdefault(key, stored_value(self.value, key))

    def on_value(self, key: Any, value: Any) -> None:
        is_mutable = type(value) not in SCALAR_TYPES and value is not MISSING
        if is_mutable and len(self._found) < MAX_LOOKUPS and key not in self._found:
            self._found[key] = self._owner.watch(value, MAX_OBJECTS // _FIXED_SHARES, self._owner.stops)

    def has_changed(self) -> bool:
        if self._is_comparing:  # a value refers back to it
            return False
        if not all(_is_kept(old, stored_value(self.value, key)) for key, old in self._overwritten.items()):
            return True
        self._is_comparing = True
        has_changed = any(watch.has_changed() for watch in self._found.values())
        self._is_comparing = False
        return has_changed


def _changed_fields(owner: Any, old: dict[str, _Watch], new: dict[str, Any], lazy: Collection[str]) -> list[str]:
    """Return the saved attributes that have changed. Those in ``lazy`` may get their first value."""
    changed = []
    for name in old.keys() | new.keys():
        watch, value = old.get(name) or _Watch(MISSING), new.get(name, MISSING)
        if name in lazy and (watch.value is MISSING or watch.value is None):
            continue
        has_changed = watch.has_changed()
        is_suspect = has_changed or not is_same(watch.value, value)
        if is_suspect and _is_saved(owner, name, value) and (has_changed or not _is_kept(watch.value, value)):
            changed.append(name)
    return sorted(changed)


def _is_kept(old: Any, new: Any) -> bool:
    with suppress(Exception):  # a value may have no digest
        return old is new or (old is not MISSING and new is not MISSING and is_equal(old, new))
    return False


def _has_same_items(container: Any, old: list[Any], new: list[Any]) -> bool:
    if isinstance(container, set):
        return set(old) == set(new)
    return len(old) == len(new) and (all(map(is_, old, new)) or all(map(_is_kept, old, new)))


def _mutable(values: Collection[Any]) -> list[Any]:
    if SCALAR_TYPES.issuperset(map(type, values)):  # much faster
        return []
    return [value for value in values if type(value) not in SCALAR_TYPES]


def _class_of(value: Any) -> Any:
    """See through an interception, but not through a proxy."""
    return value.__class__ if issubclass(type(value), (dict, set)) else type(value)


def _is_table(value: Any) -> bool:
    kind, _ = layout(_class_of(value))
    return kind in (dict, set) and kind.__len__(value) > MAX_COPIED_KEYS


def _content(value: Any) -> list[Any]:
    """Return what a value holds besides its attributes, or only its size if that is large."""
    cls = _class_of(value)
    kind, _ = layout(cls)
    if kind in CONTAINERS:
        size = kind.__len__(value)
        return [size] if size > MAX_ITEMS or _is_table(value) else items_of(value, kind) or []
    if cls is DiskDict:
        return [len(value)]
    if cls in (MethodType, MethodWrapperType):
        return [value.__self__]
    if cls is itertools.count:
        return [repr(value)]
    if cls is random.Random:
        return [hash(value.getstate()[1])]
    if cls is getattr(sys.modules.get("numpy.random"), "Generator", None):
        return [content_digest(value)]
    if _is_array(cls) and (kind is None or kind.__name__ == "Tensor"):
        return [content_digest(value) if math.prod(value.shape) <= MAX_HASHED_CELLS else repr(value.shape)]
    return [] if kind is None else items_of(value, kind) or [len(value)]


# --- which attributes are saved ---------------------------------------------------------------------------------------


def _fields_of(value: Any) -> dict[str, Any]:
    """Return the attributes of a helper, without its caches as far as its class shows them."""
    cls = _class_of(value)
    if not _has_plain_fields(cls):
        return {}
    skipped = cached_property_names(cls) | _unsaved_names(cls)
    private = "_" if has_custom_state(cls) and not _may_omit_fields(cls) else "__"  # a library keeps its caches there
    fields = attributes_of(value).items()
    return {name: field for name, field in fields if name not in skipped and not name.startswith(private)}


@cache_per_class
def _is_array(cls: type) -> bool:
    return hasattr(cls, "shape") and hasattr(cls, "ndim")


@cache_per_class
def _has_plain_fields(cls: Any) -> bool:
    _, has_fields = layout(cls)
    has_reducer = cls.__reduce_ex__ is not object.__reduce_ex__ or cls in copyreg.dispatch_table
    has_reducer |= cls.__reduce__ not in (object.__reduce__, SimpleNamespace.__reduce__)
    return has_fields and not has_reducer and not _is_array(cls)


@cache_per_class
def _may_omit_fields(cls: type) -> bool:
    return any(is_user_defined(getattr(cls, hook, None)) for hook in ("__getstate__", "__reduce__", DIGEST_HOOK))


@cache_per_class
def _unsaved_names(cls: type) -> set[str]:
    """Return the attributes that ``__getstate__`` was seen to omit, which spares each command a call of it."""
    return set()


@cache_per_class
def _class_attributes(cls: type) -> list[str]:
    members = [member for base in cls.__mro__ if is_user_defined(base) for member in vars(base).items()]
    return [name for name, value in members if not hasattr(type(value), "__get__") and name[:2] != "__"]


def _saves_items(value: Any) -> bool:
    """Return False for a container whose own reducer drops its items, as that of a cache may."""
    cls = _class_of(value)
    reducer = copyreg.dispatch_table.get(cls)
    if layout(cls)[0] not in CONTAINERS or not (reducer or has_state_hooks(cls)):
        return True
    with suppress(Exception):  # a snapshot reports a reducer that fails
        reduced: Any = reducer(value) if reducer else value.__reduce_ex__(2)
        _, arguments, *rest = reduced
        sizes = [len(part) for part in arguments if isinstance(part, CONTAINERS)]
        return bool(value) and (len(value) in sizes or any(isinstance(part, Iterator) for part in rest))
    return False


def _is_saved(owner: Any, name: str, value: Any) -> bool:
    cls = _class_of(owner)
    if not _may_omit_fields(cls):
        return True
    is_reset = value is MISSING or ((type(value) in SCALAR_TYPES or type(value) in CONTAINERS) and not value)
    if is_reset or is_user_defined(getattr(cls, DIGEST_HOOK, None)):  # nodes need not have agreed on the old value
        return False
    with suppress(Exception):  # a snapshot reports a hook that fails
        state = object_state(owner)
        named = state_attributes(state)
        is_by_name = named is not None and named.keys() <= attributes_of(owner).keys()
        parts = [named.get(name)] if named and is_by_name else outer_parts(state, 1)
        if any(is_shallow_copy(part, value) for part in parts):
            return True
        _unsaved_names(cls).add(name)
    return False
