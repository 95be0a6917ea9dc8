"""Warnings about the state of the machine that ran a benchmark."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

CPU_STEAL_WARNING_THRESHOLD: Final = 0.05  # fraction of total CPU time


def host_warnings(surroundings: Mapping[str, Any]) -> Iterator[str]:
    if not surroundings.get("was_idle", True):
        yield "This machine was busy when the run started, so the results are unreliable."
    if warning := steal_warning(surroundings):
        yield warning


def steal_warning(surroundings: Mapping[str, Any]) -> str:
    """Return a warning if the hypervisor took much of the CPU time (steal time), otherwise an empty string."""
    steal = surroundings.get("steal", 0.0)
    text = f"CPU steal on this virtual machine was {steal:.0%}, so latencies are inflated."
    return text if steal > CPU_STEAL_WARNING_THRESHOLD else ""
