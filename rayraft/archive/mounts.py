"""Tell an unmounted volume from an empty directory. Both leave a path that can be written to."""

import os
import re
import threading
from pathlib import Path

_MOUNT_ID = re.compile(rb"^mnt_id:\s*(\d+)", re.MULTILINE)
UNMOUNTED = "is no longer mounted"  # identifies this error in a node's status
MountId = tuple[int, int]  # the device, and on Linux the mount, because a bind mount can share its parent's device


class VolumeMissing(OSError):
    pass


class MountGuard:
    """Remembers the mount point above a directory, which need not exist.

    1. A volume that is mounted at or below the remembered mount point is accepted, and is expected from then on.
    2. A path that falls through to a file system above the remembered mount point is rejected.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._mount_id: MountId | None = None
        self._mount_point = Path("/")
        self._lock = threading.Lock()

    def check(self) -> None:
        """Raise VolumeMissing if the directory's volume is not mounted, or another OSError."""
        with self._lock:
            existing, mount_id = _nearest_existing(self._directory)
            if mount_id == self._mount_id:
                return
            mount_point = existing.resolve()
            while mount_point != mount_point.parent and _mount_id(mount_point.parent) == mount_id:
                mount_point = mount_point.parent
            # A symbolic link that now points elsewhere is a deliberate move.
            if mount_point in self._mount_point.parents and self._directory.resolve().is_relative_to(self._mount_point):
                raise VolumeMissing(f"the volume at {self._mount_point} {UNMOUNTED}. Mount it again")
            self._mount_id, self._mount_point = mount_id, mount_point


def _nearest_existing(path: Path) -> tuple[Path, MountId]:
    while True:
        try:
            return path, _mount_id(path)
        except FileNotFoundError:
            if path.is_symlink():  # it usually points to a volume that is not mounted
                raise VolumeMissing(f"{path} is a symbolic link to a missing directory") from None
            if path == path.parent:
                raise
            path = path.parent


def _mount_id(directory: Path) -> MountId:
    if not hasattr(os, "O_PATH"):
        return os.stat(directory).st_dev, 0
    descriptor = os.open(directory, os.O_PATH | os.O_DIRECTORY)  # O_DIRECTORY triggers an automount
    try:
        device = os.fstat(descriptor).st_dev
        try:
            with open(f"/proc/self/fdinfo/{descriptor}", "rb", buffering=0) as file:
                match = _MOUNT_ID.search(file.read())
        except FileNotFoundError, PermissionError:  # a sandbox may hide /proc
            match = None
        return device, int(match[1]) if match else 0
    finally:
        os.close(descriptor)
