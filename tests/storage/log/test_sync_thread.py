"""A background sync of the log counts only once it is finished, and nothing is written until then."""

import threading
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from rayraft.errors import DiskFailed
from rayraft.raft.types import HardState, SnapshotMeta
from rayraft.storage.log.rocks_store import RocksLogStore
from tests.storage.power import Watched, only_in_rocksdb
from tests.storage.support import THREE, entry, opened

pytestmark = pytest.mark.usefixtures("entry_storage")

OPERATIONS: dict[str, Callable[[RocksLogStore], object]] = {
    "finish": RocksLogStore.finish_sync,
    "sync": RocksLogStore.sync,
    "write": lambda log: log.write(None, [entry(2)]),
    "compact": lambda log: log.compact(SnapshotMeta(1, 1, THREE), 2),
    "install": lambda log: log.install(SnapshotMeta(5, 1, THREE), HardState(1)),
}


def start_sync(log: RocksLogStore, during: Callable[[], None] = lambda: None) -> None:
    vars(log)["_db"] = Watched(log._db, during)
    log.write(HardState(1), [entry(1)])
    log.start_sync()


@only_in_rocksdb  # reading a held write waits for its sync
def test_log_is_readable_during_a_sync_and_its_watermarks_advance_afterwards(tmp_path: Path) -> None:
    release, woken = threading.Event(), threading.Event()
    with opened(tmp_path, wake=woken.set) as log:
        before = log.sequence_number
        start_sync(log, Mock(side_effect=lambda: release.wait(60)))
        assert (log.entries(1, 2, 0), log.is_syncing, log.host_watermark[0]) == ([entry(1)], True, before)
        release.set()
        assert woken.wait(60)
        assert not log.is_syncing
        log.finish_sync()
        assert log.host_watermark[0] == log.sequence_number > before


@pytest.mark.parametrize("operation", OPERATIONS)
def test_failed_background_sync_fails_the_next_operation_and_is_not_retried(tmp_path: Path, operation: str) -> None:
    with opened(tmp_path) as log:
        before = log.sequence_number
        start_sync(log, Mock(side_effect=[Exception("IO error: lost"), None]))
        for attempt in (OPERATIONS[operation], RocksLogStore.finish_sync):
            with pytest.raises(DiskFailed):
                attempt(log)
        assert (log.sequence_number, log.first_index(), log.last_index()) == (before, 1, 1)


def test_fence_is_checked_after_a_background_sync(tmp_path: Path) -> None:
    with opened(tmp_path, fence=(fence := Mock())) as log:
        start_sync(log)
        fence.side_effect = DiskFailed("taken over")
        with pytest.raises(DiskFailed, match="taken over"):
            log.finish_sync()


@pytest.mark.parametrize("has_threads", [True, False])
def test_close_finishes_the_sync(tmp_path: Path, has_threads: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch, opened(tmp_path) as log:
        if not has_threads:
            patch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError))
        before = log.sequence_number
        start_sync(log)
    assert log.sequence_number > before
