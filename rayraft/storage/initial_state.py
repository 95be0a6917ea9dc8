"""The snapshot that a new group's log starts from. It holds the state that the constructor has created."""

import shutil
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import BinaryIO

from rayraft.raft.types import INITIAL_SNAPSHOT, NO_NODE, HardState, SnapshotMeta
from rayraft.storage.guards.identity import Identity
from rayraft.storage.log.rocks_store import RocksLogStore
from rayraft.storage.snapshot.file_store import FileSnapshotStore, NoSnapshot

CHUNK_BYTES = 4 << 20


def is_restored(directory: Path, identity: Identity) -> bool:
    """Return whether an unsealed disk awaits or holds a restored state, which a new object must not replace."""
    if identity.awaiting or not (directory / "log").exists():
        return identity.awaiting
    with _open_log(directory, identity) as log:
        return log.last_index() > INITIAL_SNAPSHOT.index


def discard(directory: Path) -> None:
    """Delete the state of an interrupted bootstrap from an unsealed disk. No client has seen it."""
    with suppress(FileNotFoundError):
        shutil.rmtree(directory / "snapshots")


def save(directory: Path, write: Callable[[BinaryIO], None]) -> None:
    FileSnapshotStore(directory / "snapshots").save(INITIAL_SNAPSHOT, write)


def read_chunk(directory: Path, offset: int) -> bytes:
    """Return the chunk at ``offset``, or empty bytes at the end."""
    return FileSnapshotStore(directory / "snapshots").read(INITIAL_SNAPSHOT, offset, CHUNK_BYTES)


def install(directory: Path, identity: Identity) -> None:
    """Durably start the log after the saved or received snapshot. Raises DamagedSnapshot or DiskFailed."""
    meta = SnapshotMeta(INITIAL_SNAPSHOT.index, INITIAL_SNAPSHOT.term, identity.configuration)
    snapshots = FileSnapshotStore(directory / "snapshots")
    try:
        snapshots.size(meta)
    except NoSnapshot:
        snapshots.finish(meta)
    with _open_log(directory, identity) as log:
        log.install(meta, HardState(meta.term, NO_NODE, meta.index))


def _open_log(directory: Path, identity: Identity) -> closing[RocksLogStore]:
    return closing(RocksLogStore(directory / "log", identity.configuration, owner=identity.disk_id))
