"""Record the containers in an object, to find out what a query has changed in them and to undo that in place."""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain, islice
from operator import is_
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from rayraft.machine.code.layout import attributes_of
from rayraft.machine.hashing.digest import DIGEST_HOOK
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.machine.pickling.state import cached_property_names, has_custom_state

CONTAINER_TYPES = frozenset({dict, list, set, bytearray, defaultdict, OrderedDict, Counter, deque})
ABSENT: Any = object()  # the value of a key that a dict does not have
_CONTAINERS = (dict, list, set, bytearray, deque)
_OBJECTS_PER_KEY, _ITEMS_PER_KEY = 20, 500
_CODE = (type, FunctionType, ModuleType)


class Write(NamedTuple):
    """An assignment to a key of a dict, which may hold the attributes of an object."""

    attribute: str  # of the replicated object, through which the dict is reached
    mapping: dict[Any, Any]
    key: Any
    old: Any
    new: Any

    def assign(self, value: Any) -> None:
        if value is ABSENT:
            self.mapping.pop(self.key, None)
        else:
            self.mapping[self.key] = value


class Contents(NamedTuple):
    """A container, and what it held. Of a large one, only the size is known."""

    attribute: str
    container: Any
    size: int
    items: list[Any] | None  # for a dict, its keys followed by its values
    caches: Collection[str] = ()  # keys that may be added freely

    def has_changed(self) -> bool:
        if self.items is None:
            return len(self.container) != self.size
        if isinstance(self.container, dict):
            return self.writes() != []
        return len(self.container) != self.size or not all(map(is_, self.container, self.items))

    def writes(self) -> list[Write] | None:
        """Return the assignments that explain the change, or None if there is another kind of change."""
        mapping, size = self.container, self.size
        if not isinstance(mapping, dict):
            return None if self.has_changed() else []
        if len(mapping) < size:
            return None
        writes = []
        if self.items is not None and not all(map(is_, _items_of(mapping, size), self.items)):
            if not all(map(is_, mapping, self.items[:size])):  # a key was removed or moved
                return None
            for (key, new), old in zip(dict.items(mapping), self.items[size:], strict=False):
                if new is not old:
                    writes.append(Write(self.attribute, mapping, key, old, new))
        for key in islice(reversed(mapping), len(mapping) - size):
            if key not in self.caches:
                writes.append(Write(self.attribute, mapping, key, ABSENT, dict.__getitem__(mapping, key)))
        return writes

    def restore(self) -> None:
        """Put the items back. In a large container, only additions at the end can be undone."""
        container, size, items = self.container, self.size, self.items
        if items is None:
            while len(container) > size and not isinstance(container, set):
                _drop_last(container)
            return
        container.clear()
        if isinstance(container, dict):
            for key, value in zip(items[:size], items[size:], strict=True):
                container[key] = value
        elif isinstance(container, set):
            container.update(items)
        else:
            container.extend(items)


def _drop_last(container: Any) -> None:
    if isinstance(container, dict):
        container.popitem()
    else:
        container.pop()


def _items_of(container: Any, size: int) -> Iterator[Any]:
    if isinstance(container, dict):
        return chain(islice(container, size), islice(dict.values(container), size))
    items: Iterator[Any] = iter(container)
    return items


class Outline:
    """The contents of the containers that an object's attributes lead to, nearest first, up to the given limits.

    What an object with its own ``__getstate__`` holds may not be state, so it is included only if ``is_exhaustive``.
    """

    def __init__(
        self,
        attributes: Mapping[str, Any],
        objects: int,
        items: int,
        *,
        keys: Collection[Any] = (),
        is_exhaustive: bool = False,
    ) -> None:
        """What a dict has under one of ``keys``, the arguments of a call, is included regardless of the limits."""
        self._contents: list[Contents] = []
        self.uncertain_attributes: set[str] = set()  # those that lead to such an object
        self._items_left = items
        self._is_exhaustive = is_exhaustive
        self._keys = keys
        self._seen: set[int] = set()
        pending = [(name, value) for name, value in attributes.items() if type(value) not in PLAIN_TYPES]
        self._search(pending, len(pending) + objects)

    def _search(self, pending: list[tuple[str, Any]], limit: int) -> None:
        for attribute, value in pending:  # grows during iteration
            if id(value) in self._seen:
                continue
            self._seen.add(id(value))
            parts = self._record(attribute, value)
            if len(pending) < limit:
                compound = ((attribute, part) for part in parts if type(part) not in PLAIN_TYPES)
                pending += islice(compound, limit - len(pending))
            if self._keys and issubclass(type(value), dict):
                self._search_under_keys(attribute, value)

    def _search_under_keys(self, attribute: str, mapping: dict[Any, Any]) -> None:
        for key in self._keys:
            value = dict.get(mapping, key)
            if type(value) not in PLAIN_TYPES and id(value) not in self._seen:
                self._items_left += _ITEMS_PER_KEY
                self._search([(attribute, value)], _OBJECTS_PER_KEY)

    def _record(self, attribute: str, value: Any) -> Iterable[Any]:
        """Record a value's own contents, and return its parts."""
        kind: Any = type(value)
        if issubclass(kind, _CONTAINERS):
            return self._record_container(attribute, value)
        if issubclass(kind, tuple):
            return tuple.__iter__(value)
        if issubclass(kind, _CODE) or kind.__reduce__ is not object.__reduce__:
            return ()  # a logger or a DiskDict leads far beyond the state
        if has_custom_state(kind) or hasattr(kind, DIGEST_HOOK):
            if not self._is_exhaustive:
                return ()
            self.uncertain_attributes.add(attribute)
        caches = cached_property_names(kind)
        if kind.__dictoffset__:
            self._record_container(attribute, vars(value), caches)
        return [part for name, part in attributes_of(value).items() if name not in caches]

    def _record_container(self, attribute: str, container: Any, caches: Collection[str] = ()) -> Iterable[Any]:
        size, items = len(container), None
        if size <= self._items_left:
            self._items_left -= size
            items = [*_items_of(container, size)]
        self._contents.append(Contents(attribute, container, size, items, caches))
        return items or ()

    def changed(self) -> list[Contents]:
        return [contents for contents in self._contents if contents.has_changed()]

    def writes(self, attributes: Collection[str]) -> list[Write] | None:
        """Return the assignments below these attributes, or None if there is another kind of change."""
        found: list[Write] = []
        for contents in self._contents:
            if contents.attribute in attributes:
                writes = contents.writes()
                if writes is None:
                    return None
                found += writes
        return found

    def restore(self, exempt: Collection[str] = ()) -> None:
        for contents in self.changed():
            if contents.attribute not in exempt:
                contents.restore()
