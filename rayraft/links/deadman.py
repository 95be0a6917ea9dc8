"""A dead man's switch: connections that close in the moment in which this process is killed.

The kernel closes the files of a process when its last thread has ended, and that thread first gives back all memory,
which takes 10 ms and more. A thread with files of its own closes them when it ends itself: at once.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import os
import socket
import sys
import threading
from collections import defaultdict

_CLOSE_RANGE, _UNSHARE, _LAST = 436, 2, 0xFFFFFFFF  # the system call, its flag, and the highest file descriptor


class DeadManSwitch:
    """Keeps connections to nodes. Nobody uses them: when the newest one to a node ends, it knows that this process has.

    1. The files of its thread are known to no other thread. So they come to it as messages, and nothing else is done in
       it: a file that it closed would stay open for the others.
    """

    def __init__(self) -> None:
        self._door, self._ear = socket.socketpair()
        threading.Thread(target=self._run, name="rayraft-deadman", daemon=True).start()

    def adopt(self, node: int, sock: socket.socket) -> None:
        """Take over the newest connection to ``node``."""
        with sock, contextlib.suppress(OSError):
            socket.send_fds(self._door, [node.to_bytes(8, "little")], [sock.fileno()])

    def _run(self) -> None:
        _unshare_files(self._ear.fileno())
        kept = defaultdict[bytes, list[int]](list)
        while True:
            node, files, _, _ = socket.recv_fds(self._ear, 8, 1)
            if not node:  # `close` was called
                break
            kept[node] += files
            if len(kept[node]) > 2:  # the other side knows by now that the first one is not the newest
                os.close(kept[node].pop(0))
        for file in itertools.chain(*kept.values()):
            os.close(file)

    def close(self) -> None:
        """End all connections."""
        self._door.close()


def _unshare_files(but: int) -> None:
    """Give this thread files of its own, the standard ones and ``but``.

    Where the system cannot do that, it shares those of the others. Then its connections close with theirs.
    """
    if sys.platform == "linux":
        call = ctypes.CDLL(None).syscall
        if not call(_CLOSE_RANGE, 3, ctypes.c_uint(but - 1), _UNSHARE):
            call(_CLOSE_RANGE, but + 1, ctypes.c_uint(_LAST), 0)
