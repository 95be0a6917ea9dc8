"""Revert a command's changes to objects in memory, at a cost that does not grow with the size of the state.

An atomic command pickles the whole object first, which is too slow for every command. This log copies small containers
and the fields of objects instead, and listens to large containers, so it saves only the parts that a command reaches.
"""

from __future__ import annotations

import math
import sys
import types
from array import array
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from enum import Enum
from functools import cache
from typing import Any, Final, NamedTuple, TypeVar

from rayraft.machine.disk.disk_dict import DiskDict
from rayraft.machine.disk.tables import MISSING
from rayraft.machine.disk.values import is_package_class
from rayraft.machine.sharding.isolation.interception import SCALAR_TYPES, Interceptions, Listener, stored_value

Value = TypeVar("Value")
# A container gets a listener instead of a copy if it exceeds the first limit, or what is left of the second.
MAX_COPIED_ITEMS: Final = 128
MAX_COPIED_OBJECTS: Final = 8  # the items that are not scalars, in all containers of one value
MAX_PACKAGE_OBJECTS: Final = 128  # instead, inside an object of a package, whose containers get no listeners
MAX_WALKED_OBJECTS: Final = 2_000  # ends a chain of objects that has no container in it, such as a linked list

_BASIC_CONTAINERS: Final = OrderedDict, dict, set, list, deque
_STANDARD_CONTAINERS: Final = frozenset({*_BASIC_CONTAINERS, defaultdict, Counter})
_ARRAY_CLASSES: Final = ("numpy", "ndarray"), ("torch", "Tensor")
# The objects of these packages, such as loggers, threads and handles, are not data, and other threads may use them.
_INFRASTRUCTURE: Final = sys.stdlib_module_names - {"collections", "types", "queue"} | {"ray", "rayraft"}


class Origin(NamedTuple):
    """Where a command has reached a value."""

    foreign_row: tuple[str, Any] | None = None  # the attribute and the key, if the command must not change that row
    max_array_bytes: float = 256 << 10  # the command may never use the value, so saving it must be cheap


ANYWHERE: Final = Origin()
OWN_ROW: Final = Origin(max_array_bytes=math.inf)  # a row of the command's keys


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
    """The images of one command.

    1. A value is saved before the command can reach it, so restoring the images in reverse order reverts the command.
    2. If a value cannot be saved, ``unsaved`` has the name of its type, or that of the package's object around it.
    """

    def __init__(self, interceptions: Interceptions, obj: Any, containers: Iterable[Any]) -> None:
        """The caller takes care of the `by_key` ``containers``."""
        self._interceptions = interceptions
        self._object = obj
        self._images: list[tuple[Image, Origin]] = []
        self._records = _Records()  # the latest
        self._seen = {id(obj): obj, id(MISSING): MISSING}
        for container in containers:
            self._seen[id(container)] = container
        self.unsaved: set[str] = set()

    def add(self, image: Image, origin: Origin = ANYWHERE) -> None:
        self._images.append((image, origin))

    def save_attributes(self) -> None:
        """Save the object's attributes outside `by_key`."""
        for value in self._save_fields(self._object, ANYWHERE):
            self.save(value)

    def save_attributes_of_subclass(self, container: Any) -> None:
        """Save what a dict or set keeps beside its items, such as the key list of a `SortedDict`."""
        if type(container) not in _STANDARD_CONTAINERS:
            for value in self._save_fields(container, ANYWHERE):
                self.save(value)

    def save(self, root: Value, origin: Origin = ANYWHERE) -> Value:
        """Save what is reachable from a value, and return the value."""
        if type(root) not in SCALAR_TYPES and id(root) not in self._seen and not self._save_if_flat(root, origin):
            self._walk(root, origin)
        return root

    def _save_if_flat(self, value: Any, origin: Origin) -> bool:
        """Save a small record of scalars without a walk or an image of its own, since a loop may reach thousands."""
        cls: type = type(value)
        if cls is tuple:
            return len(value) <= MAX_COPIED_ITEMS and SCALAR_TYPES.issuperset(map(type, value))
        if origin.foreign_row is not None or not _is_record(cls):
            return False
        fields = value if cls is dict else value.__dict__
        if len(fields) > MAX_COPIED_ITEMS or not SCALAR_TYPES.issuperset(map(type, fields.values())):
            return False
        self._seen[id(value)] = value
        if not self._images or self._images[-1][0] is not self._records:
            self._records = _Records()
            self.add(self._records)
        self._records.copies.append((fields, fields.copy()))
        return True

    def _walk(self, root: Any, origin: Origin, package_class: str = "") -> None:
        """Save the nearest objects first. ``package_class`` names the class of ``root`` if a package defines it."""
        seen = self._seen
        objects_left = MAX_PACKAGE_OBJECTS if package_class else MAX_COPIED_OBJECTS
        pending = [root]
        for value in pending:
            if id(value) in seen:
                continue
            if len(pending) > MAX_WALKED_OBJECTS:
                self.unsaved.add(type(root).__name__)
                del pending[MAX_WALKED_OBJECTS:]
            cls: type = type(value)
            kind, has_fields, is_of_package, is_opaque = _layout(cls)
            if is_of_package and not package_class:
                self._walk(value, origin, cls.__name__)
                continue
            seen[id(value)] = value
            is_saved = not is_opaque
            if kind in _BASIC_CONTAINERS:
                parts = self._copy(value, kind, origin, objects_left)
                if parts is not None:
                    objects_left -= len(parts)
                    pending += parts
                elif package_class:  # compiled code may insist on the exact types of its own containers
                    is_saved = False
                else:
                    self._listen(value, kind, origin)
            elif kind is tuple:
                pending += _without_scalars(tuple.__getitem__(value, slice(MAX_WALKED_OBJECTS)))
            elif kind is DiskDict:
                pending += self._save_disk_dict(value)
            elif kind is not None:
                is_saved = self._save_array(value, kind, origin)
            if has_fields:
                pending += self._save_fields(value, origin)
            if not is_saved:
                self.unsaved.add(package_class or cls.__name__)

    def _save_fields(self, value: Any, origin: Origin) -> list[Any]:
        """Save an object's attributes, and return the objects in them."""
        image = _Fields(value)
        self._images.append((image, origin))
        return _without_scalars(image.fields.values())

    def _copy(self, container: Any, kind: Any, origin: Origin, max_objects: int) -> list[Any] | None:
        """Save the items of a container, and return the objects among them. Return None if there are too many."""
        if kind.__len__(container) > MAX_COPIED_ITEMS:
            return None
        image = _Content(container, kind)
        parts = _without_scalars(image.values())
        if len(parts) > max_objects:
            return None
        self._images.append((image, origin))
        return parts

    def _listen(self, container: Any, kind: Any, origin: Origin) -> None:
        changes: SequenceChanges | KeyChanges
        if kind in (list, deque):
            changes = SequenceChanges(container, kind, self, origin)
        else:
            changes = KeyChanges(container, self, origin)
        self.add(changes, origin)
        self._interceptions.add(container, changes)

    def _save_disk_dict(self, rows: DiskDict[Any, Any]) -> list[Any]:
        """Return the values that stay in memory. A transaction reverts the items."""
        self._save_fields(rows, ANYWHERE)
        self._save_fields(rows._table, ANYWHERE)
        return [getattr(rows._table, "kept", None)]

    def _save_array(self, value: Any, kind: type, origin: Origin) -> bool:
        is_buffer = kind in (bytearray, array)
        size = memoryview(value).nbytes if is_buffer else math.prod(value.shape) * value.dtype.itemsize
        if size > origin.max_array_bytes:
            return False
        self.add(_Tensor(value) if kind.__name__ == "Tensor" else _Array(value), origin)
        return True

    def changed_foreign_row(self) -> tuple[str, Any] | None:
        """Return the first foreign row that the command has changed in place."""
        for image, origin in self._images:
            if origin.foreign_row is not None and image.has_changed():
                return origin.foreign_row
        return None

    def undo(self) -> None:
        """Restore everything. The interceptions must have ended."""
        for image, _ in reversed(self._images):
            image.restore()

    def close(self) -> None:
        """Let go of the saved values at once, although the listeners and the log refer to each other."""
        self._images.clear()
        self._records.copies.clear()


def _without_scalars(values: Collection[Any]) -> list[Any]:
    if SCALAR_TYPES.issuperset(map(type, values)):  # the common case runs in C
        return []
    return [value for value in values if type(value) not in SCALAR_TYPES]


class _Layout(NamedTuple):
    kind: Any  # the container or array that the class derives from, or None
    has_fields: bool = False  # whether its attributes are data
    is_of_package: bool = False
    is_opaque: bool = False  # whether compiled code holds data that can change


@cache
def _layout(cls: type) -> _Layout:
    if cls is DiskDict:
        return _Layout(DiskDict)
    arrays = [getattr(sys.modules.get(module), name, None) for module, name in _ARRAY_CLASSES]
    kinds = *_BASIC_CONTAINERS, tuple, bytearray, array, *filter(None, arrays)
    kind = next((kind for kind in kinds if issubclass(cls, kind)), None)
    if cls in _STANDARD_CONTAINERS or issubclass(cls, (type, Enum, types.ModuleType)):
        return _Layout(kind)
    module = str(cls.__module__)
    if module.partition(".")[0] in _INFRASTRUCTURE and not module.startswith("rayraft.machine.keyvalue"):
        return _Layout(kind)
    is_of_package = is_package_class(cls) and not module.startswith(("sortedcontainers.", "rayraft."))
    is_compiled = (
        kind is None and isinstance(cls.__new__, types.BuiltinFunctionType) and cls.__new__ is not object.__new__
    )
    is_value = cls.__hash__ not in (None, object.__hash__)  # a package hashes only immutable objects by value
    return _Layout(kind, True, is_of_package, is_of_package and is_compiled and not is_value)


@cache
def _slots_of(cls: type) -> list[Any]:
    members = (each for base in cls.__mro__ if "__slots__" in vars(base) for each in vars(base).values())
    return [member for member in members if isinstance(member, types.MemberDescriptorType)]


@cache
def _is_record(cls: type) -> bool:
    """Return whether all data of an object is in one dict, which can be read without running a method of its class."""
    if cls is dict:
        return True
    is_ordinary = _layout(cls) == _Layout(None, has_fields=True) and not _slots_of(cls)
    has_own_lookup = any("__getattribute__" in vars(base) for base in cls.__mro__[:-1])
    return is_ordinary and bool(cls.__dictoffset__) and not has_own_lookup


class _Records(Image):
    """Small dicts of scalars, which may be the attributes of objects. They never belong to a foreign row."""

    def __init__(self) -> None:
        self.copies: list[tuple[dict[Any, Any], dict[Any, Any]]] = []

    def restore(self) -> None:
        for fields, old in reversed(self.copies):
            fields.clear()
            fields.update(old)


class _Fields(Image):
    """The attributes of an object. No method of its class runs, since some nodes would then differ."""

    def __init__(self, obj: Any) -> None:
        cls: type = type(obj)
        self._object = obj
        self._slots = _slots_of(cls)
        try:
            self._dict = object.__getattribute__(obj, "__dict__")
        except (AttributeError, TypeError):
            self._dict = {}
        self.fields = self._read()

    def _read(self) -> dict[Any, Any]:
        """Return the values by name, or by descriptor for slots."""
        fields = dict(self._dict)
        for slot in self._slots:
            try:  # noqa: SIM105 - `suppress` would take most of the time
                fields[slot] = slot.__get__(self._object)
            except AttributeError:
                pass
        return fields

    def restore(self) -> None:
        fields = dict(self.fields)
        for slot in self._slots:
            with suppress(AttributeError):  # it was not set, and still is not
                if slot in fields:
                    slot.__set__(self._object, fields.pop(slot))
                else:
                    slot.__delete__(self._object)
        self._dict.clear()
        self._dict.update(fields)

    def has_changed(self) -> bool:
        """A new attribute does not count, because a read can fill a cached property."""
        now = self._read()
        return not all(is_same(old, now.get(name, MISSING)) for name, old in self.fields.items())


class _Content(Image):
    """The items of a container. It bypasses the methods of a subclass, whose fields are saved too."""

    def __init__(self, container: Any, kind: Any) -> None:
        self._container = container
        self._kind = kind
        self._items = self._read()

    def _read(self) -> Any:
        """Return a dict for any mapping, and a list for anything else."""
        container, kind = self._container, self._kind
        if type(container) is dict or type(container) is list:
            return container.copy()
        return dict(kind.items(container)) if issubclass(kind, dict) else list(kind.__iter__(container))

    def values(self) -> Collection[Any]:
        if self._kind is set:
            return ()
        values: Collection[Any] = self._items.values() if type(self._items) is dict else self._items
        return values

    def restore(self) -> None:
        if not self.has_changed():
            return
        self._kind.clear(self._container)
        if self._kind is set:
            set.update(self._container, self._items)
        elif type(self._items) is list:
            self._kind.extend(self._container, self._items)
        else:
            for key, value in self._items.items():
                self._kind.__setitem__(self._container, key, value)

    def has_changed(self) -> bool:
        old, new = self._items, self._read()
        if self._kind is set:
            return set(old) != set(new)
        return not _are_same(old, new) or (type(old) is dict and not _are_same(old.values(), new.values()))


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


class _Tensor(Image):
    """A tensor of PyTorch."""

    def __init__(self, tensor: Any) -> None:
        self._tensor = tensor
        self._copy = tensor.detach().clone()

    def restore(self) -> None:
        if self.has_changed():
            self._tensor.data.resize_as_(self._copy).copy_(self._copy)

    def has_changed(self) -> bool:
        old, new = (each.detach().to_dense().nan_to_num() for each in (self._copy, self._tensor))
        return not old.equal(new)


class KeyChanges(Listener, Image):
    """The changed items of a large dict or set. A deleted key is restored at the end of a dict's order."""

    def __init__(self, container: Any, log: UndoLog, origin: Origin = ANYWHERE) -> None:
        self._container = container
        self._log = log
        self._origin = origin
        self._old_values: dict[Any, Any] = {}

    def on_change(self, key: Any, old: Any) -> None:
        self._old_values.setdefault(key, old)

    def on_removed_value(self, value: Any) -> None:
        self._log.save(value, self._origin)

    def on_value(self, key: Any, value: Any) -> None:
        self._log.save(value, self._origin)

    def restore(self) -> None:
        container = self._container
        cls: type = type(container)
        kind = _layout(cls).kind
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

    def __init__(self, sequence: Any, kind: Any, log: UndoLog, origin: Origin) -> None:
        self._sequence = sequence
        self._kind = kind
        self._log = log
        self._origin = origin
        self._inverses: list[Callable[[], object]] = []
        self._copy: _Content | None = None
        if type(sequence) not in _STANDARD_CONTAINERS:  # the inverses would run its own methods
            self.on_rewrite()

    def on_step(self, inverse: Callable[[], object]) -> None:
        if self._copy is None:
            self._inverses.append(inverse)

    def on_rewrite(self) -> None:
        if self._copy is None:
            self._copy = _Content(self._sequence, self._kind)

    def on_value(self, key: Any, value: Any) -> None:
        self._log.save(value, self._origin)

    def restore(self) -> None:
        if self._copy is not None:
            self._copy.restore()
        for inverse in reversed(self._inverses):
            inverse()

    def has_changed(self) -> bool:
        return bool(self._inverses) or (self._copy is not None and self._copy.has_changed())
