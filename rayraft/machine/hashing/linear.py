"""Hash a value as a graph that has each object once, so that the time grows with its size, whatever refers to what.

A *vertex* has a *label*, which hashes what it holds inline, and *links* to the vertices that it refers to. Small parts
are inline. So are the items of a large container, as *columns* of similar values that take a few native calls each.

1. Logs contain these hashes, so the encoding and the limits are part of the stored format.
2. What is inline depends only on types and sizes, and equal vertices are merged. So identity does not count.
3. A vertex holds at most a fixed number of values inline for each of its own items.
"""

import copyreg
import math
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from enum import Enum
from itertools import batched, chain, compress, islice
from operator import itemgetter
from typing import Any, NamedTuple

from xxhash import xxh3_128_digest

from rayraft.formats.stored_names import hashed_name
from rayraft.machine.class_cache import cache_per_class
from rayraft.machine.hashing.builtin_forms import ITERATOR_NAME, ITERATORS, remaining_items, without_empty_attributes
from rayraft.machine.hashing.content import has_converter, polars_content, state_content
from rayraft.machine.hashing.digest import (
    DIGEST_HOOK,
    TYPES_HASHED_BY_NAME,
    RawBytes,
    reduce_without_copy,
    reduced_content,
    sorted_members,
    tensor_content,
)
from rayraft.machine.hashing.graph import Edges, partition
from rayraft.machine.hashing.images import ImageFinder, may_make_image
from rayraft.machine.pickling.by_value import dumps_without_source
from rayraft.machine.pickling.fidelity.weak import is_weak_class
from rayraft.machine.pickling.locks import is_lock_class
from rayraft.machine.pickling.reach import DepthLimit
from rayraft.machine.pickling.state import cached_property_names
from rayraft.util.plain_trees import plain_bytes

_CHUNK_ITEMS = 512
_MIN_COLUMN = 12  # a shorter sequence is described value by value
_MAX_VALUES_PER_ITEM = 48  # that a chunk holds inline, on average
_MAX_COLUMN_DEPTH, _MAX_VALUE_DEPTH = 10, 2
_MAX_TYPES = 8  # in a column
_MAX_TEXT = 512  # the length of an inline string
_NUMBERS = frozenset({int, bool, type(None)})
_PICKLING_HOOKS = frozenset({"__reduce__", "__reduce_ex__", "__getstate__", "__getnewargs__", "__getnewargs_ex__"})
_LINK, _NAN = ..., ()


def linear_digest(
    value: Any,
    images: ImageFinder | None = None,
    stand_in: Callable[[Any], Any] = state_content,
    watch: Callable[[Any], object] = id,
    omitted: Collection[str] = (),
) -> bytes:
    """Return 16 bytes that ignore identity and the order of sets and attributes. The order of dicts counts.

    ``images`` notes or omits the bytes that pickling hooks make. ``stand_in`` returns what to hash in place of an
    object. It sees the first object of each class, and every one of a class that is hashed by its content.
    ``watch`` sees each part that may be large before it is read, and can end the work by raising. Instances of the
    ``omitted`` classes count only by that name (`rayraft.machine.hashing.unstable`).
    """
    return _Graph(images or ImageFinder(), stand_in, watch, omitted).digest([value])


def in_name_order(state: Any, owner: Any) -> Any:
    """Sort a ``state`` that holds the attributes of ``owner``. The order of any other dict may be data."""
    if type(state) is dict and state.keys() <= getattr(owner, "__dict__", {}).keys():
        return {name: state[name] for name in sorted(state, key=str)}
    return state


class _Class(NamedTuple):
    """How the instances of a class are hashed."""

    cls: type  # keeps its ID from being reused
    name: str
    is_record: bool  # whether they are nothing but their attributes
    is_special: bool  # whether something other than pickle's hooks may decide
    has_images: bool
    caches: frozenset[str]


class _Graph:
    """The vertices of one value. ``_links`` and ``_budget`` belong to the one that is being described."""

    def __init__(
        self,
        images: ImageFinder,
        stand_in: Callable[[Any], Any],
        watch: Callable[[Any], object],
        omitted: Collection[str],
    ) -> None:
        self._watch = watch
        self._omitted = omitted
        self._stand_in = stand_in
        self._images = images
        self._vertices: list[Any] = []
        self._positions: dict[int, int] = {}  # by ID
        self._links: list[int] = []
        self._budget = 0  # the values that the current chunk may still hold inline
        self._parts: dict[int, tuple[Any, ...]] = {}  # by ID, so that each object's hooks run once
        self._owners: list[Any] = []  # keeps those IDs from being reused
        self._classes: dict[int, _Class] = {}  # by ID

    def digest(self, root: list[Any]) -> bytes:
        description = self._values(root, _MAX_VALUE_DEPTH)
        labels, links = [xxh3_128_digest(plain_bytes(description))], [self._links]
        if not self._links:
            return labels[0]
        are_sets = [False]
        limit, depth, next_level = DepthLimit(root), 0, 0
        for index, value in enumerate(self._vertices):  # it grows meanwhile, one level after another
            if index == next_level:
                depth, next_level = depth + 1, len(self._vertices)
                limit.check(depth, value)
            self._watch(value)
            self._links = []
            labels.append(xxh3_128_digest(plain_bytes(self._describe(value))))
            links.append(self._links)
            are_sets.append(type(value) is set or type(value) is frozenset)
        return _merged_digest(labels, links, are_sets)

    def _link(self, value: Any) -> int:
        """Return the position of a value's vertex. The root has position 0."""
        position = self._positions.get(id(value))
        if position is None:
            self._vertices.append(value)
            position = self._positions[id(value)] = len(self._vertices)
        return position

    # --- single values ------------------------------------------------------------------------------------------------

    def _describe(self, value: Any) -> Any:
        kind = type(value)
        known = self._class_of(value)
        name = known.name
        if known.is_record:
            attributes = vars(value)
            names = sorted(map(str, attributes))
            return name, names, self._values(map(attributes.get, names), _MAX_VALUE_DEPTH)
        if kind is list or kind is tuple:
            return name, self._items(value)
        if kind is dict:
            return name, self._items(value), self._items(value.values())
        if kind is set or kind is frozenset:
            return name, self._members(value)
        if kind is str:
            return name, xxh3_128_digest(value.encode("utf-8", "surrogatepass"))
        if kind is bytes or kind is bytearray or kind is RawBytes:
            return name, xxh3_128_digest(value.view if kind is RawBytes else value)
        if issubclass(kind, TYPES_HASHED_BY_NAME):
            return hashed_name(value)
        return name, self._values(self._parts_of(known, value), _MAX_VALUE_DEPTH)

    def _values(self, values: Iterable[Any], depth: int) -> list[Any]:
        """Describe each value, with small containers inline down to ``depth``."""
        described: list[Any] = []
        for value in values:
            kind = type(value)
            if (
                kind is int
                or value is None
                or kind is bool
                or ((kind is str or kind is bytes) and len(value) <= _MAX_TEXT)
            ):
                described.append(value)
            elif kind is float:
                described.append(_NAN if math.isnan(value) else value)  # the bits of a NaN depend on the processor
            elif (kind is list or kind is tuple) and depth and len(value) < _MIN_COLUMN:
                described.append((kind is list, self._values(value, depth - 1)))
            elif kind is dict and depth and len(value) < _MIN_COLUMN:
                described.append((self._values(value, depth - 1), self._values(value.values(), depth - 1)))
            else:
                described.append(_LINK)
                self._links.append(self._link(value))
        return described

    def _members(self, members: Collection[Any]) -> Any:
        ordered = sorted_members(members)
        if ordered is not None and (len(ordered) == 0 or type(ordered[0]) is int or _are_short(ordered)):
            return "sorted", ordered
        described = self._values(members, _MAX_VALUE_DEPTH)
        if self._links:  # the links of a set have no order, so each must stand for a whole member
            self._links.clear()
            described = self._values(members, 0)
        return sorted(map(plain_bytes, described))

    # --- objects ------------------------------------------------------------------------------------------------------

    def _class_of(self, value: Any) -> _Class:
        kind: type = type(value)
        known = self._classes.get(id(kind))
        if known is None:
            self._watch(value)
            self._stand_in(value)
            known = self._classes[id(kind)] = _Class(kind, _name_of(kind), *_traits(kind))
        return known

    def _parts_of(self, known: _Class, value: Any) -> tuple[Any, ...]:
        """Return what stands for an object, which is usually what pickle would store."""
        parts = () if known.name in self._omitted else self._parts.get(id(value))
        if parts is None:
            self._watch(value)
            parts = self._special_parts(known, value) if known.is_special else None
            parts = self._parts[id(value)] = parts or self._pickled_parts(known, value)
            self._owners.append(value)
        return parts

    def _special_parts(self, known: _Class, value: Any) -> tuple[Any, ...] | None:
        if (other := self._stand_in(value)) is not value:
            is_other_form = type(other) is known.cls  # such as an array's copy, which must hash like any such array
            return self._parts_of(known, other) if is_other_form else (other,)
        if (hook := getattr(type(value), DIGEST_HOOK, None)) is not None:
            summary = hook(value)
            return self._pickled_parts(known, summary) if type(summary) is known.cls else (summary,)
        if isinstance(value, (set, frozenset)):
            return set(value), in_name_order(getattr(value, "__dict__", None), value)
        if issubclass(known.cls, ITERATORS):
            return (remaining_items(value),)
        if "torch" in sys.modules and (tensor := tensor_content(value)) is not None:
            return tensor[0], RawBytes(tensor[1])
        return polars_content(value)

    def _pickled_parts(self, known: _Class, value: Any) -> tuple[Any, ...]:
        """Return what pickle would store for an object, without the details that differ between equal objects."""
        try:
            reduce = copyreg.dispatch_table.get(known.cls, reduce_without_copy)
            reduced = reduce(value)
        except MemoryError, RecursionError:  # these say nothing about the object
            raise
        except Exception:  # cloudpickle may still support it
            return (dumps_without_source(value),)
        if isinstance(reduced, str):  # the name of a global
            return (reduced,)
        arguments, state, items, pairs = reduced_content(*reduced)
        if known.caches:
            state = _without_caches(state, value, known.caches)
        state = without_empty_attributes(known.cls, state)
        state = in_name_order(state, value)
        if known.has_images:
            arguments = self._images.comparable_state(value, arguments)
            state = self._images.comparable_state(value, state)
        if items is None and pairs is None:  # only list-like and dict-like objects have these iterators
            return arguments, state
        return arguments, state, [*(items or ())], [*(pairs or ())]

    # --- columns ------------------------------------------------------------------------------------------------------

    def _items(self, items: Collection[Any]) -> Any:
        if len(items) < _MIN_COLUMN:
            return self._values(items, _MAX_VALUE_DEPTH)
        digests = []
        for chunk in batched(items, _CHUNK_ITEMS, strict=False):
            self._watch(chunk)
            self._budget = _MAX_VALUES_PER_ITEM * len(chunk)
            digests.append(xxh3_128_digest(plain_bytes(self._column(chunk, ()))))
        return tuple(digests)

    def _column(self, column: Any, path: tuple[str, ...]) -> Any:
        """Describe a sequence of values. ``path`` has a name for each kind of value that holds them."""
        try:
            kinds = set(map(type, column))
        except TypeError:  # a metaclass can make a class unhashable
            return "values", self._values(column, 0)
        if kinds <= _NUMBERS:
            return "plain", column
        if len(kinds) == 1:
            return self._alike(column, path)
        # Classes count by name, because a node may hold several copies of one that was pickled by value.
        types = [*map(type, column)]
        names = {kind: _name_of(kind) for kind in dict.fromkeys(types)}
        groups = [*dict.fromkeys(names.values())]
        if len(groups) == 1:
            return self._alike(column, path)
        if len(groups) > _MAX_TYPES:
            return "values", self._values(column, 0)
        numbers = {kind: groups.index(name) for kind, name in names.items()}
        labels = bytes(map(numbers.__getitem__, types))
        selections = ([*compress(column, map(number.__eq__, labels))] for number in range(len(groups)))
        return "mixed", labels, [self._column(selection, path) for selection in selections]

    def _alike(self, column: Any, path: tuple[str, ...]) -> Any:
        """Describe a column of one type, inline if the limits allow."""
        kind = type(column[0])
        if kind is float:
            return ("values", self._values(column, 0)) if math.isnan(sum(column)) else ("plain", column)
        if kind is str or kind is bytes:
            return ("plain", column) if _are_short(column) else self._linked(column)
        known = self._class_of(column[0])
        name = known.name
        if len(path) >= _MAX_COLUMN_DEPTH:
            return self._linked(column)
        # A dict within one that has the same keys is probably part of a cycle, like an object within one of its class.
        step = repr([key for key in islice(column[0], _MIN_COLUMN) if type(key) is str]) if kind is dict else name
        inner = (*path, step)
        if kind is list or kind is tuple or kind is set or kind is frozenset:
            described = self._containers(column, inner)
        elif kind is dict:
            described = None if step != "[]" and step in path else self._containers(column, inner)
        elif name in path or issubclass(kind, (Enum, bytearray, RawBytes, *TYPES_HASHED_BY_NAME)):
            described = None
        elif known.is_record:
            described = self._records([vars(value) for value in column], inner)
        else:
            described = self._containers([self._parts_of(known, value) for value in column], inner)
        return self._linked(column) if described is None else (name, described)

    def _linked(self, column: Any) -> Any:
        ids = [*map(id, column)]
        for value in dict(zip(ids, column, strict=True)).values():
            self._link(value)
        self._links += map(self._positions.__getitem__, ids)
        return "linked", len(column)

    def _records(self, records: list[dict[str, Any]], path: tuple[str, ...]) -> Any:
        names = sorted(map(str, records[0]))
        if set(map(len, records)) == {len(names)} and self._can_afford(len(names) * len(records)):
            try:
                fields = [[*map(itemgetter(name), records)] for name in names]
            except KeyError:
                return None
            return len(records), names, [self._column(field, path) for field in fields]
        return None

    def _containers(self, column: Any, path: tuple[str, ...]) -> Any:
        kind, lengths = type(column[0]), [*map(len, column)]
        if not self._can_afford(sum(lengths)):
            return None
        items = [*chain.from_iterable(column)]
        if kind is set or kind is frozenset:
            if sorted_members(items[:1]) is None or len(set(map(id, map(type, items)))) > 1:
                return None
            return lengths, self._column([*chain.from_iterable(map(sorted, column))], path)
        width = lengths[0]
        is_table = width <= len(column) and lengths.count(width) == len(column)
        keys = None
        if kind is dict:
            first = items[:width]
            has_same_keys = is_table and all(type(key) is str for key in first) and items == first * len(column)
            is_table = has_same_keys
            keys = has_same_keys, self._column(first if has_same_keys else items, path)
            items = [*chain.from_iterable(map(dict.values, column))]
        if is_table:
            return len(column), keys, [self._column(items[start::width], path) for start in range(width)]
        return lengths, keys, self._column(items, path)

    def _can_afford(self, count: int) -> bool:
        """Take ``count`` values from the budget, if it has that many."""
        if count > self._budget:
            return False
        self._budget -= count
        return True


def _name_of(cls: type) -> str:
    return ITERATOR_NAME if issubclass(cls, ITERATORS) else hashed_name(cls)


def _are_short(texts: Collection[Any]) -> bool:
    return sum(map(len, texts)) <= _MAX_TEXT * len(texts)


def _without_caches(state: Any, owner: Any, caches: frozenset[str]) -> Any:
    """Omit cached properties, which queries fill on only one node. A state may hold the owner's ``__dict__``."""
    if type(state) is not dict:
        return state
    attributes = getattr(owner, "__dict__", None)
    kept = {name: item for name, item in (attributes or {}).items() if name not in caches}
    return {name: kept if item is attributes else item for name, item in state.items() if name not in caches}


@cache_per_class
def _traits(cls: type) -> tuple[bool, bool, bool, frozenset[str]]:
    """Return the last fields of `_Class`."""
    packages = {str(base.__module__).partition(".")[0] for base in cls.__mro__}
    has_content = (
        has_converter(cls) or is_lock_class(cls) or is_weak_class(cls) or not packages.isdisjoint({"torch", "polars"})
    )
    is_special = has_content or hasattr(cls, DIGEST_HOOK) or issubclass(cls, (set, frozenset, *ITERATORS))
    caches = cached_property_names(cls)
    only_attributes = not is_special and not caches and _pickles_only_attributes(cls)
    return only_attributes, is_special, may_make_image(cls), caches


def is_record(cls: type) -> bool:
    """Return whether the instances of a class are saved and hashed as nothing but their attributes."""
    only_attributes, *_ = _traits(cls)
    return only_attributes


def _pickles_only_attributes(cls: type) -> bool:
    if not cls.__dictoffset__ or cls.__basicsize__ != object.__basicsize__:  # it has slots or a native base
        return False
    has_hooks = any(not _PICKLING_HOOKS.isdisjoint(vars(base)) for base in cls.__mro__[:-1])
    return not has_hooks and cls not in [*copyreg.dispatch_table]


def _merged_digest(labels: list[bytes], links: list[list[int]], are_sets: list[bool]) -> bytes:
    """Hash the smallest graph that unfolds to the same tree as the given one."""
    counts = Counter(labels)
    names: list[Any] = labels  # tell the vertices apart, whatever their positions
    if len(counts) < len(labels):
        edges: Edges = [[] for _ in labels]
        for vertex, label in enumerate(labels):
            if counts[label] > 1:
                edges[vertex] = [(-1 if are_sets[vertex] else slot, child) for slot, child in enumerate(links[vertex])]
        names = partition(labels, edges)
        kept = dict(zip(names, range(len(names)), strict=True))
        if len(kept) < len(names):
            positions = dict(zip(kept, range(len(kept)), strict=True))
            moved = [*map(positions.__getitem__, names)]
            return _merged_digest(
                [labels[vertex] for vertex in kept.values()],
                [[*map(moved.__getitem__, links[vertex])] for vertex in kept.values()],
                [are_sets[vertex] for vertex in kept.values()],
            )
    total = 0
    for label, name, children, is_set in zip(labels, names, links, are_sets, strict=True):
        named = [*map(names.__getitem__, children)]
        if is_set:
            named.sort()
        total += int.from_bytes(xxh3_128_digest(plain_bytes((label, name, named))))
    return xxh3_128_digest(plain_bytes((names[0], total)))
