"""The rows of all the DiskDicts of one replica: a write buffer in memory, over a sorted engine on disk.

The engine has no write-ahead log and need not survive a crash. A node always restarts from a snapshot, which contains
a checkpoint of the engine and the buffer, and then replays the Raft log.

A *table* holds one DiskDict, and a *row* one of its items as bytes, under a key that starts with the table's number.
A command that reads a mutable value gets an unpickled object, which it may change in place. That value is *open* until
it is stored back into its row: when the command ends, or earlier if it is *released* to save memory. *Links* remember
which released rows had the same object.
"""

import threading
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from itertools import compress, groupby, islice
from typing import Any, Final, NamedTuple, Protocol, cast

from sortedcontainers import SortedList

from rayraft.errors import StorageError
from rayraft.machine.disk.kept_values import KeptValues
from rayraft.machine.disk.references import sharing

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
# The positions in an entry of `RowStore.open_values`.
_VALUE: Final = 0
_STORE: Final = 1
_BYTES_PER_HELD_VALUE = 8 * ROW_OVERHEAD_BYTES  # by which each value that stays open delays the next release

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


class EngineDetached(StorageError):
    """A forked child has tried to use the database. The same work may succeed in the node's process."""


class _DetachedEngine:
    def frozen_copy(self) -> _DetachedEngine:
        return self

    def __getattr__(self, name: str) -> Any:
        raise EngineDetached("a forked child cannot use the database")


class _FrozenOnFirstUse:
    """Puts off a `RowEngine.frozen_copy`, because releasing one makes RocksDB rewrite files that snapshots share."""

    def __init__(self, engine: RowEngine) -> None:
        self._frozen = cache(engine.frozen_copy)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._frozen(), name)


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
        """Remember that these rows had the same object. A flat tuple takes less memory than one of pairs."""
        items: list[Any] = []
        for key, store in rows.items():
            shared_store = self._functions.setdefault(store, store)
            items.append(key)
            items.append(shared_store)
        group = tuple(items)
        self.groups.update(dict.fromkeys(rows, group))

    def take(self, key: bytes) -> list[tuple[bytes, StoreValue]]:
        """Forget the group of ``key``, and return its other rows that have not been assigned or deleted since."""
        group = self.groups.pop(key, ())  # a flat tuple: key, store function, key, store function, and so on
        keys = group[::2]
        stores = group[1::2]
        # An assignment or deletion takes a row out of ``groups``, but leaves it in the tuple.
        rows = [(other, store) for other, store in zip(keys, stores, strict=True) if self.groups.get(other) is group]
        for other, _ in rows:
            del self.groups[other]
        return rows


def _store_nothing(key: bytes, links: _Links) -> None:
    """The `StoreValue` of the `_LINKS` entry, which is not a row."""


class _Current(threading.local):
    rows: RowStore | None = None


CURRENT = _Current()  # the rows of the replica that this thread last ran


@contextmanager
def current_rows(rows: RowStore | None) -> Iterator[None]:
    """Bind the DiskDicts that this thread creates or unpickles to ``rows``. With None, they are in memory."""
    before = CURRENT.rows
    CURRENT.rows = rows
    try:
        yield
    finally:
        CURRENT.rows = before


def table_prefix(number: int) -> bytes:
    """Return the bytes that start the key of every row in a table. Prefixes sort like their numbers."""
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
        self.version = 0  # grows with every write, so that readers can tell whether a row they have read may be stale
        # The mutable values that the running command holds, by row, each with the function that stores it.
        self.open_values: dict[bytes, tuple[Any, StoreValue]] = {}
        self.kept = KeptValues()  # the values that the object still refers to after their command
        # For resharding. The first gets a row's key before a command changes its value, and may raise. The second gets
        # the key, the new row and the old row of every change, including a rollback.
        self.check_write: Callable[..., bool] | None = None
        self.on_write: Callable[[bytes, bytes | None, bytes | None], None] | None = None
        self.on_query_read: Callable[[Any], None] | None = None  # gets each mutable value that a query unpickles
        self.has_refused_write = False  # a query that has tried one runs again as a command
        self.buffered_bytes = 0
        self.scanned_bytes = 0  # of all pages so far
        self.next_table = 0  # the highest table number so far; the first table gets 1
        self._buffer: dict[bytes, bytes | None] = {}
        self._sorted_keys: SortedList | None = None  # those of the buffer; built by the first scan after a flush
        self._flush_at = FLUSH_BYTES  # the ``buffered_bytes`` at which to try the next flush
        self._freed_bytes = 0  # by the buffered changes; a few deletions can free much, so this also causes a flush
        self._open_bytes_left = MAX_OPEN_BYTES  # until unreachable open values are released
        self._tables: set[int] = set()  # those that may have rows
        # The objects that keep a table alive, each with its number. A table without any is garbage.
        self._table_users: weakref.WeakKeyDictionary[object, int] = weakref.WeakKeyDictionary()
        self._undo: dict[bytes, bytes | None] | None = None  # during a `transaction`: the rows as they were before it
        self._undo_below = b""  # keys from here on are in tables that the transaction created, which need no undo

    @property
    def in_use(self) -> bool:
        """Whether any table has ever been created."""
        return self.next_table > 0

    @contextmanager
    def writable(self) -> Iterator[None]:
        """Let this thread create and change DiskDicts outside a command. Raise StorageError if the engine fails.

        Open values are stored at the end of the block, or discarded if it raises.
        """
        rows_before = CURRENT.rows
        was_writable = self.is_writable
        CURRENT.rows = self
        self.is_writable = True
        try:
            yield
            self.store_open_values()
        finally:
            self.open_values.clear()
            CURRENT.rows = rows_before
            self.is_writable = was_writable
            self.raise_fault()

    def raise_fault(self) -> None:
        if self.fault is not None:
            raise self.fault

    def record_fault(self, error: StorageError) -> RowFault:
        """Remember the engine's first failure, and return the exception that unwinds the running method."""
        if self.fault is None:
            self.fault = error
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
        for user in list(self._table_users):
            may_have_names = getattr(user, "may_have_enum_names", None)
            if may_have_names is not None and may_have_names():
                return True
        return False

    def drop_unused_tables(self) -> None:
        """Delete the rows of DiskDicts that no longer exist. Call this between commands. Raises a StorageError."""
        used = set(self._table_users.values())
        unused: set[int] = set()
        ranges = []
        # Commands may create many temporary tables, and each range deletion slows reads down until it is compacted.
        # So consecutive unused tables share one range.
        for is_used, group in groupby(sorted(self._tables), key=used.__contains__):
            if not is_used:
                numbers = list(group)
                ranges.append((table_prefix(numbers[0]), table_prefix(numbers[-1] + 1)))
                unused.update(numbers)
        if not ranges:
            return
        if self.engine is not None:
            is_deleted = self.engine.delete_ranges(ranges)
            if not is_deleted:  # the engine is busy, so a later call tries again
                return
        self._tables -= unused
        prefixes = set(map(table_prefix, unused))
        kept_rows = {key: row for key, row in self._buffer.items() if key[:TABLE_PREFIX_BYTES] not in prefixes}
        self._replace_buffer(kept_rows)

    # --- rows ---------------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        """Return a row from the buffer or else from the engine, or None if it does not exist."""
        row: bytes | None = self._buffer.get(key, _NOT_BUFFERED)
        if row is not _NOT_BUFFERED:
            return row
        if self.engine is None:
            return None
        try:
            return self.engine.get(key)
        except StorageError as error:
            raise self.record_fault(error) from error

    def get_many(self, keys: list[bytes]) -> Sequence[bytes | None]:
        """Like `get` for each key, with one request to the engine."""
        if self.engine is None:
            return list(map(self._buffer.get, keys))
        try:
            stored = self.engine.get_many(keys)
        except StorageError as error:
            raise self.record_fault(error) from error
        if not self._buffer:
            return stored
        return list(map(self._buffer.get, keys, stored))  # each stored row is the default for its key

    def put_many(self, rows: dict[bytes, bytes], old_rows: Sequence[bytes | None]) -> None:
        """Like `put` for each row. ``old_rows`` has the rows that they replace, in order, with None for a new key."""
        if self._undo is not None:  # a transaction needs the original rows of the tables that predate it
            for key, old in zip(rows, old_rows, strict=True):
                if key < self._undo_below:
                    self._undo.setdefault(key, old)
        if self.on_write is not None:
            for (key, row), old in zip(rows.items(), old_rows, strict=True):
                self.on_write(key, row, old)
        if _LINKS in self.open_values:
            links = self.open_values[_LINKS][_VALUE]
            for key in rows:
                links.groups.pop(key, None)  # the row no longer shares its object with others
        self.version += 1
        if self._sorted_keys is not None:
            self._sorted_keys.update([key for key in rows if key not in self._buffer])
        self._buffer.update(rows)
        # Flush once the buffer is large, or the engine could reclaim much space.
        if self.engine is not None:
            key_bytes = sum(map(len, rows))
            row_bytes = sum(map(len, rows.values()))
            self.buffered_bytes += key_bytes + row_bytes + len(rows) * ROW_OVERHEAD_BYTES
            if any(old_rows):
                replaced_rows = filter(None, old_rows)
                replacements = compress(rows.values(), old_rows)  # the new rows that have an old one
                self._freed_bytes += sum(map(len, replaced_rows)) - sum(map(len, replacements))
            if self.buffered_bytes >= self._flush_at or self._freed_bytes >= MAX_UNFLUSHED_FREED_BYTES:
                self._flush_in_command()

    def put(self, key: bytes, row: bytes | None, old: bytes | None) -> None:
        """Replace the row ``old`` with ``row``. A ``row`` of None deletes it, and ``old`` is None for a new key."""
        buffer = self._buffer
        # A transaction needs the original rows of the tables that predate it.
        if self._undo is not None and key < self._undo_below:
            self._undo.setdefault(key, old)
        if self.on_write is not None:
            self.on_write(key, row, old)
        if _LINKS in self.open_values:
            links = self.open_values[_LINKS][_VALUE]
            links.groups.pop(key, None)  # the row no longer shares its object with others
        self.version += 1
        if row is None and self.engine is None:  # there is no stored row that a None in the buffer would have to hide
            del buffer[key]
            if self._sorted_keys is not None:
                self._sorted_keys.remove(key)
            return
        if self._sorted_keys is not None and key not in buffer:
            self._sorted_keys.add(key)
        buffer[key] = row
        # Flush once the buffer is large, or the engine could reclaim much space.
        if self.engine is not None:
            row_bytes = 0 if row is None else len(row)
            self.buffered_bytes += len(key) + row_bytes + ROW_OVERHEAD_BYTES
            if old is not None:
                self._freed_bytes += len(old) - row_bytes
                if row is None:  # a deletion frees the key too
                    self._freed_bytes += len(key)
            if self.buffered_bytes >= self._flush_at or self._freed_bytes >= MAX_UNFLUSHED_FREED_BYTES:
                self._flush_in_command()

    def _flush_in_command(self) -> None:
        """Flush while a command runs. Wait for a busy engine only if the buffer has grown too large."""
        try:
            is_flushed = self.flush()
            if not is_flushed and self.buffered_bytes >= MAX_COMMAND_BUFFER_BYTES and self.engine is not None:
                self.engine.wait_until_idle(MAX_WAIT_SECONDS)
                self.flush()
        except StorageError as error:
            raise self.record_fault(error) from error

    def flush(self) -> bool:
        """Move the buffer to the engine unless that is busy, and return whether it was moved. Raises a StorageError."""
        is_written = False
        if self.engine is not None:
            is_written = self.engine.write(self._buffer, self._freed_bytes)
        if not is_written:
            self._flush_at = self.buffered_bytes + FLUSH_BYTES  # try again once the buffer has grown
            return False
        self._replace_buffer({})
        self._freed_bytes = 0
        return True

    def _replace_buffer(self, buffer: dict[bytes, bytes | None]) -> None:
        """Use another buffer, and reset what is derived from it."""
        self._buffer = buffer
        self._sorted_keys = None
        self._flush_at = FLUSH_BYTES
        self.buffered_bytes = sum(len(key) + len(row or b"") + ROW_OVERHEAD_BYTES for key, row in buffer.items())

    def page(
        self, low: bytes, high: bytes, reverse: bool, limit: int, with_values: bool = True
    ) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        """Return a page of rows from one end of ``[low, high)``, and the key at which the page ends.

        That key is None if the page covers the whole range. The page merges up to ``limit`` rows from the engine with
        up to ``limit`` from the buffer. Without ``with_values``, a row may be returned as empty.
        """
        stored: list[tuple[bytes, bytes]] = []
        engine_has_more = False
        if self.engine is not None:
            try:
                stored, engine_has_more = self.engine.scan(low, high, reverse, limit, with_values)
            except StorageError as error:
                raise self.record_fault(error) from error
        if self._sorted_keys is None:
            self._sorted_keys = SortedList(self._buffer)
        keys_in_range = self._sorted_keys.irange(low, high, inclusive=(True, False), reverse=reverse)
        buffered_keys = list(islice(keys_in_range, limit))

        # The page ends where the first of the two sources was cut off, because rows beyond that may be missing.
        cutoffs = []
        if engine_has_more:
            last_stored_key, _ = stored[-1]
            cutoffs.append(last_stored_key)
        if buffered_keys and len(buffered_keys) == limit:
            cutoffs.append(buffered_keys[-1])
        earliest = max if reverse else min
        end = earliest(cutoffs, default=None)

        merged: dict[bytes, bytes | None] = dict(stored)
        for key in buffered_keys:
            merged[key] = self._buffer[key]
        self.scanned_bytes += sum(map(len, filter(None, merged.values())))
        keys = sorted(merged, reverse=reverse)
        if end is not None:
            keys = keys[: keys.index(end) + 1]
        rows = []
        for key in keys:
            row = merged[key]
            if row is not None:  # None is a buffered deletion
                rows.append((key, row))
        return rows, end

    # --- commands -----------------------------------------------------------------------------------------------------

    def open_value(self, key: bytes, value: Any, store: StoreValue, size: int) -> None:
        """Open a mutable value: arrange for ``store(key, value)`` to run once the command can no longer change it.

        ``size`` is in bytes. Once enough has been opened, the values that the command has let go of are released.
        """
        self.open_values[key] = value, store
        if _LINKS in self.open_values:
            # The rows that shared one object with this row before their release share this value now (invariant 3).
            links = self.open_values[_LINKS][_VALUE]
            for other, store_other in links.take(key):
                self.open_values[other] = value, store_other
        self._open_bytes_left -= size + ROW_OVERHEAD_BYTES
        if self._open_bytes_left < 0:
            self._release_unreachable_values()

    def _release_unreachable_values(self) -> None:
        """Store and forget the values that the command no longer refers to, so it can visit more than fit in memory.

        `sharing` counts the references to a value, so no local variable here may hold one.
        """
        self._open_bytes_left = MAX_OPEN_BYTES
        opened = self.open_values
        keys_by_object: defaultdict[int, list[bytes]] = defaultdict(list)  # several rows may have the same object
        for key in opened:
            if key != _LINKS:
                object_id = id(opened[key][_VALUE])
                keys_by_object[object_id].append(key)
        for keys in keys_by_object.values():
            first_key = keys[0]
            if first_key not in opened:  # storing an earlier value has closed it
                continue
            # Does anything refer to the value, or to a part of it, besides these entries? Doubt counts as yes.
            is_reachable = sharing(opened[first_key], len(keys))
            if not is_reachable:
                with suppress(Exception):  # the command may still repair the value, and otherwise fails when it ends
                    self._release(keys)
        # The more values stay open, the later they are examined again. This keeps the total time linear.
        self._open_bytes_left += _BYTES_PER_HELD_VALUE * len(self.open_values)

    def _release(self, keys: list[bytes]) -> None:
        """Store and close the rows that have one object. If storing any of them fails, they all stay open."""
        opened = self.open_values
        for key in keys:
            store = opened[key][_STORE]
            store(key, opened[key][_VALUE])
        stores = {key: opened[key][_STORE] for key in keys}
        for key in keys:
            del opened[key]
        if len(keys) > 1:  # they must share an object again if the command reopens one of them
            if _LINKS not in opened:
                opened[_LINKS] = _Links(), _store_nothing
            links = opened[_LINKS][_VALUE]
            links.add(stores)

    def store_open_values(self) -> None:
        """Store the values that the command may have changed in place. Raise the first error after storing the rest."""
        opened = list(self.open_values.items())
        first_error: BaseException | None = None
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

    @property
    def in_transaction(self) -> bool:
        return self._undo is not None

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Undo the block's changes to the rows if it raises. The caller restores the DiskDicts themselves."""
        undo: dict[bytes, bytes | None] = {}
        self._undo = undo
        self._undo_below = table_prefix(self.next_table + 1)  # the first table that the block may create
        try:
            yield
            self.store_open_values()
        except BaseException:
            self._undo = None  # the writes below must not be recorded
            self.open_values.clear()
            for key, original in undo.items():
                current = self.get(key)
                if current is None and original is None:  # the block added the row and deleted it again
                    continue
                self.put(key, original, current)
            raise
        finally:
            self._undo = None

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def saved(self) -> SavedRows:
        """Return everything that is not in the engine."""
        return SavedRows(self.next_table, sorted(self._tables), self._buffer)

    def restore(self, saved: SavedRows | None) -> None:
        """Continue from a snapshot. The engine must already have the rows of its checkpoint."""
        if saved is None:  # the snapshot's object had never used a DiskDict
            saved = SavedRows(next_table=0, tables=[], buffer={})
        self.next_table = max(self.next_table, saved.next_table)  # a table's number is never reused
        self._tables = set(saved.tables)
        self._replace_buffer(saved.buffer)
        self.version += 1
        self.on_write = None  # it tracked the rows that were just replaced

    def detach_engine(self) -> None:
        """Make every use of the engine a fault. A forked child has neither its files nor its threads."""
        if self.engine is not None:
            self.engine = cast(RowEngine, _DetachedEngine())

    def scratch_copy(self, *, is_paused: bool = False) -> RowStore:
        """Return a copy for another thread. Changes to it stay in memory.

        ``is_paused`` promises that no command runs while the copy is in use.
        """
        copy = RowStore()
        if self.engine is not None and is_paused:
            copy.engine = cast(RowEngine, _FrozenOnFirstUse(self.engine))
        elif self.engine is not None:
            copy.engine = self.engine.frozen_copy()
        saved = self.saved()._replace(buffer=dict(self._buffer))  # `restore` adopts the buffer without copying it
        copy.restore(saved)
        return copy

    def check(self) -> None:
        """Assert the invariants that can be checked from the current state."""
        assert self._sorted_keys is None or list(self._sorted_keys) == sorted(self._buffer), "1: the key index is stale"
        assert self.is_writable or not self.open_values, "3: a value is open between commands"
