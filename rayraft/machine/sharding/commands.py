"""The internal commands that set up shards and hold the routing table and the manifest. All are idempotent.

Older versions moved keys with `INDEX_KEYS`, `EXPORT_SLOTS` and `IMPORT_SLOTS`. Their logs must replay as they did, and
a move that they began must finish, so these commands must not change. New moves use `rayraft.machine.sharding.moves`.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final
from zlib import crc32

import cloudpickle

from rayraft.errors import BadCall
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.api.services import Services
from rayraft.machine.code.former_names import ModuleAndName
from rayraft.machine.disk.rows import RowStore
from rayraft.machine.pickling.unpickling import loads_call
from rayraft.machine.sharding.by_key import all_object_keys, check_reshardable, existing_keys, extract_keys, insert_keys
from rayraft.machine.sharding.manifest import decode_manifest, encode_manifest
from rayraft.machine.sharding.rollout import check_table_change
from rayraft.machine.sharding.routing_table import decode_table
from rayraft.machine.sharding.shard import ExportedSlotData, Shard, SlotIndex

ASSIGN_SHARD: Final = "__rayraft_shard__"  # assigns a shard number to a group
ROUTING_TABLE: Final = "__rayraft_table__"  # as a command, replaces the routing table; as a query, returns it
MANIFEST: Final = "__rayraft_manifest__"  # as a command, replaces the manifest; as a query, returns it
IDENTIFY_SHARD: Final = "__rayraft_identify_shard__"  # sets a shard's object ID and shard ID
DESCRIBE_SHARD: Final = "__rayraft_describe_shard__"  # a query for a shard's assignment and IDs
INDEX_KEYS: Final = "__rayraft_sort__"  # indexes a shard's keys in preparation for moves
EXPORT_SLOTS: Final = "__rayraft_leave__"  # exports keys from the source shard
FINISH_MOVES: Final = "__rayraft_forget__"  # discards a shard's data for completed moves
IMPORT_SLOTS: Final = "__rayraft_join__"  # imports keys into the target shard


def bind_shard_commands(
    services: Services, rows: RowStore, obj: Any, names: Mapping[ModuleAndName, type]
) -> dict[str, Callable[..., Any]]:
    """Return the internal resharding commands, bound to an object. ``names`` holds the classes shipped with it."""
    return {
        ASSIGN_SHARD: partial(assign_shard, services),
        ROUTING_TABLE: partial(compare_and_swap_routing_table, services),
        MANIFEST: partial(compare_and_swap_manifest, services),
        IDENTIFY_SHARD: partial(set_shard_ids, services),
        INDEX_KEYS: partial(index_keys, services, obj),
        EXPORT_SLOTS: partial(export_slots, services, obj),
        FINISH_MOVES: partial(discard_finished_move_data, services, rows),
        IMPORT_SLOTS: partial(import_slots, services, obj, names),
    }


def bind_shard_queries(services: Services) -> dict[str, Callable[..., Any]]:
    return {
        ROUTING_TABLE: lambda: services.shard.table,
        MANIFEST: lambda: services.shard.manifest,
        DESCRIBE_SHARD: lambda: [services.shard.number, services.shard.initial_shard_count, *services.shard.ids],
    }


def assign_shard(services: Services, number: int, of: int, empty: bool = False) -> dict[str, Any]:
    """Make this group shard ``number`` unless it already has a number. Return its assignment."""
    shard = services.shard
    shard.assign(number, of, empty=empty)
    assignment = {"number": shard.number, "of": shard.initial_shard_count, "last": shard.last_move}
    return {**assignment, "phase": shard.phase} if shard.phase else assignment


def compare_and_swap_routing_table(services: Services, version: int, table: bytes) -> bytes:
    """Compare and swap the routing table by ``version`` (0 if none is stored). Return the stored table."""
    shard = services.shard
    if version == (decode_table(shard.table).version if shard.table else 0):
        check_table_change(shard)
        shard.table = table
        _list_shards_of_table(shard)
    return shard.table


def compare_and_swap_manifest(services: Services, revision: int, manifest: bytes) -> bytes:
    """Compare and swap the manifest by ``revision`` (0 if none is stored). Return the stored manifest.

    A group without a number becomes shard 0 in the same step, so that no new object is mistaken for an older one.
    """
    shard = services.shard
    if revision == (decode_manifest(shard.manifest).revision if shard.manifest else 0):
        shard.assign(0, len(decode_manifest(manifest).shard_ids))
        shard.manifest = manifest
        _list_shards_of_table(shard)
    return shard.manifest


def _list_shards_of_table(shard: Shard) -> None:
    """Keep the manifest in step with the table, even if a client of an earlier release reshards the object."""
    if shard.manifest:
        count = len(decode_table(shard.table).joined) if shard.table else shard.initial_shard_count
        if len((manifest := decode_manifest(shard.manifest)).shard_ids) != count:
            shard.manifest = encode_manifest(manifest.with_shard_count(count))


def set_shard_ids(services: Services, object_id: str, shard_id: str, replaces: str = "") -> list[str]:
    """Set the IDs of a shard that has none, or whose object ID is ``replaces``. Return the stored IDs."""
    shard = services.shard
    if not shard.ids or shard.ids[0] == replaces:
        shard.ids = object_id, shard_id
    return list(shard.ids)


def index_keys(services: Services, obj: Any, count: int) -> bool:
    """Index up to ``count`` more keys by slot, for upcoming moves. Return whether any keys remain."""
    shard = services.shard
    if shard.index is None:
        check_reshardable(type(obj))
        shard.track_ownership()
        shard.index = SlotIndex(all_object_keys(obj))
    return shard.index.index_batch(count)


def discard_finished_move_data(services: Services, rows: RowStore, move: int) -> None:
    """Discard the data kept for completed moves, up to and including number ``move``."""
    shard = services.shard
    shard.index = None
    if shard.last_move <= move:  # otherwise another operator is still resharding
        shard.is_resharding, shard.row_index, rows.on_write = False, None, None
        shard.fragments.clear()
    if shard.last_export is not None and shard.last_export.move_number <= move:
        shard.last_export = None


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
        shard.index = SlotIndex(all_object_keys(obj))
    keys = existing_keys(obj, shard.index.pop_slots(slots))
    part = extract_keys(obj, keys)
    try:
        packed: bytes = cloudpickle.dumps((keys, part, services.fences))
    except Exception as error:
        insert_keys(obj, part)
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
        insert_keys(obj, part)
        services.merge_fences(fences)
        shard.set_ownership(slots, True)
        shard.last_move = move
        if shard.row_index is not None:
            shard.row_index.touch(keys)
        if shard.index is not None:
            shard.index.enqueue(keys)
