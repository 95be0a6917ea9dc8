"""The `steady-state` section: one long run per system, which includes its snapshots and compactions."""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from rayraft.bench.harness.group_loads import preloaded_callers
from rayraft.bench.harness.runner import warm_up
from rayraft.bench.harness.table import RATE, Figures, Table, failed_calls, latency_figures
from rayraft.bench.load.bottleneck import warn
from rayraft.bench.load.loops import CallStats
from rayraft.bench.peers.activity import Activity
from rayraft.bench.peers.processes import NotInstalled
from rayraft.bench.peers.systems import ETCD, ETCD_COMPACTION_PERIOD, LoadShape, Systems, start_peers
from rayraft.bench.plan import DISK_REFERENCES, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import count_metric, rate_metric
from rayraft.bench.report.results import Results, Row
from rayraft.bench.session import node_reports
from rayraft.client.handle import Handle
from rayraft.lab.cpu import cpu_ticks
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.keyvalue_disk import DiskKeyValue
from rayraft.util.console import format_duration
from rayraft.util.text import counted

SYSTEM_KEYS: Final = {"KeyValue": "memory", "DiskKeyValue": "disk", ETCD: "etcd"}  # for metric names
TABLE: Final = Table(
    "{system}.{figure}", "{ours}.of_{system}.{figure}", ours=("KeyValue", "DiskKeyValue"), keys=SYSTEM_KEYS
)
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
    plan.shut_down_shared_group()
    systems: dict[str, Callable[[Plan, ProgressDisplay], SteadyRun]] = {
        "KeyValue": partial(_run_rayraft, KeyValue),
        "DiskKeyValue": partial(_run_rayraft, DiskKeyValue),
        ETCD: _run_etcd,
    }
    runs, left_out = {}, {}
    for name in system_order(plan.repeat, plan.disk_references):
        ticks = cpu_ticks()
        try:
            runs[name] = replace(systems[name](plan, stage), steal=cpu_ticks().fractions_since(ticks)[1])
        except NotInstalled as why:
            left_out[name] = str(why)
    return steady_results(plan, runs, left_out)


def system_order(repeat: int, references: Collection[str] = DISK_REFERENCES) -> list[str]:
    """Return DiskKeyValue and its ``references`` in an order that rotates, so that they take turns to go first."""
    names = [name for name, key in SYSTEM_KEYS.items() if key == "disk" or key in references]
    first = repeat % len(names)
    return names[first:] + names[:first]


def _run_rayraft(cls: type, plan: Plan, stage: ProgressDisplay) -> SteadyRun:
    with (
        plan.start_group(stage, cls) as handle,
        preloaded_callers(handle, plan, stage, plan.caller_processes) as callers,
    ):
        warm_up(stage, _warm_up_seconds(plan), callers.run)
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
    with start_peers(None, plan, stage, ETCD, size=plan.nodes) as peers:
        if peers.left_out:
            raise NotInstalled(peers.left_out[ETCD])
        [etcd], shape = peers, LoadShape(plan.caller_processes, own_connections=True, as_workers=True)
        arguments = plan.put_value_bytes, plan.record_count
        warm_up(stage, _warm_up_seconds(plan), partial(etcd.run_load, shape, *arguments))
        before = etcd.activity()
        with stage.phase(f"etcd: puts for {format_duration(plan.seconds)}, and verification"):
            calls = etcd.run_load(replace(shape, verify=True), *arguments, plan.seconds)
        return SteadyRun(calls, Activity.between(before, etcd.activity()), True, etcd.version, etcd.command_lines)


def _warm_up_seconds(plan: Plan) -> float:
    return plan.warmup or min(MAX_WARM_UP_SECONDS, plan.seconds / 4)


def steady_results(plan: Plan, runs: Mapping[str, SteadyRun], left_out: dict[str, str]) -> Results:
    """Return a column for each system and for each ratio to etcd. ``runs`` is in the order of measurement."""
    shown = {name: runs[name] for name in SYSTEM_KEYS if name in runs}
    rows = TABLE.figure_rows({name: [_figures(run)] for name, run in shown.items()})
    rows.append(Row("writes verified", {name: "yes" if run.intact else "LOST" for name, run in shown.items()}))
    notes = [*FOOTNOTES, *Systems(left_out=left_out).notes()]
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


def _figures(run: SteadyRun) -> Figures:
    cells = {
        RATE: rate_metric("rate", run.calls.rate),
        "slowest second": rate_metric("slowest_second", min(run.calls.per_second, default=math.nan)),
        **latency_figures(run.calls),
        **failed_calls(run.calls),
        "leader changes": count_metric(run.activity.terms, "leader_changes"),
        "snapshots": count_metric(run.activity.snapshots),
    }
    if run.activity.compactions is not None and run.activity.revisions is not None:
        cells["history compactions"] = count_metric(run.activity.compactions)
        cells["revisions removed"] = count_metric(run.activity.revisions)
    return cells
