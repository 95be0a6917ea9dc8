"""An error of the operating system is no damage: the log is whole, and its node tries again."""

import errno
import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from rayraft.errors import DamagedLog, DiskFailed, DiskFull
from rayraft.raft.types import HardState
from rayraft.storage.log import rocks_store
from rayraft.storage.log.records import BadRecord
from rayraft.storage.log.rocks_open import MIN_BLOB_BYTES, is_corruption_error
from rayraft.storage.log.rocks_store import RocksLogStore
from rayraft.storage.log.scrub import Scrubber
from rayraft.storage.log.sync_watermark import SyncWatermark
from tests.storage.support import ALL, THREE, entry, opened, run

pytestmark = pytest.mark.usefixtures("entry_storage")

OF_THE_SYSTEM = [
    "Too many open files (os error 24)",
    "IO error: While open a file for appending: x: Disk quota exceeded",
    "IO error: While open a file for random read: x.sst: Cannot allocate memory",
    "IO error: While pread offset 0 len 53: x.sst: Stale file handle",
    "Corruption: Corruption: IO error: While open a file for random read: 9.sst: Too many open files  The file "
    "MANIFEST-000023 may be corrupted.",
]
OF_THE_DATA = [
    "Corruption: block checksum mismatch: stored = 1, computed = 2 in 000009.sst offset 0 size 10",
    "Corruption: Corruption: IO error: No such file or directory: While open a file for random read: 9.sst: No such "
    "file or directory  The file MANIFEST-000023 may be corrupted.",
    "IO error: No such file or directory: While opening a file for sequentially reading: MANIFEST-000023: No such file",
    "Invalid argument: CURRENT: does not exist (create_if_missing is false)",
]


@pytest.mark.parametrize("words", OF_THE_SYSTEM)
def test_rocksdb_resource_and_io_errors_are_not_classified_as_corruption(words: str) -> None:
    assert not is_corruption_error(Exception(words))


@pytest.mark.parametrize("words", OF_THE_DATA)
def test_rocksdb_checksum_and_missing_file_errors_are_classified_as_corruption(words: str) -> None:
    assert is_corruption_error(Exception(words))


def test_bad_record_is_corruption_but_memory_and_os_errors_are_not() -> None:
    assert is_corruption_error(BadRecord("fails its checksum"))
    assert not is_corruption_error(MemoryError())
    assert not is_corruption_error(OSError(errno.ESTALE, "Stale file handle"))


@contextmanager
def few_files(limit: int) -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_opening_a_log_at_the_open_file_limit_fails_without_damaging_it(tmp_path: Path) -> None:
    """However far it gets, it reports the system's error. With more files allowed, it opens undamaged."""
    for first in (1, 101, 201):
        with opened(tmp_path) as store:
            store.write(HardState(1), [entry(i, data=b"x" * (2 * MIN_BLOB_BYTES)) for i in range(first, first + 100)])
            store.sync()
    free = os.dup(0)  # the lowest free number: with a limit below it, no file can be opened
    os.close(free)
    refusals = []
    for limit in range(free, free + 40):
        with few_files(limit):
            try:
                RocksLogStore(tmp_path, THREE, create=False).close()
            except DiskFailed as error:
                refusals.append(str(error))
    assert len(refusals) > 3
    assert all("Too many open files" in words for words in refusals)
    with opened(tmp_path, create=False) as store:
        assert store.last_index() == 300


class Refusing:
    """A database that cannot read anything now."""

    def __init__(self, words: str) -> None:
        self._words = words

    def get(self, key: bytes) -> bytes:
        raise Exception(self._words)

    def iter(self) -> object:
        raise Exception(self._words)


def test_io_error_reading_an_entry_raises_a_disk_error_not_damaged_log(tmp_path: Path) -> None:
    with opened(tmp_path) as store:
        store.write(HardState(1), run(1, 101))
        store.sync()
        whole = store._db
        try:
            for words, kind in (
                ("IO error: While pread: x: Stale file handle", DiskFailed),
                ("IO error: x: Disk quota exceeded", DiskFull),
                ("Corruption: block checksum mismatch", DamagedLog),
            ):
                store._db = Refusing(words)
                for read in (lambda: store.term(50), lambda: store.entries(40, 60, ALL), store.check):
                    with pytest.raises(kind):
                        read()
        finally:
            store._db = whole
        assert store.entries(1, 101, ALL) == run(1, 101)


def test_io_error_reading_the_sync_watermark_raises_disk_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read(guard: SyncWatermark) -> None:
        raise OSError(errno.EIO, "Input/output error")

    with opened(tmp_path) as store:
        store.write(HardState(1), run(1, 101))
        store.sync()
        monkeypatch.setattr(SyncWatermark, "read", read)
        with pytest.raises(DiskFailed, match="Input/output error"):
            Scrubber(store).verify_next_entries()


def test_stale_file_handle_when_opening_a_log_raises_disk_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with opened(tmp_path):
        pass

    def refuse(path: Path) -> bool:
        raise OSError(errno.ESTALE, "Stale file handle")

    monkeypatch.setattr(rocks_store, "path_exists", refuse)
    with pytest.raises(DiskFailed, match="Stale file handle"):
        RocksLogStore(tmp_path, THREE, create=False)
