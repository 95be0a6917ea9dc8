"""Check the free space on a node's disk. Some is reserved, because a log cannot be opened on a full disk."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from rayraft.errors import DiskFailed, DiskFull

MAX_RESERVE_BYTES = 64 << 20  # bytes; roughly what a log writes while it is being opened
DISK_SIZE_TO_RESERVE_RATIO = 20  # smaller disks reserve their size divided by this
_DISK_FULL_ERRNOS = {errno.ENOSPC, errno.EDQUOT}
_DISK_FULL_MESSAGES = ("No space left", "Disk quota exceeded")


def free_space(directory: str | Path) -> tuple[int, int]:
    """Return the free bytes on the disk of ``directory`` and the size of its reserve. Raises OSError."""
    stats = os.statvfs(_nearest_existing_ancestor(Path(directory)))
    return stats.f_bavail * stats.f_frsize, min(
        MAX_RESERVE_BYTES, stats.f_blocks * stats.f_frsize // DISK_SIZE_TO_RESERVE_RATIO
    )


def check_free_space(directory: str | Path, size: int = 0) -> None:
    """Raise DiskFull unless ``size`` bytes fit without using the reserve."""
    free, reserve = free_space(directory)
    if free - size < reserve:
        raise disk_full_error(directory, f"{free >> 10} KiB are free, {(reserve + size) >> 10} KiB are needed")


def disk_full_error(directory: str | Path, reason: str) -> DiskFull:
    return DiskFull(
        f"the disk of {directory} is full: {reason}. Free up space, and the node will resume automatically",
        directory=str(directory),
    )


def disk_failed_error(path: str | Path, error: object, operation: str = "") -> DiskFailed:
    """Return the exception to raise for ``error``, an OSError or its message, from an operation on ``path``."""
    reason = f"{operation} failed: {error}" if operation else str(error)
    number = error.errno if isinstance(error, OSError) else None
    if number in _DISK_FULL_ERRNOS or any(words in str(error) for words in _DISK_FULL_MESSAGES):
        return disk_full_error(path, reason)
    return DiskFailed(f"{path} cannot be used: {reason}. Check the disk, its mount and the permissions")


@contextmanager
def translate_disk_errors(path: str | Path, operation: str = "") -> Iterator[None]:
    """Convert an OSError with `disk_failed_error`."""
    try:
        yield
    except OSError as error:
        raise disk_failed_error(path, error, operation) from error


def path_exists(path: Path) -> bool:
    """Return whether ``path`` exists. Unlike `Path.exists`, raise OSError if that cannot be determined."""
    try:
        os.stat(path)
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def _nearest_existing_ancestor(directory: Path) -> Path:
    while not directory.exists() and directory != directory.parent:
        directory = directory.parent
    return directory
