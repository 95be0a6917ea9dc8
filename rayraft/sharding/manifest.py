"""The steps that read and change an object's manifest, and that give one to stored objects that lack it."""

import secrets
from collections.abc import Callable
from typing import Any, NamedTuple

from msgspec import structs

from rayraft.errors import LostDisk, WrongDirectory
from rayraft.machine.sharding.commands import DESCRIBE_SHARD, IDENTIFY_SHARD, MANIFEST
from rayraft.machine.sharding.manifest import ObjectManifest, Phase, decode_manifest, encode_manifest
from rayraft.machine.sharding.routing_table import ROUTING_TABLE, decode_table
from rayraft.sharding.operations import Plan, ShardCommand

type NewId = Callable[[], str]


class ShardIdentity(NamedTuple):
    """What a group's replicated state says about its place in an object."""

    number: int
    initial_shards: int  # 0 if the group is not a shard
    object_id: str = ""
    shard_id: str = ""


def random_id() -> str:
    return secrets.token_hex(8)


def read_manifest() -> Plan[ObjectManifest | None]:
    """Return the manifest, or None if there is none."""
    data = yield ShardCommand(0, MANIFEST, (), is_query=True)
    return decode_manifest(data) if data else None


def read_identity(number: int) -> Plan[ShardIdentity]:
    return ShardIdentity(*(yield ShardCommand(number, DESCRIBE_SHARD, (), is_query=True)))


def swap_manifest(manifest: ObjectManifest, **changes: Any) -> Plan[ObjectManifest]:
    """Store ``manifest`` with ``changes``, unless it is outdated. Return the manifest that is stored afterwards."""
    new = structs.replace(manifest, revision=manifest.revision + 1, **changes)
    return decode_manifest((yield ShardCommand(0, MANIFEST, (manifest.revision, encode_manifest(new)))))


def identify_shard(manifest: ObjectManifest, number: int, new_id: NewId = random_id) -> Plan[str]:
    """Give a shard an ID unless it has one, and return its ID. Raises WrongDirectory if it is another object's."""
    object_id, shard_id = yield ShardCommand(number, IDENTIFY_SHARD, (manifest.object_id, new_id()))
    if object_id != manifest.object_id:
        raise foreign_shard_error(number, f"belongs to the object {object_id}, not to {manifest.object_id}")
    return str(shard_id)


def ensure_manifest(initial_shards: int, new_id: NewId = random_id) -> Plan[ObjectManifest]:
    """Return the manifest, after creating it and recording the IDs of new shards if necessary.

    All shards of the routing table must be running and assigned. Raises LostDisk or WrongDirectory if a shard is not
    this object's.
    """
    while (manifest := (yield from read_manifest())) is None or not all(manifest.shard_ids):
        if manifest is None:
            count = yield from read_shard_count(initial_shards)
            yield from _migrate(count, initial_shards, new_id)
            continue
        shard_ids = []
        for number, listed in enumerate(manifest.shard_ids):
            shard_ids.append(listed or (yield from identify_shard(manifest, number, new_id)))
        yield from swap_manifest(manifest, shard_ids=tuple(shard_ids))
    return manifest


def read_shard_count(initial_shards: int) -> Plan[int]:
    """Return the number of shards in the routing table."""
    table = yield ShardCommand(0, ROUTING_TABLE, (), is_query=True)
    return len(decode_table(table).joined) if table else initial_shards


def _migrate(count: int, initial_shards: int, new_id: NewId) -> Plan[None]:
    """Store the first manifest, but only if the object is whole."""
    for number in range(count):
        identity = yield from read_identity(number)
        if not identity.initial_shards:
            raise LostDisk(
                f"shard {number} has never been part of this object, so its keys would be missing. Attach its current "
                "disks, or restore the whole object from a backup"
            )
        check_assignment(identity, number, initial_shards)
        if identity.object_id and (yield from read_manifest()) is None:  # otherwise another process is migrating it
            raise foreign_shard_error(number, f"belongs to the object {identity.object_id}, unlike shard 0")
    yield from swap_manifest(ObjectManifest(object_id=new_id(), phase=Phase.COMPLETE, shard_ids=("",) * count))


def check_assignment(identity: ShardIdentity, number: int, initial_shards: int) -> None:
    if (identity.number, identity.initial_shards) != (number, initial_shards):
        raise foreign_shard_error(
            number,
            f"is shard {identity.number} of another object, bootstrapped with {identity.initial_shards} shards",
        )


def foreign_shard_error(number: int, reason: str) -> WrongDirectory:
    return WrongDirectory(
        f"the data found for shard {number} {reason}. Attach the current disks and archive of one object, and move "
        "the others away"
    )
