"""Hash a chunk of a large container with a few native calls, instead of several Python calls for each value.

A *column* is a list of values. One that holds only built-in values is encoded whole. Any other is split into simpler
columns: by type, into the items of its containers, or into the parts that pickle stores for its objects.

1. Logs contain these hashes, so the encoding and the limits are part of the stored format.
2. Whether a chunk can be hashed here, and its hash, depend neither on which objects are shared nor on Python's version.
3. Two chunks have the same hash only if `digest_of` would hash their items alike.
"""

import hashlib
import math
from collections.abc import Callable, Iterable
from itertools import chain, compress, islice, repeat, zip_longest
from operator import attrgetter, length_hint, methodcaller
from typing import Any

from rayraft.formats.stored_names import hashed_name
from rayraft.machine.class_cache import cache_per_class
from rayraft.machine.hashing.content import has_converter
from rayraft.machine.hashing.digest import DIGEST_HOOK, TYPES_HASHED_BY_NAME, Walk, sorted_members
from rayraft.machine.hashing.enums import is_default_pickled_enum
from rayraft.machine.hashing.images import may_make_image
from rayraft.machine.pickling.state import cached_property_names, has_custom_state
from rayraft.machine.sealed import Sealed
from rayraft.util.plain_trees import CONTAINER_TYPES, PLAIN_TYPES, PlainTree, plain_bytes, plain_tree

_MAX_VALUES_PER_ITEM = 128  # on average; larger items may share their parts, which only `digest_of` notices
_MAX_DEPTH = 24  # of nested splits
_MAX_COPY_BYTES = 1 << 20  # a larger column is split, so that its strings are hashed in place
_MAX_PROBED_VALUES = 16
_NAMED = "named"  # the group of classes and functions
_BUILT_IN_TYPES = PLAIN_TYPES | CONTAINER_TYPES | {set, frozenset, complex}
_CONTAINER_TYPE_IDS = frozenset(map(id, CONTAINER_TYPES))


class _Irregular(Exception):
    """The chunk must be hashed item by item."""


def hash_chunk(items: list[Any], walk: Walk) -> bytes | None:
    """Return the hash of ``items`` and add their cost to the ``walk``, or return None."""
    if _is_recursive(items[-1], walk):
        return None
    encoder = _Encoder(walk, _MAX_VALUES_PER_ITEM * len(items))
    try:
        encoder.add(items, ())
    except _Irregular:
        return None
    walk.cost += encoder.cost
    hasher = hashlib.sha256()  # faster than BLAKE2 on processors with SHA instructions
    for part in encoder.parts:
        data = part.encode("utf-8", "surrogatepass") if isinstance(part, str) else part
        hasher.update(b"%d:" % len(data))
        hasher.update(data)
    return hasher.digest()


def encode_plain(value: Any, max_items: int, max_bytes: int) -> tuple[bytes, int] | None:
    """Return the encoding of a `plain_tree` and the number of its items, or None for another or a larger value."""
    tree = plain_tree(value, max_items)
    if tree is None or _has_nan(tree):  # the bits of a NaN depend on the processor
        return None
    if _min_length(tree) > max_bytes:  # this only spares the copy
        return None
    data = plain_bytes(value)
    return None if len(data) > max_bytes else (data, sum(map(len, tree.containers)))


class _Encoder:
    """Collects the ``parts`` to hash for one chunk. A ``path`` holds the names of the splits that led to a column."""

    def __init__(self, walk: Walk, max_cost: int) -> None:
        self._walk = walk
        self._max_cost = max_cost
        self.cost = 0  # in items of containers
        self.parts: list[bytes | str] = []

    def add(self, column: list[Any], path: tuple[str, ...]) -> None:
        if self._add_plain(column):
            return
        if len(path) > _MAX_DEPTH:
            raise _Irregular
        try:
            kinds = [*dict.fromkeys(map(type, column))]
        except TypeError:  # a metaclass can make a class unhashable
            raise _Irregular from None
        # Classes count by name, because a node may hold several copies of one that was pickled by value.
        names = {kind: _NAMED if issubclass(kind, TYPES_HASHED_BY_NAME) else hashed_name(kind) for kind in kinds}
        groups = [*dict.fromkeys(names.values())]
        self.parts += "split", plain_bytes(groups)
        if len(groups) == 1:
            self._add_alike(column, kinds, (*path, groups[0]))
            return
        numbers = {kind: groups.index(name) for kind, name in names.items()}
        labels = [*map(numbers.__getitem__, map(type, column))]
        self.parts.append(plain_bytes(labels))
        for number in range(len(groups)):
            self.add([*compress(column, map(number.__eq__, labels))], (*path, "mixed"))

    def _add_plain(self, column: list[Any]) -> bool:
        """Encode a column whole, and return whether that was possible."""
        encoded = encode_plain(column, len(column) + self._max_cost - self.cost, _MAX_COPY_BYTES)
        if encoded is None:
            return False
        data, item_count = encoded
        self.cost += item_count - len(column)
        self.parts += "plain", data
        return True

    def _add_alike(self, column: list[Any], kinds: list[type], path: tuple[str, ...]) -> None:
        """Split a column whose ``kinds`` all have the same name."""
        kind = kinds[0]
        if kind not in _BUILT_IN_TYPES:
            self._add_objects(column, kinds, path)
        elif kind is bytes or kind is str:
            self.parts += str(len(column)), *column
        elif kind is float:
            self.parts.append(plain_bytes([None if math.isnan(each) else each for each in column]))
        elif kind is complex:
            self.parts.append(repr(column))
        elif kind in PLAIN_TYPES:
            self.parts.append(plain_bytes(column))
        else:
            self._add_containers(column, kind, path)

    def _add_containers(self, column: list[Any], kind: type, path: tuple[str, ...]) -> None:
        lengths = [*map(len, column)]
        self._charge(sum(lengths))
        self.parts.append(plain_bytes(lengths))
        if kind is set or kind is frozenset:
            column = [*map(sorted_members, column)]
            if None in column:
                raise _Irregular
        self.add([*chain.from_iterable(column)], path)
        if kind is dict:
            self.add([*chain.from_iterable(map(dict.values, column))], path)

    def _add_objects(self, column: list[Any], kinds: list[type], path: tuple[str, ...]) -> None:
        if path[-1] == _NAMED:
            ids = [*map(id, column)]
            names = {key: hashed_name(each) for key, each in dict(zip(ids, column, strict=True)).items()}
            self.parts.append(plain_bytes([*map(names.__getitem__, ids)]))
            return
        # A cycle would exceed the limits, but only after a long time.
        if path[-1] in path[:-1] or not self._walk.keys().isdisjoint(map(id, column)):
            raise _Irregular
        if not all(map(_is_hashed_as_pickled, kinds)):
            raise _Irregular
        shown = column if may_make_image(kinds[0]) else column[:1]  # only an image depends on more than the class
        if (stand_in := self._walk.stand_in) is not None and any(stand_in(each) is not each for each in shown):
            raise _Irregular
        self._charge(len(column))
        if kinds[0] is Sealed:
            self.add([*map(attrgetter("data"), column)], path)
        elif is_default_pickled_enum(column[0]):
            self.add([*map(attrgetter("_value_"), column)], path)
        else:
            for part in _arguments_and_states(column):
                self.add([*part], path)

    def _charge(self, cost: int) -> None:
        self.cost += cost
        if self.cost > self._max_cost:
            raise _Irregular


def _is_recursive(item: Any, walk: Walk) -> bool:
    """Look briefly for a cycle, or an object within one of its class. `_Encoder` takes much longer to reject these."""
    pending: list[tuple[Any, tuple[int, ...]]] = [(item, ())]
    for value, ancestors in islice(pending, _MAX_PROBED_VALUES):  # it grows meanwhile
        kind: type = type(value)
        if id(kind) in _CONTAINER_TYPE_IDS:
            key, children = id(value), value.values() if kind is dict else value
        elif _pickles_its_dict(kind):
            key, children = id(kind), vars(value).values()
        else:
            continue
        if key in ancestors or id(value) in walk:
            return True
        pending += [(each, (*ancestors, key)) for each in islice(children, _MAX_PROBED_VALUES)]
    return False


@cache_per_class
def _pickles_its_dict(cls: type) -> bool:
    if not cls.__dictoffset__ or issubclass(cls, TYPES_HASHED_BY_NAME) or has_custom_state(cls):
        return False
    return all(getattr(cls, name) is getattr(object, name) for name in ("__reduce__", "__reduce_ex__"))


def _has_nan(tree: PlainTree) -> bool:
    levels = (level for level, kinds in zip(tree.levels, tree.level_types, strict=True) if float in kinds)
    return any(map(math.isnan, filter(float.__instancecheck__, chain.from_iterable(levels))))


def _min_length(tree: PlainTree) -> int:
    """Return a lower bound for the length of `plain_bytes`, which counts all long values."""
    levels = (level for level, kinds in zip(tree.levels, tree.level_types, strict=True) if kinds & {str, bytes})
    return sum(map(length_hint, chain.from_iterable(levels)))


def _arguments_and_states(objects: list[Any]) -> tuple[Iterable[Any], Iterable[Any]]:
    """Return what pickle stores for each of the ``objects``, if that includes no items."""
    reduce: Callable[[Any], Any] = methodcaller("__reduce_ex__", 2)
    try:
        reduced = [*map(reduce, objects)]
    except MemoryError, RecursionError:  # these say nothing about the objects
        raise
    except Exception:
        raise _Irregular from None
    if set(map(type, reduced)) != {tuple}:
        raise _Irregular
    nothing = (None,) * len(objects)
    columns = chain(zip_longest(*reduced), repeat(nothing))  # the later elements are optional
    arguments, states, items, pairs = islice(columns, 1, 5)
    if items != nothing or pairs != nothing:
        raise _Irregular
    return arguments, states


@cache_per_class
def _is_hashed_as_pickled(cls: type) -> bool:
    """Return whether `digest_of` has no special case for instances of ``cls``."""
    if hasattr(cls, DIGEST_HOOK) or cached_property_names(cls) or has_converter(cls):
        return False
    is_from_torch = any(str(base.__module__).partition(".")[0] == "torch" for base in cls.__mro__)
    return not is_from_torch and not issubclass(cls, (set, frozenset))
