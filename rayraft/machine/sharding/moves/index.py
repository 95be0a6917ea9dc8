"""An object's rows by hash slot. Each node builds the index for itself, incrementally, while the shard serves."""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from itertools import chain, filterfalse, islice
from typing import Any

from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.disk.disk_dict import stored_table_of
from rayraft.machine.disk.keys import decode_key
from rayraft.machine.disk.rows import TABLE_PREFIX_BYTES, RowStore
from rayraft.machine.disk.tables import StoredTable
from rayraft.machine.disk.values import HASH_BYTES, record_hash
from rayraft.machine.sharding.moves.partitions import containers_of, slot_for_row, writes_only_routed_keys
from rayraft.machine.sharding.moves.state import Tally

MAX_SCAN_BYTES = 16 << 20  # read from disk per batch, so that large values do not block the shard
_ALL = 1 << 62
_HASH_MODULUS = 1 << 8 * HASH_BYTES


class MemoryIndex:
    """The keys of a dict or set.

    1. After `compare`, it has every key of the container, and possibly deleted ones.
    2. Once it is built, it has every key in ``order``: the container's keys, as they were last seen.
    """

    def __init__(self, container: Collection[Any]) -> None:
        self.order = list(container)
        self._unread = self.order[::-1]
        self._known: set[Any] = set()
        self._keys_by_slot: defaultdict[int, list[Any]] = defaultdict(list)

    @property
    def is_built(self) -> bool:
        return not self._unread

    def scan(self, count: int) -> None:
        self.catch_up(self._unread[: -count - 1 : -1])
        del self._unread[-count:]

    def compare(self, container: Collection[Any]) -> None:
        """A dict appends new keys, and comparing the ones before them is five times faster than looking them up."""
        keys = list(container)
        self.catch_up(appended := keys[len(self.order) :])
        self.order += appended
        with suppress(Exception):  # keys of different types may refuse a comparison
            if self.order == keys:
                return
        self.catch_up(keys)
        self.order = keys

    def catch_up(self, keys: Iterable[Any]) -> None:
        for key in filterfalse(self._known.__contains__, keys):
            self._known.add(key)
            self._keys_by_slot[slot_for_row(key)].append(key)

    def keys(self, container: Collection[Any], slots: Iterable[int]) -> list[Any]:
        candidates = chain.from_iterable(filter(None, map(self._keys_by_slot.get, slots)))
        return list(filter(container.__contains__, candidates))

    def tally(self, container: Collection[Any], slots: Iterable[int]) -> Tally:
        occupied = filter(self._keys_by_slot.__contains__, slots)
        return Tally.total(Tally.of_slot(slot, len(self.keys(container, (slot,)))) for slot in occupied)


class _Slot:
    """The rows of one table in one slot. ``keys`` may repeat a key or include deleted ones; the totals are exact."""

    __slots__ = ("hash", "is_sorted", "keys", "rows", "size")

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self.is_sorted = True
        self.rows = self.size = self.hash = 0

    def count(self, record: bytes, sign: int) -> None:
        self.rows += sign
        self.size += sign * len(record)
        self.hash += sign * record_hash(record)

    def sorted_keys(self) -> list[bytes]:
        if not self.is_sorted:
            self.keys, self.is_sorted = sorted(dict.fromkeys(self.keys)), True
        return self.keys


class TableIndex:
    """The encoded keys of a `DiskDict`.

    1. It describes exactly the rows below ``_next_key``, or all rows once that is None.
    """

    def __init__(self) -> None:
        self._next_key: bytes | None = b""
        self._slots: defaultdict[int, _Slot] = defaultdict(_Slot)
        self._rows = self._hash = 0

    @property
    def is_built(self) -> bool:
        return self._next_key is None

    def scan(self, table: StoredTable, count: int) -> None:
        if self._next_key is None:
            return
        budget = MAX_SCAN_BYTES
        for key, record in table.records(self._next_key):
            if count <= 0 or budget <= 0:
                self._next_key = key
                return
            self._update(key, record, None)
            count, budget = count - 1, budget - len(record)
        self._next_key = None

    def on_write(self, key: bytes, record: bytes | None, old: bytes | None) -> None:
        if self._next_key is None or key < self._next_key:
            self._update(key, record, old)

    def _update(self, key: bytes, record: bytes | None, old: bytes | None) -> None:
        slot = self._slots[slot_for_row(decode_key(key))]
        for counted, sign in ((old, -1), (record, 1)):
            if counted is not None:
                slot.count(counted, sign)
                self._rows, self._hash = self._rows + sign, self._hash + sign * record_hash(counted)
        if not slot.rows:
            slot.keys = []
        elif old is None:
            slot.is_sorted = slot.is_sorted and (not slot.keys or slot.keys[-1] < key)
            slot.keys.append(key)

    def matches(self, table: StoredTable) -> bool:
        """Return whether the index accounts for every row, going by the table's own count and hash."""
        return self._rows == table.length and (self._hash - table.hash) % _HASH_MODULUS == 0

    def _occupied(self, slots: Iterable[int]) -> Iterator[tuple[int, _Slot]]:
        indexed = sorted(filter(self._slots.__contains__, slots))
        return ((number, slot) for number in indexed if (slot := self._slots[number]).rows)

    def records(
        self, table: StoredTable, slots: Iterable[int], after: tuple[int, bytes] | None = None
    ) -> Iterator[tuple[int, bytes, bytes]]:
        """Yield the slot, key and record of each row, sorted by slot and key.

        ``after`` is the slot and key of the last row that the caller already has.
        """
        for number, slot in self._occupied(slots):
            start = 0
            if after is not None:
                last_slot, last_key = after
                if number < last_slot:
                    continue
                if number == last_slot:
                    start = bisect_right(slot.sorted_keys(), last_key)
            keys = slot.sorted_keys()
            for position in range(start, len(keys)):
                key = keys[position]
                record = table.record(key)
                if record is not None:  # a slot may still list the keys of deleted rows
                    yield number, key, record

    def take_keys(self, table: StoredTable, slots: Iterable[int], count: int) -> list[Any]:
        """Return up to ``count`` keys, the same on every node. The caller must delete their rows."""
        taken: list[bytes] = []
        for _, slot in self._occupied(slots):
            keys = slot.sorted_keys()
            are_all_present = len(keys) == slot.rows
            while keys and len(taken) < count:
                key = keys.pop()
                if are_all_present or table.contains(key):
                    taken.append(key)
        return [*map(decode_key, taken)]

    def tally(self, slots: Iterable[int]) -> Tally:
        return Tally.total(Tally.of_slot(number, slot.rows, slot.hash) for number, slot in self._occupied(slots))

    def size(self, slots: Iterable[int]) -> int:
        return sum(slot.size for _, slot in self._occupied(slots))


class RowIndex:
    """The indexes of all partitioned attributes. It is not part of the state, so no outcome may depend on its progress.

    1. After `view`, it has every row. A table's index sees each write, and is checked against the table's own totals.
       A dict or set is compared with its index, so it does not matter which command added a key, or under which name.
    """

    def __init__(self, rows: RowStore) -> None:
        self._in_memory: dict[str, MemoryIndex] = {}
        self._on_disk: dict[bytes, TableIndex] = {}  # by table prefix
        self._touched_keys: set[Any] | None = None  # for a built-in store in memory: the keys that may be new
        self._has_untouched_keys = False
        rows.on_write = self._on_write

    def _on_write(self, row_key: bytes, record: bytes | None, old: bytes | None) -> None:
        if (index := self._on_disk.get(row_key[:TABLE_PREFIX_BYTES])) is not None:
            index.on_write(row_key[TABLE_PREFIX_BYTES:], record, old)

    def touch(self, keys: Iterable[Any]) -> None:
        """Note the keys that route a call or arrive in a move. This spares a built-in store the comparison."""
        if self._touched_keys is not None:
            self._touched_keys.update(str.__str__(key) for key in keys if isinstance(key, str))

    def touch_all(self) -> None:
        """Note a call without routing keys. If it is a command, such as a transaction with a scan, it may add any."""
        self._has_untouched_keys |= APPLY_CONTEXT.services is not None

    def _indexes(self, obj: Any) -> Iterator[tuple[str, Any, MemoryIndex | TableIndex]]:
        for name, container in containers_of(obj).items():
            if (table := stored_table_of(container)) is not None:
                yield name, table, self._on_disk.setdefault(table.prefix, TableIndex())
                continue
            if name not in self._in_memory:
                self._in_memory[name] = MemoryIndex(container)
                self._touched_keys = set() if writes_only_routed_keys(type(obj)) else None
            yield name, container, self._in_memory[name]

    def is_built(self, obj: Any) -> bool:
        return all(index.is_built for *_, index in self._indexes(obj))

    def scan(self, obj: Any, count: int) -> None:
        """Index up to ``count`` more keys of each attribute."""
        for _, container, index in self._indexes(obj):
            if isinstance(index, TableIndex):
                index.scan(container, count)
            else:
                index.scan(count)

    def view(self, obj: Any, slots: Collection[int]) -> SlotView:
        """Return the rows in ``slots``, finishing the index first if necessary."""
        view = SlotView(slots)
        while not self.is_built(obj):
            self.scan(obj, _ALL)
        for name, container, index in self._indexes(obj):
            if isinstance(index, MemoryIndex):
                if self._touched_keys is None or self._has_untouched_keys:
                    index.compare(container)
                else:
                    index.catch_up(self._touched_keys)
                view.in_memory[name] = container, index
                view.compared_rows += len(container) if self._touched_keys is None else 0
            elif index.matches(container):
                view.on_disk[name] = container, index
            else:
                raise AssertionError(f"1: the index of {name} does not account for every row")
        self._has_untouched_keys = False
        if self._touched_keys:
            self._touched_keys.clear()
        return view


class SlotView:
    """The rows of an object in some slots. It is valid until the next command."""

    def __init__(self, slots: Collection[int]) -> None:
        self.slots = sorted(slots)
        self.in_memory: dict[str, tuple[Any, MemoryIndex]] = {}
        self.on_disk: dict[str, tuple[StoredTable, TableIndex]] = {}
        self.compared_rows = 0  # what this view cost

    def tally(self) -> Tally:
        in_memory = [index.tally(container, self.slots) for container, index in self.in_memory.values()]
        total = Tally.total([*in_memory, *(index.tally(self.slots) for _, index in self.on_disk.values())])
        return total._replace(records_hash=total.records_hash % _HASH_MODULUS)

    def disk_usage(self) -> tuple[int, int]:
        """Return the number of rows on disk, and their size in bytes."""
        indexes = [index for _, index in self.on_disk.values()]
        return sum(index.tally(self.slots).rows for index in indexes), sum(index.size(self.slots) for index in indexes)

    def keys(self, limit: int) -> list[tuple[str, Any]]:
        """Return the attribute and key of up to ``limit`` rows of each attribute."""
        found: list[tuple[str, Any]] = []
        for name, (container, in_memory) in self.in_memory.items():
            found += [(name, key) for key in in_memory.keys(container, self.slots)[:limit]]
        for name, (table, on_disk) in self.on_disk.items():
            found += [(name, decode_key(key)) for _, key, _ in islice(on_disk.records(table, self.slots), limit)]
        return found
