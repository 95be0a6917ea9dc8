"""The priority and the memory of a node's process.

Every step of an election waits for a node, so nodes go before tasks that only compute. Ray runs its workers at a
niceness of 15, behind its own processes. A node with that niceness would wait for busy tasks before each answer.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import platform
import struct
import sys
from pathlib import Path
from typing import Final

NICENESS: Final = -5  # a little before Ray's own processes
M_ARENA_MAX = -8
HEAPS = 4
WORKER_OOM_SCORE: Final = 1000
SLICE_NS: Final = 100_000  # the shortest that Linux allows
_SCHED_SETATTR: Final = {"x86_64": 314, "aarch64": 274}  # numbers of the system call; most C libraries lack it


def use_few_heaps() -> None:
    """Have the threads of this process share a few heaps, not eight per processor: that saves a fifth of its memory.

    When a process is killed, others learn of it only after the kernel has taken all its memory back.
    """
    if sys.platform == "linux":
        with contextlib.suppress(OSError, AttributeError):  # another C library
            ctypes.CDLL(None).mallopt(M_ARENA_MAX, HEAPS)


def lower_oom_score() -> None:
    """Let the kernel's OOM killer take ordinary workers first. Ray gives all of them the highest score, 1000.

    The target is the raylet's score, that of the nearest ancestor with a lower one. Going below it would need
    privileges and gain nothing: the node ends with its raylet.
    """
    with contextlib.suppress(OSError, ValueError):
        own = Path("/proc/self/oom_score_adj")
        score, process = int(own.read_text()), os.getppid()
        while process and score == WORKER_OOM_SCORE:  # any other score is the operator's choice
            if (lower := int(Path(f"/proc/{process}/oom_score_adj").read_text())) < score:
                own.write_text(str(lower))
                return
            process = int(Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[1])


def use_short_slices() -> None:
    """Let this thread run soon after it is woken, for a short time: a turn is short, and somebody waits for it.

    Its share of the processor stays the same, so this needs no right. Linux before 6.12 ignores it.
    """
    number = _SCHED_SETATTR.get(platform.machine())
    if sys.platform == "linux" and number is not None and os.sched_getscheduler(0) == os.SCHED_OTHER:
        attributes = struct.pack("IIQiIQQQ", 48, os.SCHED_OTHER, 0, os.nice(0), 0, SLICE_NS, 0, 0)
        ctypes.CDLL(None).syscall(number, 0, attributes, 0)


def set_niceness(niceness: int) -> bool:
    """Set the niceness of every thread of this process, and so of those that they start.

    Returns False, with nothing changed, where the system does not allow it: it needs root, CAP_SYS_NICE or RLIMIT_NICE.
    """
    try:
        os.setpriority(os.PRIO_PROCESS, 0, niceness)
    except OSError:
        return False
    for thread in os.listdir("/proc/self/task") if sys.platform == "linux" else ():  # elsewhere threads share it
        with contextlib.suppress(ProcessLookupError):  # it has ended meanwhile
            os.setpriority(os.PRIO_PROCESS, int(thread), niceness)
    return True
