"""Replay the commands of a partitioned object that were logged before `ISOLATION_RULES`.

Such a command keeps its stray write, which is recorded so that `reshard` refuses. It raises only during a reshard, and
only for a write to a `DiskDict` or a key that it appends to a dict.
"""

from collections import Counter, defaultdict
from collections.abc import Callable
from itertools import islice
from typing import Any

from rayraft.errors import BadCall
from rayraft.machine.api.services import Services
from rayraft.machine.disk.disk_dict import stored_table_of
from rayraft.machine.disk.keys import decode_key
from rayraft.machine.disk.rows import TABLE_PREFIX_BYTES
from rayraft.machine.sharding.moves.partitions import NO_SLOT, slot_for_row
from rayraft.machine.sharding.moves.strays import KEY_ADVICE, describe_access, record_stray_write
from rayraft.machine.sharding.routes import Route
from rayraft.machine.sharding.shard import Shard

_APPEND_ONLY_DICTS = (dict, defaultdict, Counter)  # an inserted key always goes to the end
_NO_KEY: Any = object()


class LegacyStrayWatch:
    def __init__(self, services: Services, obj: Any, attributes: tuple[str, ...]) -> None:
        self._services = services
        self._object = obj
        self._attributes = attributes

    def run(
        self, name: str, method: Callable[..., Any], route: Route | None, keys: list[Any] | None, args: Any, kwargs: Any
    ) -> Any:
        shard, rows = self._services.shard, self._services.rows
        if not (shard.is_resharding or keys):
            return method(*args, **kwargs)
        call = _WatchedCall(self._object, shard, name, route, keys)
        for attribute in self._attributes:
            call.watch(attribute)
        rows.check_write = call.check_disk_write if call.tables else None
        try:
            return method(*args, **kwargs)
        finally:
            try:
                if rows.open_values:
                    rows.store_open_values()
            finally:
                rows.check_write = None
                call.check_memory()


class _WatchedCall:
    __slots__ = ("_keys", "_method", "_object", "_route", "_shard", "_slots", "_tails", "tables")

    def __init__(self, obj: Any, shard: Shard, method: str, route: Route | None, keys: list[Any] | None) -> None:
        self._object, self._shard, self._method, self._route, self._keys = obj, shard, method, route, keys
        self._slots: set[int] | None = None
        self.tables: dict[bytes, str] = {}  # attributes by table prefix
        self._tails: list[tuple[str, dict[Any, Any], int, Any]] = []  # each dict with its length and last key

    def watch(self, attribute: str) -> None:
        container: Any = getattr(self._object, attribute, None)
        if type(container) in _APPEND_ONLY_DICTS:
            self._tails.append((attribute, container, len(container), next(reversed(container), _NO_KEY)))
        elif (table := stored_table_of(container)) is not None:
            self.tables[table.prefix] = attribute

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

    def _record(self, attribute: str, key: Any) -> None:
        record_stray_write(self._shard, self._object, self._method, self._route, self._keys, attribute, key)

    def _refusal(self, attribute: str, key: Any) -> BadCall:
        write = describe_access(self._object, self._method, self._keys, "wrote", attribute, key)
        return BadCall(
            f"{write}, which is not allowed during a reshard, because that row may belong to another shard. "
            f"{KEY_ADVICE}"
        )


def _appended_keys(container: dict[Any, Any], length: int, last: Any) -> list[Any]:
    """Return keys that were certainly inserted since the dict had this length and last key."""
    count = len(container) - length
    if last is not _NO_KEY and container:
        if last not in container:
            count += 1
        elif count <= 0 and next(reversed(container)) is not last:
            count = 1
    return list(islice(reversed(container), count)) if count > 0 else []
