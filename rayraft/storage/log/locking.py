"""Lock a log directory against every other store on this host, for as long as the log is open.

RocksDB's own lock is not enough: a torn tail is truncated before RocksDB opens. Between hosts, see `lease`.
"""

import contextlib
import errno
import fcntl
import os
from pathlib import Path

from rayraft.errors import DirectoryInUse
from rayraft.util.per_process import current_process, reset_after_fork

_FLOCK_UNSUPPORTED_ERRNOS = {errno.EBADF, errno.EINVAL, errno.ENOLCK, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP}


class DirectoryLock:
    """An exclusive ``flock`` on a directory. It is released on exit, and forked children do not keep it.

    Unlike a POSIX lock, it also excludes this process, and survives when other code opens and closes the same path. On
    a file system without ``flock``, only RocksDB's lock and the lease apply. Linux does not send a directory's
    ``flock`` to an NFS server, so this lock does not outlive a crashed host.
    """

    _fd = -1

    def __init__(self, directory: Path) -> None:
        """Raises DirectoryInUse, OSError."""
        reset_after_fork(self, DirectoryLock._close)  # unlocking would unlock it for the parent too
        self._process = current_process()
        self._fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            self._close()
            if isinstance(error, BlockingIOError):
                raise directory_in_use_error(directory) from None
            if error.errno not in _FLOCK_UNSUPPORTED_ERRNOS:
                raise

    @property
    def is_held(self) -> bool:
        """False after `release`, and on a file system without ``flock``."""
        return self._fd >= 0

    def release(self) -> None:
        """Release the lock. Releasing it again, or in a forked child, does nothing."""
        if self._fd >= 0 and self._process.is_current:
            with contextlib.suppress(OSError):
                fcntl.flock(self._fd, fcntl.LOCK_UN)  # a child that was just forked may still have the descriptor
            self._close()

    def _close(self) -> None:
        if (fd := vars(self).pop("_fd", -1)) >= 0:  # atomic, so only one thread closes it
            os.close(fd)

    def __del__(self) -> None:
        self._close()


def directory_in_use_error(directory: Path, detail: str = "") -> DirectoryInUse:
    return DirectoryInUse(
        f"{directory} is in use by another process, or already open in this one. Give each node its own directory, "
        f"or stop that process first{detail}"
    )
