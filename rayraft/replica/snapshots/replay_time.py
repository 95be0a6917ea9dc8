"""Estimate how long a restarted node would take to apply an entry again."""

import resource
import time
from collections.abc import Callable

from rayraft.raft.types import Entry


def apply_and_time[Result](apply: Callable[[Entry], Result], entry: Entry) -> tuple[Result, float]:
    """Return ``apply(entry)`` and its replay time in seconds.

    On a busy machine much of the elapsed time is spent waiting for a core, so this is the thread's CPU time. If the
    thread has blocked, as on a disk read, a replay would block too, and it is the elapsed time.
    """
    blocks, began_at, cpu_seconds = _block_count(), time.perf_counter(), time.thread_time()
    result = apply(entry)
    if blocks is not None and blocks == _block_count():
        return result, time.thread_time() - cpu_seconds
    return result, time.perf_counter() - began_at


def _block_count() -> int | None:
    """Return how often this thread has blocked, or None if the system does not say."""
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw if hasattr(resource, "RUSAGE_THREAD") else None
