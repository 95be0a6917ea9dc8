"""Record memory pressure and OOM kills in a node's events.

A killed process cannot report why it died, so each process leaves a record that lets its successor find the cause.
"""

import contextlib
import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec
import ray

from rayraft.ray.private import was_killed_by_memory_monitor
from rayraft.replica.memory.headroom import MemoryUsage, format_megabytes, heap_bytes, oom_kills, state_bytes, usage
from rayraft.storage.event_log import EventLog

LAST_PROCESS_FILE: Final = "last-process"
EXIT_CAUSE_LOOKUP_SECONDS: Final = 0.5  # how long startup waits for the Ray head; the next kill may come at once
WARN_BELOW_FREE_FRACTION: Final = 0.10  # free memory below Ray's threshold, as a fraction of the limit
REARM_ABOVE_FREE_FRACTION: Final = 0.15
ASSUMED_ALLOCATION_BYTES_PER_SECOND: Final = 2 << 30  # bytes per second that another process may allocate
MEMORY_CHECK_INTERVAL_RANGE: Final = (0.1, 3.0)  # the minimum and maximum interval
# A fraction of the limit; a snapshot in a forked child needs up to 2.5 times the object's size.
LARGE_OBJECT_FRACTION: Final = 0.40
REARM_BELOW_OBJECT_FRACTION: Final = 0.35
MIN_LARGE_OBJECT_BYTES: Final = 64 << 20  # below this, buffers and caches dominate the estimate
DISK_STATE_CACHE_BYTES: Final = 500_000_000  # what the database behind DiskDicts may use, whatever its size
OOM_ADVICE: Final = (
    "Ray kills restartable actors such as nodes first, regardless of which process uses the memory. "
    "See docs/guides/large-state.md"
)


class ProcessRecord(msgspec.Struct, frozen=True):
    pid: int
    host: str
    worker: str  # the Ray worker ID; empty outside a Ray worker
    oom_kills: int  # the kernel's count when the process started


def record_oom_kill(directory: str) -> None:
    """Record an event if this node's previous process was OOM-killed, and leave a record of this process."""
    file = Path(directory) / LAST_PROCESS_FILE
    worker = ray.get_runtime_context().get_worker_id() if ray.is_initialized() else ""
    now, before = ProcessRecord(os.getpid(), os.uname().nodename, worker, oom_kills()), None
    with contextlib.suppress(OSError, msgspec.DecodeError):
        before = msgspec.json.decode(file.read_bytes(), type=ProcessRecord)
    with contextlib.suppress(OSError):  # a full disk must not keep the node from starting
        file.write_bytes(msgspec.json.encode(now))
    if before is not None and (before.pid, before.worker) != (now.pid, now.worker):
        lookup = threading.Thread(
            target=_record_exit_cause, args=(directory, before, now), name="rayraft-oom", daemon=True
        )
        lookup.start()
        lookup.join(EXIT_CAUSE_LOOKUP_SECONDS)


def record_clean_exit(directory: str) -> None:
    with contextlib.suppress(OSError):
        (Path(directory) / LAST_PROCESS_FILE).unlink()


def _record_exit_cause(directory: str, before: ProcessRecord, now: ProcessRecord) -> None:
    if before.worker and now.worker and was_killed_by_memory_monitor(before.worker):
        EventLog(directory).record(
            f"was killed by Ray's memory monitor (process {before.pid}): out of memory. {OOM_ADVICE}"
        )
    elif before.host == now.host and now.oom_kills > before.oom_kills:
        EventLog(directory).record(
            f"exited abruptly (process {before.pid}). Since that process started, the kernel has run out of memory "
            f"and killed {now.oom_kills - before.oom_kills} of the processes in its container or on its machine"
        )


def object_bytes_on_machine(replicas: int, *, has_disk_state: bool) -> int:
    """Estimate the memory that ``replicas`` copies of this node's object use, or return 0 if the object is small."""
    size = state_bytes() - (DISK_STATE_CACHE_BYTES if has_disk_state else 0)
    return size * replicas if size >= MIN_LARGE_OBJECT_BYTES else 0


class MemoryPressureMonitor:
    """Calls ``on_low`` when memory usage nears Ray's threshold, and rearms after usage drops.

    The nodes of a host share one, because they have the same limits.
    """

    def __init__(self, on_low: Callable[[MemoryUsage], None]) -> None:
        self._on_low = on_low
        self._warned = False

    def start(self, stopped: threading.Event) -> None:
        def watch() -> None:
            while not stopped.wait(self.check()):
                pass

        threading.Thread(target=watch, name="rayraft-memory", daemon=True).start()

    def check(self) -> float:
        """Return the seconds until the next check, which should precede a kill: a restart may never succeed."""
        shortest, longest = MEMORY_CHECK_INTERVAL_RANGE
        if (memory := usage()) is None:
            return longest
        free = memory.ray_kill_threshold - memory.used
        if free < WARN_BELOW_FREE_FRACTION * memory.limit and not self._warned:
            self._on_low(memory)
        self._warned = free < (REARM_ABOVE_FREE_FRACTION if self._warned else WARN_BELOW_FREE_FRACTION) * memory.limit
        return longest if self._warned else min(max(free / ASSUMED_ALLOCATION_BYTES_PER_SECOND, shortest), longest)


class ObjectSizeMonitor:
    """Records one event when the object is too large for the machine, and rearms after it shrinks.

    That depends only on ``object_bytes`` and the limit, so the object is never blamed for what other processes use.
    """

    def __init__(self, event_log: EventLog, object_bytes: Callable[[], int]) -> None:
        self._event_log, self._object_bytes = event_log, object_bytes
        self.warning = ""

    def check(self) -> None:
        size, had_warning = self._object_bytes(), bool(self.warning)
        if not (size or had_warning) or (memory := usage()) is None:
            return
        is_large = size >= (REARM_BELOW_OBJECT_FRACTION if had_warning else LARGE_OBJECT_FRACTION) * memory.limit
        self.warning = _describe_large_object(size, memory.limit) if is_large else ""
        if is_large and not had_warning:
            self._event_log.record(self.warning)


def _describe_large_object(size: int, limit: int) -> str:
    return (
        f"the object uses about {format_megabytes(size)} of this machine's {format_megabytes(limit)} of memory, and "
        "snapshots need up to 2.5 times the object's size. Keep large data in a rayraft.DiskDict or "
        "rayraft.DiskKeyValue, or add memory. See docs/guides/large-state.md"
    )


def record_low_memory(event_log: EventLog, memory: MemoryUsage) -> None:
    event_log.record(
        f"is low on memory: {format_megabytes(memory.used)} of {format_megabytes(memory.limit)} are in use, "
        f"{format_megabytes(heap_bytes())} by this node, and OOM kills begin at "
        f"{format_megabytes(memory.ray_kill_threshold)}. {OOM_ADVICE}"
    )
