"""The parts of an object that move with their keys: its `by_key` attributes, or the data of a `KeyValue`."""

from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Any

from rayraft.errors import BadCall
from rayraft.machine.api.timers import Timer, Timers
from rayraft.machine.sharding.by_key import declared_attributes, partitioned_attributes
from rayraft.machine.sharding.routes import slot_for_key

KEY_VALUE_DATA = "_data"
KEY_VALUE_METADATA = ("_keys", "_notes")  # these move with the keys
EXPIRY_METHOD = "_end"
NO_SLOT = -1


def slot_for_row(key: Any) -> int:
    """Return the hash slot of a row, or `NO_SLOT`. A tuple belongs to its first item."""
    while isinstance(key, tuple) and key:
        key = key[0]
    try:
        return slot_for_key(key)
    except BadCall:
        return NO_SLOT


def is_key_value(obj: Any) -> bool:
    """Each group runs its own stored copy of `KeyValue`, so `isinstance` cannot tell."""
    return hasattr(obj, "__rayraft_keys__")


def writes_only_routed_keys(cls: type) -> bool:
    """Return whether ``cls`` is a built-in store, whose commands write no keys but those that route them."""
    return cls.__module__.startswith("rayraft.machine.")


def has_partitions(cls: type) -> bool:
    return is_key_value(cls) or bool(declared_attributes(cls))


def containers_of(obj: Any) -> dict[str, Any]:
    """Return the dicts, sets and DiskDicts that are partitioned by key, by attribute name. Raises BadCall."""
    names = (KEY_VALUE_DATA,) * is_key_value(obj) + partitioned_attributes(obj)
    return {name: getattr(obj, name) for name in names}


def count_keys(obj: Any) -> int | None:
    """Return the number of rows that are partitioned by key, or None if the object has no such attributes."""
    with suppress(Exception):  # `reshard` reports invalid attributes, and a state that is being loaded has none yet
        return sum(map(len, containers_of(obj).values())) if has_partitions(type(obj)) else None
    return None


def read_metadata(obj: Any, name: str, keys: Collection[Any], timers: Timers, now: int) -> Any:
    """Return the versions and expiries of a `KeyValue`'s keys. TTLs count from the log time ``now``."""
    if not _has_metadata(obj, name) or (notes := obj._notes) is None:
        return None

    def wait(timer_id: int) -> float | str:
        call = timers.pending_calls.get(timer_id)
        if call is None:  # it fired during the move
            return 0.0
        return max(0, call.due - now) / 1000 if isinstance(call, Timer) else call.process

    versions = {key: version for key in keys if (version := notes.versions.get(key)) is not None}
    return notes.count, versions, {key: [*map(wait, ids)] for key in keys if (ids := notes.ends.get(key))}


def add_metadata(obj: Any, name: str, keys: Iterable[Any], metadata: Any) -> None:
    """Complete the insertion of ``keys`` with the result of `read_metadata`."""
    if _has_metadata(obj, name):
        obj._keys.update(keys)
        obj.__rayraft_join__(({}, metadata))


def delete_rows(obj: Any, name: str, keys: Collection[Any]) -> None:
    """Delete existing rows without reading their values or notifying watchers."""
    container = getattr(obj, name)
    if isinstance(container, set):
        container.difference_update(keys)
        return
    for key in keys:
        del container[key]
    for key in keys if _has_metadata(obj, name) else ():
        obj._keys.remove(key)
        if obj._notes is not None:
            obj._keep(key)
            obj._notes.versions.pop(key, None)


def _has_metadata(obj: Any, name: str) -> bool:
    return name == KEY_VALUE_DATA and is_key_value(obj)
