"""Open a log's RocksDB database, scan the log, and diagnose failures in either operation."""

import contextlib
import os
from dataclasses import dataclass
from pathlib import Path

from rocksdict import BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, Options, Rdict

from rayraft.errors import DamagedLog, StorageError
from rayraft.raft.types import EntryKind
from rayraft.storage.log import records
from rayraft.storage.log.entry_files import read_data
from rayraft.storage.log.invariants import SyncedDataLost
from rayraft.storage.log.locking import directory_in_use_error
from rayraft.storage.log.records import ENTRY_KEY_PREFIX, LOG_START_KEY, Location, LogStartRecord, entry_key, unpack
from rayraft.storage.log.sync_watermark import SyncPoint
from rayraft.storage.log.torn_tail import has_intact_tail, open_intact_prefix, truncate_torn_tail
from rayraft.storage.space import disk_failed_error

MIB = 1 << 20
WRITE_BUFFER_BYTES = 8 * MIB  # RocksDB starts a new write-ahead log after about this many bytes
# Kinds that take effect before they are applied.
CONFIGURATION_AND_REPAIR_KINDS = frozenset({EntryKind.CONFIGURATION, EntryKind.REPAIR})
MIN_BLOB_BYTES = 4 << 10  # records of at least this size go to blob files instead of tables
DAMAGED_NODE_ADVICE = (
    "Replace the node (`rayraft replace` or replace_node) while a majority of the group is healthy. If there is no "
    "other node, restore a backup (`rayraft restore`), or keep what is intact with `rayraft recover`"
)


def is_corruption_error(error: Exception) -> bool:
    """Return whether an ``error`` from opening or reading a log indicates lost or corrupted data.

    All other errors come from the system: the open file limit, lack of memory, or a full or missing disk. They may be
    transient, and the data is intact.
    """
    if isinstance(error, (OSError, MemoryError)):
        return False
    # RocksDB raises plain Exception; subclasses mean bad records.
    return type(error) is not Exception or _message_indicates_corruption(str(error))


def _message_indicates_corruption(message: str) -> bool:
    """Return whether RocksDB's ``message`` indicates damage.

    RocksDB reports corruption whenever it cannot read its MANIFEST to the end, so the underlying file system error
    takes precedence. A missing file is permanent.
    """
    if "No such file" in message or "does not exist" in message:
        return True
    return message.startswith("Corruption:") and "IO error:" not in message


class DamagedEntry(Exception):
    """The log cannot be trusted from the entry at ``index`` on."""

    def __init__(self, index: int, reason: str) -> None:
        super().__init__(reason)
        self.index = index


def options(*, create: bool = False) -> Options:
    """Return RocksDB options tuned for a log: appends, reads near the end, and deletes from the front.

    Memory use stays below about 150 MiB.
    """
    o = Options(raw_mode=True)
    o.create_if_missing(create)
    # `tail` handles torn writes. All other modes may silently drop more data or keep reading past a gap.
    o.set_wal_recovery_mode(DBRecoveryMode.absolute_consistency())
    # Buffers are small because log syncs wait while one is flushed to a table (on ext4, for the entire flush). There
    # are many because a write that stalls on a flush holds the GIL.
    o.set_write_buffer_size(WRITE_BUFFER_BYTES)
    o.set_max_write_buffer_number(16)
    o.set_max_total_wal_size(128 * MIB)
    o.set_max_manifest_file_size(16 * MIB)
    o.set_max_open_files(256)
    # Entries are dropped after the next snapshot, so they are not worth compressing, or copying whenever tables are
    # merged, which would take a quarter of a node's time. They go to blob files, each of which is deleted once none of
    # its records is needed.
    o.set_compression_type(DBCompressionType.none())
    o.set_enable_blob_files(True)
    o.set_min_blob_size(MIN_BLOB_BYTES)
    o.set_max_bytes_for_level_base(256 * MIB)
    o.set_level_zero_file_num_compaction_trigger(12)
    o.set_level_zero_slowdown_writes_trigger(48)
    o.set_level_zero_stop_writes_trigger(64)
    o.set_max_background_jobs(2)
    table = BlockBasedOptions()
    table.set_block_cache(Cache(8 * MIB))
    o.set_block_based_table_factory(table)
    o.set_keep_log_file_num(2)
    o.set_max_log_file_size(4 * MIB)
    o.set_stats_dump_period_sec(0)
    o.set_stats_persist_period_sec(0)
    return o


def open_database(path: Path, owner: str, watermark: SyncPoint | None, *, create: bool) -> Rdict:
    """Open and lock RocksDB at ``path``, truncating any torn tail left by a power loss.

    The caller holds the `DirectoryLock`. ``watermark`` is the last synced write, or None if the watermark file is
    damaged, in which case nothing is truncated. Raises DirectoryInUse, DiskFailed, DamagedLog or OSError.
    """
    if has_intact_tail(path) or watermark is None:
        try:
            return _open(path, options(create=create))
        except Exception as error:
            if watermark is None or not _message_indicates_corruption(str(error)):
                raise _open_error(path, str(error)) from error
    _refuse_if_in_use(path)
    try:
        truncate_torn_tail(path, records.log_id_for_disk(owner), watermark.sequence_number)
        return _open(path, options(create=create))
    except SyncedDataLost as loss:
        index = _first_damaged_index(path)
        if loss.last_intact_write is not None and loss.last_intact_write < watermark.sequence_number:
            index = min(index, watermark.lowest_written_index)
        raise damaged_log_error(path.parent, index, str(loss)) from loss
    except OSError:
        raise
    except Exception as error:
        raise _open_error(path, str(error)) from error


def _open(path: Path, o: Options) -> Rdict:
    # Unless it is listed, the column family keeps the settings of the version that created the directory.
    return Rdict(str(path), o, column_families={"default": options()})


def preallocate_wal(path: Path) -> None:
    """Extend the newest write-ahead log to its full length. RocksDB keeps writing at its current offset.

    If the file has grown, a sync must also commit the file system's journal, which takes up to three times as long.
    `tail` truncates the trailing zeros before the log is reopened.
    """
    if not hasattr(os, "posix_fallocate"):  # macOS
        return
    with contextlib.suppress(OSError):  # the next write detects a full disk
        newest = max((name for name in os.listdir(path) if name.endswith(".log")), key=lambda name: (len(name), name))
        with open(path / newest, "r+b", buffering=0) as file:
            if file.seek(0, os.SEEK_END) < WRITE_BUFFER_BYTES:
                os.posix_fallocate(file.fileno(), WRITE_BUFFER_BYTES - 1, 1)  # unlike truncate, never shrinks the file


def _refuse_if_in_use(path: Path) -> None:
    """Raise DirectoryInUse if a process has the database open without a `DirectoryLock`, as older releases do.

    RocksDB checks its own lock before it checks ``error_if_exists``.
    """
    o = options()
    o.set_error_if_exists(True)
    try:
        _open(path, o).close()
    except Exception as error:
        if _message_indicates_lock_held(str(error)):
            raise _open_error(path, str(error)) from error


@dataclass(frozen=True, slots=True)
class ScanResult:
    """The result of a full scan: the last index and term, and (index, kind) for entries of
    `CONFIGURATION_AND_REPAIR_KINDS`.
    """

    last_index: int
    last_term: int
    configuration_and_repair_entries: list[tuple[int, int]]


def scan(directory: Path, db: Rdict, anchor: LogStartRecord) -> ScanResult:
    """Read every entry of a log. Raises `DamagedEntry` at the first gap or corrupt entry; other errors propagate.

    The scan starts with a seek to skip the tombstones that compaction left before the first entry. It uses an iterator
    because ``items()`` stops silently at an unreadable block.
    """
    index, term = anchor.first, anchor.base_term
    indexed: list[tuple[int, int]] = []
    cursor = None
    try:
        cursor = db.iter()
        cursor.seek(entry_key(index))
        while cursor.valid():
            key = entry_key(index)
            if (actual_key := cursor.key()) != key:
                if actual_key.startswith(ENTRY_KEY_PREFIX):
                    raise DamagedEntry(index, f"entry {index} is missing, but later entries exist")
                break
            head = records.decode_entry_header(unpack(key, cursor.value()))
            if head.index != index or head.term < term:
                raise DamagedEntry(index, f"the record of entry {index} has index {head.index}, term {head.term}")
            if type(head.data) is Location:
                read_data(directory, head.data)
            if head.kind in CONFIGURATION_AND_REPAIR_KINDS:
                indexed.append((index, head.kind))
            index, term = index + 1, head.term
            cursor.next()
        cursor.status()
    except DamagedEntry:
        raise
    except Exception as error:
        if not is_corruption_error(error):
            raise
        raise DamagedEntry(index, str(error)) from error
    finally:
        del cursor  # a traceback would keep the cursor alive, and with it the directory lock
    return ScanResult(index - 1, term, indexed)


def _message_indicates_lock_held(message: str) -> bool:
    return "lock hold by current process" in message or "While lock file" in message


def _open_error(path: Path, message: str) -> StorageError:
    directory = path.parent
    if _message_indicates_lock_held(message):
        return directory_in_use_error(directory, f". RocksDB says: {message}")
    if not _message_indicates_corruption(message):
        return disk_failed_error(directory, message, "opening")
    index = _first_damaged_index(path)
    return damaged_log_error(directory, index, f"RocksDB says: {message}")


def damaged_log_error(directory: Path, index: int, reason: str) -> DamagedLog:
    message = f"the log in {directory} cannot be trusted from index {index} on: {reason}. {DAMAGED_NODE_ADVICE}"
    return DamagedLog(message, directory=str(directory), index=index)


def _first_damaged_index(path: Path) -> int:
    """Return the index after the last readable entry of a database that fails to open, or 1 if there is none."""
    try:
        with open_intact_prefix(path) as db:
            anchor = records.decode_log_start(unpack(LOG_START_KEY, db.get(LOG_START_KEY)))
            return scan(path.parent, db, anchor).last_index + 1
    except DamagedEntry as bad:
        return bad.index
    except Exception:
        return 1
