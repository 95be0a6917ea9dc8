"""Watch the room on a node's disk. Some is kept in reserve, because a log on a full disk cannot be opened."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from rayraft.errors import DiskFailed, DiskFull

MAX_RESERVE = 64 << 20  # bytes; a log writes about as much while it is opened
RESERVE_PART = 20  # on a smaller disk, one part in this many
_FULL = {errno.ENOSPC, errno.EDQUOT}
_FULL_WORDS = ("No space left", "Disk quota exceeded")


def room(directory: str | Path) -> tuple[int, int]:
    """Return the bytes that are free on the disk of ``directory``, and how many to keep in reserve. Raises OSError."""
    found = os.statvfs(_existing(Path(directory)))
    return found.f_bavail * found.f_frsize, min(MAX_RESERVE, found.f_blocks * found.f_frsize // RESERVE_PART)


def check_room(directory: str | Path, wanted: int = 0) -> None:
    """Raise DiskFull unless ``wanted`` bytes fit and leave the reserve free."""
    free, reserve = room(directory)
    if free - wanted < reserve:
        raise disk_full(directory, f"{free >> 10} KiB are free, {(reserve + wanted) >> 10} KiB are needed")


def disk_full(directory: str | Path, reason: str) -> DiskFull:
    return DiskFull(
        f"the disk of {directory} is full: {reason}. Make room there, and the node goes on by itself",
        directory=str(directory),
    )


def disk_failed(path: str | Path, error: object, what: str = "") -> DiskFailed:
    """Return what to raise for ``error``, an OSError or the text of one, which came when ``path`` was used."""
    reason = f"{what} failed: {error}" if what else str(error)
    number = error.errno if isinstance(error, OSError) else None
    if number in _FULL or any(words in str(error) for words in _FULL_WORDS):
        return disk_full(path, reason)
    return DiskFailed(f"{path} cannot be used: {reason}. Check the disk, its mount and the permissions")


@contextmanager
def disk_errors(path: str | Path, what: str = "") -> Iterator[None]:
    """Raise `disk_failed` instead of an OSError."""
    try:
        yield
    except OSError as error:
        raise disk_failed(path, error, what) from error


def is_there(path: Path) -> bool:
    """Whether ``path`` exists. Raises OSError when the system cannot say, where `Path.exists` may return False."""
    try:
        os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def _existing(directory: Path) -> Path:
    while not directory.exists() and directory != directory.parent:
        directory = directory.parent
    return directory
