"""What a running node takes for the loss of its disk, and what for a passing error of the system."""

import errno
import os
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.errors import LostDisk, RayraftError
from rayraft.ray.process import disk_monitor
from rayraft.ray.process.disk_monitor import DiskMonitor
from rayraft.storage.guards.identity import IDENTITY_FILE


@pytest.fixture
def watch(tmp_path: Path) -> DiskMonitor:
    for name in ("log/rocksdb", "snapshots"):
        (tmp_path / name).mkdir(parents=True)
    for name in ("log/acknowledged", "log/rocksdb/000004.log", IDENTITY_FILE):
        (tmp_path / name).touch()
    stopped = threading.Event()
    loop: Any = SimpleNamespace(snapshots=None, stopped=stopped, wait=stopped.wait)
    backups: Any = None
    return DiskMonitor(str(tmp_path), loop, backups)


def test_missing_log_file_raises_lost_disk(watch: DiskMonitor, tmp_path: Path) -> None:
    watch.check_files_exist()
    (tmp_path / "log" / "rocksdb" / "000004.log").unlink()
    with pytest.raises(LostDisk, match=r"\.log"):
        watch.check_files_exist()


def test_stale_file_handle_is_not_treated_as_a_lost_disk(watch: DiskMonitor, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: object) -> os.stat_result:
        raise OSError(errno.ESTALE, "Stale file handle")

    monkeypatch.setattr(disk_monitor.os, "stat", refuse)
    with pytest.raises(OSError, match="Stale file handle"):
        watch.check_files_exist()


def test_disk_monitor_exits_quietly_if_the_node_stops_during_a_check(
    watch: DiskMonitor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_monitor, "POLL_SECONDS", 0.0)

    def stop() -> None:
        watch._loop.stopped.set()
        raise RayraftError("the node was stopped")

    monkeypatch.setattr(watch, "check_disk", stop)
    watch._run()
    assert watch._loop.stopped.is_set()
