"""Put the state of a backup on the disk of a node that is not sealed yet, as if it had been there from the start."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import BinaryIO

from rayraft.errors import WrongDirectory
from rayraft.raft.types import NO_NODE, HardState, SnapshotMeta
from rayraft.storage.identity import Identity, note_planted
from rayraft.storage.rocks import RocksLogStore
from rayraft.storage.snapshots import FileSnapshotStore


def plant_chunk(directory: Path, meta: SnapshotMeta, offset: int, data: bytes) -> int:
    """Store the next bytes of the snapshot, and return how many are held. Raises DiskFailed."""
    return FileSnapshotStore(directory / "snapshots").receive(meta, offset, data)


def finish_planting(
    directory: Path, identity: Identity, meta: SnapshotMeta, bare: Callable[[BinaryIO], None] | None
) -> Identity:
    """Let the log begin behind the snapshot, durably. Only then may the identity be sealed.

    ``bare`` writes the snapshot of a witness, which stores no data. This may be repeated after an interruption. Raises
    DamagedSnapshot when what came is not whole, WrongDirectory, DiskFailed.
    """
    if identity.sealed or not identity.awaiting:
        raise WrongDirectory(
            f"no backup can be restored to {directory}: its group was founded already, or not for a backup"
        )
    snapshots = FileSnapshotStore(directory / "snapshots")
    if bare is not None:
        snapshots.save(meta, bare)
    else:
        snapshots.finish(meta)
    with closing(RocksLogStore(directory / "log", meta.configuration, owner=identity.disk_id)) as log:
        log.install(meta, HardState(meta.term, NO_NODE, meta.index))
    return note_planted(directory)
