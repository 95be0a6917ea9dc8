"""The calls of the C library: kernel features that Python lacks, or that only some of its builds have.

Python omits whatever the headers of its build machine do not declare, and conda builds with those of glibc 2.17. The
numbers here are part of the kernel's ABI. If the system does not offer a call, a function that returns a descriptor or
sends a signal raises OSError, and one that only tunes the process does nothing. Signal handlers work on macOS too.

`cli/job_guard.py` and `bench/sync_delay.py` make their own calls, because they run as scripts that import no package.
"""

import ctypes
import errno
import mmap
import os
import signal
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final

EPOLLEXCLUSIVE: Final = 1 << 28  # a kernel before 4.5 ignores it
P_PIDFD: Final = 3  # for `os.waitid`

# System calls from 424 on have the same number on every architecture except Alpha and MIPS.
_PIDFD_SEND_SIGNAL: Final = 424
_PIDFD_OPEN: Final = 434
_CLOSE_RANGE: Final = 436
_SCHED_SETATTR: Final = {"x86_64": 314, "aarch64": 274}
_CLOSE_RANGE_UNSHARE: Final = 2
_MAX_DESCRIPTOR: Final = 0xFFFFFFFF
_MFD_CLOEXEC: Final = 1
_M_ARENA_MAX: Final = -8
_PR_SET_PDEATHSIG: Final = 1
_SIGACTION_BYTES: Final = 512  # larger than the struct on any platform; it is treated as opaque

# `PyDLL` keeps the GIL, like Python's own functions: these calls never block, and getting the GIL back can take long.
_libc = ctypes.PyDLL(None, use_errno=True) if sys.platform == "linux" else None
# A forked child must not wait for the loader's lock, so what it calls is looked up now. `_libc` keeps the function.
getattr(_libc, "prctl", None)
_malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None  # it can be slow


def pidfd_open(pid: int) -> int:
    """Return a descriptor that refers to a process. Unlike the PID, it never comes to mean another one."""
    return _call("syscall", _PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    _call("syscall", _PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file in memory. ``name`` is only a label in /proc."""
    return _call("memfd_create", name.encode(), _MFD_CLOEXEC)


def die_with_parent() -> bool:
    """Have this process killed when the thread that started it exits. Return whether the system offers that."""
    try:
        _call("prctl", _PR_SET_PDEATHSIG, signal.SIGKILL)
    except OSError:
        return False
    return True


def unshare_descriptors(keep: int) -> None:
    """Give this thread a private descriptor table that has only the standard streams and ``keep``."""
    with suppress(OSError):
        _call("syscall", _CLOSE_RANGE, 3, keep - 1, _CLOSE_RANGE_UNSHARE)
        _call("syscall", _CLOSE_RANGE, keep + 1, _MAX_DESCRIPTOR, 0)


def set_time_slice(nanoseconds: int) -> None:
    """Set the length of this thread's time slices, unless it has a special scheduling policy."""
    number = _SCHED_SETATTR.get(os.uname().machine)
    if sys.platform == "linux" and number is not None and os.sched_getscheduler(0) == os.SCHED_OTHER:
        attributes = struct.pack("IIQiIQQQ", 48, os.SCHED_OTHER, 0, os.nice(0), 0, nanoseconds, 0, 0)
        with suppress(OSError):
            _call("syscall", number, 0, attributes, 0)


def advise_huge_pages(view: memoryview) -> None:
    if hasattr(mmap, "MADV_HUGEPAGE"):
        address = ctypes.addressof(ctypes.c_char.from_buffer(view))
        slack = address % mmap.PAGESIZE
        with suppress(OSError):
            _call("madvise", address - slack, len(view) + slack, mmap.MADV_HUGEPAGE)


def limit_malloc_arenas(count: int) -> None:
    with suppress(OSError):  # not glibc
        _call("mallopt", _M_ARENA_MAX, count)


def trim_heap() -> None:
    """Return glibc's free memory to the system. Other threads run meanwhile."""
    if _malloc_trim is not None:
        _malloc_trim(0)


def set_signal_handler(number: int, handler: signal.Handlers) -> None:
    """Ignore a signal, or give it its default action. Unlike `signal.signal`, this works on any thread."""
    ctypes.PyDLL(None).signal(number, ctypes.c_void_p(handler))


def save_signal_handler(number: int) -> Callable[[], object]:
    """Return a function that restores the present handler of a signal, even a native one. It works on any thread."""
    sigaction, action = ctypes.PyDLL(None).sigaction, ctypes.create_string_buffer(_SIGACTION_BYTES)
    if sigaction(number, None, action) != 0:
        return lambda: None
    return lambda: sigaction(number, action, None)


def enable_uwsgi_option(name: str) -> bool:
    """Set a flag of the uWSGI program that runs this process. Return whether that worked."""
    manage_option = getattr(ctypes.PyDLL(None), "uwsgi_manage_opt", None)
    return manage_option is not None and bool(manage_option(name.encode(), None))


def _call(name: str, *arguments: int | bytes) -> int:
    function = getattr(_libc, name, None)
    if function is None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    result: int = function(*(ctypes.c_long(each) if isinstance(each, int) else each for each in arguments))
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
