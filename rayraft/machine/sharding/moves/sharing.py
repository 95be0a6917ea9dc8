"""Find a mutable object that a move would split in two, because a moving row shares it with what is in another slot.

Rows on disk are independent copies, so only those in memory count. Time and memory are linear in the state.
"""

import reprlib
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Mapping, Set
from itertools import compress, islice
from operator import ne
from typing import Any, Final

from rayraft.machine.disk.disk_dict import DiskDict
from rayraft.machine.sharding.moves.partitions import containers_of, slot_for_row
from rayraft.machine.sharding.moves.references import Walker, is_array

ROWS_PER_SEARCH: Final = 20_000  # blocks a shard about as long as a move does
_STAYING: Final = -2  # in place of a slot: the attributes, and the rows that do not move
type Keys = Mapping[str, Collection[Any]]  # by attribute
type Row = tuple[str, Any]  # an attribute and a key


def rows_in_memory(obj: Any) -> dict[str, Any]:
    return {name: rows for name, rows in containers_of(obj).items() if not isinstance(rows, DiskDict)}


def keys_from(obj: Any, position: int, moving: Set[int]) -> tuple[Keys, int]:
    """Return the next keys of ``moving`` slots in each container, and the position after them, or 0 at the end."""
    containers, end = rows_in_memory(obj), position + ROWS_PER_SEARCH
    keys = {
        name: [key for key in islice(rows, position, end) if slot_for_row(key) in moving]
        for name, rows in containers.items()
    }
    return keys, end if any(len(rows) > end for rows in containers.values()) else 0


class SharingSearch:
    """Searches one object once. If reference counts show that nothing else reaches some rows, only those are read."""

    def __init__(self, obj: Any, moving: Set[int], attributes: Callable[[], Mapping[str, Any]]) -> None:
        """``moving`` holds slots. ``attributes`` returns the rest of the state."""
        self._object, self._moving, self._attributes = obj, moving, attributes
        self._rows = rows_in_memory(obj)
        self._walker = Walker(obj)
        self.is_complete = False  # whether it has searched the whole object

    def obstacle(self, keys: Keys) -> str:
        """Describe an object that these rows share and that a move would split, or return an empty string."""
        parts, references = self._walker.walk(self._contents(keys))
        counts = Counter(references)
        has_views = any(each.base is not None for each in _arrays(parts.values()))
        if has_views or self._walker.first_mutable(_referenced_elsewhere(parts, counts)) is not None:
            self.is_complete = True
            return self._compare_slots(self._rows, self._attributes())
        if self._walker.first_mutable([part for key, part in parts.items() if counts[key] > 1]) is not None:
            return self._compare_slots(keys, {})
        return ""

    def _contents(self, keys: Keys) -> list[Any]:
        contents: list[Any] = []
        for name, some in keys.items():
            contents += some
            if isinstance(rows := self._rows[name], dict):
                contents += map(rows.__getitem__, some)
        return contents

    def _compare_slots(self, keys: Keys, attributes: Mapping[str, Any]) -> str:
        groups: defaultdict[int, dict[str, list[Any]]] = defaultdict(lambda: defaultdict(list))
        for name, some in keys.items():
            for key in some:
                slot = slot_for_row(key)
                groups[slot if slot in self._moving else _STAYING][name].append(key)
        # A helper may refer to a container, which stays. The rows in it are not the helper's.
        seen = {id(rows): rows for rows in containers_of(self._object).values()}
        seen |= self._walker.walk([*attributes.values(), *self._contents(groups[_STAYING])], seen)[0]
        slots = dict.fromkeys(seen, _STAYING)

        def describe(slot: int, part: Any) -> str:
            return self._holder(part, groups[slot], attributes if slot == _STAYING else {})

        for slot in sorted(groups.keys() - {_STAYING}):
            parts, _ = self._walker.walk(self._contents(groups[slot]), seen)
            for key in filter(seen.__contains__, parts):
                if (shared := self._walker.first_mutable([parts[key]])) is not None:
                    return _refusal(describe(slot, parts[key]), describe(slots[key], parts[key]), shared)
            slots |= dict.fromkeys(parts, slot)
            seen |= parts
        for first, second in _overlapping(_arrays(seen.values())):
            if slots[id(first)] != slots[id(second)] and sys.modules["numpy"].shares_memory(first, second):
                return _refusal(describe(slots[id(first)], first), describe(slots[id(second)], second), first)
        return ""

    def _holder(self, part: Any, keys: Keys, attributes: Mapping[str, Any]) -> str:
        """Name an attribute or a row that reaches ``part``."""
        class_name = type(self._object).__name__
        seen = {id(rows): rows for rows in containers_of(self._object).values()}
        for name, value in attributes.items():
            seen |= (parts := self._walker.walk([value], seen)[0])
            if id(part) in parts:
                return f"{class_name}.{name}"
        rows = [(name, key) for name, some in keys.items() for key in some]
        if not self._reaches(rows, part, seen):
            return f"another part of {class_name}"
        while len(rows) > 1:
            half = len(rows) // 2
            rows = rows[:half] if self._reaches(rows[:half], part, seen) else rows[half:]
        name, key = rows[0]
        return f"{class_name}.{name}[{reprlib.repr(key)}]"

    def _reaches(self, rows: Iterable[Row], part: Any, known: Container[int]) -> bool:
        contents = [each for name, key in rows for each in self._contents({name: [key]})]
        return id(part) in self._walker.walk(contents, known)[0]


def _referenced_elsewhere(parts: dict[int, Any], counts: Counter[int]) -> list[Any]:
    """Return the objects that have more references than were counted. ``parts`` must be our only hold on them."""
    [own_references] = map(sys.getrefcount, {0: object()}.values())  # those of ``parts`` and of the call
    expected = map(own_references.__add__, map(counts.__getitem__, parts))
    differs = [*map(ne, map(sys.getrefcount, parts.values()), expected)]
    return [*compress(parts.values(), differs)]


def _arrays(values: Collection[Any]) -> list[Any]:
    examples = dict(zip(map(id, map(type, values)), values, strict=True))
    kinds = {key for key, example in examples.items() if is_array(example)}
    return [each for each in values if id(type(each)) in kinds] if kinds else []


def _overlapping(arrays: list[Any]) -> Iterable[tuple[Any, Any]]:
    """Yield pairs of arrays whose addresses overlap, and of which one can be written."""
    if not arrays:
        return
    numpy = sys.modules["numpy"]
    byte_bounds = getattr(numpy.lib, "array_utils", numpy).byte_bounds  # NumPy 2 has moved it
    end, furthest = 0, arrays[0]
    for array in sorted(arrays, key=byte_bounds):
        low, high = byte_bounds(array)
        if low < end and (array.flags.writeable or furthest.flags.writeable):
            yield furthest, array
        if high > end:
            end, furthest = high, array


def _refusal(first: str, second: str, shared: Any) -> str:
    return (
        f"{first} and {second} share one mutable {type(shared).__name__}, which a reshard would split into two copies. "
        "Nothing was lost. If a change must reach both, keep the object in one row and refer to it by key, or give the "
        'rows one hash tag, as in "{team}/ann". Otherwise give each its own copy, or use an immutable value such as a '
        "frozen dataclass. Then upgrade the object, converting its rows in __rayraft_migrate__, and reshard again"
    )
