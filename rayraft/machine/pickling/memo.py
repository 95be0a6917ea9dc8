"""A compact memo for Python's pickler: at most 21 bytes per object, where the C pickler peaks at 36 to 72."""

from __future__ import annotations

from array import array
from typing import Any

_HASH_MULTIPLIER = 0x9E3779B97F4A7C15  # Fibonacci hashing: consecutive addresses would cluster


class CompactMemo:
    """Maps ``id(obj)`` to ``(index, obj)``, as `pickle._Pickler` uses its dict.

    An open-addressing table holds only positions in the list of objects, which also keeps their ids from being reused.
    """

    __slots__ = ("_last_missed_id", "_last_missed_slot", "_objects", "_table")

    def __init__(self) -> None:
        self._objects: list[Any] = [None]  # position 0 denotes an empty slot
        self._table = array("I", [0]) * 1024
        self._last_missed_id = self._last_missed_slot = 0  # the last missed ID and its slot; it is usually added next

    def __len__(self) -> int:
        return len(self._objects) - 1

    def get(self, key: int) -> tuple[int, Any] | None:
        if key == self._last_missed_id:
            return None
        table, objects = self._table, self._objects
        mask = len(table) - 1
        slot = key * _HASH_MULTIPLIER >> 32 & mask
        while position := table[slot]:
            if id(objects[position]) == key:
                return position - 1, objects[position]
            slot = slot + 1 & mask
        self._last_missed_id, self._last_missed_slot = key, slot
        return None

    def __contains__(self, key: int) -> bool:
        return self.get(key) is not None

    def __getitem__(self, key: int) -> tuple[int, Any]:
        if (entry := self.get(key)) is None:
            raise KeyError(key)
        return entry

    def __setitem__(self, key: int, entry: tuple[int, Any]) -> None:
        """Add an object. The pickler numbers them in order and adds each once."""
        if key != self._last_missed_id:
            self.get(key)
        objects = self._objects
        self._table[self._last_missed_slot], self._last_missed_id = len(objects), 0
        objects.append(entry[1])
        if 3 * len(objects) > 2 * len(self._table):
            self._grow()

    def _grow(self) -> None:
        objects, mask = self._objects, 2 * len(self._table) - 1
        del self._table  # first, so that two tables never exist at once
        table = self._table = array("I", [0]) * (mask + 1)
        for position in range(1, len(objects)):
            slot = id(objects[position]) * _HASH_MULTIPLIER >> 32 & mask
            while table[slot]:
                slot = slot + 1 & mask
            table[slot] = position
