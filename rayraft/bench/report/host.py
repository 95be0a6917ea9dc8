"""The machines that ran a benchmark, and warnings about their state."""

from collections.abc import Iterator, Mapping
from typing import Any, Final

CPU_STEAL_WARNING_THRESHOLD: Final = 0.05  # fraction of total CPU time


def describe_ray_machines(surroundings: Mapping[str, Any]) -> list[str]:
    """Return one line for each kind of machine in the Ray cluster, with their names. Empty for a single machine."""
    machines = surroundings.get("machines_by_name", {})
    names: dict[str, list[str]] = {}
    for name, resources in machines.items():
        names.setdefault(resources, []).append(name)
    lines = [f"{', '.join(own)}: {resources}{' each' * (len(own) > 1)}" for resources, own in names.items()]
    return lines if len(machines) > 1 else []


def host_warnings(surroundings: Mapping[str, Any]) -> Iterator[str]:
    if not surroundings.get("was_idle", True):
        yield "This machine was busy when the run started, so the results are unreliable."
    steal = surroundings.get("steal", 0.0)  # the share of the CPU time that the hypervisor took
    if steal > CPU_STEAL_WARNING_THRESHOLD:
        yield f"CPU steal on this virtual machine was {steal:.0%}, so latencies are inflated."
