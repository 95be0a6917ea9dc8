"""Check the free space on a node's disk. Some is reserved, because a log cannot be opened on a full disk."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from rayraft.errors import DiskFailed, DiskFull

MAX_RESERVE = 64 << 20  # bytes; roughly what a log writes while it is being opened
RESERVE_PART = 20  # smaller disks reserve their size divided by this
_FULL = {errno.ENOSPC, errno.EDQUOT}
_FULL_WORDS = ("No space left", "Disk quota exceeded")


def room(directory: str | Path) -> tuple[int, int]:
    """Return the free bytes on the disk of ``directory`` and the size of its reserve. Raises OSError."""
    found = os.statvfs(_existing(Path(directory)))
    return found.f_bavail * found.f_frsize, min(MAX_RESERVE, found.f_blocks * found.f_frsize // RESERVE_PART)


def check_room(directory: str | Path, wanted: int = 0) -> None:
    """Raise DiskFull unless ``size`` bytes fit without using the reserve."""
    free, reserve = room(directory)
    if free - wanted < reserve:
        raise disk_full(directory, f"{free >> 10} KiB are free, {(reserve + wanted) >> 10} KiB are needed")


def disk_full(directory: str | Path, reason: str) -> DiskFull:
    return DiskFull(
        f"the disk of {directory} is full: {reason}. Free up space, and the node will resume automatically",
        directory=str(directory),
    )


def disk_failed(path: str | Path, error: object, what: str = "") -> DiskFailed:
    """Return the exception to raise for ``error``, an OSError or its message, from an operation on ``path``."""
    reason = f"{what} failed: {error}" if what else str(error)
    number = error.errno if isinstance(error, OSError) else None
    if number in _FULL or any(words in str(error) for words in _FULL_WORDS):
        return disk_full(path, reason)
    return DiskFailed(f"{path} cannot be used: {reason}. Check the disk, its mount and the permissions")


@contextmanager
def disk_errors(path: str | Path, what: str = "") -> Iterator[None]:
    """Convert an OSError with `disk_failed`."""
    try:
        yield
    except OSError as error:
        raise disk_failed(path, error, what) from error


def is_there(path: Path) -> bool:
    """Return whether ``path`` exists. Unlike `Path.exists`, raise OSError if that cannot be determined."""
    try:
        os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def _existing(directory: Path) -> Path:
    while not directory.exists() and directory != directory.parent:
        directory = directory.parent
    return directory
