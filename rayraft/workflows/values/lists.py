"""Caches what is known about the items of a list that a workflow passes to step after step, such as a conversation.

Each call hashes its arguments and tracks their mutations, which would visit every item in Python. A `Block` instead
verifies in C that its items are unchanged, so only new and modified items are visited. Without it, a step of a
conversation with 200 turns takes three times as much CPU, and one with 500 turns five times.
"""

from __future__ import annotations

import dataclasses
import gc
import threading
from collections.abc import Callable
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from itertools import chain
from operator import is_
from types import MemberDescriptorType
from typing import Any, Final, NamedTuple
from uuid import UUID

from rayraft.machine.class_cache import cache_per_class
from rayraft.machine.hashing.digest import DIGEST_HOOK, encode_items
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.machine.pickling.state import cached_property_names
from rayraft.workflows.values.attributes import attributes_of, has_own_attributes

MIN_ITEMS = 8  # shorter lists are not cached
BLOCK_ITEMS = 128
MAX_BLOCK_BYTES = 8 << 20  # also ends the traversal of a cycle
MAX_CACHE_BYTES = 32 << 20  # per execution
VALUE_BYTES: Final = 100  # the estimated size of a value, besides its characters
_MAX_BLOCK_SEARCHES: Final = 1000  # beyond this, walking the blocks is faster than searching them for each object
_MAX_REMEMBERED_IDS: Final = 1024
_IMMUTABLE_TYPES: Final = PLAIN_TYPES | {date, timedelta, Decimal, UUID}
_CUSTOM_STATE_METHODS: Final = frozenset(
    {"__reduce__", "__reduce_ex__", "__getstate__", "__getnewargs__", "__getnewargs_ex__", DIGEST_HOOK}
    | {"__getattr__", "__getattribute__", "__class__", "__call__"}
)
_SLOTS_DATACLASS_GETSTATE: Final = getattr(dataclasses, "_dataclass_getstate", None)


class Block:
    """A snapshot of consecutive list items that consist of immutable values, containers and simple instances.

    The snapshot never changes, so threads may share it.
    """

    def __init__(self, base: Block | None = None) -> None:
        self.items: list[Any] = [*base.items] if base else []
        self.contents: dict[int, Any] = {**base.contents} if base else {}  # a shallow copy of each object, by ID
        self.size: int = base.size if base else 0
        self._sized: list[Any] = [*base._sized] if base else []  # lists and dicts
        self._lengths: list[int] = [*base._lengths] if base else []
        self._dicts: list[Any] = [*base._dicts] if base else []
        self._keys: list[Any] = [*base._keys] if base else []
        self._mutable: list[Any] = [*base._mutable] if base else []  # lists, dicts and instances
        self._referents: list[Any] = [*base._referents] if base else []
        self._encoded: tuple[int, bytes] = base._encoded if base else (0, b"")  # a number of items, and their encoding

    def is_unchanged(self) -> bool:
        """Return whether every object still holds the same objects, in the same order."""
        referents = gc.get_referents(*self._mutable)
        try:
            return (
                len(referents) == len(self._referents)
                and all(map(is_, referents, self._referents))
                and [*map(len, self._sized)] == self._lengths
                and [*chain.from_iterable(self._dicts)] == self._keys  # any key but a plain string is also a referent
            )
        except RuntimeError:  # another thread is resizing a dict
            return False

    def encode(self, stand_in: Callable[[Any], Any]) -> bytes:
        """Return the bytes that `digest_of` hashes for the items, which must be unchanged."""
        count, data = self._encoded
        if count < len(self.items):
            self._encoded = len(self.items), (data := data + encode_items(self.items[count:], stand_in))
        return data

    def extended(self, items: list[Any]) -> Block | None:
        """Return a block with further items, or None if they are too large or of an unsupported type."""
        block, pending = Block(self), [*items]
        block.items += items
        for value in pending:  # the list grows during iteration
            cls = type(value)
            block.size += VALUE_BYTES + (len(value) if cls is str or cls is bytes else 0)
            if block.size + VALUE_BYTES * len(pending) > MAX_BLOCK_BYTES:
                return None
            if cls not in _IMMUTABLE_TYPES:
                if (children := block._add(value)) is None:
                    return None
                pending += children
        return block

    def _add(self, value: Any) -> Any:
        """Take the snapshot of one object. Return its children, or None if its type is unsupported."""
        cls: Any = type(value)
        if cls is tuple:
            return self.contents.setdefault(id(value), value)
        if cls is list or cls is dict:
            content = value.copy()
            self._watch(value)
        elif (slots := _slots_of_simple_class(cls)) is not None:
            content = attributes_of(value)
            if not slots <= content.keys():  # referents do not tell which slots are empty
                return None
            if hasattr(value, "__dict__"):
                self._watch(vars(value))
            self._watch(value)
        elif cls is datetime:
            return () if value.tzinfo is None or type(value.tzinfo) is timezone else None
        else:
            return () if isinstance(value, Enum) and type(value._value_) in PLAIN_TYPES else None
        self.contents[id(value)] = content
        return content if cls is list else [*content, *content.values()]

    def _watch(self, value: Any) -> None:
        self._mutable.append(value)
        self._referents += gc.get_referents(value)
        if isinstance(value, (list, dict)):
            self._sized.append(value)
            self._lengths.append(len(value))
        if isinstance(value, dict):
            self._dicts.append(value)
            self._keys += value


@cache_per_class
def _slots_of_simple_class(cls: Any) -> frozenset[str] | None:
    """Return a class's slots, or None unless its instances are hashed and tracked by their attributes alone."""
    members = [member for base in cls.__mro__[:-1] for member in vars(base).items()]
    if (
        cls.__new__ is not object.__new__
        or cls.__module__.startswith("rayraft.")
        or not has_own_attributes(cls)
        or cached_property_names(cls)
        or any(name in _CUSTOM_STATE_METHODS and member is not _SLOTS_DATACLASS_GETSTATE for name, member in members)
    ):
        return None
    return frozenset(name for name, member in members if type(member) is MemberDescriptorType)


class ListCache:
    """The blocks of the lists that one execution has passed to its steps most recently. Thread-safe.

    1. A block is stored under the ID of its first item, so a copy of a list finds the blocks of the original.
    2. ``_size`` is the total size of the blocks, and at most `MAX_CACHE_BYTES`.
    """

    def __init__(self) -> None:
        self._blocks: dict[int, Block] = {}  # the least recently used comes first
        self._size = 0
        # These two hold IDs of items. A reused ID only costs time.
        self._seen: set[int] = set()
        self._unsupported: set[int] = set()
        self._lock = threading.Lock()

    def blocks_of(self, items: list[Any]) -> list[Block] | None:
        """Return up-to-date blocks that cover a list, or None if it is not worth caching or cannot be cached."""
        if not MIN_ITEMS <= len(items) <= MAX_CACHE_BYTES // VALUE_BYTES:
            return None
        parts = [items[start : start + BLOCK_ITEMS] for start in range(0, len(items), BLOCK_ITEMS)]
        if (marker := id(parts[0][:MIN_ITEMS][-1])) not in self._seen:  # a list that is passed once gains nothing
            _remember(self._seen, marker)
            return None
        if any(id(part[0]) in self._unsupported for part in parts):
            return None
        blocks, size = [], 0
        for part in parts:
            if (block := self._block_of(part)) is None or (size := size + block.size) > MAX_CACHE_BYTES:
                _remember(self._unsupported, id(part[0]))
                return None
            blocks.append(block)
        return blocks

    def _block_of(self, items: list[Any]) -> Block | None:
        block = self._blocks.get(key := id(items[0]))
        if not (
            block and len(block.items) <= len(items) and all(map(is_, block.items, items)) and block.is_unchanged()
        ):
            block = Block()
        if len(block.items) < len(items) and (block := block.extended(items[len(block.items) :])) is None:
            return None
        with self._lock:
            self._size += block.size - (self._blocks.pop(key).size if key in self._blocks else 0)
            self._blocks[key] = block
            while self._size > MAX_CACHE_BYTES:
                self._size -= self._blocks.pop(next(iter(self._blocks))).size
        return block

    def check(self) -> None:
        assert all(key == id(block.items[0]) for key, block in self._blocks.items()), "1: keyed by the first item"
        assert self._size == sum(block.size for block in self._blocks.values()) <= MAX_CACHE_BYTES, "2: bounded size"


class HashedArguments(list[Any]):
    """The arguments whose content a call's hash verifies, and the blocks of the lists in them."""

    def __init__(self, cache: ListCache | None) -> None:
        self._cache = cache
        self._verified: dict[int, tuple[list[Any], list[Block] | None]] = {}  # by ID, which the reference keeps unique
        self._encoded_bytes = 0

    def blocks_of(self, items: list[Any]) -> list[Block] | None:
        """Like `ListCache.blocks_of`, but verify each list only once until `expire` is called."""
        if self._cache is None or len(items) < MIN_ITEMS:
            return None
        if id(items) not in self._verified:
            self._verified[id(items)] = items, self._cache.blocks_of(items)
        return self._verified[id(items)][1]

    def expire(self) -> None:
        """Note that the workflow may have modified the arguments since they were hashed."""
        self._verified = {}

    def encode(self, stand_in: Callable[[Any], Any], items: list[Any]) -> list[bytes] | None:
        """Act as a `ListEncoder`. The limit in bytes also limits the number of values."""
        if self._encoded_bytes > MAX_CACHE_BYTES or (blocks := self.blocks_of(items)) is None:
            return None
        self._encoded_bytes += sum(block.size for block in blocks)
        return [block.encode(stand_in) for block in blocks]


class PlacedBlock(NamedTuple):
    """Items of a list among a step's inputs."""

    block: Block
    parent: int  # the ID of the list
    start: int
    is_hashed: bool


class DeferredItems:
    """The cached items among one step's inputs. Each block is handed out for traversal once, and only if it matters."""

    def __init__(self, lists: HashedArguments) -> None:
        self.blocks: list[Block] = []
        self.pending: list[PlacedBlock] = []  # those not handed out yet; the hashed ones come first
        self._lists, self._searches = lists, 0

    @property
    def has_hashed_items(self) -> bool:
        return bool(self.pending) and self.pending[0].is_hashed

    def try_add(self, parent: Any, items: list[Any], is_hashed: bool) -> bool:
        """Defer the items of a list if they are cached. Return whether they are."""
        if type(parent) is not list or PLAIN_TYPES.issuperset(map(type, items)):
            return False
        start = 0
        for block in (blocks := self._lists.blocks_of(parent) or []):
            self.pending.append(PlacedBlock(block, id(parent), start, is_hashed))
            start += len(block.items)
        self.blocks += blocks
        return bool(blocks)

    def take_changed(self) -> list[PlacedBlock]:
        return self._take(lambda each: not each.block.is_unchanged())

    def take_at(self, parent: int, index: int) -> list[PlacedBlock]:
        return self._take(lambda each: each.parent == parent and index - each.start in range(len(each.block.items)))

    def take_containing(self, value: Any, *, hashed_only: bool) -> list[PlacedBlock]:
        self._searches += 1
        takes_all = self._searches > _MAX_BLOCK_SEARCHES
        return self._take(
            lambda each: (each.is_hashed or not hashed_only) and (takes_all or id(value) in each.block.contents)
        )

    def _take(self, is_needed: Callable[[PlacedBlock], bool]) -> list[PlacedBlock]:
        taken, kept = list[PlacedBlock](), list[PlacedBlock]()
        for each in self.pending:
            (taken if is_needed(each) else kept).append(each)
        self.pending = kept
        return taken


def _remember(ids: set[int], new: int) -> None:
    if len(ids) >= _MAX_REMEMBERED_IDS:
        ids.clear()
    ids.add(new)
