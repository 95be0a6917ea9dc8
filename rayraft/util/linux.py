"""Linux features that a Python build may lack although the kernel has them.

Python omits whatever the headers of its build machine do not declare, and conda builds with those of glibc 2.17. The
numbers here are part of the kernel's ABI. A call raises OSError on another system, or if the kernel does not offer it.
"""

import ctypes
import errno
import os
import sys
from typing import Final

EPOLLEXCLUSIVE: Final = 1 << 28  # a kernel before 4.5 ignores it
P_PIDFD: Final = 3  # for `os.waitid`

# System calls from 424 on have the same number on every architecture except Alpha and MIPS.
_PIDFD_SEND_SIGNAL: Final = 424
_PIDFD_OPEN: Final = 434
_MFD_CLOEXEC: Final = 1
# `PyDLL` keeps the GIL, like Python's own functions: these calls never block, and getting the GIL back can take long.
_libc = ctypes.PyDLL(None, use_errno=True) if sys.platform == "linux" else None


def pidfd_open(pid: int) -> int:
    """Return a descriptor that refers to a process. Unlike the PID, it never comes to mean another one."""
    return _call("syscall", _PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    _call("syscall", _PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file in memory. ``name`` is only a label in /proc."""
    return _call("memfd_create", name.encode(), _MFD_CLOEXEC)


def _call(name: str, *arguments: int | bytes) -> int:
    function = getattr(_libc, name, None)
    if function is None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    result: int = function(*(ctypes.c_long(each) if isinstance(each, int) else each for each in arguments))
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
