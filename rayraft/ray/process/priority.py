"""The priority and the memory of a node's process.

Every step of an election waits for a node, so nodes go before tasks that only compute. Ray runs its workers at a
niceness of 15, behind its own processes. A node with that niceness would wait for busy tasks before each answer.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import sys
from typing import Final

NICENESS: Final = -5  # a little before Ray's own processes
M_ARENA_MAX = -8
HEAPS = 4


def use_few_heaps() -> None:
    """Have the threads of this process share a few heaps, not eight per processor: that saves a fifth of its memory.

    When a process is killed, others learn of it only after the kernel has taken all its memory back.
    """
    if sys.platform == "linux":
        with contextlib.suppress(OSError, AttributeError):  # another C library
            ctypes.CDLL(None).mallopt(M_ARENA_MAX, HEAPS)


def set_niceness(niceness: int) -> bool:
    """Set the niceness of every thread of this process, and so of those that they start.

    Returns False, with nothing changed, where the system does not allow it: it needs root, CAP_SYS_NICE or RLIMIT_NICE.
    """
    try:
        os.setpriority(os.PRIO_PROCESS, 0, niceness)
    except OSError:
        return False
    for thread in os.listdir("/proc/self/task"):
        with contextlib.suppress(ProcessLookupError):  # it has ended meanwhile
            os.setpriority(os.PRIO_PROCESS, int(thread), niceness)
    return True
