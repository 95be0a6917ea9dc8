"""Revert a command's changes to objects in memory, at a cost that does not grow with the size of the state.

An atomic command pickles the whole object first, which is too slow for every command. This log copies small containers
and the fields of objects instead, and listens to large containers, so it saves only the parts that a command reaches.
"""

from __future__ import annotations

import sys
import types
from array import array
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from enum import Enum
from functools import cache
from typing import Any, Final, TypeVar

from rayraft.machine.disk.disk_dict import DiskDict
from rayraft.machine.disk.tables import MISSING
from rayraft.machine.disk.values import is_package_class
from rayraft.machine.sharding.isolation.interception import Interceptions, Listener, own_type, stored_value

Value = TypeVar("Value")
# These bound the work for each row or attribute.
MAX_COPIED_ITEMS: Final = 128  # in all its containers; the remaining containers get listeners
MAX_OBJECTS: Final = 2_000
MAX_ARRAY_BYTES: Final = 256 << 10
MAX_HEAP_ITEMS: Final = 2_048  # `heapq` bypasses a list's methods, so a list up to this size is also copied

SCALAR_TYPES: Final = frozenset({type(None), bool, int, float, complex, str, bytes})
_BASIC_CONTAINERS: Final = OrderedDict, dict, set, list, deque
_STANDARD_CONTAINERS: Final = frozenset({*_BASIC_CONTAINERS, defaultdict, Counter})
# The objects of these packages, such as loggers, threads and handles, are not data, and other threads may use them.
_INFRASTRUCTURE: Final = sys.stdlib_module_names - {"collections", "types", "queue"} | {"ray", "rayraft"}


def is_same(old: Any, new: Any) -> bool:
    """Compare scalars by value, because whether two equal ones are one object differs between nodes."""
    return old is new or (type(old) in SCALAR_TYPES and type(old) is type(new) and repr(old) == repr(new))


def _are_same(old: Collection[Any], new: Collection[Any]) -> bool:
    return len(old) == len(new) and all(map(is_same, old, new))


class Image:
    """What one object held before the command changed it."""

    def restore(self) -> None:
        raise NotImplementedError

    def has_changed(self) -> bool:
        raise NotImplementedError


class UndoLog:
    """The images of one command. ``foreign`` names the row that a value belongs to, if the command must not change it.

    1. A value is saved before the command can reach it, so restoring the images in reverse order reverts the command.
    """

    def __init__(self, interceptions: Interceptions, excluded: Iterable[Any]) -> None:
        """The caller takes care of the ``excluded`` objects."""
        self._interceptions = interceptions
        self._images: list[tuple[Image, Any]] = []
        self._seen = {id(each): each for each in excluded}
        self._seen_in_foreign_rows = dict(self._seen)

    def add(self, image: Image, foreign: Any = None) -> None:
        self._images.append((image, foreign))

    def save(self, root: Value, foreign: Any = None) -> Value:
        """Save what is reachable from a value, nearest first, and return the value."""
        if type(root) in SCALAR_TYPES or root is MISSING:
            return root
        seen = self._seen if foreign is None else self._seen_in_foreign_rows
        items_left = MAX_COPIED_ITEMS
        pending: list[tuple[Any, bool]] = [(root, False)]
        for count, (value, is_in_package) in enumerate(pending):
            if count == MAX_OBJECTS:
                break
            if id(value) in seen:
                continue
            seen[id(value)] = value
            kind, has_fields, is_of_package = _layout(own_type(value))
            is_in_package |= is_of_package
            parts: Collection[Any] = ()
            if kind in _BASIC_CONTAINERS and kind.__len__(value) > items_left:
                if not is_in_package:  # compiled code may insist on the exact types of its own containers
                    self._listen(value, kind, foreign)
            elif kind is not None:
                parts = self._copy(value, kind, foreign)
                items_left = max(0, items_left - len(parts))
            if has_fields:
                parts = [*parts, *self.save_fields(value, foreign)]
            pending += [(part, is_in_package) for part in parts if type(part) not in SCALAR_TYPES]
        return root

    def save_fields(self, value: Any, foreign: Any = None) -> Collection[Any]:
        """Save an object's attributes, but not what is inside them. Return their values."""
        image = _Fields(value)
        self.add(image, foreign)
        return [*image.attributes.values(), *image.slots.values()]

    def save_attributes_of_subclass(self, container: Any) -> None:
        """Save what a dict or set keeps beside its items, such as the key list of a `SortedDict`."""
        if own_type(container) not in _STANDARD_CONTAINERS:
            for value in self.save_fields(container):
                self.save(value)

    def _copy(self, value: Any, kind: Any, foreign: Any) -> Collection[Any]:
        """Save the content of a container, and return the values in it."""
        if kind is tuple:
            return tuple.__getitem__(value, slice(MAX_OBJECTS))
        if kind is DiskDict:  # a transaction of the rows reverts its items
            self.save_fields(value)
            self.save_fields(value._table)
            return [getattr(value._table, "kept", None)]  # the values that stay in memory
        if kind in _BASIC_CONTAINERS:
            image = _Content(value, kind)
            self.add(image, foreign)
            return image.values
        if (value.nbytes if hasattr(value, "nbytes") else memoryview(value).nbytes) <= MAX_ARRAY_BYTES:
            self.add(_Array(value), foreign)
        return ()

    def _listen(self, container: Any, kind: Any, foreign: Any) -> None:
        changes: SequenceChanges | KeyChanges
        if kind in (list, deque):
            changes = SequenceChanges(container, kind, self, foreign)
        else:
            changes = KeyChanges(container, self, foreign)
        self.add(changes, foreign)
        self._interceptions.add(container, changes)

    def changed_foreign_row(self) -> Any:
        """Return the first foreign row that the command has changed in place, or None."""
        return next((foreign for image, foreign in self._images if foreign is not None and image.has_changed()), None)

    def undo(self) -> None:
        """Restore everything. The interceptions must have ended."""
        for image, _ in reversed(self._images):
            image.restore()

    def close(self) -> None:
        """Let go of the saved values at once, although the listeners and the log refer to each other."""
        self._images.clear()


@cache
def _layout(cls: type) -> tuple[Any, bool, bool]:
    """Return a class's kind of container, if any, whether its attributes are data, and whether a package has it."""
    if cls is DiskDict:
        return DiskDict, False, False
    numpy = sys.modules.get("numpy")
    kinds = *_BASIC_CONTAINERS, tuple, bytearray, array, *([numpy.ndarray] if numpy else [])
    kind = next((kind for kind in kinds if issubclass(cls, kind)), None)
    if cls in _STANDARD_CONTAINERS or issubclass(cls, (type, Enum, types.ModuleType)):
        return kind, False, False
    module = str(cls.__module__)
    is_data = module.partition(".")[0] not in _INFRASTRUCTURE or module.startswith("rayraft.machine.keyvalue")
    return kind, is_data, is_package_class(cls) and not module.startswith(("sortedcontainers.", "rayraft."))


@cache
def _slots_of(cls: type) -> list[Any]:
    members = (each for base in cls.__mro__ if "__slots__" in vars(base) for each in vars(base).values())
    return [member for member in members if isinstance(member, types.MemberDescriptorType)]


class _Fields(Image):
    """The attributes of an object. No method of its class runs, since some nodes would then differ."""

    def __init__(self, obj: Any) -> None:
        self._object = obj
        try:
            self._dict = object.__getattribute__(obj, "__dict__")
        except (AttributeError, TypeError):
            self._dict = {}
        self.attributes = dict(self._dict)
        self.slots = self._read_slots()

    def _read_slots(self) -> dict[Any, Any]:
        values = {}
        for slot in _slots_of(own_type(self._object)):
            with suppress(AttributeError):
                values[slot] = slot.__get__(self._object)
        return values

    def restore(self) -> None:
        self._dict.clear()
        self._dict.update(self.attributes)
        for slot in self._read_slots().keys() - self.slots.keys():
            slot.__delete__(self._object)
        for slot, value in self.slots.items():
            slot.__set__(self._object, value)

    def has_changed(self) -> bool:
        """A new attribute does not count, because a read can fill a cached property."""
        now = self._dict | self._read_slots()
        return not all(is_same(old, now.get(name, MISSING)) for name, old in (self.attributes | self.slots).items())


class _Content(Image):
    """The items of a small container. It bypasses the methods of a subclass, whose fields are saved too."""

    def __init__(self, container: Any, kind: Any) -> None:
        self._container = container
        self._kind = kind
        self._keys, self.values = self._read()

    def _read(self) -> tuple[list[Any], list[Any]]:
        items = list(self._kind.__iter__(self._container))
        if self._kind is set:
            return items, []
        if self._kind in (list, deque):
            return [], items
        return items, [dict.__getitem__(self._container, key) for key in items]

    def restore(self) -> None:
        if not self.has_changed():
            return
        self._kind.clear(self._container)
        if self._kind is set:
            set.update(self._container, self._keys)
        elif self._kind in (list, deque):
            self._kind.extend(self._container, self.values)
        else:
            for key, value in zip(self._keys, self.values, strict=True):
                self._kind.__setitem__(self._container, key, value)

    def has_changed(self) -> bool:
        keys, values = self._read()
        if self._kind is set:
            return set(keys) != set(self._keys)
        return not (_are_same(self._keys, keys) and _are_same(self.values, values))


class _Array(Image):
    """A bytearray, or an array of Python or NumPy."""

    def __init__(self, value: Any) -> None:
        self._array = value
        self._is_numpy = not isinstance(value, (bytearray, array))
        self._copy = value.copy() if self._is_numpy else value[:]

    def restore(self) -> None:
        if self.has_changed():
            self._array[... if self._is_numpy else slice(None)] = self._copy

    def has_changed(self) -> bool:
        if self._is_numpy:
            return bool(self._array.tobytes() != self._copy.tobytes())
        return bytes(self._array) != bytes(self._copy)


class KeyChanges(Listener, Image):
    """The changed items of a large dict or set. A deleted key is restored at the end of a dict's order."""

    def __init__(self, container: Any, log: UndoLog, foreign: Any = None) -> None:
        self._container = container
        self._log = log
        self._foreign = foreign
        self._old_values: dict[Any, Any] = {}

    def on_change(self, key: Any, old: Any) -> None:
        self._old_values.setdefault(key, old)
        self._log.save(old, self._foreign)  # `pop` returns it

    def on_value(self, key: Any, value: Any) -> None:
        self._log.save(value, self._foreign)

    def restore(self) -> None:
        container = self._container
        kind, *_ = _layout(own_type(container))
        for key, old in self._old_values.items():
            if kind is set:
                (set.discard if old is MISSING else set.add)(container, key)
            elif old is not MISSING:
                kind.__setitem__(container, key, old)
            elif dict.__contains__(container, key):
                kind.__delitem__(container, key)

    def has_changed(self) -> bool:
        return not all(is_same(old, stored_value(self._container, key)) for key, old in self._old_values.items())


class SequenceChanges(Listener, Image):
    """The changes to a large list or deque: single steps, up to the first change that needs a copy."""

    def __init__(self, sequence: Any, kind: Any, log: UndoLog, foreign: Any) -> None:
        self._sequence = sequence
        self._kind = kind
        self._log = log
        self._foreign = foreign
        self._inverses: list[Callable[[], object]] = []
        self._copy: _Content | None = None
        self._has_saved_values = False
        if type(sequence) not in _STANDARD_CONTAINERS or (kind is list and len(sequence) <= MAX_HEAP_ITEMS):
            self.on_rewrite()

    def on_resize(self, inverse: Callable[[], object]) -> None:
        if self._copy is None:
            self._inverses.append(inverse)

    def on_rewrite(self) -> None:
        if self._copy is None:
            self._copy = _Content(self._sequence, self._kind)

    def on_value(self, key: Any, value: Any) -> None:
        self._log.save(value, self._foreign)

    def on_iteration(self) -> None:
        if not self._has_saved_values:
            self._has_saved_values = True
            for value in self._kind.__iter__(self._sequence):
                if type(value) not in SCALAR_TYPES:
                    self._log.save(value, self._foreign)

    def restore(self) -> None:
        if self._copy is not None:
            self._copy.restore()
        for inverse in reversed(self._inverses):
            inverse()

    def has_changed(self) -> bool:
        return bool(self._inverses) or (self._copy is not None and self._copy.has_changed())
