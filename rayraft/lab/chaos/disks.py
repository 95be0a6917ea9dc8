"""A disk that can lose power: a file system in a file that can be shut down without a flush."""

from __future__ import annotations

import fcntl
import os
import shutil
import struct
import subprocess
import time
from pathlib import Path
from typing import Final

SHUT_DOWN: Final = 0x8004587D  # the ioctl of ext4 and others that shuts a file system down as a power loss does
WITHOUT_FLUSH: Final = 2
UNMOUNT_SECONDS: Final = 60.0


class LoopDisk:
    """An ext4 file system in a file. Methods that return a string return what went wrong, or "" if nothing did."""

    def __init__(self, image: Path, mount: Path) -> None:
        self._image = image
        self.mount_point = mount

    def create(self, size: int) -> str:
        with open(self._image, "wb") as file:
            file.truncate(size)
        self.mount_point.mkdir(exist_ok=True)
        return _run("mkfs.ext4", "-q", "-F", self._image) or self.mount()

    def mount(self) -> str:
        return _run("mount", "-o", "loop", self._image, self.mount_point)

    def unmount(self) -> str:
        deadline = time.monotonic() + UNMOUNT_SECONDS
        while problem := _run("umount", self.mount_point):
            # A process that was just killed, or the child that saves its snapshot, may still use the disk.
            if time.monotonic() > deadline:
                return problem
            time.sleep(0.05)
        return ""

    def mount_again(self) -> str:
        """Mount what is on the disk after a power loss.

        A mount namespace made in the meantime may still hold the dead file system. Then this mounts a copy.
        """
        if problem := self.unmount():
            return problem
        if subprocess.run(["losetup", "-j", self._image], capture_output=True, timeout=120).stdout:
            copy = self._image.with_suffix(".copy")
            if problem := _run("cp", "--sparse=always", self._image, copy):
                return problem
            os.replace(copy, self._image)
        return self.mount()

    def lose_power(self) -> None:
        """Shut the file system down: nothing more reaches the disk, and every sync fails until `mount_again`."""
        fd = os.open(self.mount_point, os.O_RDONLY)
        try:
            fcntl.ioctl(fd, SHUT_DOWN, struct.pack("I", WITHOUT_FLUSH))
        finally:
            os.close(fd)


def why_not() -> str | None:
    """Return why such a disk cannot be made here, or None if it can."""
    return None if shutil.which("mkfs.ext4") else "mkfs.ext4 is not installed"


def _run(*words: str | Path) -> str:
    done = subprocess.run(words, capture_output=True, text=True, timeout=120)
    return (done.stderr.strip() or f"{words[0]} failed") if done.returncode else ""
