"""CPU priority and memory tuning for a node process.

Every phase of an election waits on a node, so nodes take priority over compute tasks. Ray runs its workers at a
niceness of 15, below its own processes. At that niceness, a node would wait for busy tasks before each reply.
"""

import contextlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from rayraft.util import linux
from rayraft.util.procfs import read_stat

NICENESS: Final = -5  # a slightly higher priority than Ray's own processes
MAX_MALLOC_ARENAS = 4
WORKER_OOM_SCORE: Final = 1000
CPU_TIME_SLICE_NS: Final = 100_000  # the minimum that Linux allows


def limit_malloc_arenas() -> None:
    """Limit the number of malloc arenas, which defaults to eight per CPU. This saves a fifth of the memory.

    Peers detect a killed process only after the kernel has reclaimed all its memory.
    """
    linux.limit_malloc_arenas(MAX_MALLOC_ARENAS)


def lower_oom_score() -> None:
    """Make the kernel's OOM killer prefer ordinary workers. Ray gives every worker the highest score, 1000.

    The target is the raylet's score, taken from the nearest ancestor with a lower one. Going below it would need
    privileges and gain nothing, because the node exits with its raylet.
    """
    with contextlib.suppress(OSError, ValueError):
        own = Path("/proc/self/oom_score_adj")
        score, process = int(own.read_text()), os.getppid()
        while process and score == WORKER_OOM_SCORE:  # any other score is the operator's choice
            if (lower := int(Path(f"/proc/{process}/oom_score_adj").read_text())) < score:
                own.write_text(str(lower))
                return
            process = read_stat(process).parent


def request_short_time_slices() -> None:
    """Request short time slices, so this thread is scheduled soon after waking. Its work is brief and urgent.

    The thread's CPU share is unchanged, so this needs no privileges. Linux before 6.12 ignores the request.
    """
    linux.set_time_slice(CPU_TIME_SLICE_NS)


def set_niceness(niceness: int) -> bool:
    """Set the niceness of every thread in this process. New threads inherit it.

    Return False and change nothing if the process lacks permission: root, CAP_SYS_NICE or RLIMIT_NICE.
    """
    try:
        os.setpriority(os.PRIO_PROCESS, 0, niceness)
    except OSError:
        return False
    for thread in os.listdir("/proc/self/task") if sys.platform == "linux" else ():  # elsewhere threads share it
        with contextlib.suppress(ProcessLookupError):  # the thread has exited
            os.setpriority(os.PRIO_PROCESS, int(thread), niceness)
    return True


@contextlib.contextmanager
def raylet_priority() -> Iterator[None]:
    """In a Ray worker, run the block at the priority of its raylet, if permitted.

    A worker imports Ray at that priority, and then drops to a niceness of 15, where it gets 3% of a busy core. A node
    can set its own priority only after the imports, which would thus delay a restart by half a minute.
    """
    own = None
    with contextlib.suppress(KeyError, ValueError, OSError):
        raylet = os.getpriority(os.PRIO_PROCESS, int(os.environ["RAY_RAYLET_PID"]))
        if raylet < (niceness := os.getpriority(os.PRIO_PROCESS, 0)):
            os.setpriority(os.PRIO_PROCESS, 0, raylet)
            own = niceness
    try:
        yield
        if own is not None and (ray := sys.modules["ray"]).is_initialized():
            # This changes nothing, but makes Ray import its serializers now instead of for the task's arguments.
            ray.util.deregister_serializer(type("Unused", (), {}))
    finally:
        if own is not None:
            os.setpriority(os.PRIO_PROCESS, 0, own)
