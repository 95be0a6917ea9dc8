"""Monitor a running node's disk on a background thread, because commands exercise only part of it.

1. The node stops at the next check (`RaftLoop.wait`) if its data directory was deleted or replaced.
2. A leader whose disk is nearly full transfers leadership before the disk fills up.
3. Cold data is scrubbed: each entry once per (entries / `MAX_ENTRIES_PER_READ`) checks, and the snapshot every
   `SNAPSHOT_SCRUB_SECONDS` and whenever a follower rejects a chunk of it. Corruption terminates the process. The next
   process reads the whole log and does not serve if it is corrupt.
   The immutable files of a state on disk are scrubbed one per check, each at most every `SNAPSHOT_SCRUB_SECONDS`.
   Their sizes are verified at every check.
4. An abandoned backup is deleted.
"""

import errno
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path

from rayraft.errors import (
    CommandFailed,
    DamagedLog,
    DamagedSnapshot,
    DiskFailed,
    DiskFull,
    LostDisk,
    RayraftError,
    StorageError,
)
from rayraft.raft.types import SnapshotMeta
from rayraft.ray.process.backup_source import BackupSource
from rayraft.ray.process.loop import RaftLoop
from rayraft.replica import Replica
from rayraft.storage.guards.identity import IDENTITY_FILE
from rayraft.storage.log.rocks_open import DAMAGED_NODE_ADVICE
from rayraft.storage.snapshot.file_store import NoSnapshot
from rayraft.storage.snapshot.manifest import SnapshotFile
from rayraft.storage.space import check_free_space, path_exists

POLL_SECONDS = 2.0
SNAPSHOT_SCRUB_SECONDS = 600.0
# The minimum interval; if all disks are full, leadership would rotate endlessly.
LEADERSHIP_TRANSFER_INTERVAL_SECONDS = 60.0
_NEVER_REPLACED_PATHS = ("", "log", "log/acknowledged", "log/rocksdb", "snapshots")  # never replaced while a node runs


class DiskMonitor:
    """Monitors one node's disk."""

    def __init__(self, directory: str, loop: RaftLoop, backups: BackupSource) -> None:
        self._directory = Path(directory)
        self._loop = loop
        self._snapshots = loop.snapshots
        self._backups = backups
        self._inodes = {name: _inode(self._directory / name) for name in _NEVER_REPLACED_PATHS}
        self._next_snapshot_scrub_at = time.monotonic() + SNAPSHOT_SCRUB_SECONDS
        self._files_scrubbed_at: dict[SnapshotFile, float] = {}
        self._rejected_snapshots = 0  # the number of snapshots that followers had rejected at the last check
        self._last_leadership_transfer_at = float("-inf")
        self._disk_full_warning: DiskFull | None = None
        self._thread = threading.Thread(target=self._run, name="rayraft-disk", daemon=True)

    @property
    def warning(self) -> RayraftError | None:
        """A problem that the operator should know about but that does not stop the node."""
        stuck = self._loop.stuck
        return CommandFailed(str(stuck)) if stuck is not None else self._disk_full_warning

    def start(self) -> None:
        self._thread.start()

    def _run(self) -> None:
        while not self._loop.wait(POLL_SECONDS):
            try:
                self.check_disk()
            except (DamagedLog, LostDisk) as error:
                self._loop.fail(error)
                return
            except RayraftError, OSError:  # the node has stopped or its disk hangs; the next write reports that
                pass

    def check_disk(self) -> None:
        """Run every check once.

        Raises LostDisk or DamagedLog, and OSError or DiskFailed if the disk cannot be checked right now.
        """
        self.check_files_exist()
        self._backups.expire()
        self._check_free_space()
        refused = self._loop.run(self._scrub)
        if time.monotonic() >= self._next_snapshot_scrub_at or refused != self._rejected_snapshots:
            self.check_snapshot()
            if refused != self._rejected_snapshots:
                self._verify_snapshot(self._snapshots.verify_files)
            self._next_snapshot_scrub_at, self._rejected_snapshots = time.monotonic() + SNAPSHOT_SCRUB_SECONDS, refused
        if self._loop.database.has_files:
            self._verify_snapshot(self._snapshots.verify_sizes)
            self._verify_snapshot(self._scrub_next_file)

    def _scrub(self, replica: Replica) -> int:
        """Verify the next slice of the log, and return the number of snapshots that followers have rejected."""
        self._loop.scrub.verify_next_entries()
        try:
            self._loop.database.is_busy()
        except StorageError as error:  # a flush or a compaction has failed
            self._loop.fail(error)
        return replica.counters.snapshots_refused

    def check_files_exist(self) -> None:
        """Raise LostDisk if the directory was deleted or replaced, and OSError or DiskFailed if that is unknown."""
        missing = [name for name, inode in self._inodes.items() if _inode(self._directory / name) != inode]
        if not path_exists(self._directory / IDENTITY_FILE):
            missing.append(IDENTITY_FILE)
        if not missing and not any(name.endswith(".log") for name in os.listdir(self._directory / "log" / "rocksdb")):
            missing.append("log/rocksdb/*.log")
        if missing and not self._loop.stopped.is_set():
            names = ", ".join(name or "the directory itself" for name in missing)
            raise LostDisk(
                f"the data directory {self._directory} was deleted or replaced while its node was running ({names}). "
                "The node is stopping because new writes would be lost. Replace it with a new node"
            )

    def _check_free_space(self) -> None:
        try:
            check_free_space(self._directory)
            self._disk_full_warning = None
        except DiskFull as error:
            self._disk_full_warning = DiskFull(
                f"the disk that holds {self._directory} is nearly full. Free some space, or the node will stop "
                f"({error})",
                directory=str(self._directory),
            )
            now = time.monotonic()
            if now - self._last_leadership_transfer_at >= LEADERSHIP_TRANSFER_INTERVAL_SECONDS and self._loop.run(
                lambda r: r.raft.transfer_to_best_follower()
            ):
                self._last_leadership_transfer_at = now

    def check_snapshot(self) -> None:
        """Verify the snapshot that the log starts from. Raises DamagedLog."""
        self._verify_snapshot(self._snapshots.verify)

    def _scrub_next_file(self, meta: SnapshotMeta) -> None:
        now, (_, files) = time.monotonic(), self._snapshots.files(meta)
        times = self._files_scrubbed_at = {file: self._files_scrubbed_at.get(file, now) for file in files}
        oldest = min(times, key=times.__getitem__, default=None)
        if oldest is not None and now - times[oldest] >= SNAPSHOT_SCRUB_SECONDS:
            times[oldest] = now
            try:
                self._snapshots.verify_files(meta, [oldest])
            except DiskFailed as error:
                if getattr(error.__cause__, "errno", None) != errno.EIO:
                    raise
                self._loop.database.mark_suspect()
                self._loop.fail(error)  # no write would report an unreadable block

    def _verify_snapshot(self, verify: Callable[[SnapshotMeta], None]) -> None:
        meta = self._loop.run(lambda replica: replica.recorded_snapshot)
        if not meta.index:
            return
        try:
            verify(meta)
        except (DamagedSnapshot, NoSnapshot) as error:
            if self._loop.run(lambda replica: replica.recorded_snapshot) == meta:  # otherwise a newer one replaced it
                if self._snapshots.has_files(meta):
                    self._loop.database.mark_suspect()
                raise damaged_snapshot_error(self._directory, error) from error


def damaged_snapshot_error(directory: str | Path, error: Exception) -> DamagedLog:
    """Return the error for a damaged snapshot, which makes the whole log unusable."""
    reason = str(error.args[0]) if error.args else str(error)
    message = f"the saved state in {directory} is damaged: {reason}. {DAMAGED_NODE_ADVICE}"
    return DamagedLog(message, directory=str(directory), index=1)


def _inode(path: Path) -> tuple[int, int] | None:
    """Return the device and inode of ``path``, or None if it does not exist. Raises OSError otherwise."""
    try:
        info = os.stat(path)
    except FileNotFoundError, NotADirectoryError:
        return None
    return info.st_dev, info.st_ino
