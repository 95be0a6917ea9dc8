"""Refuse a node directory that another user could have changed. A node unpickles its files, which runs code."""

import contextlib
import os
import shlex
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path

from rayraft.errors import WrongDirectory

_WRITE_BITS = stat.S_IWGRP | stat.S_IWOTH
_ROOT_UID = 0


def check_private(directory: Path) -> None:
    """Raise WrongDirectory if another user owns ``directory`` or a file in it, or can write to them.

    An empty directory holds nothing to distrust, so it is made private instead. The parent's permissions do not matter,
    because a directory that another user has put there belongs to that user.
    """
    with contextlib.suppress(OSError):  # it is missing, or belongs to another user
        mode = stat.S_IMODE(directory.stat().st_mode)
        if mode & _WRITE_BITS and {*os.listdir(directory)} <= {"lost+found"}:
            directory.chmod(mode & ~_WRITE_BITS)
    own_file = None
    for path, info in _reachable_files(directory):
        if info.st_uid in (os.geteuid(), _ROOT_UID) and not _write_bits_of_others(info):
            continue
        own_file = own_file or _status_of_new_file(directory)
        own_uid = os.geteuid() if own_file is None else own_file.st_uid
        if info.st_uid not in (own_uid, os.geteuid(), _ROOT_UID):
            remedy = f"chown -R {os.geteuid()} {shlex.quote(f'{directory}/')}"
            raise _refusal(f"{path} belongs to another user (ID {info.st_uid})", remedy)
        if _write_bits_of_others(info) and (own_file is None or not own_file.st_mode & _WRITE_BITS):
            raise _refusal(f"other users can write to {path}", f"chmod -R go-w {shlex.quote(str(directory))}")


def _reachable_files(directory: Path) -> Iterator[tuple[Path, os.stat_result]]:
    """Yield ``directory``, and whatever other users can reach in it."""
    with contextlib.suppress(OSError):  # opening the disk reports real problems
        info = directory.stat()
        yield directory, info
        if stat.S_ISDIR(info.st_mode) and info.st_mode & (stat.S_IXGRP | stat.S_IXOTH):
            for path in directory.iterdir():
                if not path.is_symlink():
                    yield from _reachable_files(path)


def _status_of_new_file(directory: Path) -> os.stat_result | None:
    """Some file systems, such as SMB and NFS, give every file a fixed owner or mode, which then proves nothing."""
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            return os.fstat(file.fileno())
    except OSError:
        return None


def _write_bits_of_others(info: os.stat_result) -> int:
    if info.st_mode & stat.S_IWGRP and _is_private_group(info):
        return info.st_mode & stat.S_IWOTH
    return info.st_mode & _WRITE_BITS


def _is_private_group(info: os.stat_result) -> bool:
    """Return whether a file's group is its owner's own, as with a umask of 002, or the ``fsGroup`` of this pod."""
    import grp  # not on Windows, where only clients run
    import pwd

    if info.st_gid == info.st_uid:
        return True
    if "KUBERNETES_SERVICE_HOST" in os.environ and info.st_gid in (os.getegid(), *os.getgroups()):
        return True
    try:
        group = grp.getgrgid(info.st_gid)
        owner = pwd.getpwuid(info.st_uid).pw_name
    except KeyError:
        return False
    return group.gr_name == owner and {*group.gr_mem} <= {owner}


def _refusal(problem: str, remedy: str) -> WrongDirectory:
    return WrongDirectory(
        f"{problem} on machine {os.uname().nodename}, and a node runs code from its directory. If you trust the "
        f"contents, run `{remedy}` there, do the same for the other nodes, and start the group again"
    )
