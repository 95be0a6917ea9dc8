"""The plan for upgrading the class of all shards of an object.

The class is tried on every shard, and then applied to the first one. That log entry commits the upgrade and marks it as
pending in the manifest. From then on, any process can finish it. Each shard decides in its own log whether it has yet
to run the migration (`rayraft.machine.sharding.rollout`), so plans may be interrupted and may run concurrently.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from msgspec import structs

from rayraft.errors import NoQuorum, UpgradeFailed
from rayraft.machine.code.fingerprint import PartHashes, edited_parts
from rayraft.machine.code.migration import MIGRATE_HOOK
from rayraft.machine.sharding.manifest import ObjectManifest
from rayraft.machine.sharding.rollout import Rollout, rollout_of, with_rollout
from rayraft.sharding.manifest import (
    NewId,
    ensure_manifest,
    random_id,
    read_identity,
    read_manifest,
    swap_manifest,
)
from rayraft.sharding.operations import Plan
from rayraft.sharding.trimming import trim_shards


class ClassCode(NamedTuple):
    """The fingerprint of a class."""

    name: str
    methods: Collection[str]  # its commands and queries
    parts: Mapping[str, PartHashes]

    @property
    def migration(self) -> PartHashes | None:
        return self.parts.get(f"{self.name}.{MIGRATE_HOOK}")

    def matches(self, other: ClassCode) -> bool:
        return self.name == other.name and not edited_parts(self.parts, other.parts)

    def edited_methods(self, other: ClassCode) -> list[str]:
        """Return the commands and queries that differ, whatever the classes are called."""
        names = {*self.methods, *other.methods}
        return sorted(name for name in names if self._definitions(name) != other._definitions(name))

    def _definitions(self, method: str) -> set[PartHashes]:
        return {hashes for part, hashes in self.parts.items() if part.endswith(f".{method}")}


class NewClass(NamedTuple):
    packed: bytes
    code: ClassCode
    edits_stored_classes: bool = False  # those that ``code`` does not cover


class ShardClass(NamedTuple):
    """The class that a shard runs."""

    version: int
    packed: bytes  # empty at version 0
    code: ClassCode
    is_stuck: bool = False


class ReadClasses(NamedTuple):
    """Return the list of every shard's `ShardClass`. This also works on stuck shards."""


class TryUpgrade(NamedTuple):
    """Dry-run an upgrade on a shard. Return ``packed`` with values for the attributes that this shard lacks.

    Raises UpgradeFailed, caused by NoQuorum if a node did not respond.
    """

    group: int
    packed: bytes
    is_committed: bool = False  # if so, an unreachable follower does not block it


class ApplyUpgrade(NamedTuple):
    """Commit the upgrade command, or a repair if the shard is stuck. Return the shard's new class version."""

    group: int
    replaces: int
    packed: bytes


class AbortMove(NamedTuple):
    """Run `rayraft.sharding.resharding.abort_move` if a move is in progress."""


def upgrade(
    new: NewClass, new_id: NewId = random_id, addressed: int | None = None, *, dry_run: bool = False
) -> Plan[int]:
    """Upgrade every shard to ``new``, and return the class version. Raises UpgradeFailed.

    An interrupted upgrade is finished first. If its migration has failed, ``new`` is taken as the correction. The
    ``addressed`` shard is upgraded alone if it is too far behind the others to be upgraded with them. A ``dry_run``
    ends before the first write, and returns the version that the class would get.
    """
    shards: list[ShardClass] = yield ReadClasses()
    manifest = yield from _manifest(shards, new_id, dry_run=dry_run)
    rollout = _next_rollout(shards, new_id)
    if pending := _pending_rollout(shards):
        newest = _newest(shards)
        if new.code.matches(newest.code) and not new.edits_stored_classes:
            return (yield from _roll_out(shards, newest.packed, is_committed=True, dry_run=dry_run))
        if not (rollout.is_repair or (manifest and manifest.upgrade_error)):
            _check_migration_is_new(new.code, newest)
            if dry_run:
                raise UpgradeFailed(
                    f"the upgrade to class version {newest.version} is unfinished, so a dry run cannot try the next "
                    "one. Wait for the supervisor to finish it, or repeat that upgrade"
                )
            yield from _roll_out(shards, newest.packed, is_committed=True)
            return (yield from upgrade(new, new_id))
        if newest.code.migration:
            migrated = [number for number, each in enumerate(shards) if pending.has_migrated(number, each.version)]
            _check_correction(new.code, shards, migrated)
            rollout = structs.replace(rollout, replaces=pending.replaces, migrated=pending.migrated)
    elif behind := _shards_behind(shards, newest := _newest(shards, new.code)):
        if not _is_one_upgrade_behind([shards[number] for number in behind], newest):
            if addressed is None or addressed not in behind:
                raise _mixed_classes_error(shards)
            packed = yield TryUpgrade(addressed, new.packed)
            if dry_run:
                return shards[addressed].version + 1
            return int((yield ApplyUpgrade(addressed, shards[addressed].version, packed)))
        if newest.code.migration:
            rollout = structs.replace(rollout, migrated=tuple(sorted({*range(len(shards))} - {*behind})))
            _check_correction(new.code, shards, rollout.migrated)
    elif new.code.migration and any(each.version and new.code.matches(each.code) for each in shards):
        if not (new.edits_stored_classes or rollout.is_repair) and all(new.code.matches(each.code) for each in shards):
            return newest.version if dry_run else (yield from finish_upgrade(new_id))
        rollout = structs.replace(rollout, migrated=tuple(range(len(shards))))
    return (yield from _roll_out(shards, with_rollout(new.packed, rollout), dry_run=dry_run))


def finish_upgrade(new_id: NewId = random_id) -> Plan[int]:
    """Finish an interrupted upgrade, if any, and return the class version. Raises UpgradeFailed if shards differ.

    An upgrade that a shard has refused is not retried. Its author may be correcting the migration, which would run as a
    new one if the upgrade had finished meanwhile.
    """
    shards: list[ShardClass] = yield ReadClasses()
    newest = _newest(shards)
    if _pending_rollout(shards):
        if (manifest := (yield from read_manifest())) and manifest.upgrade_error:
            raise _unfinished_error(manifest.class_version, manifest.upgrade_error)
        return (yield from _roll_out(shards, newest.packed, is_committed=True))
    if _shards_behind(shards, newest):
        yield AbortMove()  # it would block the upgrade that the error asks for
        raise _mixed_classes_error(shards)
    if any(each.version != newest.version for each in shards) and (yield from _manifest(shards, new_id)):
        # An earlier release gave a new shard the current class under a lower version.
        yield AbortMove()
        rollout = structs.replace(_next_rollout(shards, new_id), migrated=tuple(range(len(shards))))
        return (yield from _roll_out(shards, with_rollout(newest.packed, rollout)))
    yield from _record_outcome(newest.version)
    return newest.version


def _roll_out(
    shards: Sequence[ShardClass], packed: bytes, *, is_committed: bool = False, dry_run: bool = False
) -> Plan[int]:
    """Try the class on all shards that lack it, and then apply it to them."""
    rollout = rollout_of(packed)
    assert rollout is not None
    numbers = [number for number, each in enumerate(shards) if each.version < rollout.version]
    tried = {}
    try:
        for number in numbers:
            tried[number] = yield TryUpgrade(number, packed, is_committed)
        if dry_run:
            return rollout.version
        for number in sorted(numbers, key=lambda number: not shards[number].is_stuck):
            if rollout.is_repair and not shards[number].is_stuck:
                yield AbortMove()
            yield ApplyUpgrade(number, shards[number].version, tried[number])
            is_committed = True
    except UpgradeFailed as error:
        if not is_committed:
            raise
        if isinstance(error.__cause__, NoQuorum):
            raise NoQuorum(f"the upgrade is unfinished. Upgrade again once shard {number} responds") from error
        current = yield ReadClasses()
        if rollout_of(current[number].packed) == rollout:  # another process upgraded it during the dry run
            return (yield from _roll_out(current, packed, is_committed=True, dry_run=dry_run))
        if _newest(current).version > rollout.version:
            raise UpgradeFailed(f"another client has replaced class version {rollout.version} meanwhile") from None
        if not dry_run:
            yield from _record_outcome(rollout.version, str(error))
        raise _unfinished_error(rollout.version, str(error)) from None
    if not rollout.is_repair:  # a repaired shard may get stuck on its next command, and then answers no query
        yield from trim_shards(range(len(shards)))
    yield from _record_outcome(rollout.version)
    return rollout.version


def _manifest(shards: Sequence[ShardClass], new_id: NewId, *, dry_run: bool = False) -> Plan[ObjectManifest | None]:
    if dry_run or any(each.is_stuck for each in shards):
        return None if shards[0].is_stuck else (yield from read_manifest())
    identity = yield from read_identity(0)
    return (yield from ensure_manifest(identity.initial_shards, new_id))


def _record_outcome(version: int, error: str = "") -> Plan[None]:
    """Record that all shards have ``version``, or why one has refused it, unless a later upgrade has begun."""
    manifest = yield from read_manifest()
    while manifest is not None and manifest.class_version <= version:
        if (manifest.class_version, manifest.is_upgrading, manifest.upgrade_error) == (version, bool(error), error):
            return
        manifest = yield from swap_manifest(
            manifest, class_version=version, is_upgrading=bool(error), upgrade_error=error
        )


def _next_rollout(shards: Sequence[ShardClass], new_id: NewId) -> Rollout:
    versions = tuple(each.version for each in shards)
    is_repair = any(each.is_stuck for each in shards)
    return Rollout(id=new_id(), version=max(versions) + 1, replaces=versions, is_repair=is_repair)


def _newest(shards: Sequence[ShardClass], preferred: ClassCode | None = None) -> ShardClass:
    return max(shards, key=lambda each: (each.version, preferred is not None and preferred.matches(each.code)))


def _pending_rollout(shards: Sequence[ShardClass]) -> Rollout | None:
    """Return the rollout that only some shards have applied. After a restore, the manifest may not know of it."""
    rollout = rollout_of(_newest(shards).packed)
    if rollout is None or len(rollout.replaces) != len(shards):
        return None
    rest = [(number, each.version) for number, each in enumerate(shards) if rollout_of(each.packed) != rollout]
    return rollout if rest and all(rollout.applies_to(*each) for each in rest) else None


def _shards_behind(shards: Sequence[ShardClass], newest: ShardClass) -> list[int]:
    return [number for number, each in enumerate(shards) if not _has_same_class(each, newest)]


def _has_same_class(one: ShardClass, other: ShardClass) -> bool:
    """Earlier releases counted each shard's upgrades separately, so without rollouts only the code can tell."""
    ours, theirs = rollout_of(one.packed), rollout_of(other.packed)
    if (ours and theirs) or one.version == other.version == 0:
        return ours == theirs
    has_same_migration = one.version == other.version or one.code.migration == other.code.migration
    return one.code.name == other.code.name and has_same_migration and not one.code.edited_methods(other.code)


def _is_one_upgrade_behind(behind: Sequence[ShardClass], newest: ShardClass) -> bool:
    return not _shards_behind(behind, _newest(behind)) and _newest(behind).version >= newest.version - 1


def _check_migration_is_new(new: ClassCode, pending: ShardClass) -> None:
    """Raise UpgradeFailed if ``new`` may be an edit of the interrupted upgrade, whose migration it would repeat."""
    code = pending.code
    if new.migration and code.migration and (new.migration == code.migration or not new.edited_methods(code)):
        raise UpgradeFailed(
            f"the interrupted upgrade to class version {pending.version} is committed, so the {MIGRATE_HOOK} of the "
            f"given {new.name} would run on migrated data. Remove the hook and upgrade again, which also finishes the "
            "interrupted migration"
        )


def _check_correction(new: ClassCode, shards: Sequence[ShardClass], migrated: Sequence[int]) -> None:
    """Raise UpgradeFailed unless ``new`` can take over the state of the ``migrated`` shards as it is."""
    current = _newest([shards[number] for number in migrated]).code
    if not new.migration:
        reason = f"has no {MIGRATE_HOOK}"
    elif any(new.matches(each.code) for number, each in enumerate(shards) if number not in migrated):
        reason = "is the previous class"
    elif (edited := new.edited_methods(current)) and not any(each.is_stuck for each in shards):
        reason = f"also changes {', '.join(edited)}"
    else:
        return
    raise UpgradeFailed(
        f"nothing was changed: only shards {list(migrated)} have run the migration to {current.name}, and the given "
        f"{new.name} {reason}. First finish that upgrade with the same class, in which you may correct the migration"
    )


def _unfinished_error(version: int, reason: str) -> UpgradeFailed:
    return UpgradeFailed(
        f"only some shards run class version {version}. Correct the data or the migration, and upgrade again: no shard "
        f"is migrated twice. The shard that refused it reports: {reason}"
    )


def _mixed_classes_error(shards: Sequence[ShardClass]) -> UpgradeFailed:
    listed = ", ".join(f"shard {n}: {each.code.name} version {each.version}" for n, each in enumerate(shards))
    return UpgradeFailed(
        f"the shards run different classes ({listed}). Upgrade the object to the newest of them. If a shard has missed "
        "several upgrades, first apply those in order with handle.cluster.groups[n].upgrade(...)"
    )
