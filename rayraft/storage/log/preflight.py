"""Detect a damaged disk before its log is opened for writing.

On opening, RocksDB deletes the files that its MANIFEST does not list, and flushes the write-ahead log without its
compacted entries. `salvage` may need both. A read-only check therefore comes first. If it fails, a copy of the
log is opened, which tells damage from the torn tail of a power loss.
"""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from rayraft.errors import DamagedLog, DiskFailed, LostDisk, WrongDirectory
from rayraft.raft.types import Configuration, SnapshotMeta
from rayraft.storage.guards.identity import Identity
from rayraft.storage.log.locking import DirectoryLock
from rayraft.storage.log.records import HARD_STATE, LOG_START_KEY, decode_hard_state_record, decode_log_start, unpack
from rayraft.storage.log.rocks_open import scan
from rayraft.storage.log.rocks_store import RocksLogStore
from rayraft.storage.log.sync_watermark import SyncWatermark
from rayraft.storage.log.torn_tail import open_intact_prefix
from rayraft.storage.snapshot.file_store import FileSnapshotStore
from rayraft.storage.space import translate_disk_errors


def check_disk(directory: Path, identity: Identity) -> None:
    """Raise DamagedLog, DamagedSnapshot, NoSnapshot or DirectoryInUse, leaving the log and snapshots unchanged."""
    # Opening the log itself reports the other errors. A full temporary directory must not keep a node down.
    with suppress(DiskFailed, LostDisk, WrongDirectory), open_copy_if_suspect(directory, identity) as copy:
        if copy is not None:
            _check_snapshot(directory, copy.snapshot())


@contextmanager
def open_copy_if_suspect(directory: Path, identity: Identity) -> Iterator[RocksLogStore | None]:
    """Yield a copy of the log, or None if the log itself is safe to open. Raises StorageError."""
    with translate_disk_errors(directory):
        lock = DirectoryLock(directory / "log")
    try:
        if _looks_intact(directory):
            yield None
        else:
            with open_copy(directory, identity) as copy:
                yield copy
    finally:
        lock.release()


@contextmanager
def open_copy(directory: Path, identity: Identity) -> Iterator[RocksLogStore]:
    """Open a temporary copy of a stopped node's log. Raises StorageError, which names the original."""
    with translate_disk_errors(directory, "copying its log"), tempfile.TemporaryDirectory() as scratch:
        if (directory / "log").exists():
            shutil.copytree(directory / "log", Path(scratch, "log"))
        try:
            store = RocksLogStore(Path(scratch, "log"), Configuration(), owner=identity.disk_id, create=False)
        except DamagedLog as error:
            message = str(error).replace(scratch, str(directory))
            raise DamagedLog(message, directory=str(directory / "log"), index=error.index) from None
        except LostDisk as error:
            raise LostDisk(str(error).replace(scratch, str(directory))) from None
        with closing(store):
            yield store


def _looks_intact(directory: Path) -> bool:
    """Return whether the log has all its entries, its last synced write and its snapshot."""
    try:
        with open_intact_prefix(directory / "log" / "rocksdb") as db:
            start = decode_log_start(unpack(LOG_START_KEY, db.get(LOG_START_KEY)))
            state = decode_hard_state_record(unpack(HARD_STATE, db.get(HARD_STATE)))
            last_write = state.number or db.latest_sequence_number()
            scan(directory / "log", db, start)
        with closing(SyncWatermark(directory / "log" / "acknowledged")) as watermark:
            synced = watermark.read()
        _check_snapshot(directory, start.snapshot)
    except Exception:  # RocksDB raises plain Exception
        return False
    return synced is not None and last_write >= synced.sequence_number


def _check_snapshot(directory: Path, meta: SnapshotMeta) -> None:
    if meta.index:
        FileSnapshotStore(directory / "snapshots").load(meta).close()
