"""How the CPUs that this process may use spend their time."""

import math
import os
import sys
import time
from pathlib import Path
from typing import Final, NamedTuple

BUSY_FRACTION: Final = 0.5  # of the CPU time; above it, other work distorts the results
SAMPLE_SECONDS: Final = 0.5
MAX_SAMPLES: Final = 10


class CpuTicks(NamedTuple):
    """CPU time since boot, in clock ticks."""

    idle: int  # including the wait for I/O
    steal: int  # taken by the hypervisor
    total: int

    def fractions_since(self, earlier: CpuTicks) -> tuple[float, float]:
        """Return the fractions of the time that were idle and stolen."""
        total = max(1, self.total - earlier.total)
        return (self.idle - earlier.idle) / total, (self.steal - earlier.steal) / total


def cpu_ticks() -> CpuTicks:
    """Return the current counters, or zeros where the system does not show them."""
    if sys.platform != "linux":
        return CpuTicks(0, 0, 0)
    try:
        lines = map(str.split, Path("/proc/stat").read_text().splitlines())
    except OSError:  # a sandboxed service may see only process entries in /proc
        return CpuTicks(0, 0, 0)
    names = {f"cpu{number}" for number in os.sched_getaffinity(0)}
    rows = [list(map(int, ticks[:8])) for name, *ticks in lines if name in names]
    return CpuTicks(sum(row[3] + row[4] for row in rows), sum(row[7] for row in rows), sum(map(sum, rows)))


def wait_until_idle(load_per_core: float) -> bool:
    """Wait a few seconds at most, and return whether the machine is idle.

    The load average takes minutes to forget the previous benchmark, so a high one is checked against the CPU time.
    """
    if load_per_core <= BUSY_FRACTION:
        return True
    before = cpu_ticks()
    for _ in range(MAX_SAMPLES if before.total else 0):
        time.sleep(SAMPLE_SECONDS)
        now = cpu_ticks()
        if 1 - sum(now.fractions_since(before)) <= BUSY_FRACTION:
            return True
        before = now
    return False


def process_cpu_seconds(pid: int) -> float:
    """Return the CPU time of all threads of a process, or NaN where the system does not show it."""
    try:
        return time.clock_gettime(~pid << 3 | 2)  # Linux's clock_getcpuclockid; /proc rounds to 10 ms
    except OSError:
        return math.nan
