"""The plan for creating, resuming or restoring an object. A group that was never sharded is its simplest case.

Shard 0 starts first, and its replicated state decides everything else. The plan may be interrupted at any step: the
next start finishes a creation, finishes a restore whose shards all have their data, and refuses any other restore.
"""

import contextlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from rayraft.errors import (
    ArchiveUnavailable,
    BadCall,
    BadConfiguration,
    CommandTimeout,
    DamagedBackup,
    LostDisk,
    NoQuorum,
    NoSuchGroup,
    RayraftError,
    WrongArchive,
    WrongDirectory,
)
from rayraft.machine.sharding.commands import ASSIGN_SHARD, IDENTIFY_SHARD
from rayraft.machine.sharding.manifest import ObjectManifest, Phase
from rayraft.machine.sharding.routing_table import ROUTING_TABLE, Table, decode_stored_table
from rayraft.sharding.layout import ShardLayout
from rayraft.sharding.manifest import (
    NewId,
    ShardIdentity,
    check_assignment,
    ensure_manifest,
    foreign_shard_error,
    random_id,
    read_identity,
    read_manifest,
    swap_manifest,
)
from rayraft.sharding.operations import Plan, ShardCommand
from rayraft.sharding.trimming import trim_new_shards, trim_shards

MAX_ALIGNMENT_ROUNDS: Final = 10  # shards that change in every round are being resharded, which needs them to agree


@dataclass(frozen=True, slots=True)
class StartRequest:
    layout: ShardLayout
    shards: int | None = None  # as passed to `start` or `restore`
    restore_from: str = ""  # the backup or archive that seeds every shard, for `restore`
    backup_shards: int = 0  # the number of files, if that is a backup
    new_id: NewId = random_id
    backup_name: str = ""  # the object that the backup was taken of
    has_shard_directories: bool = False  # whether any were seen next to the disks of a root group


class OpenShards(NamedTuple):
    """Attach to, resume, seed or bootstrap shards without upgrading them. The result is a list of `OpenedShard`.

    Raises LostDisk rather than bootstrap a shard that ``is_listed``, or a first shard next to the data of others.
    """

    groups: range
    is_listed: bool


class OpenedShard(NamedTuple):
    is_new: bool = False  # this start has bootstrapped it without data
    is_seeded: bool = False  # its disks may have been initialized from a backup or an archive, now or earlier
    stuck_table: Table | None = None  # if it is stuck on a command and answers no queries, the table on its nodes


class ReconcileClass(NamedTuple):
    """Upgrade the open shards as one object, if the caller's class requires it. The result is whether any is stuck."""


class AssignLeaders(NamedTuple):
    """Distribute the leaders of the new shards over the machines, or with ``of_all`` those of all shards."""

    of_all: bool


class Reshard(NamedTuple):
    """Run the resharding plan."""

    groups: int


class MisalignedShards(LostDisk):
    """Shards are from different moments of a reshard."""

    def __init__(self, shards: str) -> None:
        super().__init__(f"{shards} is from before a reshard that the other shards remember")
        self.shards = shards


def start_shards(request: StartRequest) -> Plan[Table]:
    """Bring up the whole object, and return its routing table. On an error, stop the shards that were launched."""
    (first,) = yield OpenShards(range(1), is_listed=False)
    if first.stuck_table is not None:  # the repair is an upgrade, which needs all shards
        _check_backup_is_whole(request, first.stuck_table)
        yield OpenShards(range(1, len(first.stuck_table.joined)), is_listed=True)
        if (yield ReconcileClass()):
            table: Table = first.stuck_table
            return table
    if not (initial_shards := (yield from _assign_first_shard(request, first))):
        yield ReconcileClass()
        return Table.first(1)
    if request.restore_from:
        yield from _restore(request, initial_shards)
    else:
        yield from _create_or_resume(request, first, initial_shards)
    return (yield from _read_table(initial_shards))


def check_complete(name: str, manifest: ObjectManifest) -> None:
    """Raise NoSuchGroup if the object is not ready for clients."""
    if manifest.phase is Phase.COMPLETE:
        return
    if manifest.phase is Phase.RESTORING and not manifest.restore_to:
        raise NoSuchGroup(_unfinished_restore_message(name))
    action = "restore" if manifest.phase is Phase.RESTORING else "first start"
    raise NoSuchGroup(
        f"the {action} of {name!r} has not finished. Wait for it, or if it was interrupted, finish it by calling "
        "rayraft.start with the same data_dir"
    )


def not_sharded_error(name: str, shards: int | None = None) -> BadConfiguration:
    return BadConfiguration(
        f"{name!r} is not sharded: start it without shards=, then call handle.cluster.reshard({shards or '...'})"
    )


def _assign_first_shard(request: StartRequest, first: OpenedShard) -> Plan[int]:
    """Return the number of shards at bootstrap, or 0 for a group that stays unsharded."""
    name = request.layout.name
    identity = ShardIdentity(0, 0) if first.is_new else (yield from read_identity(0))
    if identity.initial_shards:
        check_assignment(identity, 0, identity.initial_shards)
        return identity.initial_shards
    if request.has_shard_directories and request.layout.is_root:
        raise LostDisk(
            f"the disks of {name!r} are from before it was sharded, but its data_dir has shard-N directories, so keys "
            "would be missing or stale. Attach the current disks, or move those directories away to accept the loss"
        )
    if request.layout.is_root and request.shards in (None, 1):
        return 0
    if request.restore_from:
        count, phase = 1, Phase.RESTORING  # the group holds every key
    elif request.layout.is_root:
        raise not_sharded_error(name, request.shards)
    elif first.is_seeded:
        raise WrongDirectory(_unfinished_restore_message(name))
    elif request.shards is None:
        raise BadConfiguration(f"the first start of {name!r} has not finished. Start it again with the same shards=")
    else:
        count, phase = request.shards or 1, Phase.CREATING
    yield from swap_manifest(ObjectManifest(object_id=request.new_id(), phase=phase, shard_ids=("",) * count))
    return (yield from _assign(0, count)).initial_shards


def _create_or_resume(request: StartRequest, first: OpenedShard, initial_shards: int) -> Plan[None]:
    manifest, table = (yield from read_manifest()), (yield from _read_table(initial_shards))
    if manifest is not None and manifest.phase is Phase.RESTORING and not manifest.restore_to:
        raise WrongDirectory(_unfinished_restore_message(request.layout.name))
    count = (manifest.restore_to if manifest else 0) or table.groups
    if request.shards not in (None, count, initial_shards):
        raise BadConfiguration(
            f"{request.layout.name!r} has {count} shards, not {request.shards}. Start it with shards={count}, then "
            f"call handle.cluster.reshard({request.shards})"
        )
    others = yield OpenShards(range(1, len(table.joined)), is_listed=not _may_bootstrap(manifest, first))
    stuck = [number for number, shard in enumerate(others, 1) if shard.stuck_table is not None]
    yield from _verify_shards([n for n in range(1, len(table.joined)) if n not in stuck], first, initial_shards)
    if stuck:
        if (yield ReconcileClass()):
            return  # the repair needs a handle
        yield from _verify_shards(stuck, first, initial_shards)
    yield from _check_alignment(table, initial_shards)
    is_unfinished = manifest is not None and manifest.phase is not Phase.COMPLETE
    if manifest is not None and manifest.phase is Phase.CREATING:
        yield from trim_new_shards(len(table.joined))
    # An object that is known to be whole can serve, and be migrated later.
    with contextlib.suppress(*() if is_unfinished else (ArchiveUnavailable, CommandTimeout, NoQuorum)):
        yield from ensure_manifest(initial_shards, request.new_id)
        yield from trim_shards(range(len(table.joined)))
    yield AssignLeaders(of_all=is_unfinished)
    yield ReconcileClass()
    if is_unfinished:
        yield from _finish(None if table.settled and table.groups == count else count)


def _may_bootstrap(manifest: ObjectManifest | None, first: OpenedShard) -> bool:
    """Without a manifest, a missing shard may have held keys, unless this very start has created the object."""
    return first.is_new if manifest is None else manifest.phase is Phase.CREATING and not any(manifest.shard_ids)


def _verify_shards(numbers: Iterable[int], first: OpenedShard, initial_shards: int) -> Plan[None]:
    """Check that each shard is the one that the manifest lists, and number those of a new object."""
    manifest = yield from read_manifest()  # another process may have finished the creation meanwhile
    for number in numbers:
        identity = yield from read_identity(number)
        if not identity.initial_shards and _may_bootstrap(manifest, first):
            identity = yield from _assign(number, initial_shards)
        if not identity.initial_shards or (_listed_id(manifest, number) and not identity.shard_id):
            raise LostDisk(
                f"the data found for shard {number} is empty, outdated or another object's, so keys would be missing. "
                "Attach its current disks, or restore the whole object from a backup"
            )
        check_assignment(identity, number, initial_shards)
        if reason := _describe_mismatch(manifest, identity):
            raise foreign_shard_error(number, reason)


def _listed_id(manifest: ObjectManifest | None, number: int) -> str:
    return manifest.shard_ids[number] if manifest is not None and number < len(manifest.shard_ids) else ""


def _describe_mismatch(manifest: ObjectManifest | None, identity: ShardIdentity) -> str:
    """Return how a shard's IDs contradict the manifest, or an empty string."""
    if manifest is None or not identity.object_id:
        return ""
    if identity.object_id != manifest.object_id:
        return f"belongs to the object {identity.object_id}, not to {manifest.object_id}"
    listed = _listed_id(manifest, identity.number)
    return f"has the ID {identity.shard_id}, not {listed}" if listed not in ("", identity.shard_id) else ""


def _restore(request: StartRequest, initial_shards: int) -> Plan[None]:
    """Seed the other shards. The copy gets a new object ID, so that its shards cannot be mixed with the original's."""
    source, table = (yield from read_manifest()), (yield from _read_table(initial_shards))
    _check_backup_is_whole(request, table)
    numbers, object_id = range(len(table.joined)), request.new_id()
    manifest = source or ObjectManifest(object_id="", phase=Phase.RESTORING, shard_ids=())
    while manifest.object_id != object_id:
        manifest = yield from swap_manifest(
            manifest, object_id=object_id, phase=Phase.RESTORING, shard_ids=("",) * len(numbers), restore_to=0
        )
    others = yield OpenShards(numbers[1:], is_listed=True)
    if any(shard.stuck_table is not None for shard in others):
        yield ReconcileClass()
    for number in numbers:
        identity = yield from read_identity(number)
        if identity[:2] != (number, initial_shards) or _describe_mismatch(source, identity):
            raise _bad_source_error(request, f"its shard {number} does not belong to the same object as its shard 0")
        if identity.object_id:
            yield ShardCommand(number, IDENTIFY_SHARD, (object_id, identity.shard_id, identity.object_id))
    yield from _check_alignment(table, initial_shards)
    manifest = yield from ensure_manifest(initial_shards, request.new_id)
    while manifest.phase is Phase.RESTORING and not manifest.restore_to:
        manifest = yield from swap_manifest(manifest, restore_to=request.shards or table.groups)
    yield from trim_shards(numbers)
    yield AssignLeaders(of_all=True)
    yield ReconcileClass()
    yield from _finish(None if table.settled and table.groups == request.shards else request.shards)


def _check_backup_is_whole(request: StartRequest, table: Table) -> None:
    """If the file of the first shard was renamed, only its restored state reveals that there are others."""
    if request.backup_shards not in (0, count := len(table.joined)):
        held = "only shard 0" if request.backup_shards == 1 else f"{request.backup_shards} shards"
        raise _bad_source_error(request, f"it holds {held} of {request.backup_name!r}, which has {count}")


def _bad_source_error(request: StartRequest, reason: str) -> RayraftError:
    error, source = (DamagedBackup, "backup") if request.backup_shards else (WrongArchive, "archive")
    return error(
        f"{request.restore_from} cannot be restored: {reason}, so keys would be missing. Restore the directory of a "
        f"complete {source}, after emptying the new group's directories"
    )


def _finish(reshard_to: int | None) -> Plan[None]:
    try:
        if reshard_to is not None:
            yield Reshard(reshard_to)
    except BadCall, BadConfiguration:  # the keys cannot move, but all are served, and a retry would fail again
        yield from _mark_complete()
        raise
    yield from _mark_complete()


def _mark_complete() -> Plan[None]:
    manifest = yield from read_manifest()
    while manifest is not None and manifest.phase is not Phase.COMPLETE:
        manifest = yield from swap_manifest(manifest, phase=Phase.COMPLETE, restore_to=0)


def _check_alignment(table: Table, initial_shards: int) -> Plan[None]:
    if stale := (yield from find_stale_shards(len(table.joined), initial_shards)):
        raise MisalignedShards(f"shard {' or '.join(map(str, stale))}")


def _assign(number: int, initial_shards: int) -> Plan[ShardIdentity]:
    assignment = yield ShardCommand(number, ASSIGN_SHARD, (number, initial_shards, number >= initial_shards))
    return ShardIdentity(assignment["number"], assignment["of"])


def _read_table(initial_shards: int) -> Plan[Table]:
    return decode_stored_table((yield ShardCommand(0, ROUTING_TABLE, (), is_query=True)), initial_shards)


def _unfinished_restore_message(name: str) -> str:
    return (
        f"the restore of {name!r} has not finished, so keys may be missing. If it was interrupted, stop any remaining "
        f"nodes with `rayraft shutdown {name}`, and restore again with an empty data_dir and no archive or an empty one"
    )


def find_stale_shards(count: int, initial_shards: int) -> Plan[list[int]]:
    """Return the shards that may be older than the others, or [] if the first ``count`` shards line up.

    Shards must agree about the moves between them, so that no key is missing or duplicated. Shards from different
    moments may not: their disks or archives were copied during a reshard, or one was rolled back.

    A running reshard can change the shards between two reads. It never returns to an earlier state, so two equal rounds
    of reads show a state that existed at one moment.
    """
    previous: tuple[Table, dict[int, int], dict[int, str]] | None = None
    for _ in range(MAX_ALIGNMENT_ROUNDS):
        table = decode_stored_table((yield ShardCommand(0, ROUTING_TABLE, (), is_query=True)), initial_shards)
        if previous is not None and not table.includes_move(max(previous[1].values())):
            return [0]
        assignments = {}
        for number in range(min(count, len(table.joined))):
            arguments = number, initial_shards, number >= initial_shards
            assignments[number] = yield ShardCommand(number, ASSIGN_SHARD, arguments)
        last_moves = {number: each["last"] for number, each in assignments.items()}
        phases = {number: each.get("phase", "") for number, each in assignments.items()}
        if behind := table.shards_behind(last_moves):
            return behind
        if len(table.joined) > count or table.is_consistent_with(last_moves, phases):
            return []
        if previous == (table, last_moves, phases):
            return _suspect_shards(table, last_moves, phases)
        previous = table, last_moves, phases
    return []


def _suspect_shards(table: Table, last_moves: Mapping[int, int], phases: Mapping[int, str]) -> list[int]:
    """Return the shards that are in the middle of a finished move, or else those that may disagree about a move."""
    unfinished = [
        number
        for number, last in last_moves.items()
        if last == table.joined[number] and not table.is_consistent_with({number: last}, phases)
    ]
    return unfinished or (sorted(last_moves) if table.move is None else sorted((table.move.source, table.move.target)))
