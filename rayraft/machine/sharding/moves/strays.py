"""Notice commands that write rows under other keys than those that route them.

A move takes each row to the shard of its own key, where such a command could no longer reach it. So the first stray
write is recorded, which makes `reshard` refuse, and stray writes during a reshard raise.
"""

from __future__ import annotations

import reprlib
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from itertools import islice
from operator import is_
from typing import Any, NamedTuple

from rayraft.errors import BadCall
from rayraft.machine.api.services import Services
from rayraft.machine.disk.disk_dict import DiskDict, stored_table_of
from rayraft.machine.disk.keys import decode_key
from rayraft.machine.disk.rows import TABLE_PREFIX_BYTES, RowStore
from rayraft.machine.hashing.content import state_content
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.hashing.enums import enum_by_name
from rayraft.machine.sharding.by_key import declared_attributes
from rayraft.machine.sharding.moves.partitions import KEY_VALUE_DATA, NO_SLOT, containers_of, is_key_value, slot_for_row
from rayraft.machine.sharding.routes import Route
from rayraft.machine.sharding.shard import Shard

FIRST_SAMPLED_CALLS, SAMPLE_INTERVAL_CALLS = 8, 256  # of each command, per process
MAX_SAMPLED_ROWS = 256  # in a larger container, only the rows that a call's arguments name are compared
MAX_INITIAL_ROWS = 10_000
KEY_ADVICE = (
    'Start the row\'s key with the routing key, as in (user, 7) or "{user}/7", or list every key that the command '
    "writes with keys="
)
_APPEND_ONLY_DICTS = (dict, defaultdict, Counter)  # an inserted key always goes to the end
_SIZED_TYPES = frozenset({dict, list, set, bytearray, defaultdict, OrderedDict, Counter, deque})
_KEY_TYPES = (str, bytes, int)
_NO_KEY: Any = object()


class StrayWrite(NamedTuple):
    """Snapshots store it as a plain tuple."""

    method: str
    route: tuple[str, ...]  # the parameters that routed the method
    attribute: str
    key: Any  # the row's, or its repr if it is of an arbitrary type
    description: str


def route_parameters(route: Route | None) -> tuple[str, ...]:
    return () if route is None else (route.key, *route.keys, route.prefix)


class StrayWatch:
    """Wraps the commands of a partitioned object.

    1. It sees every write to a `DiskDict` and the keys that each command appends to a dict. Whether a command raises
       depends only on these, so it is the same on every node.
    2. Changes in place and additions to a set are only sampled. They are recorded, which no outcome depends on.
    """

    def __init__(self, services: Services, rows: RowStore, obj: Any, calls: Counter[str]) -> None:
        """``calls`` counts the calls of each command."""
        self._services, self._rows, self._object, self._calls = services, rows, obj, calls
        self._names = (KEY_VALUE_DATA,) * is_key_value(obj) + declared_attributes(type(obj))

    def run(self, name: str, method: Callable[..., Any], route: Route | None, /, *args: Any, **kwargs: Any) -> Any:
        """Call a method of the object. ``route`` is None for a timer's call."""
        shard, calls = self._services.shard, self._calls
        keys = None
        with suppress(Exception):  # the method reports invalid arguments
            keys = None if route is None else route.all_keys(args, kwargs)
        if not (shard.is_resharding or keys):
            return method(*args, **kwargs)
        call = _WatchedCall(self._object, shard, name, route, keys)
        calls[name] += 1
        is_sampled = calls[name] <= FIRST_SAMPLED_CALLS or not calls[name] % SAMPLE_INTERVAL_CALLS
        for attribute in self._names:
            call.watch(attribute, (*args, *kwargs.values()) if is_sampled else None)
        self._rows.check_write = call.check_disk_write if call.tables else None
        try:
            return method(*args, **kwargs)
        finally:
            try:
                if self._rows.open_values:
                    self._rows.store_open_values()
            finally:
                self._rows.check_write = None
                call.check_memory()


class _WatchedCall:
    __slots__ = ("_keys", "_method", "_object", "_route", "_samples", "_shard", "_slots", "_tails", "tables")

    def __init__(self, obj: Any, shard: Shard, method: str, route: Route | None, keys: list[Any] | None) -> None:
        self._object, self._shard, self._method, self._route, self._keys = obj, shard, method, route, keys
        self._slots: set[int] | None = None
        self.tables: dict[bytes, str] = {}  # attributes by table prefix
        self._tails: list[tuple[str, dict[Any, Any], int, Any]] = []  # each dict with its length and last key
        # Each container with the outlines of some rows, and whether those are all.
        self._samples: list[tuple[str, Any, dict[Any, list[Any]], bool]] = []

    def watch(self, attribute: str, arguments: Iterable[Any] | None) -> None:
        container: Any = getattr(self._object, attribute, None)
        if type(container) in _APPEND_ONLY_DICTS:
            self._tails.append((attribute, container, len(container), next(reversed(container), _NO_KEY)))
        elif (table := stored_table_of(container)) is not None:
            self.tables[table.prefix] = attribute
        if arguments is not None and isinstance(container, (dict, set)):
            is_small = len(container) <= MAX_SAMPLED_ROWS
            keys = container if is_small else [key for key in arguments if type(key) in _KEY_TYPES]
            self._samples.append((attribute, container, {key: _outline(container, key) for key in keys}, is_small))

    def _is_stray(self, key: Any) -> bool:
        if self._keys is None:  # a call without keys may write any row that is not moving
            return self._shard.is_moving(slot_for_row(key))
        if type(key) is str and len(self._keys) == 1 and type(self._keys[0]) is str and key == self._keys[0]:
            return False
        if self._slots is None:
            self._slots = {*map(slot_for_row, self._keys)} - {NO_SLOT}
        return slot_for_row(key) not in self._slots

    def check_disk_write(self, row_key: bytes, is_unchanged: Callable[[], bool] = lambda: False) -> bool:
        """Return whether to write a row. ``is_unchanged`` is costly, so only a stray row needs it."""
        attribute = self.tables.get(row_key[:TABLE_PREFIX_BYTES])
        if attribute is not None and self._is_stray(key := decode_key(row_key[TABLE_PREFIX_BYTES:])):
            if is_unchanged():
                return False
            if self._shard.is_resharding:
                raise self._refusal(attribute, key)
            self._record(attribute, key)
        return True

    def check_memory(self) -> None:
        shard, refusal = self._shard, None
        for attribute, container, length, last in self._tails:
            for key in filter(self._is_stray, _appended_keys(container, length, last)):
                if not shard.is_resharding:
                    self._record(attribute, key)
                    break
                refusal = refusal or self._refusal(attribute, key)
                # In any other slot, the row may have existed before.
                if not (shard.owns(slot := slot_for_row(key)) or shard.is_moving(slot)):
                    del container[key]
        if refusal is not None:
            raise refusal
        for attribute, container, outlines, is_complete in self._samples:
            for key in container if is_complete else outlines:
                before, after = outlines.get(key, []), _outline(container, key)
                if after and not _is_same(before, after) and self._is_stray(key):
                    self._record(attribute, key)

    def _describe(self, attribute: str, key: Any) -> str:
        routed = f" for the key {', '.join(map(reprlib.repr, self._keys[:3]))}" if self._keys else ""
        return f"{type(self._object).__name__}.{self._method}{routed} wrote {attribute}[{reprlib.repr(key)}]"

    def _record(self, attribute: str, key: Any) -> None:
        if self._shard.stray_write is None:
            stored = key if _is_plain(key) else reprlib.repr(key)
            route, description = route_parameters(self._route), self._describe(attribute, key)
            self._shard.stray_write = tuple(StrayWrite(self._method, route, attribute, stored, description))

    def _refusal(self, attribute: str, key: Any) -> BadCall:
        return BadCall(
            f"{self._describe(attribute, key)}, which is not allowed during a reshard, because that row may belong to "
            f"another shard. {KEY_ADVICE}"
        )


def _is_plain(key: Any) -> bool:
    return all(map(_is_plain, key)) if type(key) is tuple else key is None or type(key) in (*_KEY_TYPES, float)


def _appended_keys(container: dict[Any, Any], length: int, last: Any) -> list[Any]:
    """Return keys that were certainly inserted since the dict had this length and last key."""
    count = len(container) - length
    if last is not _NO_KEY and container:
        if last not in container:
            count += 1
        elif count <= 0 and next(reversed(container)) is not last:
            count = 1
    return list(islice(reversed(container), count)) if count > 0 else []


def _outline(container: Any, key: Any) -> list[Any]:
    """Return the size and the identities of a row's value and attributes, or [] if it is missing."""
    if not (set if isinstance(container, set) else dict).__contains__(container, key):
        return []
    value: Any = None if isinstance(container, set) else dict.__getitem__(container, key)
    try:  # bypasses the value's own hooks, which would run on only some nodes
        parts = value if type(value) is dict else object.__getattribute__(value, "__dict__")
    except AttributeError:
        parts = {}
    return [len(value) if type(value) in _SIZED_TYPES else 0, value, *islice(parts.values(), MAX_SAMPLED_ROWS)]


def _is_same(before: list[Any], after: list[Any]) -> bool:
    return len(before) == len(after) and before[0] == after[0] and all(map(is_, before[1:], after[1:]))


def initial_row_digests(obj: Any) -> list[bytes]:
    """Identify the rows that ``__init__`` has created. Every shard starts with them, so unowned ones are expendable."""
    digests: list[bytes] = []
    with suppress(Exception):  # `reshard` reports invalid attributes, and rows that are missing here
        for name, container in containers_of(obj).items():
            digests.extend(row_digest(name, container, key) for key in islice(container, MAX_INITIAL_ROWS))
    return digests


def row_digest(name: str, container: Any, key: Any, stand_in: Callable[[Any], Any] = state_content) -> bytes:
    return digest_of((name, key, b"" if isinstance(container, set) else digest_of(container[key], stand_in)), stand_in)


def is_initial_row(name: str, container: Any, key: Any, initial: set[bytes]) -> bool:
    """Return whether a row is among the `initial_row_digests`, which an earlier version may have stored."""
    stand_ins = state_content, lambda value: state_content(enum_by_name(value))
    return any(row_digest(name, container, key, each) in initial for each in stand_ins)


def is_resolved(stray: StrayWrite, obj: Any, routes: Mapping[str, Route]) -> bool:
    """Return whether an upgrade has addressed a stray write: its row is gone, or its method is routed differently."""
    container = getattr(obj, stray.attribute, None)
    is_partitioned = stray.attribute in (KEY_VALUE_DATA, *declared_attributes(type(obj)))
    has_row = is_partitioned and isinstance(container, (dict, set, DiskDict)) and stray.key in container
    return not has_row or route_parameters(routes.get(stray.method)) != stray.route
