"""What a shard checks and records when it applies an upgrade of the whole object.

The rollout is stored with the class, so any upgraded shard has all that is needed to upgrade the others.
"""

import msgspec
from msgspec import structs

from rayraft.errors import UpgradeFailed
from rayraft.machine.code.classes import PackedClass, unpack_class
from rayraft.machine.sharding.manifest import decode_manifest, encode_manifest
from rayraft.machine.sharding.routing_table import decode_table, encode_table
from rayraft.machine.sharding.shard import Shard


class Rollout(msgspec.Struct, frozen=True, kw_only=True):
    """One upgrade of all shards. A correction of its migration keeps the fields that say who has run it."""

    id: str
    version: int  # the class version of every shard afterwards
    replaces: tuple[int, ...]  # each shard's version before the first attempt
    migrated: tuple[int, ...] = ()  # the shards that had run the migration by then
    is_repair: bool = False  # a move cannot end while one of its shards is stuck, so a repair does not wait for that

    def has_migrated(self, number: int, version: int) -> bool:
        """Return whether a shard at ``version`` has run this migration, or one that it corrects."""
        return number in self.migrated or version > max(self.replaces)

    def applies_to(self, number: int, version: int) -> bool:
        return number < len(self.replaces) and self.replaces[number] <= version < self.version


class _PackedRollout(PackedClass, frozen=True, array_like=True):
    rollout: Rollout | None = None


def with_rollout(packed: bytes, rollout: Rollout | None) -> bytes:
    """Return the packed class with ``rollout`` in place of any that it has."""
    plain = unpack_class(packed)
    return (plain if rollout is None else _PackedRollout(**structs.asdict(plain), rollout=rollout)).encode()


def for_single_group(packed: bytes, replaces: int, rollout_id: str) -> bytes:
    """Return a packed class that the group refuses if it has gained other shards since the dry run."""
    return with_rollout(packed, Rollout(id=rollout_id, version=replaces + 1, replaces=(replaces,)))


def rollout_of(packed: bytes) -> Rollout | None:
    try:
        return msgspec.msgpack.decode(packed, type=_PackedRollout).rollout
    except msgspec.DecodeError:  # there was no upgrade, or `unpack_class` reports the damage
        return None


def check_rollout(shard: Shard, rollout: Rollout) -> None:
    """Raise UpgradeFailed if the routing table, which the first shard stores, shows a conflicting reshard."""
    table = decode_table(shard.table) if shard.table else None
    if table and (len(table.joined) != len(rollout.replaces) or (table.move and not rollout.is_repair)):
        raise UpgradeFailed(
            "keys are moving between shards, so nothing was changed. Upgrade again after resharding has finished"
        )


def record_upgrade(shard: Shard, version: int, rollout: Rollout | None) -> None:
    """Record the first shard's upgrade in the manifest, which blocks resharding until the others have followed."""
    if not shard.manifest:
        return
    manifest = decode_manifest(shard.manifest)
    shard.manifest = encode_manifest(
        structs.replace(
            manifest,
            revision=manifest.revision + 1,
            class_version=version,
            is_upgrading=rollout is not None and len(manifest.shard_ids) > 1,
            upgrade_error="",
        )
    )
    if shard.table and not (table := decode_table(shard.table)).settled and table.move is None:
        # A reshard that has prepared a new shard with the old class now fails to add it.
        shard.table = encode_table(structs.replace(table, version=table.version + 1))


def check_table_change(shard: Shard) -> None:
    """Raise UpgradeFailed if an upgrade is pending, unless a move has to end first."""
    is_upgrading = shard.manifest and decode_manifest(shard.manifest).is_upgrading
    if is_upgrading and not (shard.table and decode_table(shard.table).move):
        raise UpgradeFailed("the class is being upgraded, so no keys can move. Reshard again after the upgrade")
