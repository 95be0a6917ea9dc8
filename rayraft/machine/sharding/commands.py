"""The internal commands that set up shards, and those of the first shard that direct a reshard. All are idempotent."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from rayraft.errors import BadCall, BadConfiguration
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.api.services import Services
from rayraft.machine.disk.rows import RowStore
from rayraft.machine.sharding.manifest import decode_manifest, encode_manifest
from rayraft.machine.sharding.reshard_request import decode_request
from rayraft.machine.sharding.rollout import check_table_change
from rayraft.machine.sharding.routing_table import HOLD_TABLE, ROUTING_TABLE, decode_table
from rayraft.machine.sharding.shard import Shard
from rayraft.machine.wire.requests import ACTOR_RULES

ASSIGN_SHARD: Final = "__rayraft_shard__"  # assigns a shard number to a group
MANIFEST: Final = "__rayraft_manifest__"  # as a command, replaces the manifest; as a query, returns it
IDENTIFY_SHARD: Final = "__rayraft_identify_shard__"  # sets a shard's object ID and shard ID
DESCRIBE_SHARD: Final = "__rayraft_describe_shard__"  # a query for a shard's assignment and IDs
FINISH_MOVES: Final = "__rayraft_forget__"  # discards a shard's data for completed moves
RESHARD_REQUEST: Final = "__rayraft_reshard__"  # as a command, submits a `ReshardRequest`; as a query, returns it
REPORT_RESHARD: Final = "__rayraft_report_reshard__"  # takes or renews the lease of its driver


def bind_shard_commands(services: Services, rows: RowStore) -> dict[str, Callable[..., Any]]:
    return {
        ASSIGN_SHARD: partial(assign_shard, services),
        ROUTING_TABLE: partial(compare_and_swap_routing_table, services),
        MANIFEST: partial(compare_and_swap_manifest, services),
        IDENTIFY_SHARD: partial(set_shard_ids, services),
        FINISH_MOVES: partial(discard_finished_move_data, services, rows),
        RESHARD_REQUEST: partial(submit_request, services),
        REPORT_RESHARD: partial(report_on_request, services),
        HOLD_TABLE: partial(hold_table, services),
    }


def bind_shard_queries(services: Services) -> dict[str, Callable[..., Any]]:
    return {
        ROUTING_TABLE: lambda: services.shard.table,
        RESHARD_REQUEST: lambda: services.shard.request,
        HOLD_TABLE: lambda: len(_live_holds(services.shard)),
        MANIFEST: lambda: services.shard.manifest,
        DESCRIBE_SHARD: lambda: [services.shard.number, services.shard.initial_shard_count, *services.shard.ids],
    }


def assign_shard(services: Services, number: int, of: int, empty: bool = False) -> dict[str, Any]:
    """Make this group shard ``number`` unless it already has a number. Return its assignment."""
    shard = services.shard
    shard.assign(number, of, empty=empty)
    assignment = {"number": shard.number, "of": shard.initial_shard_count, "last": shard.last_move}
    return {**assignment, "phase": shard.phase} if shard.phase else assignment


def compare_and_swap_routing_table(services: Services, version: int, table: bytes, driver: str = "") -> bytes:
    """Compare and swap the routing table by ``version`` (0 if none is stored). Return the stored table.

    Raise BadConfiguration if a ``driver`` is given that does not have the lease of a running request.
    """
    shard = services.shard
    if driver and not ((request := decode_request(shard.request)) and request.is_running and request.driver == driver):
        raise BadConfiguration("another process has taken over this reshard, or changed its target")
    if version == (decode_table(shard.table).version if shard.table else 0):
        check_table_change(shard)
        shard.table = table
        _list_shards_of_table(shard)
    return shard.table


def submit_request(services: Services, encoded: bytes) -> bytes:
    """Store a request unless it repeats the running one. Return the stored request."""
    _require_current_nodes()
    shard, new = services.shard, decode_request(encoded)
    stored = decode_request(shard.request)
    shard.request = encoded if stored is None or new is None else stored.after_submission(new).encode()
    return shard.request


def report_on_request(services: Services, id: str, driver: str, takes_over: bool, changes: dict[str, Any]) -> bytes:
    """Apply `ReshardRequest.after_report`, and return the stored request."""
    _require_current_nodes()
    shard = services.shard
    if (stored := decode_request(shard.request)) is not None:
        shard.request = stored.after_report(id, driver, takes_over, changes, APPLY_CONTEXT.time or 0).encode()
    return shard.request


def hold_table(services: Services, id: str, duration_ms: int) -> bytes:
    """Set a hold if the routing table is settled, or release it if the duration is 0. Return the table."""
    _require_current_nodes()
    shard = services.shard
    shard.holds = _live_holds(shard)
    if not duration_ms:
        shard.holds.pop(id, None)
    elif not shard.table or decode_table(shard.table).settled:
        shard.holds[id] = (APPLY_CONTEXT.time or 0) + duration_ms
    return shard.table


def _live_holds(shard: Shard) -> dict[str, int]:
    return {id: until for id, until in shard.holds.items() if until > (APPLY_CONTEXT.time or 0)}


def _require_current_nodes() -> None:
    if APPLY_CONTEXT.predates(ACTOR_RULES):  # an old log must replay with the same refusal
        raise BadCall("this command needs a version of rayraft newer than 1.1.0 on every node")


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
    """Keep the manifest in step with the table, even in an old log whose reshard did not update it."""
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


def discard_finished_move_data(services: Services, rows: RowStore, move: int) -> None:
    """Discard the data kept for completed moves, up to and including number ``move``."""
    shard = services.shard
    shard.index = None
    if shard.last_move <= move:  # otherwise another operator is still resharding
        shard.is_resharding, shard.row_index, rows.on_write = False, None, None
        shard.fragments.clear()
    if shard.last_export is not None and shard.last_export.move_number <= move:
        shard.last_export = None
