"""Scheduled calls as rows of a `RowStore`, for an object that may have more of them than fit in memory.

This format is stored on disk. One table holds each call under its number, and an index row for it under its due time
or its process.
"""

import pickle
import struct
from collections import Counter
from collections.abc import Iterator
from hashlib import blake2b
from itertools import islice
from typing import NamedTuple

from sortedcontainers import SortedList

from rayraft.machine.calls import PICKLE_PREFIX
from rayraft.machine.disk.rows import RowStore, table_prefix

PAGE_ROWS = 1_000
_CALLS, _BY_DUE_TIME, _BY_PROCESS = b"c", b"d", b"p"
_INDEX_ROW = b"i"
_AFTER_ANY_NUMBER = b"\xff"
_NUMBER, _DUE_AND_NUMBER = struct.Struct(">Q"), struct.Struct(">QQ")
_HASH_MODULUS = 1 << 64

type Row = tuple[int | str, str, bytes]  # the due time or the process, the method, and the encoded call


class SavedTimers(NamedTuple):
    """Everything about a `TimerTable` that is not in its rows. Snapshots refer to this class by name."""

    table: int
    hash: int
    methods: dict[str, int]
    processes: dict[str, int]
    pickled_calls: int


class TimerTable:
    """The pending calls by number. Every method that reads or writes rows may raise RowFault.

    1. The public attributes describe the rows. The hash omits the arguments, whose pickles may differ between nodes.
    2. ``_earliest`` holds exactly the due-time index keys below ``_horizon``. Scans start at the horizon, so they do
       not pass the same deleted rows repeatedly.
    3. For the same reason, no call for a process has a number below its entry in ``_first_numbers``.
    """

    def __init__(self, rows: RowStore, saved: SavedTimers | None = None) -> None:
        saved = saved or SavedTimers(rows.new_table(), 0, {}, {}, 0)
        self._rows, self._table, self.hash = rows, saved.table, saved.hash
        self.methods, self.processes = Counter(saved.methods), Counter(saved.processes)  # the number of calls of each
        self.length, self.pickled_calls = self.methods.total(), saved.pickled_calls
        self._prefix = table_prefix(saved.table)
        self._calls, self._by_due_time = self._prefix + _CALLS, self._prefix + _BY_DUE_TIME
        self._earliest, self._horizon = SortedList(), self._by_due_time
        self._first_numbers: dict[str, int] = {}
        rows.add_table_user(self, saved.table)

    def saved(self) -> SavedTimers:
        return SavedTimers(self._table, self.hash, dict(self.methods), dict(self.processes), self.pickled_calls)

    def get(self, number: int) -> Row | None:
        record = self._record(number)
        return None if record is None else pickle.loads(record)

    def add(self, number: int, trigger: int | str, method: str, call: bytes) -> None:
        trigger = str.__str__(trigger) if isinstance(trigger, str) else trigger
        index_key = self._index_key(trigger, number)
        self._rows.put(self._calls + _NUMBER.pack(number), pickle.dumps((trigger, method, call), 3), None)
        self._rows.put(index_key, _INDEX_ROW, None)
        self._count(index_key, trigger, method, call, 1)
        if isinstance(trigger, int) and index_key < self._horizon:
            self._earliest.add(index_key)
            if len(self._earliest) > 3 * PAGE_ROWS:
                self._horizon = self._earliest[2 * PAGE_ROWS]
                del self._earliest[2 * PAGE_ROWS :]

    def pop(self, number: int) -> Row | None:
        if (record := self._record(number)) is None:
            return None
        trigger, method, call = pickle.loads(record)
        index_key = self._index_key(trigger, number)
        self._rows.put(self._calls + _NUMBER.pack(number), None, record)
        self._rows.put(index_key, None, _INDEX_ROW)
        self._count(index_key, trigger, method, call, -1)
        self._earliest.discard(index_key)
        return trigger, method, call

    def numbers(self) -> Iterator[int]:
        return map(_number_in, self._keys(self._calls, self._calls + _AFTER_ANY_NUMBER))

    def earliest(self, count: int) -> Iterator[tuple[int, int]]:
        """Yield the due time and number of the first ``count`` timed calls."""
        end = self._by_due_time + _AFTER_ANY_NUMBER
        while len(self._earliest) < count and self._horizon < end:
            page, last = self._rows.page(self._horizon, end, False, PAGE_ROWS)
            self._earliest.update(key for key, _ in page)
            self._horizon = end if last is None else last + b"\0"
        return (_DUE_AND_NUMBER.unpack_from(key, len(self._by_due_time)) for key in islice(self._earliest, count))

    def waiting_for(self, process: str, count: int) -> list[int]:
        """Return the numbers of the first ``count`` calls that wait for a process to exit."""
        if process not in self.processes:
            return []
        low = self._index_key(process, self._first_numbers.get(process, 0))
        keys = self._keys(low, low[: -_NUMBER.size] + _AFTER_ANY_NUMBER)
        numbers = [*map(_number_in, islice(keys, count))]
        self._first_numbers[process] = numbers[0]
        return numbers

    def _record(self, number: int) -> bytes | None:
        is_valid = isinstance(number, int) and 0 < number < 1 << 63  # `rayraft.cancel` accepts anything
        return self._rows.get(self._calls + _NUMBER.pack(number)) if is_valid else None

    def _index_key(self, trigger: int | str, number: int) -> bytes:
        if isinstance(trigger, int):
            return self._by_due_time + _DUE_AND_NUMBER.pack(trigger, number)
        process = blake2b(trigger.encode("utf-8", "surrogatepass"), digest_size=16).digest()
        return self._prefix + _BY_PROCESS + process + _NUMBER.pack(number)

    def _count(self, index_key: bytes, trigger: int | str, method: str, call: bytes, sign: int) -> None:
        self.length += sign
        self.pickled_calls += sign * (PICKLE_PREFIX in call)
        self.hash = (self.hash + sign * self._hash_of(index_key, method)) % _HASH_MODULUS
        self.methods[method] += sign
        if not self.methods[method]:
            del self.methods[method]
        if isinstance(trigger, str):
            self.processes[trigger] += sign
            if not self.processes[trigger]:
                del self.processes[trigger]
                self._first_numbers.pop(trigger, None)

    def _hash_of(self, index_key: bytes, method: str) -> int:
        """The table's number may differ between nodes, so it is left out."""
        return int.from_bytes(blake2b(index_key[len(self._prefix) :] + method.encode(), digest_size=8).digest(), "big")

    def _keys(self, low: bytes, high: bytes) -> Iterator[bytes]:
        while low < high:
            page, last = self._rows.page(low, high, False, PAGE_ROWS)
            yield from (key for key, _ in page)
            low = high if last is None else last + b"\0"

    def check(self) -> None:
        rows = {self._index_key(row[0], number): row for number in self.numbers() if (row := self.get(number))}
        index = [*self._keys(self._by_due_time, table_prefix(self._table + 1))]
        assert (index, self.length) == (sorted(rows), len(rows)), "1: each call has one index row"
        assert self.hash == sum(self._hash_of(key, row[1]) for key, row in rows.items()) % _HASH_MODULUS, "1: the hash"
        assert self.methods == Counter(row[1] for row in rows.values()), "1: the methods are counted"
        assert self.processes == Counter(row[0] for row in rows.values() if isinstance(row[0], str)), "1: the processes"
        assert [*self._earliest] == [key for key in index if key < self._horizon], "2: the earliest calls are cached"
        for key, (trigger, _, _) in rows.items():
            assert _number_in(key) >= self._first_numbers.get(str(trigger), 0), "3: no call is skipped"


def _number_in(key: bytes) -> int:
    return int.from_bytes(key[-_NUMBER.size :], "big")
