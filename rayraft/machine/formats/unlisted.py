"""Replay the check that 3.0 made of the containers outside `by_key`, for entries before `DECLARATION_RULES`.

A container outside `by_key` may also be a shard's cache, or its part of a total, with keys that have nothing to do with
routing. So it counts as per-key data only once a command has indexed it with the very object that routed the command.
"""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from rayraft.machine.code.layout import attributes_of
from rayraft.machine.disk.disk_dict import DiskDict
from rayraft.machine.disk.keys import decode_key
from rayraft.machine.disk.tables import MISSING, StoredTable
from rayraft.machine.sharding.isolation.foreign_rows import ForeignRows
from rayraft.machine.sharding.isolation.interception import SCALAR_TYPES, Listener, stored_value
from rayraft.machine.sharding.moves.partitions import NO_SLOT, slot_for_row
from rayraft.machine.sharding.shard import Shard

_WATCHED_TYPES: Final = frozenset({dict, defaultdict, OrderedDict, Counter, set, DiskDict})
_SHARED_INTEGERS: Final = range(-5, 1025)  # Python may keep a single object for each, as it does for a character


def unlisted_attributes(obj: Any, listed: tuple[str, ...]) -> list[str]:
    return [name for name, value in attributes_of(obj).items() if type(value) in _WATCHED_TYPES and name not in listed]


def is_handled_by_hooks(obj: Any, attribute: str) -> bool:
    with suppress(Exception):  # there may be no hook, and `reshard` reports one that fails
        return attribute in obj.__rayraft_split__()
    return False


def remedy_for_unlisted(attribute: str, remedy_for_rows: str) -> str:
    return (
        f"Commands index {attribute} with their routing key, so it holds per-key data. List it in "
        f'@rayraft.by_key("{attribute}") on the class. {remedy_for_rows}. If each shard is meant to have its own '
        f'{attribute}, return {{"{attribute}": ...}} from __rayraft_split__ instead. Then upgrade the object'
    )


class UnlistedContainer(Listener):
    """What one command does to one such container.

    ``is_per_key`` holds for this command. ``is_proven`` also rules out that a key was the routing key by chance, so the
    shard can remember it for the commands that do not use their own key.
    """

    def __init__(self, shard: Shard, obj: Any, attribute: str, container: Any, keys: list[Any]) -> None:
        self._shard = shard
        self._object = obj
        self._attribute = attribute
        self._container = container
        self._keys = keys
        self._key_ids = {*map(id, keys)}
        self.is_per_key = self.is_proven = attribute in shard.per_key_attributes
        self._has_iterated = False
        self._last_read: Any = MISSING
        self._written: list[Any] = []
        self._own_values: list[Any] = []
        self._foreign_rows: ForeignRows | None = None

    def on_read(self, key: Any) -> None:
        self._last_read = decode_key(key) if isinstance(self._container, StoredTable) else key
        self._note_key(self._last_read)

    def on_write(self, key: Any) -> None:
        self._note_key(key)
        if not (self._has_iterated and stored_value(self._container, key) is not MISSING):
            self._written.append(key)

    def on_disk_write(self, key: Any, is_unchanged: Callable[[], bool]) -> None:
        self._note_key(key)
        if not self._has_iterated and self._is_elsewhere(key) and not is_unchanged():
            self._written.append(key)

    def on_iteration(self) -> None:
        self._has_iterated = True

    def on_value(self, key: Any, value: Any) -> None:
        if not self.is_per_key or self._has_iterated or type(value) in SCALAR_TYPES or value is MISSING:
            return
        if not self._is_elsewhere(key):
            self._own_values.append(value)
            return
        if self._foreign_rows is None:
            own_values = [*attributes_of(self._object).values(), *self._own_values]
            self._foreign_rows = ForeignRows([self._object, self._container], own_values)
        self._foreign_rows.add((self._attribute, key), value)

    def _note_key(self, key: Any) -> None:
        if self.is_proven:
            return
        while type(key) is tuple and key:
            key = key[0]
        if isinstance(self._container, StoredTable):  # it reports copies of the keys
            self.is_per_key |= key in self._keys
        elif id(key) in self._key_ids:
            self.is_per_key = True
            self.is_proven = len(key) > 1 if isinstance(key, (str, bytes)) else key not in _SHARED_INTEGERS

    def _is_elsewhere(self, key: Any) -> bool:
        if id(key) in self._key_ids:
            return False
        slot = slot_for_row(key)
        return slot != NO_SLOT and not self._shard.serves(slot)

    def stray_key(self, error: BaseException | None) -> Any:
        """Return a key of another shard that the command has written, or has failed for lack of. Or `MISSING`."""
        if not self.is_per_key:
            return MISSING
        keys = list(self._written)
        if isinstance(error, KeyError) and error.args == (self._last_read,):
            keys.append(self._last_read)
        if self._foreign_rows is not None and (row := self._foreign_rows.first_changed()) is not None:
            keys.append(row[1])
        return min(filter(self._is_elsewhere, keys), key=repr, default=MISSING)  # a set's order differs between nodes
