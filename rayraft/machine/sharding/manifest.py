"""The manifest: the replicated record of what a sharded object consists of. The first shard stores it."""

from enum import StrEnum

import msgspec


class Phase(StrEnum):
    CREATING = "creating"  # no client has a handle yet, so missing shards may be bootstrapped
    RESTORING = "restoring"
    COMPLETE = "complete"


class ObjectManifest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A sharded object's identity, phase, shards and class version.

    1. ``revision`` increases with each change, and a change is accepted only if it is based on the latest revision.
    2. ``shard_ids`` has one entry for each shard of the routing table. One command changes the length of both.
    3. A shard stores its ID before the manifest lists it. Until then, its entry is empty.
    4. Only a restore has ``restore_to``.
    """

    revision: int = 0
    object_id: str
    phase: Phase
    shard_ids: tuple[str, ...]
    restore_to: int = 0  # the shard count that a restore ends with; 0 until every shard has its data
    class_version: int = 0
    is_upgrading: bool = False  # whether some shards may still lack that version
    upgrade_error: str = ""  # why one of them has refused it

    def with_shard_count(self, count: int) -> ObjectManifest:
        """Return the manifest for a routing table with ``count`` shards."""
        if count == len(self.shard_ids):
            return self
        shard_ids = (self.shard_ids + ("",) * count)[:count]
        return msgspec.structs.replace(self, revision=self.revision + 1, shard_ids=shard_ids)

    def check(self, shard_count: int) -> None:
        """Check the invariants of a stored manifest, given the number of shards in the routing table."""
        assert self.revision > 0, "1: storing a manifest is a change"
        assert len(self.shard_ids) == shard_count, "2: the manifest lists the shards of the routing table"
        assert not self.restore_to or self.phase is Phase.RESTORING, "4: only a restore has a target"


def encode_manifest(manifest: ObjectManifest) -> bytes:
    return msgspec.msgpack.encode(manifest)


def decode_manifest(data: bytes) -> ObjectManifest:
    return msgspec.msgpack.decode(data, type=ObjectManifest)
