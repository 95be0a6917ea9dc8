"""Write files that survive a power loss by syncing data and directories in the right order.

After a power loss, a node's directory is in this state:

1. ``identity``, ``class``, ``founding-class``, ``places`` and complete snapshots have either their old or their new
   content, because they are synced under a temporary name first.
2. The log contains everything that was synced (see `tail`). Its sync watermark may be stale or empty.
3. Lines in ``events`` may be missing or zeroed. ``applying`` may be stale (see `crash_marker`).
4. Partially saved or received snapshots may contain anything. The former are removed, the latter verified.

The files contain user data and pickles that nodes execute, so only their owner may access them.
"""

from __future__ import annotations

import os
import secrets
from pathlib import Path

TEMPORARY_SUFFIX = ".tmp"  # suffix of a file that is being written, or whose writer crashed
PRIVATE_DIRECTORY_MODE = 0o700
PRIVATE_FILE_MODE = 0o600


def sync_directory(directory: Path) -> None:
    """Make file creations, renames and deletions in ``directory`` durable. Raises OSError."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def make_directory(directory: Path) -> None:
    """Durably create ``directory`` and any missing parents, accessible only to their owner.

    An existing directory is left unchanged. Raises OSError.
    """
    if directory.is_dir():
        return
    make_directory(directory.parent)
    directory.mkdir(PRIVATE_DIRECTORY_MODE, exist_ok=True)
    sync_directory(directory.parent)


def private_opener(path: str, flags: int) -> int:
    """An ``opener`` for `open` that creates files accessible only to their owner."""
    return os.open(path, flags, PRIVATE_FILE_MODE)


def write_file(path: Path, content: bytes) -> None:
    """Write ``content`` to ``path`` atomically and durably. Raises OSError.

    Several processes may write concurrently; one of them wins.
    """
    temporary = path.with_name(f"{path.name}.{secrets.token_hex(4)}{TEMPORARY_SUFFIX}")
    try:
        with open(temporary, "wb", opener=private_opener) as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, path)
    except BaseException:
        temporary.unlink(missing_ok=True)  # on a full disk the write is retried repeatedly
        raise
    sync_directory(path.parent)


def remove_temporary_files(directory: Path) -> None:
    """Remove partially written files from ``directory``, which must have no active writers. Raises OSError."""
    for path in directory.glob("*" + TEMPORARY_SUFFIX):
        path.unlink(missing_ok=True)
