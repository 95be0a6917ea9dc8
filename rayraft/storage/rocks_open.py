"""Open RocksDB for a log, read the log through, and say what is wrong when either does not work."""

from __future__ import annotations

import contextlib
import os
from dataclasses import dataclass
from pathlib import Path

from rocksdict import BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, Options, Rdict

from rayraft.errors import DamagedLog, StorageError
from rayraft.raft.types import EntryKind
from rayraft.storage import records
from rayraft.storage.guard import SyncPoint
from rayraft.storage.locking import directory_in_use
from rayraft.storage.records import ANCHOR, ENTRY_PREFIX, Anchor, entry_key, unpack
from rayraft.storage.rules import SyncedDataGone
from rayraft.storage.space import disk_failed
from rayraft.storage.tail import is_whole, truncate_torn_tail, whole_part

MIB = 1 << 20
WRITE_BUFFER = 8 * MIB  # RocksDB begins a new write-ahead log after about so many bytes
LOOKED_UP = frozenset({EntryKind.CONFIGURATION, EntryKind.REPAIR})  # kinds that take effect before they are applied
BESIDE_TABLES = 4 << 10  # a record of at least this many bytes is kept beside the tables


def is_damage(error: Exception) -> bool:
    """Whether ``error``, which came while a log was opened or read, says that data is gone or was changed.

    Every other error comes from the system: too few files allowed, no memory, a full or absent disk. It may pass, and
    the data is whole.
    """
    if isinstance(error, (OSError, MemoryError)):
        return False
    return type(error) is not Exception or _says_damage(str(error))  # RocksDB raises bare ones; others are bad records


def _says_damage(words: str) -> bool:
    """Whether RocksDB means damage by ``words``.

    RocksDB calls it a corruption whenever it cannot read its list of files to the end, so what the file system said
    counts first. A file that is not there does not come back.
    """
    if "No such file" in words or "does not exist" in words:
        return True
    return words.startswith("Corruption:") and "IO error:" not in words


class Untrusted(Exception):
    """The entry at ``index`` is the first that cannot be trusted."""

    def __init__(self, index: int, reason: str) -> None:
        super().__init__(reason)
        self.index = index


def options(*, create: bool = False) -> Options:
    """Return the options of RocksDB for a log: appended, read near its end, dropped from its front.

    Memory stays below some 150 MiB.
    """
    o = Options(raw_mode=True)
    o.create_if_missing(create)
    # `tail` knows what a loss of power may take. All other modes may silently drop more, or read on behind a gap.
    o.set_wal_recovery_mode(DBRecoveryMode.absolute_consistency())
    # Small buffers, because syncs of the log wait while one is written to a table, on ext4 for all of it. Many, because
    # a write that has to wait for a table holds the interpreter lock meanwhile.
    o.set_write_buffer_size(WRITE_BUFFER)
    o.set_max_write_buffer_number(16)
    o.set_max_total_wal_size(128 * MIB)
    o.set_max_manifest_file_size(16 * MIB)
    o.set_max_open_files(256)
    # Entries are dropped after the next snapshot, so they are not worth compressing, nor copying whenever tables are
    # merged, which would take a quarter of a node's time. They are kept in files beside the tables, and each file is
    # deleted once nothing in it is needed.
    o.set_compression_type(DBCompressionType.none())
    o.set_enable_blob_files(True)
    o.set_min_blob_size(BESIDE_TABLES)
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


def open_database(path: Path, owner: str, promised: SyncPoint | None, *, create: bool) -> Rdict:
    """Open RocksDB at ``path``, and lock it. What a loss of power has left behind the last whole write is cut off.

    The caller holds the `DirectoryLock`. ``promised`` is what the guard calls synced, None if it is damaged: then
    nothing is cut off. Raises DirectoryInUse, DiskFailed, DamagedLog, or OSError.
    """
    if is_whole(path) or promised is None:
        try:
            return _open(path, options(create=create))
        except Exception as error:
            if promised is None or not _says_damage(str(error)):
                raise _why(path, str(error)) from error
    _refuse_if_in_use(path)
    try:
        truncate_torn_tail(path, records.log_number(owner), promised.number)
        return _open(path, options(create=create))
    except SyncedDataGone as gone:
        index = _first_untrusted(path)
        if gone.held is not None and gone.held < promised.number:
            index = min(index, promised.low)
        raise damaged_log(path.parent, index, str(gone)) from gone
    except OSError:
        raise
    except Exception as error:
        raise _why(path, str(error)) from error


def _open(path: Path, o: Options) -> Rdict:
    # If it is not named, the column family keeps the settings of the version that made the directory.
    return Rdict(str(path), o, column_families={"default": options()})


def extend_wal(path: Path) -> None:
    """Give the newest write-ahead log its full length now. RocksDB goes on writing where it was.

    A sync has to commit the file system's journal if the file has grown, which takes up to three times as long. `tail`
    cuts off the zeros behind the last write before the log is opened again.
    """
    if not hasattr(os, "posix_fallocate"):  # macOS
        return
    with contextlib.suppress(OSError):  # a full disk is noticed by the next write
        newest = max((name for name in os.listdir(path) if name.endswith(".log")), key=lambda name: (len(name), name))
        with open(path / newest, "r+b", buffering=0) as file:
            if file.seek(0, os.SEEK_END) < WRITE_BUFFER:
                os.posix_fallocate(file.fileno(), WRITE_BUFFER - 1, 1)  # unlike truncate, it can never cut anything off


def _refuse_if_in_use(path: Path) -> None:
    """Raise DirectoryInUse if a process has the database open without a `DirectoryLock`, as earlier releases do.

    RocksDB checks its own lock first, then this option.
    """
    o = options()
    o.set_error_if_exists(True)
    try:
        _open(path, o).close()
    except Exception as error:
        if _says_in_use(str(error)):
            raise _why(path, str(error)) from error


@dataclass(frozen=True, slots=True)
class Scan:
    """What reading the whole log found: its last index and term, and (index, kind) of the `LOOKED_UP` entries."""

    last: int
    term: int
    looked_up: list[tuple[int, int]]


def scan(db: Rdict, anchor: Anchor) -> Scan:
    """Read every entry record. Raises Untrusted at the first gap or bad record, and other errors as they are.

    This begins with a seek, because the tombstones of all that compaction dropped lie before the first entry. It uses
    an iterator, because ``items()`` ends without an error at a block that cannot be read.
    """
    index, term = anchor.first, anchor.base_term
    looked_up: list[tuple[int, int]] = []
    cursor = None
    try:
        cursor = db.iter()
        cursor.seek(entry_key(index))
        while cursor.valid():
            key = entry_key(index)
            if (found := cursor.key()) != key:
                if found.startswith(ENTRY_PREFIX):
                    raise Untrusted(index, f"entry {index} is missing, but later ones are there")
                break
            head = records.decode_head(unpack(key, cursor.value()))
            if head.index != index or head.term < term:
                raise Untrusted(index, f"the record of entry {index} has index {head.index}, term {head.term}")
            if head.kind in LOOKED_UP:
                looked_up.append((index, head.kind))
            index, term = index + 1, head.term
            cursor.next()
        cursor.status()
    except Untrusted:
        raise
    except Exception as error:
        if not is_damage(error):
            raise
        raise Untrusted(index, str(error)) from error
    finally:
        del cursor  # a traceback would keep it, and with it the lock on the directory
    return Scan(index - 1, term, looked_up)


def _says_in_use(words: str) -> bool:
    return "lock hold by current process" in words or "While lock file" in words


def _why(path: Path, words: str) -> StorageError:
    directory = path.parent
    if _says_in_use(words):
        return directory_in_use(directory, f". RocksDB says: {words}")
    if not _says_damage(words):
        return disk_failed(directory, words, "opening")
    index = _first_untrusted(path)
    return damaged_log(directory, index, f"RocksDB says: {words}")


def damaged_log(directory: Path, index: int, reason: str) -> DamagedLog:
    message = (
        f"the log in {directory} cannot be trusted from index {index} on: {reason}. Replace the node "
        "(replace_node) while a majority of the group is well. If there is no other node, restore a backup "
        "(`rayraft restore`)"
    )
    return DamagedLog(message, directory=str(directory), index=index)


def _first_untrusted(path: Path) -> int:
    """Return the index after the last entry that can be read, for a database that does not open; 1 if none can."""
    try:
        with whole_part(path) as db:
            anchor = records.decode_anchor(unpack(ANCHOR, db.get(ANCHOR)))
            return scan(db, anchor).last + 1
    except Untrusted as bad:
        return bad.index
    except Exception:
        return 1
