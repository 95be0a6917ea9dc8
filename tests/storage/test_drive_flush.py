"""On macOS, a sync counts only once the drive's cache is flushed. A stand-in plays that system's ``fcntl``."""

import errno
import fcntl
import os
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from rayraft.errors import DiskFailed
from rayraft.raft.types import HardState
from rayraft.storage import files
from rayraft.storage.log.rocks_store import RocksLogStore
from tests.storage.support import THREE

F_FULLFSYNC = 51


class Drive:
    def __init__(self) -> None:
        self.events: list[str] = []
        self.errno = 0

    def fcntl(self, fd: int, command: int) -> None:
        assert command == F_FULLFSYNC
        os.fstat(fd)  # it must be open
        if self.errno:
            raise OSError(self.errno, os.strerror(self.errno))
        self.events.append("flush")


@pytest.fixture
def drive(monkeypatch: pytest.MonkeyPatch) -> Drive:
    drive = Drive()
    monkeypatch.setattr(files, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", drive.fcntl)
    return drive


def test_file_is_on_the_drive_before_it_gets_its_name(
    tmp_path: Path, drive: Drive, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: drive.events.append("fsync"))
    monkeypatch.setattr(os, "replace", lambda *_: drive.events.append("rename"))
    files.write_file(tmp_path / "file", b"content")
    assert drive.events == ["fsync", "flush", "rename", "fsync", "flush"]


@pytest.mark.parametrize(("fsync", "events"), [(True, ["flush", "acknowledge"]), (False, ["acknowledge"])])
@pytest.mark.parametrize("begin", [lambda _: None, RocksLogStore.start_sync], ids=["inline", "background"])
def test_log_flushes_the_drive_before_it_acknowledges(
    tmp_path: Path, drive: Drive, begin: Callable[[RocksLogStore], None], fsync: bool, events: list[str]
) -> None:
    with closing(RocksLogStore(tmp_path, THREE, fsync=fsync)) as store:
        store.write(HardState(term=1), [])
        drive.events.clear()
        begin(store)
        store.sync(lambda: drive.events.append("acknowledge"))
        assert drive.events == events


def test_failed_flush_is_a_failed_sync(tmp_path: Path, drive: Drive) -> None:
    with closing(RocksLogStore(tmp_path, THREE)) as store:
        store.write(HardState(term=1), [])
        drive.errno = errno.EIO
        with pytest.raises(DiskFailed):
            store.sync(lambda: pytest.fail("it was acknowledged"))


def test_file_system_that_cannot_flush_still_stores_files(tmp_path: Path, drive: Drive) -> None:
    drive.errno = errno.ENOTSUP
    files.write_file(tmp_path / "file", b"content")
    assert (tmp_path / "file").read_bytes() == b"content"
