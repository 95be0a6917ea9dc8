"""`rayraft.DiskDict`: a sorted dictionary on the node's disk."""

from collections.abc import Callable, ItemsView, Iterable, Iterator, KeysView, Mapping, MutableMapping, ValuesView
from itertools import islice
from typing import Any, TypeVar, final, overload

from rayraft.errors import BadConfiguration
from rayraft.machine.disk.keys import decode_key, encode_key
from rayraft.machine.disk.rows import CURRENT, RowStore
from rayraft.machine.disk.tables import MEMORY_TABLES, MISSING, MemoryTable, SavedTable, SortedTable, StoredTable
from rayraft.machine.disk.values import encode_record
from rayraft.machine.pickling.by_value import pickle_with_visitor
from rayraft.machine.pickling.fidelity.weak import reduce_weak
from rayraft.machine.pickling.locks import reduce_lock
from rayraft.machine.pickling.recursion import dumping_state, is_dumping_state

Key = TypeVar("Key")
Value = TypeVar("Value")
Default = TypeVar("Default")
MAX_ITEMS_IN_REPR = 10
COPY_BATCH_ITEMS, COPY_BATCH_BYTES = 64, 12 << 20  # several pages, since a write discards the rest of the last one
# An iteration visits the keys that are added ahead of it. It raises after twice the initial size plus this many steps,
# because a loop that keeps adding them would block the group forever, and again after each restart.
MAX_EXTRA_STEPS, MAX_EXTRA_RANGE_STEPS = 10_000, 100_000


@final
class DiskDict(MutableMapping[Key, Value]):
    """A dictionary that each node keeps on its disk, for state that is larger than memory. It iterates in key order.

    ```python
    class Crawl:
        def __init__(self):
            self.seen = rayraft.DiskDict()

        @rayraft.command
        def visit(self, url, info):
            self.seen[url] = info
    ```

    A key is a str, bytes, int, float, None or a tuple of those, of up to 64 KiB. A value is anything picklable, of up
    to 64 MiB. Other keys and values raise TypeError or ValueError.

    A value that a command changes in place, as in ``self.seen[url].append(x)``, is stored when the command ends. So is
    a change through an attribute that refers to the value. Create a DiskDict in ``__init__`` or in a command, not as a
    class attribute.

    Outside a group, such as in a test of the plain class, the items are in memory.
    """

    __slots__ = ("_table",)
    _is_disk_dict = True  # for `values`, which cannot import this class
    _table: SortedTable

    def __init__(self, items: Mapping[Key, Value] | Iterable[tuple[Key, Value]] = (), /, **named: Value) -> None:
        rows = CURRENT.rows
        self._table = StoredTable.new(rows) if rows is not None and rows.is_writable else MemoryTable()
        if isinstance(items, (dict, list, tuple, DiskDict, _Items)):
            self._update_in_batches(_pairs(items, named))
        else:  # it may create its values, whose sizes are unknown
            for key, value in _pairs(items, named):
                self[key] = value

    def __init_subclass__(cls) -> None:
        raise TypeError(f"DiskDict cannot be subclassed. Give {cls.__name__} a DiskDict attribute instead")

    @classmethod
    def fromkeys(cls, keys: Iterable[Key], value: Any = None) -> DiskDict[Key, Any]:
        """Return a DiskDict that maps each of ``keys`` to ``value``."""
        return cls((key, value) for key in keys)

    # --- single items -------------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        return self._table.length

    def __contains__(self, key: object) -> bool:
        encoded = _encode_for_lookup(key)
        return encoded is not None and self._table.contains(encoded)

    def __getitem__(self, key: Key) -> Value:
        value: Value = self.get(key, MISSING)
        if value is MISSING:
            raise KeyError(key)
        return value

    @overload
    def get(self, key: Key, /) -> Value | None: ...
    @overload
    def get(self, key: Key, /, default: Value | Default) -> Value | Default: ...
    def get(self, key: Key, /, default: Any = None) -> Any:
        """Return the value of ``key``, or ``default`` if it is missing."""
        encoded = _encode_for_lookup(key)
        value = MISSING if encoded is None else self._table.get(encoded)
        return default if value is MISSING else value

    def __setitem__(self, key: Key, value: Value) -> None:
        self._table.put(encode_key(key), value)

    def __delitem__(self, key: Key) -> None:
        encoded = _encode_for_lookup(key)
        if encoded is None or not self._table.remove(encoded):
            raise KeyError(key)

    @overload
    def pop(self, key: Key, /) -> Value: ...
    @overload
    def pop(self, key: Key, /, default: Value | Default) -> Value | Default: ...
    def pop(self, key: Key, /, default: Any = MISSING) -> Any:
        """Remove ``key`` and return its value. If it is missing, return ``default`` or raise KeyError."""
        encoded = _encode_for_lookup(key)
        value = MISSING if encoded is None else self._table.pop(encoded)
        if value is MISSING and default is MISSING:
            raise KeyError(key)
        return default if value is MISSING else value

    def popitem(self, last: bool = True) -> tuple[Key, Value]:
        """Remove and return the item with the greatest key, or with ``last=False`` the smallest. Raises KeyError."""
        for encoded, _ in self._table.items(b"", None, last, False):
            return decode_key(encoded), self._table.pop(encoded)
        raise KeyError("popitem(): the DiskDict is empty")

    # --- many items ---------------------------------------------------------------------------------------------------

    def update(self, items: Any = (), /, **named: Value) -> None:
        """Set many items. If a key or value is invalid, none is set."""
        if type(items) in (DiskDict, _Items) and not named and self._accepts_every_key():
            self._update_in_batches(_pairs(items, {}))  # these are valid, and need not fit in memory
            return
        pairs = items.items() if type(items) is dict and not named else _pairs(items, named)
        encoded = {encode_key(key): value for key, value in pairs}
        self._table.put_many(encoded)

    def _update_in_batches(self, pairs: Iterator[tuple[Any, Any]]) -> None:
        """Write many items at once, because each write restarts a scan, but hold only a few that were read."""
        rows, batch = CURRENT.rows, []
        start = rows.scanned_bytes if rows else 0
        for pair in pairs:
            batch.append(pair)
            if len(batch) >= COPY_BATCH_ITEMS or (rows and rows.scanned_bytes >= start + COPY_BATCH_BYTES):
                self.update(batch)
                batch, start = [], rows.scanned_bytes if rows else 0
        if batch:
            self.update(batch)

    def _accepts_every_key(self) -> bool:
        """Return whether this is writable and on disk, and no reshard may refuse a write."""
        rows = CURRENT.rows
        return stored_table_of(self) is not None and rows is not None and rows.is_writable and rows.check_write is None

    def __or__(self, other: Mapping[Key, Value]) -> DiskDict[Key, Value]:
        return self.copy().__ior__(other) if isinstance(other, Mapping) else NotImplemented

    def __ior__(self, items: Mapping[Key, Value] | Iterable[tuple[Key, Value]]) -> DiskDict[Key, Value]:
        self.update(items)
        return self

    def clear(self) -> None:
        """Remove all items, in constant time."""
        self._table = self._table.cleared()

    def copy(self) -> DiskDict[Key, Value]:
        """Return a DiskDict with the same items. This takes time proportional to their size.

        As with a dict, both have the same value objects, but only until the command ends.
        """
        return DiskDict(self)

    def irange(
        self,
        minimum: Any = None,
        maximum: Any = None,
        inclusive: tuple[bool, bool] = (True, True),
        reverse: bool = False,
    ) -> Iterator[Key]:
        """Iterate over the keys from ``minimum`` to ``maximum``, where None means no bound.

        ``inclusive`` says whether each bound is included. Items may be added and removed during this iteration. It
        visits keys that are added ahead of it, and raises RuntimeError after twice the initial size plus 100,000 keys.
        """
        low = b"" if minimum is None else encode_key(minimum) + b"\0" * (not inclusive[0])
        high = None if maximum is None else encode_key(maximum) + b"\0" * bool(inclusive[1])
        return (decode_key(key) for key, _ in self._items(low, high, reverse, False, MAX_EXTRA_RANGE_STEPS))

    def _items(
        self, low: bytes, high: bytes | None, reverse: bool, with_values: bool, extra_steps: int
    ) -> Iterator[tuple[bytes, Any]]:
        table = self._table
        items, length = table.items(low, high, reverse, with_values), table.length
        limit = 2 * length + extra_steps
        for item in islice(items, limit) if CURRENT.rows is None or CURRENT.rows.limits_iteration else items:
            yield item
            if self._table is not table:  # cleared
                return
        if next(items, None) is not None:
            raise RuntimeError(
                f"an iteration over a DiskDict of {length:,} keys has reached its limit of {limit:,} steps, because "
                "the loop keeps adding keys ahead of it: iterate over a list of the keys instead"
            )

    def _all_items(self, *, reverse: bool, with_values: bool) -> Iterator[tuple[Key, Value]]:
        length = len(self)
        for key, value in self._items(b"", None, reverse, with_values, MAX_EXTRA_STEPS):
            yield decode_key(key), value
            if len(self) != length:
                raise RuntimeError("the DiskDict changed size during iteration: iterate over irange() instead")

    def __iter__(self) -> Iterator[Key]:
        return (key for key, _ in self._all_items(reverse=False, with_values=False))

    def __reversed__(self) -> Iterator[Key]:
        return (key for key, _ in self._all_items(reverse=True, with_values=False))

    def keys(self) -> KeysView[Key]:
        """Return a view of the keys, in order."""
        return _Keys(self)

    def values(self) -> ValuesView[Value]:
        """Return a view of the values, in key order."""
        return _Values(self)

    def items(self) -> ItemsView[Key, Value]:
        """Return a view of the items, in key order."""
        return _Items(self)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Mapping):
            return NotImplemented
        return len(self) == len(other) and all(item in self.items() for item in other.items())

    def __repr__(self) -> str:
        shown = ", ".join(f"{key!r}: {value!r}" for key, value in islice(self.items(), MAX_ITEMS_IN_REPR))
        more = f", and {len(self) - MAX_ITEMS_IN_REPR:,} more" if len(self) > MAX_ITEMS_IN_REPR else ""
        return f"DiskDict({{{shown}{more}}})"

    # --- the state ----------------------------------------------------------------------------------------------------

    def __reduce__(self) -> tuple[Any, ...]:
        """In a pickle of the node's state, refer to the rows. Anywhere else, such as in a result, include the items."""
        if isinstance(self._table, StoredTable) and is_dumping_state():
            return _attach, (self._table.saved(),), self._table.kept or None
        return DiskDict, (), None, None, iter(self.items())

    def __setstate__(self, kept: dict[bytes, Any]) -> None:
        """Take the values that the rest of the unpickled state refers to."""
        assert isinstance(self._table, StoredTable)
        self._table.keep(kept)

    def __rayraft_digest__(self) -> tuple[int, int]:
        return self._table.length, self._table.hash


class _Keys(KeysView[Any]):
    _mapping: DiskDict[Any, Any]

    def __reversed__(self) -> Iterator[Any]:
        return self._mapping.__reversed__()


class _Items(ItemsView[Any, Any]):
    _mapping: DiskDict[Any, Any]

    def __iter__(self) -> Iterator[tuple[Any, Any]]:
        return self._mapping._all_items(reverse=False, with_values=True)

    def __reversed__(self) -> Iterator[tuple[Any, Any]]:
        return self._mapping._all_items(reverse=True, with_values=True)


class _Values(ValuesView[Any]):
    _mapping: DiskDict[Any, Any]

    def __iter__(self) -> Iterator[Any]:
        return (value for _, value in _Items(self._mapping))

    def __reversed__(self) -> Iterator[Any]:
        return (value for _, value in reversed(_Items(self._mapping)))


def _pairs(items: Any, named: Mapping[str, Any]) -> Iterator[tuple[Any, Any]]:
    if isinstance(items, Mapping):
        yield from items.items()
    else:
        yield from ((key, items[key]) for key in items.keys()) if hasattr(items, "keys") else items  # noqa: SIM118
    yield from named.items()


def _encode_for_lookup(key: Any) -> bytes | None:
    """Return None for a key that cannot be stored, and so is missing. An unhashable key raises, as with a dict."""
    try:
        return encode_key(key)
    except TypeError, ValueError:
        hash(key)
        return None


def _attach(saved: SavedTable) -> DiskDict[Any, Any]:
    """Unpickle a DiskDict whose rows are in the current replica. Snapshots refer to this function by name."""
    disk_dict: DiskDict[Any, Any] = DiskDict.__new__(DiskDict)
    disk_dict._table = StoredTable(CURRENT.rows or RowStore(), saved)
    return disk_dict


def stored_table_of(container: Any) -> StoredTable | None:
    """Return the table behind a DiskDict on a node, or None for anything else."""
    return container._table if type(container) is DiskDict and isinstance(container._table, StoredTable) else None


def keys_across_commands(disk_dict: DiskDict[Any, Any]) -> Iterator[Any]:
    """Iterate over the keys while commands run in between, even if a rollback replaces the DiskDict object."""
    table = disk_dict._table
    table = table.alias() if isinstance(table, StoredTable) else table
    return (decode_key(key) for key, _ in table.items(b"", None, False, False))


def check_items(items: Mapping[Any, Any]) -> None:
    """Raise TypeError or ValueError unless a DiskDict accepts these. The source of `DiskKeyValue` imports this."""
    for key, value in items.items():
        encode_record(encode_key(key), value, [])


def check_class_attributes(cls: type) -> None:
    """Raise BadConfiguration if a class attribute is a DiskDict, which would belong to no replica's disk."""
    for base in cls.__mro__:
        for name, value in vars(base).items():
            if type(value) is DiskDict:
                raise BadConfiguration(
                    f"{base.__name__}.{name} is a DiskDict in a class attribute, which cannot be on disk. Create it in "
                    f"__init__ instead: self.{name} = rayraft.DiskDict()"
                )


def has_disk_dict_in_memory(get_state: Callable[[], Any]) -> bool:
    """Return whether a state contains a DiskDict that was created outside its node, such as an argument of `start`."""
    found = []

    def visit(obj: Any) -> tuple[Any, ...] | None:
        if type(obj) is DiskDict and isinstance(obj._table, MemoryTable):
            found.append(obj)
            return dict, ()
        return reduce_lock(obj) or reduce_weak(obj)

    try:
        with dumping_state():
            return bool(MEMORY_TABLES and pickle_with_visitor(get_state(), visit) and found)
    except Exception:  # an unpicklable state is reported with its cause elsewhere
        return False
