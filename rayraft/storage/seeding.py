"""Seed the disk of an unsealed node from a backup or an archive, as if the node had held that state from the start."""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import BinaryIO

from rayraft.errors import WrongDirectory
from rayraft.raft.types import NO_NODE, Configuration, Entry, HardState, SnapshotMeta
from rayraft.storage.guards.identity import Identity, record_backup_restored
from rayraft.storage.log.rocks_store import RocksLogStore
from rayraft.storage.protocol import LogStore, SnapshotStore
from rayraft.storage.snapshot.file_store import FileSnapshotStore


def seed_chunk(directory: Path, meta: SnapshotMeta, offset: int, data: bytes) -> int:
    """Store the next chunk of the snapshot and return the number of bytes stored so far. Raises DiskFailed."""
    return FileSnapshotStore(directory / "snapshots").receive(meta, offset, data)


def finish_seeding(
    directory: Path,
    identity: Identity,
    meta: SnapshotMeta,
    write_witness_snapshot: Callable[[BinaryIO], None] | None,
    last_entry: Entry | None = None,
) -> Identity:
    """Finish restoring a backup by durably starting the log after its snapshot. Call this before `seal`.

    ``write_witness_snapshot`` writes the snapshot of a witness, which stores no data. ``last_entry`` follows the
    snapshot, and counts as committed. The call can be retried after an interruption. Raises DamagedSnapshot if the
    received snapshot is incomplete or corrupt, WrongDirectory or DiskFailed.
    """

    def fill(log: LogStore, snapshots: SnapshotStore) -> None:
        if write_witness_snapshot is not None:
            snapshots.save(meta, write_witness_snapshot)
        else:
            snapshots.finish(meta)
        log.install(meta, HardState(meta.term, NO_NODE, meta.index))
        if last_entry is not None:
            log.write(HardState(last_entry.term, NO_NODE, last_entry.index), [last_entry])
            log.sync()

    return seed_disk(directory, identity, meta.configuration, fill)


def seed_disk(
    directory: Path, identity: Identity, configuration: Configuration, fill: Callable[[LogStore, SnapshotStore], None]
) -> Identity:
    """Call ``fill`` to write the log and snapshot durably, then allow `seal`. Raises WrongDirectory or DiskFailed."""
    if identity.sealed or not identity.awaiting:
        raise WrongDirectory(
            f"cannot restore a backup to {directory}: its group is already bootstrapped, or was not created for a "
            "restore"
        )
    snapshots = FileSnapshotStore(directory / "snapshots")
    with closing(RocksLogStore(directory / "log", configuration, owner=identity.disk_id)) as log:
        fill(log, snapshots)
    return record_backup_restored(directory)
