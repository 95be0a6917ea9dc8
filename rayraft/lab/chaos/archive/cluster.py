"""A local Ray cluster that can be destroyed at once, with all its disks."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from rayraft.errors import RayraftError
from rayraft.lab.chaos.archive import driver
from rayraft.lab.chaos.archive.journal import RESTORED_FILE, RestoredState, read_replies
from rayraft.util.procfs import read_stat

POLL_SECONDS: Final = 0.01
START_TIMEOUT_SECONDS: Final = 240.0
LOG_TAIL_CHARACTERS: Final = 2000


class ClusterFailed(RayraftError):
    """A cluster did not start, restore or serve its writers."""


class DisposableCluster:
    """Runs `driver` in a new process session.

    1. Only processes in that session are signaled. Its leader is reaped last, so the session ID cannot be reused.
    2. ``directory`` holds the journals and the driver's log, and outlives the cluster.
    """

    def __init__(self, url: str, directory: Path, takeover: bool) -> None:
        self.directory = directory
        self.destroyed_at = 0.0
        directory.mkdir(parents=True)
        self._disks = Path(tempfile.mkdtemp(prefix="rr-"))  # short, because Ray's socket paths are limited
        command = [sys.executable, "-m", driver.__name__, url, str(directory), str(self._disks / "data"), str(takeover)]
        with open(directory / "driver.log", "wb") as log:
            self._process = subprocess.Popen(
                command,
                env={**os.environ, "RAY_TMPDIR": str(self._disks), "TMPDIR": str(self._disks)},
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                bufsize=0,
                start_new_session=True,
            )

    @property
    def is_restored(self) -> bool:
        return (self.directory / RESTORED_FILE).exists()

    def restored_state(self) -> RestoredState:
        """Wait until `start` has returned. Raises ClusterFailed."""
        self.wait_for("start", lambda: self.is_restored)
        return msgspec.json.decode((self.directory / RESTORED_FILE).read_bytes(), type=RestoredState)

    def wait_for_writers(self) -> None:
        def all_have_written() -> bool:
            return len({each.writer for each in read_replies(self.directory) if not each.error}) == len(driver.WRITERS)

        self.wait_for("acknowledge a write of every writer", all_have_written, pause=0.2)

    def wait_for(self, action: str, is_done: Callable[[], bool], pause: float = POLL_SECONDS) -> None:
        """Raises ClusterFailed if the driver exits or the time runs out."""
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while not is_done():
            if time.monotonic() > deadline or not _is_running_in(self._process.pid, self._process.pid):
                log = (self.directory / "driver.log").read_text(errors="replace")[-LOG_TAIL_CHARACTERS:]
                raise ClusterFailed(f"{self.directory.name} did not {action}. Its log ends with:\n{log}")
            time.sleep(pause)

    def send(self, request: str) -> None:
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # the next wait reports the driver's error
            self._process.stdin.write(f"{request}\n".encode())

    def destroy(self) -> None:
        """Kill every process and delete the disks. This is idempotent."""
        if self.destroyed_at:
            return
        self._signal_all(signal.SIGSTOP)  # so that no process can react to the death of another
        self.destroyed_at = time.time()
        while self._signal_all(signal.SIGKILL):
            time.sleep(POLL_SECONDS)
        self._process.communicate()
        shutil.rmtree(self._disks, ignore_errors=True)

    def _signal_all(self, number: signal.Signals) -> bool:
        """Signal the session's processes, and return whether there were any."""
        pids = [pid for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))) if self._owns(pid)]
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
        return bool(pids)

    def _owns(self, pid: int) -> bool:
        return _is_running_in(pid, self._process.pid)


def _is_running_in(pid: int, session: int) -> bool:
    try:
        return os.getsid(pid) == session and read_stat(pid).state != "Z"
    except OSError:
        return False
