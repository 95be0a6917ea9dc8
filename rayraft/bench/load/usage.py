"""Measure what a process and its machine use during a load. Nodes import this module, so it must stay light."""

import contextlib
import os
import time
from dataclasses import dataclass
from pathlib import Path

from rayraft.lab.cpu import cpu_ticks


@dataclass(frozen=True, slots=True)
class Counters:
    """The totals of one process and its machine so far. What the system does not show is zero."""

    hardware: str  # the same for all processes that share cores, even in containers or on emulated machines
    cores: int
    process_seconds: float  # CPU time
    machine_seconds: float  # CPU time of all processes on these cores
    wire_seconds: dict[str, float]  # by interface and direction: the time that its bytes take at full speed


@dataclass(frozen=True, slots=True)
class Usage:
    """What one process and its machine used during a load."""

    hardware: str
    cores: int
    process_cores: float
    machine_cores: float
    network: float = 0.0  # the busiest interface's share of its speed

    @classmethod
    def between(cls, before: Counters, after: Counters, seconds: float) -> Usage:
        """Return the usage of a load that lasted ``seconds``, given the counters from just before and after it."""
        wire = [after.wire_seconds.get(name, earlier) - earlier for name, earlier in before.wire_seconds.items()]
        return cls(
            after.hardware,
            after.cores,
            (after.process_seconds - before.process_seconds) / seconds,
            (after.machine_seconds - before.machine_seconds) / seconds,
            max(wire, default=0.0) / seconds,
        )


def read_counters(_actor: object = None) -> Counters:
    """Return this process's counters. The argument lets `__ray_call__` run it in an actor."""
    cores = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else [*range(os.cpu_count() or 1)]
    kernel = os.uname().nodename
    with contextlib.suppress(OSError):
        kernel = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    ticks = cpu_ticks()
    busy = (ticks.total - ticks.idle) / os.sysconf("SC_CLK_TCK")
    return Counters(f"{kernel} {cores}", len(cores), time.process_time(), busy, _wire_seconds())


def _wire_seconds() -> dict[str, float]:
    seconds = {}
    for interface in Path("/sys/class/net").glob("*"):
        with contextlib.suppress(OSError, ValueError):  # loopback and many virtual interfaces have no speed
            bytes_per_second = int((interface / "speed").read_text()) * 1e6 / 8
            for counter in ("tx_bytes", "rx_bytes") if bytes_per_second > 0 else ():
                total = int((interface / "statistics" / counter).read_text())
                seconds[f"{interface.name} {counter}"] = total / bytes_per_second
    return seconds
