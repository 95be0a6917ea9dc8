"""Measure rayraft and etcd in alternating rounds, and tabulate each figure with its ratio."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import median
from typing import Final, TypeAlias

from rayraft.bench.load.caller_processes import CallerProcesses, start_callers
from rayraft.bench.load.loops import CallStats
from rayraft.bench.load.rounds import median_ratio
from rayraft.bench.peers.rounds import LATENCY_FIELDS, compare_in_rounds
from rayraft.bench.peers.systems import LoadShape, PeerSystem, start_peers
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import Latency, Metric, Unit, count_metric
from rayraft.bench.report.results import Results, Row
from rayraft.client.handle import Handle

Round: TypeAlias = dict[str, Metric]  # one system's figures, by row
ROUND_SECONDS: Final = 1.0


@contextlib.contextmanager
def preloaded_etcd(
    handle: Handle, plan: Plan, stage: ProgressDisplay, sync_delay: float = 0.0
) -> Iterator[tuple[PeerSystem | None, list[str]]]:
    """Yield an etcd cluster with the plan's size and records, or None if it is missing, and notes for the table."""
    with start_peers(handle, plan, stage, "etcd", size=plan.nodes, sync_delay=sync_delay) as (started, left_out):
        if not started:
            yield None, [f"etcd was not measured: {left_out['etcd']}"]
            return
        yield started[0], [] if plan.settings.fsync else ["etcd syncs, but rayraft does not"]


@contextlib.contextmanager
def preloaded_callers(handle: Handle, plan: Plan, stage: ProgressDisplay, count: int) -> Iterator[CallerProcesses]:
    """Start caller processes that have divided the plan's records among them and written each one."""
    start = start_callers(handle, count, range(plan.record_count), plan.put_value_bytes, plan.seed)
    with stage.enter_with_progress(f"Starting {count} caller processes", start) as callers:
        with stage.phase(f"Loading {plan.record_count:,} records of {plan.put_value_bytes:,} bytes"):
            callers.preload()
        yield callers


def etcd_calls(etcd: PeerSystem, plan: Plan, callers: int, seconds: float, reads: bool = False) -> CallStats:
    """Run closed-loop callers, each with its own connection."""
    shape = LoadShape(callers, reads=reads, own_connections=True)
    return etcd.run_load(shape, plan.put_value_bytes, plan.record_count, seconds)


def run_rounds(
    plan: Plan, stage: ProgressDisplay, systems: Mapping[str, Callable[[float], Round]]
) -> dict[str, list[Round]]:
    """Call each system's function with the length of a round, until they add up to the plan's seconds."""
    return compare_in_rounds(plan, stage, "Measuring", systems, ROUND_SECONDS)


def latency_rows(operation: str, setting: str, name: str, calls: CallStats) -> Round:
    """Return a row for each percentile and for the maximum. `_combine_rounds` pools them by their names."""
    latency = calls.latency
    return {
        f"{operation} {column}, {setting}": Metric(
            f"{name}.{field}", getattr(latency, field), Unit.SECONDS, False, latency.count, latency
        )
        for column, field in LATENCY_FIELDS.items()
    }


def failed_calls(*loads: CallStats) -> Round:
    return {"failed calls": count_metric(sum(load.error_count for load in loads), "errors")}


def paired_results(title: str, rounds: Mapping[str, Sequence[Round]], notes: Sequence[str], intact: bool) -> Results:
    """Return a row for each of rayraft's figures, with etcd's and the ratio where etcd has the same figure."""
    rows, values = [], {}
    for label, first in rounds["rayraft"][0].items():
        series = {system: [one[label] for one in own] for system, own in rounds.items() if label in own[0]}
        cells = {system: _combine_rounds(system, metrics) for system, metrics in series.items()}
        numbers = values[first.name] = {system: [one.value for one in metrics] for system, metrics in series.items()}
        if "etcd" in series and first.unit in (Unit.SECONDS, Unit.PER_SECOND):
            ratio = median_ratio(numbers["rayraft"], numbers["etcd"])
            if first.source:
                ratio = cells["rayraft"].value / cells["etcd"].value
            cells["rayraft / etcd"] = Metric(f"of_etcd.{first.name}", ratio, Unit.RATIO, first.more_is_better)
        rows.append(Row(label, cells))
    method = (
        f"latencies and their ratios cover all samples of {len(rounds['rayraft'])} rounds; counts are totals; other "
        "figures and ratios are medians over the rounds"
    )
    return Results(title, rows, [method, *notes], details={"rounds": values}, intact=intact)


def _combine_rounds(system: str, metrics: Sequence[Metric]) -> Metric:
    """Return the total of a count, a percentile of all samples, or the median of any other figure."""
    first, values = metrics[0], [one.value for one in metrics if not math.isnan(one.value)]
    name, value = f"{system}.{first.name}", sum(values) if first.unit is Unit.COUNT else median(values or [math.nan])
    if latencies := [one.source for one in metrics if one.source]:
        pooled = Latency.pooled(latencies)
        return Metric(name, getattr(pooled, name.rpartition(".")[2]), first.unit, False, pooled.count, pooled)
    return Metric(name, value, first.unit, first.more_is_better)
