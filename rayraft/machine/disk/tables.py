"""The two implementations behind a `DiskDict`: rows on a node, and plain objects anywhere else."""

import reprlib
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum
from functools import partial
from typing import Any, NamedTuple, Protocol

from sortedcontainers import SortedDict

from rayraft.errors import BadCall
from rayraft.machine.disk.keys import decode_key
from rayraft.machine.disk.rows import TABLE_PREFIX_BYTES, RowStore, table_prefix
from rayraft.machine.disk.values import (
    HASH_BYTES,
    IMMUTABLE_TYPES,
    decode_record,
    encode_record,
    is_package_class,
    record_hash,
    sum_of_hashes,
    with_class_positions,
)
from rayraft.machine.hashing.enums import may_have_enum_names

MISSING: Any = object()
FIRST_PAGE_ROWS, MAX_PAGE_ROWS = 2, 1024
MAX_SEARCHED_ROWS, MAX_SEARCHED_BYTES = 1_000_000, 256 << 20  # these bound the delay of a node's start
_HASH_MODULUS = 1 << 8 * HASH_BYTES
_READ_ONLY_MESSAGE = "a query cannot change a DiskDict, because it runs on only one node: mark it with @rayraft.command"


class SortedTable(Protocol):
    """A sorted map from encoded keys to values. A missing value is `MISSING`."""

    @property
    def length(self) -> int: ...

    @property
    def hash(self) -> int: ...

    def contains(self, key: bytes) -> bool: ...

    def get(self, key: bytes) -> Any: ...

    def put(self, key: bytes, value: Any) -> None:
        """Raises TypeError or ValueError."""

    def put_many(self, items: dict[bytes, Any]) -> None:
        """Set all items, or raise TypeError or ValueError and set none."""

    def remove(self, key: bytes) -> bool:
        """Return whether the key existed. Unlike `pop`, this works even if the value cannot be unpickled."""

    def pop(self, key: bytes) -> Any: ...

    def items(self, low: bytes, high: bytes | None, reverse: bool, with_values: bool) -> Iterator[tuple[bytes, Any]]:
        """Yield the items in ``[low, high)``. Each step finds the next key as of that moment."""

    def cleared(self) -> SortedTable:
        """Return an empty table to use in place of this one."""


MEMORY_TABLES: weakref.WeakSet[MemoryTable] = weakref.WeakSet()


class MemoryTable:
    """Holds the values themselves, so it needs no command boundaries. It rejects the same values as a node does."""

    def __init__(self) -> None:
        self._values: SortedDict = SortedDict()
        MEMORY_TABLES.add(self)

    @property
    def length(self) -> int:
        return len(self._values)

    @property
    def hash(self) -> int:
        return sum_of_hashes(encode_record(key, value, []) for key, value in self._values.items()) % _HASH_MODULUS

    def contains(self, key: bytes) -> bool:
        return key in self._values

    def get(self, key: bytes) -> Any:
        return self._values.get(key, MISSING)

    def put(self, key: bytes, value: Any) -> None:
        self.put_many({key: value})

    def put_many(self, items: dict[bytes, Any]) -> None:
        for key, value in items.items():
            encode_record(key, value, [])
        self._values.update(items)

    def remove(self, key: bytes) -> bool:
        return self.pop(key) is not MISSING

    def pop(self, key: bytes) -> Any:
        return self._values.pop(key, MISSING)

    def items(self, low: bytes, high: bytes | None, reverse: bool, with_values: bool) -> Iterator[tuple[bytes, Any]]:
        while (key := next(self._values.irange(low, high, (True, False), reverse), None)) is not None:
            yield key, self._values[key]
            low, high = (low, key) if reverse else (key + b"\0", high)

    def cleared(self) -> SortedTable:
        return MemoryTable()


class SavedTable(NamedTuple):
    """A `StoredTable` in a pickle of the state. Snapshots refer to this class by name."""

    number: int
    length: int
    hash: int
    classes: list[type]


class _Loading(threading.local):
    last_table = 0  # the tables up to this number existed before the state that this thread is loading


_LOADING = _Loading()


@contextmanager
def loading_state(rows: RowStore) -> Iterator[None]:
    """Keep the rows that the block only reads as they are. Use this when one node rebuilds its object on its own.

    A value can pickle differently after an upgrade of its class, so storing it again would change this node's digest.
    """
    before, _LOADING.last_table = _LOADING.last_table, rows.next_table
    try:
        yield
        rows.store_open_values()
    finally:
        _LOADING.last_table = before


def _format_key(row_key: bytes) -> str:
    return f"key {reprlib.repr(decode_key(row_key[TABLE_PREFIX_BYTES:]))}"


class StoredTable:
    """A range of a `RowStore`. Its number, and so its rows' keys, may differ between nodes.

    1. ``length`` and ``hash`` describe the rows.
    2. Within a command, a row's mutable value is always the same object, and it is stored again when the command ends.
       Only the ``kept`` values outlive a command. Snapshots have them, so a restarted node behaves like any other.
    3. There are no rows outside ``[_low, _high)``. Scans start there, to skip the deletions at the ends of a queue.
    """

    __slots__ = (
        "__weakref__",
        "_classes",
        "_high",
        "_low",
        "_number",
        "_prefix",
        "_rows",
        "_seen",
        "hash",
        "kept",
        "length",
    )

    def __init__(self, rows: RowStore, saved: SavedTable) -> None:
        self._rows = rows
        self._number, self.length, self.hash, self._classes = saved
        self._prefix = self._low = table_prefix(saved.number)
        self._high = table_prefix(saved.number + 1)
        self._seen = b"", b"", -1  # the row that a scan last yielded: its key, its record and the store's version
        self.kept: dict[bytes, Any] = {}  # by row; see `rayraft.machine.disk.kept_values`
        rows.add_table_user(self, saved.number)

    @classmethod
    def new(cls, rows: RowStore) -> StoredTable:
        return cls(rows, SavedTable(rows.new_table(), 0, 0, []))

    def saved(self) -> SavedTable:
        return SavedTable(self._number, self.length, self.hash, self._classes)

    def alias(self) -> StoredTable:
        """Return a table for scanning the same rows, which does not share this one's length and bounds."""
        return StoredTable(self._rows, self.saved())

    @property
    def prefix(self) -> bytes:
        return self._prefix

    @property
    def classes(self) -> list[type]:
        """The classes that the records refer to by position."""
        return self._classes

    @property
    def has_package_objects(self) -> bool:
        return any(map(is_package_class, self._classes))

    @property
    def has_enums(self) -> bool:
        return any(issubclass(cls, Enum) for cls in self._classes)

    @property
    def has_version_dependent_hashes(self) -> bool:
        """Whether other packages or an earlier rayraft may hash the same rows differently."""
        return self.has_package_objects or self.has_enums

    def may_have_enum_names(self) -> bool:
        """Search for a row that was pickled, and so perhaps hashed, with enum names. Assume one in a large table."""
        if not self.has_enums:
            return False
        if self.length > MAX_SEARCHED_ROWS:
            return True
        searched = 0
        for _, record in self.records(b""):
            searched += len(record)
            if searched > MAX_SEARCHED_BYTES or may_have_enum_names(record):
                return True
        return False

    def contains(self, key: bytes) -> bool:
        return self._rows.get(self._prefix + key) is not None

    def record(self, key: bytes) -> bytes | None:
        """Return a row as it is stored."""
        return self._rows.get(self._prefix + key)

    def records(self, low: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys from ``low`` on, with their rows as they are stored. The table must not change meanwhile."""
        low, high = max(self._prefix + low, self._low), self._high
        while low < high:
            page, end = self._rows.page(low, high, False, MAX_PAGE_ROWS)
            yield from ((row_key[TABLE_PREFIX_BYTES:], record) for row_key, record in page)
            low = high if end is None else end + b"\0"

    def put_records(self, records: dict[bytes, bytes], classes: list[type]) -> None:
        """Store rows from another table, which has these ``classes``, without unpickling them."""
        self._classes += [cls for cls in dict.fromkeys(classes) if cls not in self._classes]
        positions = [*map(self._classes.index, classes)]
        if positions != [*range(len(classes))]:
            records = {key: with_class_positions(record, positions) for key, record in records.items()}
        self._write_many({self._prefix + key: record for key, record in records.items()})

    def get(self, key: bytes) -> Any:
        rows, row_key, seen = self._rows, self._prefix + key, self._seen
        record = seen[1] if seen[0] == row_key and seen[2] == rows.version else rows.get(row_key)
        return MISSING if record is None else self._open(row_key, record)

    def _open(self, row_key: bytes, record: bytes) -> Any:
        rows = self._rows
        if row_key in rows.open_values:
            return rows.open_values[row_key][0]
        if row_key in self.kept and rows.is_writable:  # a query gets a copy, like that of any other row
            rows.open_value(row_key, self.kept[row_key], self._store_changes, len(record))
            return self.kept[row_key]
        try:
            value = decode_record(record, self._classes)
        except (TypeError, AttributeError) as error:  # other errors may depend on the node, and keep their type
            kind = TypeError if isinstance(error, TypeError) else AttributeError
            raise kind(
                f"the value at {_format_key(row_key)} cannot be unpickled: {error}. Fix its class, overwrite it, or "
                "remove it with del"
            ) from error
        if type(value) not in IMMUTABLE_TYPES:
            if rows.is_writable:
                rows.open_value(row_key, value, self._store_changes, len(record))
            elif rows.on_query_read is not None:
                rows.on_query_read(value)
        return value

    def keep(self, values: dict[bytes, Any]) -> None:
        """Hold on to values, by row, until `KeptValues.settle` finds that the object does not refer to them."""
        self.kept.update(values)
        self._rows.kept.tables.add(self)

    def open_kept_values(self) -> None:
        for row_key, value in self.kept.items():
            self._rows.open_values.setdefault(row_key, (value, self._store_new))

    def _store_changes(self, row_key: bytes, value: Any, *, is_new: bool = False) -> None:
        """Store an open value again. ``is_new`` means that the running command has assigned it."""
        if not is_new and self._number <= _LOADING.last_table:
            return
        self.kept.pop(row_key, None)  # if it cannot be stored, only this command fails
        old = self._rows.get(row_key)
        try:
            record = encode_record(row_key[TABLE_PREFIX_BYTES:], value, self._classes, old or b"", is_recent=is_new)
        except (TypeError, ValueError) as error:
            kind = TypeError if isinstance(error, TypeError) else ValueError
            raise kind(
                f"the value at {_format_key(row_key)} was changed in place, but keeps its previous content: {error}"
            ) from error
        if record != old:
            self._write(row_key, record, old)
        is_released = row_key in self._rows.open_values  # before its command ends, because nothing refers to it
        if self._rows.kept.is_enabled and not is_released:
            self.keep({row_key: value})

    def _store_new(self, row_key: bytes, value: Any) -> None:
        self._store_changes(row_key, value, is_new=True)

    def _refuse_write(self) -> BadCall:
        self._rows.has_refused_write = True
        return BadCall(_READ_ONLY_MESSAGE)

    def put(self, key: bytes, value: Any) -> None:
        rows, row_key = self._rows, self._prefix + key
        if not rows.is_writable:
            raise self._refuse_write()
        record = encode_record(key, value, self._classes)
        self._write(row_key, record, rows.get(row_key))
        if self.kept:
            self.kept.pop(row_key, None)
        if type(value) not in IMMUTABLE_TYPES:
            rows.open_value(row_key, value, self._store_new, len(record))
        elif rows.open_values:
            rows.open_values.pop(row_key, None)

    def put_many(self, items: dict[bytes, Any]) -> None:
        rows, prefix, classes = self._rows, self._prefix, self._classes
        if not rows.is_writable:
            raise self._refuse_write()
        if not items:
            return
        records = {prefix + key: encode_record(key, value, classes) for key, value in items.items()}
        if rows.check_write is not None:
            for row_key in records:
                rows.check_write(row_key)
        self._write_many(records)
        for row_key in records if rows.open_values else ():  # all at once, since opening a value may store the others
            rows.open_values.pop(row_key, None)
        if not IMMUTABLE_TYPES.issuperset(map(type, items.values())):
            for (row_key, record), value in zip(records.items(), items.values(), strict=True):
                if type(value) not in IMMUTABLE_TYPES:
                    rows.open_value(row_key, value, self._store_new, len(record))

    def _write_many(self, records: dict[bytes, bytes]) -> None:
        old = self._rows.get_many(list(records))
        self.length += old.count(None)
        self.hash = (self.hash + sum_of_hashes(records.values()) - sum_of_hashes(filter(None, old))) % _HASH_MODULUS
        self._low, self._high = min(self._low, min(records)), max(self._high, max(records) + b"\0")
        self._rows.put_many(records, old)
        for row_key in records if self.kept else ():
            self.kept.pop(row_key, None)

    def _has_same_content(self, row_key: bytes, record: bytes, old: bytes | None) -> bool:
        """Return whether two hashes differ only because ``old`` was written with other versions."""
        if old is None or not self.has_version_dependent_hashes:
            return False
        try:
            rehashed = encode_record(row_key[TABLE_PREFIX_BYTES:], decode_record(old, self._classes), [])
        except Exception:  # unpickling runs the value's own methods
            return False
        return record_hash(rehashed) == record_hash(record)

    def _should_write(self, row_key: bytes, record: bytes, old: bytes | None, check: Callable[..., bool]) -> bool:
        """Return whether the resharding ``check``, which may raise, wants a row written. It sees only real changes."""
        # Whether two pickles are equal can differ between nodes, but not whether their hashes are.
        if old is not None and record_hash(old) == record_hash(record):
            return True
        is_unchanged = partial(self._has_same_content, row_key, record, old)
        return check(row_key, is_unchanged)

    def _write(self, row_key: bytes, record: bytes, old: bytes | None) -> None:
        """Store a row in place of ``old``, and update the table's length, hash and range of keys."""
        check = self._rows.check_write
        if check is not None and not self._should_write(row_key, record, old, check):
            return
        if old is None:
            self.length += 1
            self.hash = (self.hash + record_hash(record)) % _HASH_MODULUS
            if row_key < self._low:
                self._low = row_key
            if row_key >= self._high:
                self._high = row_key + b"\0"
        else:
            self.hash = (self.hash + record_hash(record) - record_hash(old)) % _HASH_MODULUS
        self._rows.put(row_key, record, old)

    def pop(self, key: bytes) -> Any:
        return self._delete(self._prefix + key, self._open)

    def remove(self, key: bytes) -> bool:
        return self._delete(self._prefix + key, lambda row_key, record: None) is not MISSING

    def _delete(self, row_key: bytes, read: Callable[[bytes, bytes], Any]) -> Any:
        rows = self._rows
        if not rows.is_writable:
            raise self._refuse_write()
        if (old := rows.get(row_key)) is None:
            return MISSING
        value = read(row_key, old)
        rows.open_values.pop(row_key, None)
        if self.kept:
            self.kept.pop(row_key, None)
        self.length, self.hash = self.length - 1, (self.hash - record_hash(old)) % _HASH_MODULUS
        rows.put(row_key, None, old)
        return value

    def items(self, low: bytes, high: bytes | None, reverse: bool, with_values: bool) -> Iterator[tuple[bytes, Any]]:
        rows, limit = self._rows, FIRST_PAGE_ROWS
        low, high = self._prefix + low, table_prefix(self._number + 1) if high is None else self._prefix + high
        while self.length and max(low, self._low) < min(high, self._high):
            version = rows.version
            page, end = rows.page(max(low, self._low), min(high, self._high), reverse, limit, with_values)
            if reverse and high >= self._high:
                self._high = page[0][0] + b"\0" if page else end or self._high
            elif not reverse and low <= self._low:
                self._low = page[0][0] if page else end + b"\0" if end else self._low
            limit = min(4 * limit, MAX_PAGE_ROWS)
            for row_key, record in page:
                if record:
                    self._seen = row_key, record, version
                yield row_key[TABLE_PREFIX_BYTES:], self._open(row_key, record) if with_values else None
                if rows.version != version:  # the rest of the page may be stale
                    end, limit = row_key, FIRST_PAGE_ROWS
                    break
            if end is None:
                return
            low, high = (low, end) if reverse else (end + b"\0", high)

    def cleared(self) -> SortedTable:
        if not self._rows.is_writable:
            raise self._refuse_write()
        opened = self._rows.open_values
        for row_key in [row_key for row_key in opened if row_key.startswith(self._prefix)]:
            del opened[row_key]
        self.kept.clear()
        return StoredTable.new(self._rows)  # the next snapshot deletes the old rows
