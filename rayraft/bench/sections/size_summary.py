"""Measure one size in the comparison of group sizes: one caller's latency, the peak, and what explains them."""

import math
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import median
from typing import Any, Final

from rayraft.bench.group_watch import client_machine
from rayraft.bench.leader_placement import usable_machines
from rayraft.bench.load.bottleneck import check_errors
from rayraft.bench.load.caller_processes import timed_put
from rayraft.bench.load.limits import find_limit
from rayraft.bench.load.loops import WARM_UP_CALLS
from rayraft.bench.load.ycsb import key_name
from rayraft.bench.plan import GroupUnderTest, Plan
from rayraft.bench.progress import Phase, ProgressDisplay
from rayraft.bench.report.histogram import Histogram
from rayraft.bench.report.metrics import Latency
from rayraft.bench.sections.peak import measure_peak
from rayraft.bench.session import machine_count
from rayraft.client.trace import Trace
from rayraft.errors import RayraftError
from rayraft.lab.stats import clock
from rayraft.util.text import counted

GIVEN_RATE_LIMIT: Final = "the given --rate"
MIN_CALLS: Final = 200  # twice what a p99 needs
# One caller runs for this range of fractions of `Plan.seconds`: longer if it needs the time to make `MIN_CALLS`.
MIN_LATENCY_FRACTION: Final = 0.25
MAX_LATENCY_FRACTION: Final = 2.0


@dataclass(frozen=True, slots=True)
class SizeSummary:
    """An entry of ``sizes`` in the `curve` section's JSON. Times are in seconds, and None if not measured."""

    nodes: int
    machines: int
    p50: float | None
    p99: float | None
    puts: int  # the samples behind the percentiles
    leader: str  # the name of its machine
    leader_address: str
    leader_is_with_client: bool
    quorum_round_trip: float | None
    sync: float | None
    peak: float = 0.0  # puts per second
    is_lower_bound: bool = True
    limit: str = GIVEN_RATE_LIMIT
    rounds: list[dict[str, Any]] = field(default_factory=list)  # the evidence for ``limit``
    read: Latency | None = None  # of one caller
    at_peak: Latency | None = None  # of the puts that make up ``peak``


def measure_one_caller(plan: Plan, stage: ProgressDisplay, target: GroupUnderTest) -> SizeSummary:
    """Return a summary that lacks the peak."""
    size = counted(plan.nodes, "node")
    leader, _ = target.handle.cluster.leader_report()
    machine = next((machine for machine in usable_machines() if machine.is_at(leader.home)), None)
    traces: list[Trace] = []
    with stage.phase(f"{size}: latency of one caller") as phase:
        traced_put = partial(timed_put, target.handle.options(trace=traces.append), target.verifier)
        _call_sequentially(traced_put, target.records, phase, WARM_UP_CALLS, plan.warmup, math.inf)  # also the warm-up
        duration = MIN_LATENCY_FRACTION * plan.seconds, MAX_LATENCY_FRACTION * plan.seconds
        put = partial(timed_put, target.handle, target.verifier)
        latency, errors = _call_sequentially(put, target.records, phase, MIN_CALLS, *duration)
        read, read_errors = _call_sequentially(partial(_timed_get, target), target.records, phase, MIN_CALLS, *duration)
    check_errors(errors + read_errors, f"one caller, {size}")
    return SizeSummary(
        nodes=plan.nodes,
        machines=machine_count(target.handle),
        p50=None if math.isnan(latency.p50) else latency.p50,
        p99=None if math.isnan(latency.p99) else latency.p99,
        puts=latency.count,
        leader=leader.home.value or leader.host,
        leader_address=machine.address if machine else "",
        # By name, as in the report's paths. Machines that are named by labels can share an address.
        leader_is_with_client=machine is not None and machine.name == client_machine(),
        quorum_round_trip=_median_span(trace.follower.link for trace in traces if trace.follower),
        sync=_median_span(trace.sync for trace in traces if plan.settings.fsync),
        read=read,
    )


def add_peak(
    plan: Plan, stage: ProgressDisplay, target: GroupUnderTest, summary: SizeSummary
) -> tuple[SizeSummary, bool]:
    """Return the summary with the peak, and whether every acknowledged put was read back."""
    intact = target.verify().intact  # the peak's callers overwrite what the single caller wrote
    rounds, is_peak_intact = measure_peak(plan, stage, target)
    limit = find_limit(rounds)
    evidence = [
        {
            "caller_processes": len(one.callers),
            "rate": one.rate,
            "leader_cores": one.leader.process_cores,
            "leader_machine_busy": one.leader.machine_cores / one.leader.cores,
            "leader_syncing": one.syncing,
            "leader_network": one.leader.network,
            "caller_cores": [caller.process_cores for caller in one.callers],
        }
        for one in rounds
    ]
    leader, _ = target.handle.cluster.leader_report()
    if (machine := leader.home.value or leader.host) != summary.leader:
        summary = replace(summary, leader=f"{summary.leader}, then {machine}")
    best = max(rounds, key=lambda one: one.rate)
    summary = replace(summary, peak=best.rate, at_peak=best.latency, rounds=evidence)
    summary = replace(summary, limit=limit.words, is_lower_bound=limit.is_lower_bound)
    return summary, intact and is_peak_intact


def _timed_get(target: GroupUnderTest, key: int) -> float:
    begin = clock()
    value = target.handle.get(key_name(key))
    latency = clock() - begin
    target.verifier.record_read(key, value, begin)
    return latency


def _call_sequentially(
    timed_call: Callable[[int], float], records: int, phase: Phase, calls: int, shortest: float, longest: float
) -> tuple[Latency, Counter[str]]:
    """Make at least ``calls`` calls, each with the next key, but run for ``shortest`` to ``longest`` seconds."""
    latencies = Histogram()
    errors = Counter[str]()
    begin = clock()
    sent = 0
    elapsed = 0.0
    while elapsed < shortest or (sent < calls and elapsed < longest):
        try:
            latencies.add(timed_call(sent % records))
        except RayraftError as error:
            errors[type(error).__name__] += 1
        sent += 1
        elapsed = clock() - begin
        phase.advance(sent)
    return Latency.of(latencies), errors


def _median_span(spans: Iterable[float]) -> float | None:
    """Return None if the nodes report no such span, as when they use Ray remote calls instead of links."""
    return median([*spans] or [0.0]) or None
