"""Limit a machine's CPU usage with a Linux control group (cgroup v1 or v2)."""

import contextlib
import os
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
CPU_QUOTA_PERIOD_US: Final = 20_000  # short, so that a throttled process does not stall for long
REMOVE_TIMEOUT_SECONDS: Final = 5.0  # how long to wait for a cgroup's last processes to exit


def _cgroup_directory(name: str) -> Path:
    return (CGROUP_ROOT if (CGROUP_ROOT / "cgroup.controllers").exists() else CGROUP_ROOT / "cpu") / name


def unavailable_reason() -> str:
    """Return the reason why CPU limits are unavailable on this computer, or an empty string."""
    if os.geteuid() != 0:
        return "cgroups require root"
    place = _cgroup_directory("")
    if place == CGROUP_ROOT and "cpu" not in (CGROUP_ROOT / "cgroup.subtree_control").read_text().split():
        return "the cgroup CPU controller is not enabled"
    return "" if (place / "cgroup.procs").exists() else f"no cgroup hierarchy is mounted at {place}"


def limit(name: str, cores: float, processes: Iterable[int]) -> None:
    """Limit ``processes`` and their future children to ``cores`` cores in total. Raise OSError on failure."""
    directory, quota = _cgroup_directory(name), max(1000, round(cores * CPU_QUOTA_PERIOD_US))
    directory.mkdir(exist_ok=True)
    if (directory / "cpu.max").exists():
        (directory / "cpu.max").write_text(f"{quota} {CPU_QUOTA_PERIOD_US}")
    else:
        (directory / "cpu.cfs_period_us").write_text(str(CPU_QUOTA_PERIOD_US))
        (directory / "cpu.cfs_quota_us").write_text(str(quota))
    for process in processes:
        with contextlib.suppress(ProcessLookupError):
            (directory / "cgroup.procs").write_text(str(process))


def directory_pattern(prefix: str) -> str:
    """Return a glob pattern for the cgroups whose names start with ``prefix``."""
    return f"{_cgroup_directory(prefix)}*"


def remove(prefix: str) -> None:
    """Remove the cgroups whose names start with ``prefix``, once their processes have exited."""
    deadline = time.monotonic() + REMOVE_TIMEOUT_SECONDS
    for directory in _cgroup_directory("").glob(f"{prefix}*"):
        while directory.exists() and time.monotonic() < deadline:
            with contextlib.suppress(OSError):
                directory.rmdir()
                break
            time.sleep(0.05)
