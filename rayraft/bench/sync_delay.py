"""Delay every fsync and fdatasync of a process, to emulate a slow disk.

A seccomp filter holds each sync until a helper process lets it continue. Unlike tracing, this stops no other system
call, and unlike LD_PRELOAD, it works for Go programs. This file also runs as a script, so it imports only the standard
library.
"""

import contextlib
import ctypes
import os
import platform
import select
import socket
import struct
import subprocess
import sys
import time
from collections import deque
from typing import Final

# The system call numbers of seccomp, fsync and fdatasync.
SYSTEM_CALLS: Final = {"x86_64": (317, 74, 75), "aarch64": (277, 82, 83)}
# From linux/prctl.h, linux/filter.h and linux/seccomp.h.
PR_SET_NO_NEW_PRIVS: Final = 38
BPF_LOAD, BPF_JUMP_IF_EQUAL, BPF_RETURN = 0x20, 0x15, 0x06
SET_MODE_FILTER: Final = 1
FILTER_FLAGS: Final = 1 | 4 | 8 | 16 | 32  # TSYNC, SPEC_ALLOW, NEW_LISTENER, TSYNC_ESRCH, WAIT_KILLABLE_RECV
RET_ALLOW, RET_USER_NOTIF = 0x7FFF0000, 0x7FC00000
NOTIF_RECV, NOTIF_SEND = 0xC0502100, 0xC0182101
NOTIF_FLAG_CONTINUE: Final = 1
NOTIF_BYTES: Final = 80


def command_prefix(seconds: float) -> list[str]:
    """Return the words that delay the syncs of the command after them. Alone, they start the helper."""
    return [sys.executable, "-I", "-S", __file__, str(seconds)]


def why_unavailable() -> str | None:
    """Return the reason why syncs cannot be delayed on this machine, if there is one."""
    needs = "delaying syncs needs seccomp on Linux 5.19 or later, on x86-64 or ARM64"
    if sys.platform != "linux" or platform.machine() not in SYSTEM_CALLS:
        return needs
    # A pipe would hang on kernels where the helper, which inherits it, runs until the command has been reaped.
    status = subprocess.call([*command_prefix(0), "true"], stderr=subprocess.DEVNULL)
    return f"the kernel refused the filter: {needs}" if status else None


def delay_syncs(seconds: float) -> None:
    """Delay the syncs of this process and its future children, permanently. Raises OSError."""
    near, far = socket.socketpair()
    with near:
        with far:  # the helper starts first, so that it does not inherit the filter
            subprocess.Popen(command_prefix(seconds), stdin=far.fileno(), stdout=subprocess.DEVNULL)
        if not near.recv(1):
            raise OSError("the helper process that delays syncs did not start")
        listener = _install_filter()
        socket.send_fds(near, [b"."], [listener])
        os.close(listener)


def _install_filter() -> int:
    """Filter all threads, and return the descriptor on which the kernel reports their syncs."""
    seccomp, fsync, fdatasync = SYSTEM_CALLS[platform.machine()]
    instructions = [
        (BPF_LOAD, 0, 0, 0),  # the system call's number
        (BPF_JUMP_IF_EQUAL, 2, 0, fsync),
        (BPF_JUMP_IF_EQUAL, 1, 0, fdatasync),
        (BPF_RETURN, 0, 0, RET_ALLOW),
        (BPF_RETURN, 0, 0, RET_USER_NOTIF),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    libc = ctypes.PyDLL(None, use_errno=True)  # keeps the GIL, which a thread could otherwise take into a held sync
    libc.prctl(PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    listener: int = libc.syscall(seccomp, SET_MODE_FILTER, FILTER_FLAGS, program)
    if listener < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return listener


def _release_syncs(listener: int, seconds: float) -> None:
    """Let each sync continue after ``seconds``, until no process has the filter. Concurrent delays overlap."""
    import fcntl  # missing on Windows

    held, hangup = deque[tuple[float, int]](), select.poll()  # release times and notification IDs
    hangup.register(listener, select.POLLHUP)
    while True:
        timeout = max(0.0, held[0][0] - time.monotonic()) if held else None
        is_readable = select.select([listener], [], [], timeout)[0]  # `poll` rounds up to a millisecond
        if hangup.poll(0):
            return
        with contextlib.suppress(FileNotFoundError):  # the syncing thread was killed
            if is_readable:
                notification = fcntl.ioctl(listener, NOTIF_RECV, bytes(NOTIF_BYTES))
                held.append((time.monotonic() + seconds, struct.unpack_from("Q", notification)[0]))
            else:
                fcntl.ioctl(listener, NOTIF_SEND, struct.pack("QqiI", held.popleft()[1], 0, 0, NOTIF_FLAG_CONTINUE))


def _main(seconds: float, command: list[str]) -> None:
    if command:
        delay_syncs(seconds)
        os.execvp(command[0], command)
    with socket.socket(fileno=sys.stdin.fileno()) as parent:
        parent.send(b".")
        for listener in socket.recv_fds(parent, 1, 1)[1]:  # empty if the kernel refused the filter
            _release_syncs(listener, seconds)


if __name__ == "__main__":
    _main(float(sys.argv[1]), sys.argv[2:])
