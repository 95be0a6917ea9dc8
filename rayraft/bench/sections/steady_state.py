"""The `steady-state` section: one long run per system, which includes its snapshots and compactions."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from rayraft.bench.load.bottleneck import collect_warnings, warn
from rayraft.bench.load.loops import CallStats
from rayraft.bench.peers.activity import Activity
from rayraft.bench.peers.processes import NotInstalled
from rayraft.bench.peers.rounds import latency_ratios
from rayraft.bench.peers.systems import ETCD_COMPACTION_PERIOD, LoadShape, start_peers
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import Metric, count_metric, rate_metric, throughput_ratio
from rayraft.bench.report.results import Results, Row
from rayraft.bench.report.wording import counted
from rayraft.bench.sections.programs.paired import preloaded_callers
from rayraft.bench.session import node_reports
from rayraft.client.handle import Handle
from rayraft.lab.cpu import cpu_ticks
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.keyvalue_disk import DiskKeyValue
from rayraft.util.console import format_duration

ETCD: Final = "etcd"
SYSTEM_KEYS: Final = {"KeyValue": "memory", "DiskKeyValue": "disk", ETCD: "etcd"}  # for metric names
MAX_WARM_UP_SECONDS: Final = 5.0  # unless the plan sets the warm-up
MAX_STEAL_DIFFERENCE: Final = 0.02  # between systems, as a fraction of total CPU time
FOOTNOTES: Final = (
    "each system runs alone, with fsync: preload, warm-up, one uninterrupted run, and verification of every record",
    "callers: a Ray actor and a handle each; for etcd, a goroutine and a connection each. Each puts its own keys",
    "KeyValue holds its records in memory; DiskKeyValue and etcd hold them on disk",
    "snapshots, compactions: the most on any one node. leader changes: new Raft terms",
    f"rayraft compacts its log at each snapshot. etcd compacts its key history every {ETCD_COMPACTION_PERIOD}, up to "
    "the revision of one period earlier",
)


@dataclass(frozen=True, slots=True)
class SteadyRun:
    """The results of one system's run."""

    calls: CallStats
    activity: Activity  # during the run
    intact: bool
    version: str = "this"
    commands: Sequence[str] = ()
    steal: float = 0.0  # on the driver's machine, from the system's start to its shutdown


def steady_state(plan: Plan, stage: ProgressDisplay) -> Results:
    """One long run each on KeyValue, DiskKeyValue and etcd; add --seconds 600."""
    if not plan.caller_processes:
        return Results("Steady state", [], ["not measured: --caller-processes is 0"])
    plan = plan.with_settings(fsync=True)
    plan.shut_down_shared_group()
    systems: dict[str, Callable[[Plan, ProgressDisplay], SteadyRun]] = {
        "KeyValue": partial(_run_rayraft, KeyValue),
        "DiskKeyValue": partial(_run_rayraft, DiskKeyValue),
        ETCD: _run_etcd,
    }
    runs, left_out = {}, {}
    for name in system_order(plan.repeat):
        ticks = cpu_ticks()
        try:
            runs[name] = replace(systems[name](plan, stage), steal=cpu_ticks().fractions_since(ticks)[1])
        except NotInstalled as why:
            left_out[name] = str(why)
    return steady_results(plan, runs, left_out)


def system_order(repeat: int) -> list[str]:
    """Return the systems in an order that rotates with each repeat, so that they take turns to go first."""
    names, first = [*SYSTEM_KEYS], repeat % len(SYSTEM_KEYS)
    return names[first:] + names[:first]


def _run_rayraft(cls: type, plan: Plan, stage: ProgressDisplay) -> SteadyRun:
    with (
        plan.start_group(stage, cls) as handle,
        preloaded_callers(handle, plan, stage, plan.caller_processes) as callers,
    ):
        _warm_up(plan, stage, callers.run)
        before = _node_activity(handle)
        with stage.phase(f"{cls.__name__}: puts for {format_duration(plan.seconds)}"):
            calls = callers.run(plan.seconds)
        after = _node_activity(handle)
        if before.keys() != after.keys():
            warn(cls.__name__, f"A node of {cls.__name__} stopped during the run, so its snapshots are not counted.")
        with stage.phase("Verifying all keys"):
            return SteadyRun(calls, Activity.between(before, after), callers.is_intact())


def _node_activity(handle: Handle) -> dict[str, Activity]:
    """Return the counts of each node's process, which start at 0 again if it restarts."""
    return {
        f"{node.node_id}.{node.pid}": Activity(node.replica.term, node.replica.counters.snapshots)
        for node in node_reports(handle)
        if node.replica
    }


def _run_etcd(plan: Plan, stage: ProgressDisplay) -> SteadyRun:
    with start_peers(None, plan, stage, ETCD, size=plan.nodes) as (started, left_out):
        if not started:
            raise NotInstalled(left_out[ETCD])
        [etcd], shape = started, LoadShape(plan.caller_processes, own_connections=True)
        arguments = plan.put_value_bytes, plan.record_count
        _warm_up(plan, stage, partial(etcd.run_load, shape, *arguments))
        before = etcd.activity()
        with stage.phase(f"etcd: puts for {format_duration(plan.seconds)}, and verification"):
            calls = etcd.run_load(replace(shape, verify=True), *arguments, plan.seconds)
        return SteadyRun(calls, Activity.between(before, etcd.activity()), True, etcd.version, etcd.command_lines)


def _warm_up(plan: Plan, stage: ProgressDisplay, run: Callable[[float], CallStats]) -> None:
    with stage.phase("Warming up"), collect_warnings():
        run(plan.warmup or min(MAX_WARM_UP_SECONDS, plan.seconds / 4))


def steady_results(plan: Plan, runs: Mapping[str, SteadyRun], left_out: Mapping[str, str]) -> Results:
    """Return a column for each system and for each ratio to etcd. ``runs`` is in the order of measurement."""
    columns = {name: _cells(key, runs[name]) for name, key in SYSTEM_KEYS.items() if name in runs}
    for name in [name for name in columns if name != ETCD and ETCD in runs]:
        columns[f"{name} / etcd"] = _ratios(f"{SYSTEM_KEYS[name]}.of_etcd", runs[name].calls, runs[ETCD].calls)
    labels = dict.fromkeys(label for cells in columns.values() for label in cells)
    rows = [Row(label, {name: cells[label] for name, cells in columns.items() if label in cells}) for label in labels]
    notes = [*FOOTNOTES, *(f"{system} was not measured: {why}" for system, why in left_out.items())]
    if short := [name for name, run in runs.items() if not run.activity.snapshots or run.activity.revisions == 0]:
        notes.append(f"The run was too short to include the periodic work of {', '.join(short)}: increase --seconds.")
    title = (
        f"Steady state: {format_duration(plan.seconds)} of puts, {counted(plan.caller_processes, 'caller')}, "
        f"{plan.record_count:,} records of {plan.put_value_bytes:,} bytes, {counted(plan.nodes, 'node')}"
    )
    details = {
        "value_size": plan.put_value_bytes,
        "records": plan.record_count,
        "order": [*runs],
        "runs": dict(runs),
        "left_out": left_out,
    }
    intact = all(run.intact for run in runs.values())
    return Results(title, rows, notes, details=details, intact=intact, warnings=_uneven_steal(runs))


def _uneven_steal(runs: Mapping[str, SteadyRun]) -> tuple[str, ...]:
    """Warn of noise that does not cancel out, because the systems run one after another."""
    steals = [run.steal for run in runs.values()]
    if max(steals) - min(steals) <= MAX_STEAL_DIFFERENCE:
        return ()
    listed = ", ".join(f"{name} {run.steal:.0%}" for name, run in runs.items())
    return (f"CPU steal was uneven ({listed}), which biases the ratios. Repeat the run on a quieter machine.",)


def _slowest_second(calls: CallStats) -> float:
    return min(calls.per_second, default=math.nan)


def _cells(key: str, run: SteadyRun) -> dict[str, Metric | str]:
    cells: dict[str, Metric | str] = {
        "ops/s": rate_metric(f"{key}.rate", run.calls.rate),
        "slowest second": rate_metric(f"{key}.slowest_second", _slowest_second(run.calls)),
        **run.calls.latency.compact_cells(key),
        "failed calls": count_metric(run.calls.error_count, f"{key}.errors"),
        "leader changes": count_metric(run.activity.terms, f"{key}.leader_changes"),
        "writes verified": "yes" if run.intact else "LOST",
        "snapshots": count_metric(run.activity.snapshots),
    }
    if run.activity.compactions is not None and run.activity.revisions is not None:
        cells["history compactions"] = count_metric(run.activity.compactions)
        cells["revisions removed"] = count_metric(run.activity.revisions)
    return cells


def _ratios(name: str, ours: CallStats, theirs: CallStats) -> dict[str, Metric | str]:
    slowest = _slowest_second(ours) / (_slowest_second(theirs) or math.nan)
    return {
        "ops/s": throughput_ratio(f"{name}.rate", ours.rate / (theirs.rate or math.nan)),
        "slowest second": throughput_ratio(f"{name}.slowest_second", slowest),
        **latency_ratios(ours.latency, theirs.latency, f"{name}."),
    }
