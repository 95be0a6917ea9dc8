"""Record memory pressure and OOM kills in a node's events.

A killed process cannot say why it died, so each one leaves a record from which the next finds out.
"""

from __future__ import annotations

import contextlib
import os
import threading
from pathlib import Path
from typing import Final

import msgspec
import ray

from rayraft.replica.headroom import Usage, heap_bytes, megabytes, oom_kills, usage
from rayraft.storage.journal import Journal

PROCESS_FILE: Final = "last-process"
LOOKUP_SECONDS: Final = 0.5  # that a start waits for Ray's head: the next kill may come at once
WARN_BELOW: Final = 0.10  # of the limit, free below Ray's threshold
REARM_ABOVE: Final = 0.15
FILL_RATE: Final = 2 << 30  # bytes per second at which a neighbour may allocate
CHECK_SECONDS: Final = (0.1, 3.0)  # the shortest and the longest interval
ADVICE: Final = "Ray kills restartable actors such as nodes first, whoever uses the memory: see docs/memory.md"


class ProcessRecord(msgspec.Struct, frozen=True):
    pid: int
    host: str
    worker: str  # Ray's id of the worker; empty in a process that is none
    oom_kills: int  # the kernel's count when the process started


def note_oom_kill(directory: str) -> None:
    """Note in the events if the previous process of this node was killed for memory, and leave a record of this one."""
    file = Path(directory) / PROCESS_FILE
    worker = ray.get_runtime_context().get_worker_id() if ray.is_initialized() else ""
    now, before = ProcessRecord(os.getpid(), os.uname().nodename, worker, oom_kills()), None
    with contextlib.suppress(OSError, msgspec.DecodeError):
        before = msgspec.json.decode(file.read_bytes(), type=ProcessRecord)
    with contextlib.suppress(OSError):  # a full disk must not keep the node from starting
        file.write_bytes(msgspec.json.encode(now))
    if before is not None and (before.pid, before.worker) != (now.pid, now.worker):
        lookup = threading.Thread(target=_explain, args=(directory, before, now), name="rayraft-oom", daemon=True)
        lookup.start()
        lookup.join(LOOKUP_SECONDS)


def note_clean_exit(directory: str) -> None:
    with contextlib.suppress(OSError):
        (Path(directory) / PROCESS_FILE).unlink()


def _explain(directory: str, before: ProcessRecord, now: ProcessRecord) -> None:
    if before.worker and now.worker and _killed_by_ray(before.worker):
        Journal(directory).note(f"Ray's memory monitor has killed its process {before.pid}: out of memory. {ADVICE}")
    elif before.host == now.host and now.oom_kills > before.oom_kills:
        Journal(directory).note(
            f"its process {before.pid} ended abruptly. Since it started, the kernel has run out of memory and killed "
            f"{now.oom_kills - before.oom_kills} of the processes in its container or on its machine"
        )


def _killed_by_ray(worker: str) -> bool:
    """Return whether Ray's head knows the worker as a victim of the memory monitor.

    Ray's public state API needs the dashboard. Without the private one, only `PressureWatch` reports.
    """
    try:
        from ray._private.state import state
        from ray.core.generated import common_pb2, gcs_pb2

        if hasattr(state, "_connect_and_get_accessor"):
            accessor = state._connect_and_get_accessor()
        else:
            state._check_connected()
            accessor = state.global_state_accessor
        found = gcs_pb2.WorkerTableData.FromString(accessor.get_worker_info(ray.WorkerID.from_hex(worker)))
        return bool(found.exit_type == common_pb2.NODE_OUT_OF_MEMORY)
    except Exception:
        return False


class PressureWatch:
    """Notes once that memory usage is close to Ray's threshold, and again only after it has recovered."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._warned = False

    def start(self, stopped: threading.Event) -> None:
        def watch() -> None:
            while not stopped.wait(self.check()):
                pass

        threading.Thread(target=watch, name="rayraft-memory", daemon=True).start()

    def check(self) -> float:
        """Return the seconds until the next check: it should come before the kill, as a restart may never succeed."""
        shortest, longest = CHECK_SECONDS
        if (found := usage()) is None:
            return longest
        free = found.threshold - found.used
        if free < WARN_BELOW * found.limit and not self._warned:
            self._journal.note(_pressure(found))
        self._warned = free < (REARM_ABOVE if self._warned else WARN_BELOW) * found.limit
        return longest if self._warned else min(max(free / FILL_RATE, shortest), longest)


def _pressure(found: Usage) -> str:
    return (
        f"memory is low: {megabytes(found.used)} of {megabytes(found.limit)} are in use, {megabytes(heap_bytes())} by "
        f"this node, and OOM kills begin at {megabytes(found.threshold)}. {ADVICE}"
    )
