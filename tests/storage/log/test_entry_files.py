"""The data of a large entry is written once, to a file beside RocksDB. The other tests of the log cover it too."""

import errno
import os
import random
import threading
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from rayraft.errors import DamagedLog, DirectoryInUse, DiskFailed, DiskFull, StorageError
from rayraft.raft.types import Entry, HardState, SnapshotMeta
from rayraft.storage.log import records
from rayraft.storage.log.entry_files import MIN_FILED_BYTES, NewEntryFile
from rayraft.storage.log.rocks_open import WRITE_BUFFER_BYTES
from rayraft.storage.log.rocks_store import RocksLogStore
from rayraft.storage.log.scrub import Scrubber
from tests.storage.support import ALL, THREE, cut, entry, entry_files, finish_discarding, flip, killed, opened, wal

DAMAGE: dict[str, Callable[[Path], None]] = {
    "flipped": lambda path: flip(path, 1000),
    "cut": lambda path: cut(path, 1),
    "zeroed": lambda path: path.write_bytes(bytes(MIN_FILED_BYTES)) and None,
    "missing": Path.unlink,
}


def large(index: int, term: int = 1) -> Entry:
    return entry(index, term, random.Random(f"{index}.{term}").randbytes(MIN_FILED_BYTES))


def append(log: RocksLogStore, *entries: Entry) -> None:
    log.write(HardState(entries[-1].term), entries)
    log.sync()


def test_large_entries_are_stored_once_and_read_among_small_ones(tmp_path: Path) -> None:
    entries = [entry(1), large(2), entry(3, data=b""), large(4), entry(5)]
    with opened(tmp_path) as log:
        append(log, *entries)
        assert wal(tmp_path).stat().st_size < 2000
        (file,) = entry_files(tmp_path)
        assert (file.stat().st_size, file.stat().st_mode & 0o777) == (2 * MIN_FILED_BYTES, 0o600)
    with opened(tmp_path) as log:
        assert log.entries(1, 6, ALL) == entries
        assert log.entries(1, 6, 2 * MIN_FILED_BYTES) == entries[:3]


def test_only_a_log_with_an_entry_file_has_the_new_format(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(records, "READABLE_FORMAT_VERSIONS", (records.LOG_FORMAT_VERSION,))
        with opened(tmp_path) as log:
            append(log, entry(1, data=bytes(MIN_FILED_BYTES - 1)))
        with opened(tmp_path) as log:
            append(log, large(2))
        with pytest.raises(StorageError, match=r"has format 2, .* use a newer version"):
            RocksLogStore(tmp_path, THREE)
    with opened(tmp_path) as log:
        assert log.entries(2, 3, ALL) == [large(2)]


@pytest.mark.parametrize("damage", DAMAGE)
def test_damage_is_found_by_a_read_by_the_scrubber_and_on_opening(tmp_path: Path, damage: str) -> None:
    """The watermark is from before the damaged write, as after a power loss. That must not hide the damage."""
    with opened(tmp_path) as log:
        append(log, large(1))
        watermark = (tmp_path / "acknowledged").read_bytes()
        append(log, large(2))
        DAMAGE[damage](entry_files(tmp_path)[-1])
        scrubber = Scrubber(log)
        scrubber.verify_next_entries()
        for read in (lambda: log.entries(1, 3, ALL), scrubber.verify_next_entries):
            with pytest.raises(DamagedLog, match=r"index 2 on: .*\.entries"):
                read()
    (tmp_path / "acknowledged").write_bytes(watermark)
    with pytest.raises(DamagedLog, match=r"index 2 on: .*\.entries"):
        RocksLogStore(tmp_path, THREE)


def test_files_of_dropped_entries_and_of_lost_writes_are_deleted(tmp_path: Path) -> None:
    spare = WRITE_BUFFER_BYTES // MIN_FILED_BYTES
    with opened(tmp_path, fsync=False) as log:
        append(log, large(1), large(2))
        for index in range(2, spare + 5):
            append(log, large(index, term=2))
        append(log, large(spare + 5, term=2), large(spare + 6, term=2))
        log.compact(SnapshotMeta(spare + 5, 2, THREE), spare + 6)
        finish_discarding()
        assert len(entry_files(tmp_path)) == spare + 1
    killed(tmp_path, f"store.write(HardState(3), [entry({spare + 6}, 3, bytes({MIN_FILED_BYTES}))])")
    assert len(entry_files(tmp_path)) == 2
    with opened(tmp_path) as log:
        assert len(entry_files(tmp_path)) == 1
        assert log.entries(spare + 6, spare + 7, ALL) == [large(spare + 6, term=2)]


def test_earlier_entries_are_readable_while_a_file_is_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    release = threading.Event()
    with opened(tmp_path) as log:
        append(log, large(1))
        monkeypatch.setattr(NewEntryFile, "sync", lambda file: release.wait(60))
        log.write(None, [large(2)])
        log.start_sync()
        Scrubber(log).verify_next_entries()
        assert (log.entries(1, 2, ALL), log.term(1), log.is_syncing) == ([large(1)], 1, True)
        release.set()
        assert log.entries(2, 3, ALL) == [large(2)]


@pytest.mark.parametrize("begin", [lambda _: None, RocksLogStore.start_sync], ids=["inline", "background"])
def test_failed_sync_of_a_file_is_not_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, begin: Callable[[RocksLogStore], None]
) -> None:
    with monkeypatch.context() as patch, opened(tmp_path) as log:
        append(log, large(1))
        log.write(None, [large(2)])
        patch.setattr(os, "fsync", fsync := Mock(side_effect=[OSError(errno.ENOSPC, "No space left"), None, None]))
        begin(log)
        with pytest.raises(DiskFull):
            log.sync()
        for again in (log.sync, lambda: log.entries(2, 3, ALL), lambda: log.write(None, [entry(3)])):
            with pytest.raises(DiskFailed, match="no further writes"):
                again()
    assert fsync.call_count == 1
    with opened(tmp_path) as log:
        assert log.last_index() == 1


def test_write_does_not_reach_rocksdb_after_the_directory_was_taken_over(tmp_path: Path) -> None:
    with opened(tmp_path, fence=(fence := Mock())) as log:
        log.write(HardState(1), [large(1)])
        fence.side_effect = DirectoryInUse("taken over")
        log.start_sync()
        with pytest.raises(DirectoryInUse):
            log.finish_sync()
    with opened(tmp_path) as log:
        assert log.last_index() == 0
