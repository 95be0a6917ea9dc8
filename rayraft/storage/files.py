"""Write files that survive a power loss by syncing data and directories in the right order.

After a power loss, a node's directory is in this state:

1. ``identity``, ``class``, ``founding-class``, ``places`` and complete snapshots have either their old or their new
   content, because they are synced under a temporary name first.
2. The log contains everything that was synced (see `tail`). Its sync watermark may be stale or empty.
3. Lines in ``events`` may be missing or zeroed. ``applying`` may be stale (see `crash_marker`).
4. Partially saved or received snapshots may contain anything. The former are removed, the latter verified.
5. ``state`` may contain anything. It is rebuilt from the snapshot and the log.

The files contain user data and pickles that nodes execute, so only their owner may access them.
"""

import contextlib
import errno
import os
import secrets
import sys
import tempfile
import threading
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import BinaryIO

TEMPORARY_SUFFIX = ".tmp"  # suffix of a file that is being written, or whose writer crashed
PRIVATE_DIRECTORY_MODE = 0o700
PRIVATE_FILE_MODE = 0o600
_TRUNCATE_CHUNK_BYTES = 2 << 20  # bytes; delays a log sync by 8 ms (20 ms for 8 MiB, 60 to 140 ms for a whole file)
_TRUNCATE_DELAY_SECONDS = 0.02
_REMOVING_THREAD = "rayraft-discard"
# How a file system without a drive of its own, such as SMB, rejects F_FULLFSYNC.
_FLUSH_UNSUPPORTED_ERRNOS = {errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY}


def flush_drive(fd: int) -> None:
    """Make durable all that was synced on the drive that holds ``fd``. Raises OSError.

    On macOS, ``fsync`` leaves the data in the drive's cache. On Linux, it has already done this.
    """
    if sys.platform == "darwin":
        import fcntl  # not on Windows, where only clients run

        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in _FLUSH_UNSUPPORTED_ERRNOS:
                raise


def sync_directory(directory: Path) -> None:
    """Make file creations, renames and deletions in ``directory`` durable. Raises OSError."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
        flush_drive(fd)
    finally:
        os.close(fd)


def sync_file(file: BinaryIO) -> None:
    file.flush()
    os.fsync(file.fileno())
    flush_drive(file.fileno())


def file_size(path: Path) -> int | None:
    """Return the size of a file, or None if it does not exist. Raises OSError."""
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return None


def make_temporary_directory(parent: Path) -> Path:
    """Return a new, empty directory whose name marks it as safe to remove after a crash. Raises OSError."""
    return Path(tempfile.mkdtemp(TEMPORARY_SUFFIX, dir=parent))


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
            sync_file(file)
        os.replace(temporary, path)
    except BaseException:
        temporary.unlink(missing_ok=True)  # on a full disk the write is retried repeatedly
        raise
    sync_directory(path.parent)


def remove_temporary_files(directory: Path) -> None:
    """Remove partially written files from ``directory``, which must have no active writers. Raises OSError."""
    for path in directory.glob("*" + TEMPORARY_SUFFIX):
        path.unlink(missing_ok=True)


def discard_in_background(paths: Iterable[Path]) -> None:
    """Like `remove_in_background`, but free the names at once. Raises OSError."""
    remove_in_background([path.rename(f"{path}.{secrets.token_hex(4)}{TEMPORARY_SUFFIX}") for path in paths])


def remove_in_background(paths: Sequence[Path]) -> None:
    """Remove files and directories that nothing uses any more. The next process removes what is left over."""
    if paths:
        threading.Thread(target=_remove, args=(paths,), name=_REMOVING_THREAD, daemon=True).start()


def _pause_between_removals() -> None:
    """Let the log sync, unless removals overlap: files are then discarded faster than a pause would allow."""
    if sum(thread.name == _REMOVING_THREAD for thread in threading.enumerate()) <= 1:
        time.sleep(_TRUNCATE_DELAY_SECONDS)


def _remove(paths: Iterable[Path]) -> None:
    """Remove incrementally: freeing a few hundred megabytes at once blocks log syncs for 0.1 s."""
    for path in paths:
        with contextlib.suppress(OSError):
            if path.is_dir():
                _remove_directory(path)
                continue
            for size in range(path.stat().st_size - _TRUNCATE_CHUNK_BYTES, 0, -_TRUNCATE_CHUNK_BYTES):
                os.truncate(path, size)
                _pause_between_removals()
            path.unlink(missing_ok=True)


def _remove_directory(directory: Path) -> None:
    """Files in a directory are never truncated, because other directories may have hard links to them."""
    for path in list(directory.iterdir()):
        if path.is_dir():
            _remove_directory(path)
            continue
        info = path.stat()
        path.unlink()
        if info.st_nlink == 1 and info.st_size > _TRUNCATE_CHUNK_BYTES:
            _pause_between_removals()
    directory.rmdir()
