"""The rows of all the DiskDicts of one replica: a write buffer in memory, over a sorted engine on disk.

The engine has no write-ahead log and need not survive a crash. A node always restarts from a snapshot, which contains
a checkpoint of the engine and the buffer, and then replays the Raft log.
"""

from __future__ import annotations

import threading
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import compress, groupby, islice
from typing import Any, NamedTuple, Protocol, cast

from sortedcontainers import SortedList

from rayraft.errors import StorageError
from rayraft.machine.disk.references import AliasWatch, sharing

FLUSH_BYTES = 256 << 10  # the engine takes this much in about a millisecond
MAX_BUFFER_BYTES = 32 << 20  # beyond this, the node stops applying entries until the engine has caught up
MAX_COMMAND_BUFFER_BYTES = 2 * MAX_BUFFER_BYTES  # beyond this, even the running command waits for the engine
MAX_WAIT_SECONDS = 1.0
MAX_UNFLUSHED_FREED_BYTES = 1 << 20
MAX_OPEN_BYTES = 4 << 20  # beyond this, a command stores the values that it can no longer reach, and lets them go
ROW_OVERHEAD_BYTES = 120
TABLE_PREFIX_BYTES = 6
_NOT_BUFFERED: Any = object()
_LINKS = b""  # not a row: its entry in `RowStore.open_values` has the `_Links`, which therefore end with the command

StoreValue = Callable[[bytes, Any], None]


class RowEngine(Protocol):
    """Sorted rows on disk. Every method raises a StorageError if the disk fails or the data is damaged."""

    def get(self, key: bytes) -> bytes | None: ...

    def get_many(self, keys: list[bytes]) -> list[bytes | None]: ...

    def scan(
        self, low: bytes, high: bytes, reverse: bool, limit: int, with_values: bool = True
    ) -> tuple[list[tuple[bytes, bytes]], bool]:
        """Return up to ``limit`` rows from one end of ``[low, high)``, and whether more may follow.

        Without ``with_values``, a row may be returned as empty.
        """

    def write(self, rows: Mapping[bytes, bytes | None], freed_bytes: int = 0) -> bool:
        """Write or, for None, delete all rows. Return False instead of waiting if the engine is busy.

        ``freed_bytes`` estimates by how much this shrinks existing rows, so that the engine can reclaim their space.
        """

    def wait_until_idle(self, seconds: float) -> None:
        """Wait until a write would be accepted, but no longer than ``seconds``."""

    def delete_ranges(self, ranges: Sequence[tuple[bytes, bytes]]) -> bool:
        """Like `write`, for all rows in each ``[low, high)``. The ranges are sorted, and there is at least one."""

    def frozen_copy(self) -> RowEngine:
        """Return an engine that always has the current rows, and is always too busy to write."""


class _DetachedEngine:
    def __getattr__(self, name: str) -> Any:
        raise StorageError("a forked child cannot use the database")


class RowFault(BaseException):
    """Unwinds a method after the engine has failed. It is not an `Exception`, so ordinary handlers do not catch it."""


class SavedRows(NamedTuple):
    """The start of a snapshot whose object has used a DiskDict. Snapshots refer to this class by name."""

    next_table: int
    tables: list[int]
    buffer: dict[bytes, bytes | None]


class _Links:
    """Remembers which released rows had the same object, as after `DiskDict.copy`, so that they get one again."""

    def __init__(self) -> None:
        self.groups: dict[bytes, tuple[Any, ...]] = {}  # by row: keys alternating with the functions that store them
        self._functions: dict[StoreValue, StoreValue] = {}  # one object for all equal bound methods

    def add(self, rows: dict[bytes, StoreValue]) -> None:
        group = tuple(item for key, store in rows.items() for item in (key, self._functions.setdefault(store, store)))
        self.groups.update(dict.fromkeys(rows, group))

    def take(self, key: bytes) -> list[tuple[bytes, StoreValue]]:
        """Forget the group of ``key``, and return its other rows that have not been assigned or deleted since."""
        group = self.groups.pop(key, ())
        rows = [row for row in zip(group[::2], group[1::2], strict=True) if self.groups.get(row[0]) is group]
        for other, _ in rows:
            del self.groups[other]
        return rows


class _Current(threading.local):
    rows: RowStore | None = None


CURRENT = _Current()  # the rows of the replica that this thread last ran


@contextmanager
def current_rows(rows: RowStore | None) -> Iterator[None]:
    """Bind the DiskDicts that this thread creates or unpickles to ``rows``. With None, they are in memory."""
    before, CURRENT.rows = CURRENT.rows, rows
    try:
        yield
    finally:
        CURRENT.rows = before


def table_prefix(number: int) -> bytes:
    return number.to_bytes(TABLE_PREFIX_BYTES, "big")


class RowStore:
    """The rows of one replica. Without an engine, as in the simulator and `Sandbox`, they all stay in the buffer.

    1. A row in the buffer overrides the engine's, and None there is a deletion. When the buffer is flushed is never
       visible to a command.
    2. Rows change only while ``is_writable``.
    3. ``open_values`` is empty between commands. A value leaves it earlier only if the command cannot reach it,
       and rows that had one object then get one again. So when a value leaves is never visible to a command.
    4. Once ``fault`` is set, the state is unreliable: no result may leave the node.
    """

    def __init__(self) -> None:
        self.engine: RowEngine | None = None
        self.is_writable = False
        self.limits_iteration = True  # False while applying an entry that an older version logged
        self.fault: StorageError | None = None
        self.version = 0  # grows with every write
        # The mutable values that the running command holds, by row, each with the function that stores it.
        self.open_values: dict[bytes, tuple[Any, StoreValue]] = {}
        self.aliases = AliasWatch()
        # For resharding. The first gets a row's key before a command changes its value, and may raise. The second gets
        # the key, the new row and the old row of every change, including a rollback.
        self.check_write: Callable[..., bool] | None = None
        self.on_write: Callable[[bytes, bytes | None, bytes | None], None] | None = None
        self.buffered_bytes = 0
        self.scanned_bytes = 0  # of all pages so far
        self.next_table = 0
        self._buffer: dict[bytes, bytes | None] = {}
        self._sorted_keys: SortedList | None = None  # those of the buffer; built by the first scan after a flush
        self._flush_at = FLUSH_BYTES
        self._freed_bytes = 0  # by the buffered changes; a few deletions can free much, so this also causes a flush
        self._open_bytes_left = MAX_OPEN_BYTES
        self._tables: set[int] = set()  # those that may have rows
        self._table_users: weakref.WeakKeyDictionary[object, int] = weakref.WeakKeyDictionary()
        self._undo: dict[bytes, bytes | None] | None = None
        self._undo_below = b""  # tables created since then need no undo

    @property
    def in_use(self) -> bool:
        return self.next_table > 0

    @contextmanager
    def writable(self) -> Iterator[None]:
        """Let this thread create and change DiskDicts outside a command. Raises a StorageError."""
        before, was_writable = CURRENT.rows, self.is_writable
        CURRENT.rows, self.is_writable = self, True
        try:
            yield
            self.store_open_values()
        finally:
            self.open_values.clear()
            CURRENT.rows, self.is_writable = before, was_writable
            self.raise_fault()

    def raise_fault(self) -> None:
        if self.fault is not None:
            raise self.fault

    def _failed(self, error: StorageError) -> RowFault:
        self.fault = self.fault or error
        return RowFault(str(error))

    # --- tables -------------------------------------------------------------------------------------------------------

    def new_table(self) -> int:
        self.next_table += 1
        self._tables.add(self.next_table)
        return self.next_table

    def add_table_user(self, user: object, number: int) -> None:
        """Keep a table's rows for as long as ``user`` exists."""
        self._table_users[user] = number

    @property
    def has_package_objects(self) -> bool:
        """Whether any table holds instances of classes from installed packages."""
        return any(getattr(user, "has_package_objects", False) for user in list(self._table_users))

    def may_have_enum_names(self) -> bool:
        """Return whether any table may have a row whose enum members were hashed by name."""
        return any(getattr(user, "may_have_enum_names", bool)() for user in list(self._table_users))

    def drop_unused_tables(self) -> None:
        """Delete the rows of DiskDicts that no longer exist. Call this between commands. Raises a StorageError."""
        used, unused = set(self._table_users.values()), set[int]()
        ranges = []
        # Commands may create many temporary tables, and each range deletion slows reads down until it is compacted.
        for is_used, group in groupby(sorted(self._tables), used.__contains__):
            if not is_used:
                numbers = list(group)
                ranges.append((table_prefix(numbers[0]), table_prefix(numbers[-1] + 1)))
                unused.update(numbers)
        if ranges and (self.engine is None or self.engine.delete_ranges(ranges)):
            prefixes = set(map(table_prefix, unused))
            self._tables -= unused
            self._replace_buffer({k: row for k, row in self._buffer.items() if k[:TABLE_PREFIX_BYTES] not in prefixes})

    # --- rows ---------------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        row: bytes | None = self._buffer.get(key, _NOT_BUFFERED)
        if row is not _NOT_BUFFERED:
            return row
        try:
            return None if self.engine is None else self.engine.get(key)
        except StorageError as error:
            raise self._failed(error) from error

    def get_many(self, keys: list[bytes]) -> Sequence[bytes | None]:
        if self.engine is None:
            return list(map(self._buffer.get, keys))
        try:
            stored = self.engine.get_many(keys)
        except StorageError as error:
            raise self._failed(error) from error
        return list(map(self._buffer.get, keys, stored)) if self._buffer else stored

    def put_many(self, rows: dict[bytes, bytes], old_rows: Sequence[bytes | None]) -> None:
        """Like `put` for each row."""
        if self._undo is not None:
            for key, old in zip(rows, old_rows, strict=True):
                if key < self._undo_below:
                    self._undo.setdefault(key, old)
        if self.on_write is not None:
            for (key, row), old in zip(rows.items(), old_rows, strict=True):
                self.on_write(key, row, old)
        if _LINKS in self.open_values:
            for key in rows:
                self.open_values[_LINKS][0].groups.pop(key, None)
        self.version += 1
        if self._sorted_keys is not None:
            self._sorted_keys.update([key for key in rows if key not in self._buffer])
        self._buffer.update(rows)
        if self.engine is not None:
            self.buffered_bytes += sum(map(len, rows)) + sum(map(len, rows.values())) + len(rows) * ROW_OVERHEAD_BYTES
            if any(old_rows):
                self._freed_bytes += sum(map(len, filter(None, old_rows)))
                self._freed_bytes -= sum(map(len, compress(rows.values(), old_rows)))
            if self.buffered_bytes >= self._flush_at or self._freed_bytes >= MAX_UNFLUSHED_FREED_BYTES:
                self._flush_in_command()

    def put(self, key: bytes, row: bytes | None, old: bytes | None) -> None:
        """Replace the row ``old`` with ``row``, or with None delete it."""
        buffer = self._buffer
        if self._undo is not None and key < self._undo_below:
            self._undo.setdefault(key, old)
        if self.on_write is not None:
            self.on_write(key, row, old)
        if _LINKS in self.open_values:
            self.open_values[_LINKS][0].groups.pop(key, None)
        self.version += 1
        if row is None and self.engine is None:
            del buffer[key]
            if self._sorted_keys is not None:
                self._sorted_keys.remove(key)
            return
        if self._sorted_keys is not None and key not in buffer:
            self._sorted_keys.add(key)
        buffer[key] = row
        if self.engine is not None:
            self.buffered_bytes += len(key) + len(row or b"") + ROW_OVERHEAD_BYTES
            if old is not None:
                self._freed_bytes += len(old) + (len(key) if row is None else -len(row))
            if self.buffered_bytes >= self._flush_at or self._freed_bytes >= MAX_UNFLUSHED_FREED_BYTES:
                self._flush_in_command()

    def _flush_in_command(self) -> None:
        try:
            if not self.flush() and self.buffered_bytes >= MAX_COMMAND_BUFFER_BYTES and self.engine is not None:
                self.engine.wait_until_idle(MAX_WAIT_SECONDS)
                self.flush()
        except StorageError as error:
            raise self._failed(error) from error

    def flush(self) -> bool:
        """Move the buffer to the engine unless that is busy, and return whether it was moved. Raises a StorageError."""
        if self.engine is None or not self.engine.write(self._buffer, self._freed_bytes):
            self._flush_at = self.buffered_bytes + FLUSH_BYTES
            return False
        self._replace_buffer({})
        self._freed_bytes = 0
        return True

    def _replace_buffer(self, buffer: dict[bytes, bytes | None]) -> None:
        self._buffer, self._sorted_keys, self._flush_at = buffer, None, FLUSH_BYTES
        self.buffered_bytes = sum(len(key) + len(row or b"") + ROW_OVERHEAD_BYTES for key, row in buffer.items())

    def page(
        self, low: bytes, high: bytes, reverse: bool, limit: int, with_values: bool = True
    ) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        """Return the rows from one end of ``[low, high)`` up to some key, and that key, or None if they are all.

        Without ``with_values``, a row may be returned as empty.
        """
        try:
            engine = self.engine
            stored, has_more = ([], False) if engine is None else engine.scan(low, high, reverse, limit, with_values)
        except StorageError as error:
            raise self._failed(error) from error
        if self._sorted_keys is None:
            self._sorted_keys = SortedList(self._buffer)
        buffered = list(islice(self._sorted_keys.irange(low, high, (True, False), reverse), limit))
        ends = ([stored[-1][0]] if has_more else []) + buffered[limit - 1 :]
        end = (max if reverse else min)(ends, default=None)
        merged = {**dict(stored), **{key: self._buffer[key] for key in buffered}}
        keys = sorted(merged, reverse=reverse)
        keys = keys if end is None else keys[: keys.index(end) + 1]
        self.scanned_bytes += sum(map(len, filter(None, merged.values())))
        return [(key, row) for key in keys if (row := merged[key]) is not None], end

    # --- commands -----------------------------------------------------------------------------------------------------

    def open_value(self, key: bytes, value: Any, store: StoreValue, size: int) -> None:
        """Call ``store`` with a mutable value once the command can no longer change it."""
        self.open_values[key] = value, store
        if _LINKS in self.open_values:
            for other, store_other in self.open_values[_LINKS][0].take(key):
                self.open_values[other] = value, store_other
        self._open_bytes_left -= size + ROW_OVERHEAD_BYTES
        if self._open_bytes_left < 0:
            self._release_unreachable_values()

    def _release_unreachable_values(self) -> None:
        """Let one command visit more values than fit in memory."""
        self._open_bytes_left = MAX_OPEN_BYTES
        opened, keys_by_object = self.open_values, defaultdict[int, list[bytes]](list)
        for key in opened:
            if key != _LINKS:
                keys_by_object[id(opened[key][0])].append(key)
        for keys in keys_by_object.values():
            if keys[0] in opened and not sharing(opened[keys[0]], len(keys)):
                with suppress(Exception):  # the command may still repair the value, and otherwise fails when it ends
                    self._release(keys)
        self._open_bytes_left += 8 * ROW_OVERHEAD_BYTES * len(self.open_values)  # keeps the total time linear

    def _release(self, keys: list[bytes]) -> None:
        opened = self.open_values
        for key in keys:
            opened[key][1](key, opened[key][0])
        stores = {key: opened.pop(key)[1] for key in keys}
        if len(keys) > 1:
            if _LINKS not in opened:
                opened[_LINKS] = _Links(), lambda key, links: None
            opened[_LINKS][0].add(stores)

    def store_open_values(self) -> None:
        """Store the values that the command may have changed in place. Raise the first error after storing the rest."""
        opened, first_error = list(self.open_values.items()), None
        self.open_values.clear()
        self._open_bytes_left = MAX_OPEN_BYTES
        for key, (value, store) in opened:
            try:
                store(key, value)
            except RowFault:
                raise
            except BaseException as error:  # pickling runs the value's own methods, which may raise anything
                first_error = first_error or error
        if first_error is not None:
            raise first_error

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Undo the block's changes to the rows if it raises. The caller restores the DiskDicts themselves."""
        undo: dict[bytes, bytes | None] = {}
        self._undo, self._undo_below = undo, table_prefix(self.next_table + 1)
        try:
            yield
            self.store_open_values()
        except BaseException:
            self._undo = None
            self.open_values.clear()
            for key, row in undo.items():
                if (current := self.get(key)) is not None or row is not None:
                    self.put(key, row, current)
            raise
        finally:
            self._undo = None

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def saved(self) -> SavedRows:
        """Return everything that is not in the engine."""
        return SavedRows(self.next_table, sorted(self._tables), self._buffer)

    def restore(self, saved: SavedRows | None) -> None:
        """Continue from a snapshot. The engine must already have the rows of its checkpoint."""
        saved = saved or SavedRows(0, [], {})
        self.next_table, self._tables = max(self.next_table, saved.next_table), set(saved.tables)
        self._replace_buffer(saved.buffer)
        self.version += 1
        self.aliases, self.on_write = AliasWatch(), None

    def detach_engine(self) -> None:
        """Make every use of the engine a fault. A forked child has neither its files nor its threads."""
        self.engine = cast(RowEngine, _DetachedEngine())

    def scratch_copy(self) -> RowStore:
        """Return a copy for another thread. Changes to it stay in memory."""
        copy = RowStore()
        copy.engine = None if self.engine is None else self.engine.frozen_copy()
        copy.restore(self.saved()._replace(buffer=dict(self._buffer)))
        return copy

    def check(self) -> None:
        assert self._sorted_keys is None or list(self._sorted_keys) == sorted(self._buffer), "1: the key index is stale"
        assert self.is_writable or not self.open_values, "3: a value is open between commands"
