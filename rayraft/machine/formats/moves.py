"""Move keys as the versions before verified moves did: take them out of the source, then add them to the target.

Their logs must replay as they did, and a move that they began must finish, so these commands must not change. New moves
use `rayraft.machine.sharding.moves`.
"""

import pickle
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, islice
from typing import Any, Final
from zlib import crc32

from rayraft.errors import BadCall
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.api.services import Services
from rayraft.machine.code.former_names import ModuleAndName
from rayraft.machine.disk.disk_dict import DiskDict, keys_across_commands
from rayraft.machine.pickling.by_value import dumps_without_source
from rayraft.machine.pickling.unpickling import loads_call
from rayraft.machine.sharding.by_key import check_reshardable, partitioned_attributes
from rayraft.machine.sharding.routes import slot_for_key
from rayraft.machine.sharding.shard import ExportedSlotData, Shard

INDEX_KEYS: Final = "__rayraft_sort__"  # indexes a shard's keys in preparation for moves
EXPORT_SLOTS: Final = "__rayraft_leave__"  # exports keys from the source shard
IMPORT_SLOTS: Final = "__rayraft_join__"  # imports keys into the target shard


def bind_legacy_moves(
    services: Services, obj: Any, names: Mapping[ModuleAndName, type]
) -> dict[str, Callable[..., Any]]:
    """Return the commands, bound to an object. ``names`` holds the classes shipped with it."""
    return {
        INDEX_KEYS: partial(index_keys, services, obj),
        EXPORT_SLOTS: partial(export_slots, services, obj),
        IMPORT_SLOTS: partial(import_slots, services, obj, names),
    }


def index_keys(services: Services, obj: Any, count: int) -> bool:
    """Index up to ``count`` more keys by slot, for upcoming moves. Return whether any keys remain."""
    shard = services.shard
    if shard.index is None:
        check_reshardable(type(obj))
        shard.track_ownership()
        shard.index = SlotIndex(_all_object_keys(obj))
    return shard.index.index_batch(count)


def export_slots(services: Services, obj: Any, move: int, slots: list[int]) -> bytes:
    """Remove the keys in ``slots`` from the object and return their pickled data (`is_exported_data`).

    If the keys cannot be moved, they stay and the reason is returned as text. The result is stored, so a retry of the
    move gets the same one.
    """
    shard = services.shard
    if not shard.begin_move(move):
        if shard.last_export is None or shard.last_export.move_number != move:
            raise BadCall(f"move {move} has already completed")
        return shard.last_export.pickled_data
    if services.timers.pending_calls and not hasattr(obj, "__rayraft_leave__"):
        reason = "has ordered calls with rayraft.after, which cannot go with its keys: wait until they were made"
        return _reject_move(shard, move, f"a {type(obj).__name__} {reason}")
    if shard.index is None:
        shard.index = SlotIndex(_all_object_keys(obj))
    keys = _existing_keys(obj, shard.index.pop_slots(slots))
    part = _extract_keys(obj, keys)
    try:
        packed: bytes = dumps_without_source((keys, part, services.fences.tokens()))
    except Exception as error:
        _insert_keys(obj, part)
        shard.index = None
        return _reject_move(shard, move, f"what a {type(obj).__name__} has of some keys cannot be pickled: {error}")
    shard.set_ownership(slots, False)
    shard.last_move, shard.last_export = move, ExportedSlotData(move, packed)
    return packed


def _reject_move(shard: Shard, move: int, reason: str) -> bytes:
    answer = reason.encode()
    shard.last_move, shard.last_export = move, ExportedSlotData(move, answer)
    return answer


def is_exported_data(answer: bytes) -> bool:
    """Return whether `export_slots` returned data rather than an error message."""
    return answer.startswith(pickle.PROTO)


def import_slots(
    services: Services,
    obj: Any,
    names: Mapping[ModuleAndName, type],
    move: int,
    slots: list[int],
    packed: bytes,
    checksum: int | None = None,
) -> None:
    """Add the data from `export_slots` to the object. With a ``checksum``, ``packed`` follows staged fragments."""
    shard = services.shard
    if shard.begin_move(move):
        if checksum is not None and crc32(packed := shard.take_fragments(checksum) + packed) != checksum:
            raise BadCall(f"another process is also sending move {move}")
        keys, part, fences = loads_call(packed, names, APPLY_CONTEXT.command_purpose)
        _insert_keys(obj, part)
        services.fences.merge(fences)
        shard.set_ownership(slots, True)
        shard.last_move = move
        if shard.row_index is not None:
            shard.row_index.touch(keys)
        if shard.index is not None:
            shard.index.enqueue(keys)


def _all_object_keys(obj: Any) -> Iterator[Any]:
    """Iterate over the keys for which the object holds data, possibly with duplicates. Commands may run meanwhile."""
    if hasattr(obj, "__rayraft_keys__"):
        parts = [obj.__rayraft_keys__()]
    else:
        parts = [getattr(obj, name) for name in partitioned_attributes(obj)]
    return chain(*(keys_across_commands(part) if isinstance(part, DiskDict) else list(part) for part in parts))


def _existing_keys(obj: Any, keys: Iterable[Any]) -> dict[Any, None]:
    """Return those of ``keys`` for which the object holds data."""
    if hasattr(obj, "__rayraft_keys__"):
        held = obj.__rayraft_keys__()
        return {key: None for key in keys if key in held}
    parts = [getattr(obj, name) for name in partitioned_attributes(obj)]
    return {key: None for key in keys if any(key in part for part in parts)}


def _extract_keys(obj: Any, keys: Iterable[Any]) -> Any:
    """Remove the object's data for ``keys`` and return it for `_insert_keys`."""
    if hasattr(obj, "__rayraft_leave__"):
        return obj.__rayraft_leave__(keys)
    part: dict[str, Any] = {}
    for name in partitioned_attributes(obj):
        held = getattr(obj, name)
        if isinstance(held, (dict, DiskDict)):
            part[name] = {key: held.pop(key) for key in keys if key in held}
        else:
            part[name] = [key for key in keys if key in held]
            held.difference_update(part[name])
    return part


def _insert_keys(obj: Any, part: Any) -> None:
    """Add the data from `_extract_keys` to the object."""
    if hasattr(obj, "__rayraft_join__"):
        obj.__rayraft_join__(part)
        return
    for name, items in part.items():
        getattr(obj, name).update(items)


class SlotIndex:
    """A shard's keys by slot. The index is built incrementally while the shard serves.

    1. It contains every key of the object, and possibly some deleted keys.
    2. It is not part of the state. A node builds it on demand.
    """

    def __init__(self, keys: Iterable[Any]) -> None:
        self._unread_keys = iter(keys)  # those on disk are read on demand
        self._unindexed_keys: list[Any] = []
        self._keys_by_slot: dict[int, dict[Any, None]] = {}

    def add(self, slot: int, key: Any) -> None:
        self._keys_by_slot.setdefault(slot, {})[key] = None

    def enqueue(self, keys: Iterable[Any]) -> None:
        """Queue keys imported from another shard for indexing."""
        self._unindexed_keys += keys

    def index_batch(self, count: int) -> bool:
        """Index up to ``count`` more keys. Return whether any remain."""
        self._unindexed_keys += islice(self._unread_keys, max(0, count + 1 - len(self._unindexed_keys)))
        for key in self._unindexed_keys[-count:]:
            self.add(slot_for_key(key), key)
        del self._unindexed_keys[-count:]
        return bool(self._unindexed_keys)

    def pop_slots(self, slots: Iterable[int]) -> list[Any]:
        """Remove and return the keys in ``slots``."""
        self._unindexed_keys += self._unread_keys
        self.index_batch(len(self._unindexed_keys) or 1)
        return [key for slot in slots for key in self._keys_by_slot.pop(slot, ())]
