"""Write files that survive a loss of power: sync what has to be synced, in the right order.

What a node's directory holds after a loss of power:

1. ``identity``, ``class``, ``founding-class``, ``places`` and whole snapshots are as they were written last, or as
   before: they are synced under another name first.
2. The log has all that was synced (see `tail`), and its guard an older mark or none.
3. ``events`` may lack lines, or have zeros in their place. ``applying`` may be older (see `deaths`).
4. Snapshots that are half saved or half received may hold anything. The former are removed, the latter verified.

The files hold users' data and pickles that nodes run, so only their owner may access them.
"""

from __future__ import annotations

import os
import secrets
from pathlib import Path

TEMPORARY = ".tmp"  # ends the name of a file that is half written, or was when its process ended
PRIVATE_DIRECTORY = 0o700
PRIVATE_FILE = 0o600


def sync_directory(directory: Path) -> None:
    """Make the names in ``directory`` durable: those created, renamed or deleted. Raises OSError."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def make_directory(directory: Path) -> None:
    """Create ``directory`` and its missing parents, durably, for their owner alone. An existing one stays as it is.

    Raises OSError.
    """
    if directory.is_dir():
        return
    make_directory(directory.parent)
    directory.mkdir(PRIVATE_DIRECTORY, exist_ok=True)
    sync_directory(directory.parent)


def private(path: str, flags: int) -> int:
    """Serve as ``opener`` for `open`, so that a file that it creates is for its owner alone."""
    return os.open(path, flags, PRIVATE_FILE)


def write_file(path: Path, content: bytes) -> None:
    """Write ``content`` to ``path``, durably: a reader finds the old file or all of the new one. Raises OSError.

    Several processes may do this at once; the file of one of them remains.
    """
    temporary = path.with_name(f"{path.name}.{secrets.token_hex(4)}{TEMPORARY}")
    try:
        with open(temporary, "wb", opener=private) as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, path)
    except BaseException:
        temporary.unlink(missing_ok=True)  # on a full disk this is tried again and again
        raise
    sync_directory(path.parent)


def forget_temporary(directory: Path) -> None:
    """Remove half-written files in ``directory``. Nobody may be writing there. Raises OSError."""
    for path in directory.glob("*" + TEMPORARY):
        path.unlink(missing_ok=True)
