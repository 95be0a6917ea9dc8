"""Only one store at a time reads or changes a log directory."""

import errno
import fcntl
import os
from pathlib import Path

import pytest

from rayraft.errors import DirectoryInUse
from rayraft.storage.log import rocks_open
from rayraft.storage.log.locking import DirectoryLock
from rayraft.storage.log.rocks_store import RocksLogStore
from rayraft.storage.log.torn_tail import truncate_torn_tail
from tests.storage.support import THREE, killed, opened, raw, start, wal


def test_log_cannot_be_opened_a_second_time_while_its_torn_tail_is_being_truncated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    killed(tmp_path, "store.write(HardState(1), run(1, 11)); store.sync()")
    with open(wal(tmp_path), "ab") as file:
        file.write(bytes(100))
    refusals = []

    def truncate(database: Path, log: int, promised: int) -> None:
        monkeypatch.undo()
        with pytest.raises(DirectoryInUse, match=str(tmp_path)) as refused:
            RocksLogStore(tmp_path, THREE)
        refusals.append(refused)
        truncate_torn_tail(database, log, promised)

    monkeypatch.setattr(rocks_open, "truncate_torn_tail", truncate)
    with opened(tmp_path) as store:
        assert store.last_index() == 10
    assert refusals


def test_store_rejected_by_the_directory_lock_creates_no_files(tmp_path: Path) -> None:
    lock = DirectoryLock(tmp_path)
    with pytest.raises(DirectoryInUse):
        RocksLogStore(tmp_path, THREE)
    assert list(tmp_path.iterdir()) == []
    lock.release()
    RocksLogStore(tmp_path, THREE).close()


def test_forked_child_cannot_release_the_directory_lock_or_hold_it_after_its_parent_dies(tmp_path: Path) -> None:
    body = (
        "if not os.fork():\n"
        "    store._lock.release()\n"
        "    print('forked', flush=True)\n"
        "    sys.stdin.read()\n"
        "    os._exit(0)\n"
        "os.wait()\n"
    )
    with start(body, tmp_path) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "forked\n"
        with pytest.raises(DirectoryInUse):
            DirectoryLock(tmp_path)
        process.kill()
        process.wait()
        RocksLogStore(tmp_path, THREE).close()


def test_lock_is_released_even_while_a_duplicate_descriptor_is_open(tmp_path: Path) -> None:
    lock = DirectoryLock(tmp_path)
    copy = os.dup(lock._fd)
    lock.release()
    DirectoryLock(tmp_path).release()
    os.close(copy)


def test_store_is_rejected_if_only_the_rocksdb_lock_is_held(tmp_path: Path) -> None:
    RocksLogStore(tmp_path, THREE).close()
    with raw(tmp_path), pytest.raises(DirectoryInUse):
        RocksLogStore(tmp_path, THREE)


def test_second_store_is_rejected_on_a_file_system_without_flock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unsupported(fd: int, operation: int) -> None:
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(fcntl, "flock", unsupported)
    with opened(tmp_path), pytest.raises(DirectoryInUse):
        RocksLogStore(tmp_path, THREE)
