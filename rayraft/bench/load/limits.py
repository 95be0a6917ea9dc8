"""Decide from measurements when a group has reached its peak, and what limits it. This module is pure."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from rayraft.bench.load.usage import Usage
from rayraft.bench.report.metrics import Latency
from rayraft.util.text import counted

SATURATED: Final = 0.85  # a resource that is busy for this share of the time is a limit
MIN_GAIN: Final = 1.1  # twice the callers must raise the throughput by this factor, or else the peak is reached
MIN_OWN_SHARE: Final = 0.5  # of a machine's cores; with less, other programs are what fills them


class Limit(NamedTuple):
    words: str
    is_lower_bound: bool = False  # the group could commit more if its callers were not in the way


CALLERS: Final = Limit("the callers", is_lower_bound=True)
UNKNOWN: Final = Limit("unknown")


@dataclass(frozen=True, slots=True)
class PeakRound:
    """One load with a fixed number of caller processes."""

    rate: float
    leader: Usage
    followers: Sequence[Usage]
    callers: Sequence[Usage]
    syncing: float = 0.0  # the share of the time during which the leader's log was being synced
    latency: Latency | None = None  # of its puts

    @property
    def processes(self) -> list[Usage]:
        return [self.leader, *self.followers, *self.callers]


def needs_more_callers(rounds: Sequence[PeakRound]) -> bool:
    """Return whether more caller processes than in the last round may raise the throughput."""
    last = rounds[-1]
    has_one_machine = len({usage.hardware for usage in last.processes}) == 1
    # On a machine that other programs fill, more callers still win a larger share of its cores.
    own_cores = sum(usage.process_cores for usage in last.processes)
    if not last.rate or (has_one_machine and own_cores >= SATURATED * last.leader.cores):
        return False
    return len(rounds) == 1 or last.rate >= MIN_GAIN * rounds[-2].rate


def find_limit(rounds: Sequence[PeakRound]) -> Limit:
    """Return what kept the last round, which had the most callers, from being faster."""
    last = rounds[-1]
    if _is_machine_full(last.leader):
        return _full_machine_limit(last, last.leader)
    if needs_more_callers(rounds):
        return CALLERS
    if last.leader.process_cores >= SATURATED:  # the GIL confines a node to about one core
        return Limit("the leader's CPU")
    if last.leader.network >= SATURATED:
        return Limit("the leader's network")
    for caller in last.callers:
        if _is_machine_full(caller):
            return _full_machine_limit(last, caller)
        if caller.network >= SATURATED:
            return Limit("the callers' network", is_lower_bound=True)
    if all(caller.process_cores >= SATURATED for caller in last.callers):
        return CALLERS
    # A leader syncs back to back under any heavy load, so the disk counts only once the rest is ruled out.
    return Limit("the leader's disk") if last.syncing >= SATURATED else UNKNOWN


def _is_machine_full(usage: Usage) -> bool:
    return usage.machine_cores >= SATURATED * usage.cores


def _full_machine_limit(last: PeakRound, full: Usage) -> Limit:
    """Say who fills the cores of the machine that ``full`` describes."""
    nodes = [usage for usage in (last.leader, *last.followers) if usage.hardware == full.hardware]
    callers = [usage for usage in last.callers if usage.hardware == full.hardware]
    cores = f"one machine's {counted(full.cores, 'core')}"
    if sum(usage.process_cores for usage in (*nodes, *callers)) < MIN_OWN_SHARE * full.cores:
        return Limit(f"other programs using {cores}", is_lower_bound=bool(callers))
    if not nodes:
        return CALLERS
    if callers:
        return Limit(f"nodes and callers filling {cores}", is_lower_bound=True)
    return Limit("the leader's CPU" if len(nodes) == 1 else f"nodes filling {cores}")
