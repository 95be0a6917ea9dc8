"""Watches the disk of a running node in a thread of its own, since commands use only a part of it.

1. A data directory that was deleted or replaced is noticed at the next look (`RaftLoop.wait`): the node stops.
2. A leader whose disk is nearly full hands over before it is full.
3. Data that nobody reads is checked: each entry once in (entries / `SLICE_ENTRIES`) looks, the snapshot every
   `SNAPSHOT_SECONDS` and after a follower has refused a part of it. Damage ends the process; the next process reads the
   whole log, and does not serve if it is damaged.
4. A backup that nobody fetches is deleted.
"""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path

from rayraft.errors import (
    CommandFailed,
    DamagedLog,
    DamagedSnapshot,
    DiskFull,
    LostDisk,
    RayraftError,
)
from rayraft.ray.process.backup_source import BackupSource
from rayraft.ray.process.loop import RaftLoop
from rayraft.replica import Replica
from rayraft.storage.identity import IDENTITY_FILE
from rayraft.storage.snapshots import NoSnapshot
from rayraft.storage.space import check_room, is_there

POLL_SECONDS = 2.0
SNAPSHOT_SECONDS = 600.0
HAND_OVER_SECONDS = 60.0  # between two attempts: where every disk is full, leadership would go round and round
_FIXED = ("", "log", "log/acknowledged", "log/rocksdb", "snapshots")  # never replaced while a node runs


class DiskWatch:
    """Watches the disk of one node."""

    def __init__(self, directory: str, loop: RaftLoop, backups: BackupSource) -> None:
        self._directory = Path(directory)
        self._loop = loop
        self._snapshots = loop.snapshots
        self._backups = backups
        self._inodes = {name: _inode(self._directory / name) for name in _FIXED}
        self._snapshot_due = time.monotonic() + SNAPSHOT_SECONDS
        self._refused = 0  # how often followers had refused a snapshot at the last check
        self._handed_over = float("-inf")
        self._full: DiskFull | None = None
        self._thread = threading.Thread(target=self._run, name="rayraft-disk", daemon=True)

    @property
    def warning(self) -> RayraftError | None:
        """What the node's operator should know although the node goes on."""
        stuck = self._loop.stuck
        return CommandFailed(str(stuck)) if stuck is not None else self._full

    def start(self) -> None:
        self._thread.start()

    def _run(self) -> None:
        while not self._loop.wait(POLL_SECONDS):
            try:
                self.check_disk()
            except (DamagedLog, LostDisk) as error:
                self._loop.fail(error)
                return
            except (RayraftError, OSError):  # the node has ended, or its disk hangs: its next write says so
                pass

    def check_disk(self) -> None:
        """Check everything once.

        Raises LostDisk, DamagedLog; OSError and DiskFailed where the disk cannot be checked now.
        """
        self._check_there()
        self._backups.expire()
        self._check_room()
        refused = self._loop.run(self._scrub)
        if time.monotonic() >= self._snapshot_due or refused != self._refused:
            self.check_snapshot()
            self._snapshot_due, self._refused = time.monotonic() + SNAPSHOT_SECONDS, refused

    def _scrub(self, replica: Replica) -> int:
        """Check the next part of the log. Returns how often followers have refused a snapshot."""
        self._loop.scrub.step()
        return replica.counters.snapshots_refused

    def _check_there(self) -> None:
        missing = [name for name, inode in self._inodes.items() if _inode(self._directory / name) != inode]
        if not is_there(self._directory / IDENTITY_FILE):
            missing.append(IDENTITY_FILE)
        if not missing and not any(name.endswith(".log") for name in os.listdir(self._directory / "log" / "rocksdb")):
            missing.append("log/rocksdb/*.log")
        if missing and not self._loop.stopped.is_set():
            names = ", ".join(name or "the directory itself" for name in missing)
            raise LostDisk(
                f"the data directory {self._directory} was deleted or replaced while its node was running ({names}), "
                "so the node stops: what it acknowledged now would be lost. Replace it with a new one"
            )

    def _check_room(self) -> None:
        try:
            check_room(self._directory)
            self._full = None
        except DiskFull as error:
            self._full = DiskFull(
                f"the disk of {self._directory} is nearly full: free some space, or the node will stop ({error})",
                directory=str(self._directory),
            )
            now = time.monotonic()
            if now - self._handed_over >= HAND_OVER_SECONDS and self._loop.run(lambda r: r.raft.hand_over()):
                self._handed_over = now

    def check_snapshot(self) -> None:
        """Verify the snapshot that the log begins with. Raises DamagedLog."""
        meta = self._loop.run(lambda replica: replica.recorded_snapshot)
        if not meta.index:
            return
        try:
            self._snapshots.verify(meta)
        except (DamagedSnapshot, NoSnapshot) as error:
            if self._loop.run(lambda replica: replica.recorded_snapshot) == meta:  # else a newer one replaced it
                raise snapshot_damaged(self._directory, error) from error


def snapshot_damaged(directory: str | Path, error: Exception) -> DamagedLog:
    """Return the error for a damaged snapshot. Without it the whole log is useless, for it has no beginning."""
    reason = str(error.args[0]) if error.args else str(error)
    return DamagedLog(
        f"the log in {directory} cannot be trusted from index 1 on: {reason}", directory=str(directory), index=1
    )


def _inode(path: Path) -> tuple[int, int] | None:
    """Return which file or directory ``path`` is; None if there is none. Raises OSError if the system cannot say."""
    try:
        found = os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return None
    return found.st_dev, found.st_ino
