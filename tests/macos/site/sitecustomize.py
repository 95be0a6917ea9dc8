"""Hides what only Linux has from every Python process that has this directory in its PYTHONPATH.

Functions and constants are removed for everyone. Only rayraft sees another `sys.platform`, and no /proc, /sys or prctl:
Ray's own build is for Linux.
"""

import copyreg
import errno
import fcntl
import importlib
import mmap
import os
import re
import select
import selectors
import signal
import socket
import sys
import time
from collections.abc import Callable
from types import ModuleType
from typing import Any

LINUX_ONLY = {
    os: "fdatasync|posix_fallocate|posix_fadvise|POSIX_FADV_.*|waitid.*|P_PIDFD|pidfd_open|sched_(?!yield|get_prio).*"
    "|pipe2|eventfd.*|memfd_create|copy_file_range|splice|getrandom|.*xattr|O_(DIRECT|TMPFILE|PATH|NOATIME)|unshare",
    select: "epoll|EPOLL.*|POLLRDHUP",
    signal: "pidfd_send_signal|sigtimedwait|sigwaitinfo|SIGRT.*|SIGPWR",
    socket: "TCP_(KEEPIDLE|USER_TIMEOUT|INFO|QUICKACK|CORK)|SOCK_(NONBLOCK|CLOEXEC)|SO_(PEERCRED|PROTOCOL|DOMAIN)"
    "|MSG_MORE",
    time: "CLOCK_BOOTTIME|pthread_getcpuclockid",
    mmap: "MADV_(DONTFORK|HUGEPAGE|DONTDUMP)|MAP_POPULATE",
}
STANDARD_LIBRARY = os.path.dirname(os.__file__)


def called_by_rayraft() -> bool:
    """Return whether the nearest caller outside the standard library is a module of rayraft."""
    frame: Any = sys._getframe()
    while frame is not None:
        file = frame.f_code.co_filename
        if file != __file__ and not (file.startswith((STANDARD_LIBRARY, "<frozen")) and "site-packages" not in file):
            return str(frame.f_globals.get("__name__")).startswith("rayraft") or file.endswith("job_guard.py")
        frame = frame.f_back
    return False


def refuse_path(path: Any) -> None:
    is_path = isinstance(path, str | bytes | os.PathLike)
    if is_path and re.match(r"/(proc|sys)(/|$)", os.fsdecode(path)) and called_by_rayraft():
        raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)


def audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir"):
        refuse_path(arguments[0])
    elif event == "ctypes.dlsym" and arguments[1] in ("prctl", "mallopt", "syscall") and called_by_rayraft():
        raise AttributeError(arguments[1])


class Checked:
    """Wraps a function of `os` that raises no audit event. Like a builtin, it does not bind as a method."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function

    def __call__(self, path: Any, *args: Any, **options: Any) -> Any:
        refuse_path(path)
        return self._function(path, *args, **options)


class Darwin(ModuleType):
    def __getattribute__(self, name: str) -> Any:
        """Python 3.14 would skip a property of a module, once it has specialized the code that reads it."""
        if name != "platform":
            return super().__getattribute__(name)
        return "darwin" if str(sys._getframe(1).f_globals.get("__name__")).startswith("rayraft") else "linux"


if __name__ == "sitecustomize":
    for module, pattern in LINUX_ONLY.items():
        for name in filter(re.compile(pattern).fullmatch, dir(module)):
            delattr(module, name)
    if hasattr(os, "process_cpu_count"):  # as `os` defines it where `sched_getaffinity` is missing
        os.process_cpu_count = os.cpu_count
    vars(fcntl).setdefault("F_FULLFSYNC", fcntl.F_GETFD)  # a stand-in that only checks the descriptor
    vars(selectors).pop("EpollSelector", None)
    importlib.reload(selectors)  # so that asyncio chooses again
    os.stat, os.readlink = Checked(os.stat), Checked(os.readlink)
    sys.addaudithook(audit)
    sys.__class__ = Darwin
    copyreg.pickle(Darwin, lambda _: (importlib.import_module, ("sys",)))
