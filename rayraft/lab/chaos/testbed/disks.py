"""A disk that can lose power: a loop-mounted file system that can be shut down without flushing."""

import fcntl
import os
import shutil
import struct
import subprocess
import time
from pathlib import Path
from typing import Final

SHUT_DOWN: Final = 0x8004587D  # the ioctl that shuts down ext4 and other file systems, as in a power loss
WITHOUT_FLUSH: Final = 2
UNMOUNT_SECONDS: Final = 60.0


class LoopDisk:
    """An ext4 file system in an image file. Methods that return a string return an error message, or "" on success."""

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
            # A process that was just killed, or its forked snapshot child, may still be using the disk.
            if time.monotonic() > deadline:
                return problem
            time.sleep(0.05)
        return ""

    def mount_again(self) -> str:
        """Remount the disk after a power loss.

        If a mount namespace created in the meantime still holds the old file system, mount a copy of the image.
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
        """Shut down the file system. No more writes reach the disk, and every sync fails until `mount_again`.

        Kill the writers first. On ext4, a sync that is in flight can report success although its data is discarded.
        """
        fd = os.open(self.mount_point, os.O_RDONLY)
        try:
            fcntl.ioctl(fd, SHUT_DOWN, struct.pack("I", WITHOUT_FLUSH))
        finally:
            os.close(fd)


def why_not() -> str | None:
    """Return the reason why loop disks are unavailable on this computer, or None if they are available."""
    return None if shutil.which("mkfs.ext4") else "mkfs.ext4 is not installed"


def _run(*words: str | Path) -> str:
    done = subprocess.run(words, capture_output=True, text=True, timeout=120)
    return (done.stderr.strip() or f"{words[0]} failed") if done.returncode else ""
