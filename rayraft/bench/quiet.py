"""Wait for the machine to become idle before a run."""

from __future__ import annotations

import time
from typing import Final

from rayraft.lab.cpu import cpu_ticks

BUSY_FRACTION: Final = 0.5  # of the CPU time; above it, other work distorts the results
SAMPLE_SECONDS: Final = 0.5
MAX_SAMPLES: Final = 10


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
