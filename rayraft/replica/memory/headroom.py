"""Memory headroom: how much this process can allocate before Ray's memory monitor or the kernel kills something.

The machine and every cgroup above the process (v1 or v2) may impose a limit. Usage is measured for the whole cgroup, so
it includes other nodes in the same container. The page cache is reclaimable and does not count.
"""

import contextlib
import mmap
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

PROC_ROOT = Path("/proc")
CGROUP_ROOT = Path("/sys/fs/cgroup")
RAY_MEMORY_KILL_THRESHOLD: Final = 0.95  # the default of RAY_memory_usage_threshold
RESERVE_FRACTION: Final = 0.02  # fraction of the limit reserved for commands and connections
MIN_RESERVE_BYTES: Final = 32 << 20
MAX_RESERVE_BYTES: Final = 512 << 20
UNLIMITED_BYTES: Final = sys.maxsize
PICKLE_MEMO_SLOT_BYTES: Final = 16  # bytes per slot in the C pickler's memo table


class MemoryUsage(NamedTuple):
    """One memory limit and the usage that counts against it, in bytes."""

    used: int
    limit: int

    @property
    def ray_kill_threshold(self) -> int:
        """The usage at which Ray's memory monitor kills workers, which inherit its settings from the raylet."""
        by_share = int(self.limit * min(1.0, _env_float("RAY_memory_usage_threshold", RAY_MEMORY_KILL_THRESHOLD)))
        free = int(_env_float("RAY_min_memory_free_bytes", -1))
        return by_share if free < 0 else max(by_share, self.limit - free)

    @property
    def headroom(self) -> int:
        """The bytes that can still be allocated. It is negative once the reserve below the threshold is in use."""
        return (
            self.ray_kill_threshold
            - self.used
            - min(max(int(self.limit * RESERVE_FRACTION), MIN_RESERVE_BYTES), MAX_RESERVE_BYTES)
        )


def usage() -> MemoryUsage | None:
    """Return the limit with the least headroom, or None if the system reports no limit."""
    machine = _read_counters(PROC_ROOT / "meminfo")
    total = machine.get("MemTotal:", UNLIMITED_BYTES >> 10) << 10
    usages = [MemoryUsage(total - (machine["MemAvailable:"] << 10), total)] if "MemAvailable:" in machine else []
    for cgroup in _cgroups():
        if (limited := _cgroup_memory_usage(cgroup, total)) is not None:
            usages.append(limited)
    return min(usages, key=lambda each: each.headroom, default=None)


def headroom() -> int:
    tightest = usage()
    return UNLIMITED_BYTES if tightest is None else tightest.headroom


def heap_bytes() -> int:
    """Return this process's anonymous resident memory, which is the most that copy-on-write can duplicate."""
    try:
        _, resident, shared, *_ = map(int, (PROC_ROOT / "self/statm").read_text().split())
    except OSError, ValueError:
        return 0
    return (resident - shared) * mmap.PAGESIZE


_HEAP_BYTES_AT_IMPORT: Final = heap_bytes()


def state_bytes() -> int:
    """Return an upper estimate of the replicated object's size: the heap growth since the node started."""
    return max(0, heap_bytes() - _HEAP_BYTES_AT_IMPORT)


def has_memory_to_fork(extra: int = 0) -> bool:
    """Return whether there is enough free memory to fork a child that allocates ``extra`` bytes.

    Reading a Python object updates its reference count, so a pass over the state may duplicate every page.
    """
    return heap_bytes() + extra <= headroom()


def estimate_pickle_memo_bytes() -> int:
    """Estimate the peak size of the C pickler's memo if it visits every object in this process.

    The table is at most two-thirds full and grows by doubling, during which the old table is still allocated.
    """
    slots = 1 << (sys.getallocatedblocks() * 3 // 2).bit_length()
    return PICKLE_MEMO_SLOT_BYTES * slots * 3 // 2


def oom_kills() -> int:
    """Return how many processes the kernel's OOM killer has killed in this cgroup, or else on this machine."""
    files = [cgroup / name for cgroup in _cgroups() for name in ("memory.events", "memory.oom_control")]
    counts = (_read_counters(file).get("oom_kill") for file in (*files, PROC_ROOT / "vmstat"))
    return next((count for count in counts if count is not None), 0)


def format_megabytes(size: float) -> str:
    return f"{max(0, round(size / 1e6)):,} MB"


def _cgroups() -> Iterator[Path]:
    """Yield the memory cgroups of this process, innermost first.

    A container may see its own cgroup at the root of the mount, in which case the subdirectories do not exist.
    """
    paths = {"": "", "memory": ""}  # by mount: v2, v1
    with contextlib.suppress(OSError, ValueError):
        for line in (PROC_ROOT / "self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            for mount in paths.keys() & controllers.split(","):
                paths[mount] = path
    for mount, path in paths.items():
        inner = Path(path.lstrip("/"))
        yield from (CGROUP_ROOT / mount / each for each in (inner, *inner.parents))


def _cgroup_memory_usage(cgroup: Path, total: int) -> MemoryUsage | None:
    """Return the usage of a cgroup, or None unless its limit is below the machine's ``total``."""
    if (used := _read_int(cgroup / "memory.current")) is not None:
        limits, prefix = [_read_int(cgroup / "memory.max"), _read_int(cgroup / "memory.high")], ""
    elif (used := _read_int(cgroup / "memory.usage_in_bytes")) is not None:
        limits, prefix = [_read_int(cgroup / "memory.limit_in_bytes")], "total_"
    else:
        return None
    stat = _read_counters(cgroup / "memory.stat")
    limit = min((each for each in (*limits, stat.get("hierarchical_memory_limit")) if each), default=total)
    cache = stat.get(f"{prefix}inactive_file", 0) + stat.get(f"{prefix}active_file", 0)
    return MemoryUsage(max(0, used - cache), limit) if limit < total else None


def _read_int(file: Path) -> int | None:
    try:
        return int(file.read_bytes())
    except OSError, ValueError:  # "max" means no limit
        return None


def _read_counters(file: Path) -> dict[str, int]:
    try:
        rows = map(str.split, file.read_text().splitlines())
    except OSError:
        return {}
    return {row[0]: int(row[1]) for row in rows if len(row) > 1 and row[1].isdigit()}


def _env_float(name: str, default: float) -> float:
    try:
        return float(os.environ.get(name, default))
    except ValueError:
        return default
