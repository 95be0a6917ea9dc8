"""The `peers` section: rayraft, etcd and PySyncObj in alternating rounds, on the same machines and values."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import median
from typing import Final

from rayraft.bench.load.caller_processes import start_callers
from rayraft.bench.load.definition import ClientStyle, Load
from rayraft.bench.load.loops import CallStats
from rayraft.bench.load.rounds import median_ratio
from rayraft.bench.load.run import run_load
from rayraft.bench.load.ycsb import GET_ONLY_WORKLOAD, PUT_ONLY_WORKLOAD
from rayraft.bench.peers.processes import PEER_CLUSTER_SIZE
from rayraft.bench.peers.rounds import LATENCY_FIELDS, ROUNDS_FOOTNOTE, compare_in_rounds, latency_ratios
from rayraft.bench.peers.systems import LoadShape, PeerSystem, start_peers
from rayraft.bench.plan import GroupUnderTest, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import (
    Latency,
    Metric,
    count_metric,
    fraction_metric,
    rate_metric,
    throughput_ratio,
)
from rayraft.bench.report.results import Results, Row
from rayraft.bench.session import node_reports

RAYRAFT_SYSTEM_KEY: Final = "rayraft"
# Unlike in a transaction, each put is a separate command with its own result.
RAYRAFT_SEPARATE_COMMANDS_KEY: Final = "rayraft, by commands"
PROCESSES_SCENARIO: Final = "processes"
# Round length for sequential and for concurrent loads. All systems stay up and are idle while another is measured.
# Rounds are short because machine speed drifts within minutes.
SEQUENTIAL_ROUND_SECONDS: Final = 0.3
CONCURRENT_ROUND_SECONDS: Final = 1.0
# Display names of the scenarios and systems. Their keys appear in metric names and in the JSON, and must not change.
DISPLAY_NAMES: Final = {
    RAYRAFT_SEPARATE_COMMANDS_KEY: "rayraft, separate commands",
    "sequential": "sequential puts",
    "best batch": "batches, sizes as shown",
    "1000 singly": "pipelined, 1,000 in flight",
    "best singly": "pipelined, depths as shown",
    "callers": "closed loop, coroutines",
    "threads": "closed loop, threads",
    PROCESSES_SCENARIO: "closed loop, separate processes",
}
TABLE_FOOTNOTES: Final = (
    "calls x puts: calls in flight x puts per call. These are fixed settings, not the result of tuning",
    "spread: the range of ops/s over the rounds, relative to their median",
    ROUNDS_FOOTNOTE,
    "rayraft and etcd are preloaded with the same keys; every system is warmed up, and the order alternates",
    "batch: one transaction; separate commands: one call with many commands, each with its own result",
    "pipelined: unbatched puts, many in flight; closed loop: each caller waits for a reply before its next put",
    "separate processes: a Ray actor and a handle per caller; for etcd, a goroutine and a connection per caller",
    "one handle: rayraft's callers share a handle, which batches their calls; etcd's share up to 8 connections",
    "peak: each system's fastest load above, so it can set batches against single puts",
)


def _display_name(key: str) -> str:
    return DISPLAY_NAMES.get(key, key)


def _heading(scenario: str) -> str:
    """Return a scenario's table heading. CSV rows and histogram file names omit the part in parentheses."""
    shares_handle = scenario not in ("sequential", "sequential reads", PROCESSES_SCENARIO)
    return _display_name(scenario) + (" (one handle)" if shares_handle else "")


def scenarios(plan: Plan) -> dict[str, dict[str, LoadShape]]:
    """Return the load shape for each scenario and system. Independent clients come first.

    An etcd transaction is compared with one `KeyValue.put_many` command.
    """
    packs, wide = LoadShape(plan.in_flight, plan.peer_batch), LoadShape(8 * plan.in_flight, plan.peer_batch)
    best, single = LoadShape(plan.in_flight, plan.put_many_size), LoadShape(1000)
    awaited = LoadShape(plan.callers, use_coroutines=True)  # rayraft's callers are coroutines
    separate = LoadShape(plan.caller_processes, own_connections=True)
    shapes = {
        PROCESSES_SCENARIO: dict.fromkeys((RAYRAFT_SYSTEM_KEY, "etcd"), separate),
        "sequential": dict.fromkeys((RAYRAFT_SYSTEM_KEY, "etcd", "PySyncObj"), LoadShape(1)),
        f"batches of {plan.peer_batch}": dict.fromkeys(
            (RAYRAFT_SYSTEM_KEY, RAYRAFT_SEPARATE_COMMANDS_KEY, "etcd"), packs
        ),
        "best batch": {
            RAYRAFT_SYSTEM_KEY: best,
            RAYRAFT_SEPARATE_COMMANDS_KEY: LoadShape(plan.in_flight, plan.batch),
            "etcd": wide,
        },
        "1000 singly": dict.fromkeys((RAYRAFT_SYSTEM_KEY, "etcd", "PySyncObj"), single),
        "best singly": {
            RAYRAFT_SYSTEM_KEY: LoadShape(plan.outstanding),
            "etcd": single,
            "PySyncObj": LoadShape(10_000),
        },
        "callers": {RAYRAFT_SYSTEM_KEY: awaited, "etcd": LoadShape(plan.callers)},
        "threads": {RAYRAFT_SYSTEM_KEY: LoadShape(plan.callers, use_threads=True), "etcd": LoadShape(plan.callers)},
        "sequential reads": dict.fromkeys((RAYRAFT_SYSTEM_KEY, "etcd"), LoadShape(1, reads=True)),
    }
    if not plan.caller_processes:
        del shapes[PROCESSES_SCENARIO]
    return shapes


@dataclass(frozen=True, slots=True)
class SystemResult:
    """The results of one system in one scenario."""

    contest: str
    system: str
    shape: str
    rates: list[float]  # per round
    latency: Latency  # of all rounds together
    errors: int
    p50s: list[float] = field(default_factory=list)  # per round
    p99s: list[float] = field(default_factory=list)

    @classmethod
    def from_rounds(cls, contest: str, system: str, shape: LoadShape, turns: Sequence[CallStats]) -> SystemResult:
        latencies, errors = [turn.latency for turn in turns], sum(turn.error_count for turn in turns)
        p50s, p99s = [latency.p50 for latency in latencies], [latency.p99 for latency in latencies]
        rates = [turn.rate for turn in turns]
        return cls(contest, system, str(shape), rates, Latency.pooled(latencies), errors, p50s, p99s)

    def ratios_to(self, other: SystemResult, name: str) -> dict[str, Metric | str]:
        """Return the median of the per-round throughput ratios to another system, and the ratios of the latencies."""
        ratio = median_ratio(self.rates, other.rates)
        cells: dict[str, Metric | str] = {"ops/s": throughput_ratio(name, ratio)} if ratio > 0 else {}
        return cells | latency_ratios(self.latency, other.latency, f"{name}_")


def peers(plan: Plan, stage: ProgressDisplay) -> Results:
    """Comparison with etcd and PySyncObj.

    Each system has three members, and rayraft runs with fsync, regardless of the plan.
    """
    plan = replace(plan, nodes=PEER_CLUSTER_SIZE).with_settings(fsync=True)
    with (
        plan.shared_group(stage, plan.records_for(max(plan.peer_record_count, plan.caller_processes))) as target,
        start_peers(target.handle, plan, stage, "etcd", "PySyncObj", records=target.records) as (others, left_out),
    ):
        ours = RayraftLoads(target)
        systems = [
            PeerSystem(RAYRAFT_SYSTEM_KEY, "this", [], partial(ours.run, ClientStyle.MANY)),
            PeerSystem(RAYRAFT_SEPARATE_COMMANDS_KEY, "this", [], partial(ours.run, ClientStyle.PACKED)),
            *others,
        ]
        entrants, callers_intact = [], True
        for contest, shapes in scenarios(plan).items():
            if contest == PROCESSES_SCENARIO:
                measured, callers_intact = _run_processes_contest(plan, stage, target, others, shapes)
            else:
                measured = run_contest(plan, stage, contest, systems, shapes, target.records)
            entrants += measured
        intact = target.verify().intact and callers_intact and not ours.stale_reads
        machines = len({report.host for report in node_reports(target.handle)})
    versions = {system.name: system.version for system in systems if system.name != RAYRAFT_SEPARATE_COMMANDS_KEY}
    commands = [line for system in systems for line in system.command_lines]
    return results_by_system(
        plan.put_value_bytes, entrants, versions, left_out, machines, commands=commands, intact=intact
    )


def run_contest(
    plan: Plan,
    stage: ProgressDisplay,
    contest: str,
    systems: Sequence[PeerSystem],
    shapes: Mapping[str, LoadShape],
    records: int,
) -> list[SystemResult]:
    """Measure the systems that have a shape, in alternating rounds that add up to the plan's seconds for each."""
    loads = {
        one.name: partial(one.run_load, shapes[one.name], plan.put_value_bytes, records)
        for one in systems
        if one.name in shapes
    }
    is_sequential = shapes[systems[0].name].clients == 1
    round_seconds = SEQUENTIAL_ROUND_SECONDS if is_sequential else CONCURRENT_ROUND_SECONDS
    rounds = compare_in_rounds(plan, stage, _display_name(contest).capitalize(), loads, round_seconds)
    return [SystemResult.from_rounds(contest, name, shapes[name], stats) for name, stats in rounds.items()]


def _run_processes_contest(
    plan: Plan,
    stage: ProgressDisplay,
    target: GroupUnderTest,
    others: Sequence[PeerSystem],
    shapes: Mapping[str, LoadShape],
) -> tuple[list[SystemResult], bool]:
    """Measure callers in separate processes. Return the results, and whether their writes are intact."""
    count = plan.caller_processes
    start = start_callers(target.handle, count, range(target.records), plan.put_value_bytes, plan.seed)
    with stage.enter_with_progress(f"Starting {count} caller processes", start) as callers:
        ours = PeerSystem(RAYRAFT_SYSTEM_KEY, "this", [], lambda _shape, _size, _records, seconds: callers.run(seconds))
        measured = run_contest(plan, stage, PROCESSES_SCENARIO, [ours, *others], shapes, target.records)
        intact = callers.is_intact()
    # The target's verifier does not see the writes of other processes, so it takes the keys back.
    target.verifier.preload_records(target.handle, target.records)
    return measured, intact


class RayraftLoads:
    """Runs the same loads on rayraft as on a compared system: batched, pipelined or from coroutines."""

    def __init__(self, target: GroupUnderTest) -> None:
        self._target = target
        self._seeds = itertools.count(target.seed)  # a fixed seed would repeat the keys in every round
        self.stale_reads = 0

    def run(self, batch_style: ClientStyle, shape: LoadShape, _: int, records: int, seconds: float) -> CallStats:
        style = batch_style if shape.puts_per_call > 1 else ClientStyle.PIPELINED
        if shape.use_coroutines:
            style = ClientStyle.AWAITED
        elif shape.use_threads or shape.clients == shape.puts_per_call == 1:
            style = ClientStyle.CLOSED
        workload = GET_ONLY_WORKLOAD if shape.reads else PUT_ONLY_WORKLOAD
        load = Load(workload, records, style, shape.clients, shape.puts_per_call, seconds, seed=next(self._seeds))
        result = run_load(self._target.handle, load, self._target.verifier)
        self.stale_reads += result.recorder.stale_reads
        return CallStats.from_latencies(result.latencies(), result.seconds, result.recorder.errors)


def results_by_system(
    size: int,
    entrants: Sequence[SystemResult],
    versions: Mapping[str, str],
    left_out: Mapping[str, str],
    machines: int = 1,
    *,
    commands: Sequence[str] = (),
    intact: bool = True,
) -> Results:
    """Return the results of all scenarios. ``left_out`` gives the reason for each skipped system."""
    rows, hidden = [], list[Metric]()
    for contest in dict.fromkeys(one.contest for one in entrants):
        rows.append(Row(_heading(contest)))
        by_system = {one.system: one for one in entrants if one.contest == contest}
        for system, one in by_system.items():
            name = f"{contest}.{system}".replace(" ", "_")
            cells: dict[str, Metric | str] = {"calls x puts": one.shape}
            cells["ops/s"] = rate_metric(f"{name}.rate", median(one.rates))
            cells["spread"] = fraction_metric((max(one.rates) - min(one.rates)) / (median(one.rates) or math.nan))
            rows.append(Row(f"  {_display_name(system)}", {**cells, **one.latency.compact_cells(name)}))
            if one.errors:
                rows.append(Row(f"  {_display_name(system)}, failed", {"calls x puts": count_metric(one.errors)}))
            if RAYRAFT_SYSTEM_KEY in by_system and system in versions and system != RAYRAFT_SYSTEM_KEY:
                ours = by_system[RAYRAFT_SYSTEM_KEY]
                ratios = ours.ratios_to(one, f"{name}.ours")
                if ours.shape != one.shape:  # the latencies of different loads are not comparable
                    hidden += [cell for column in LATENCY_FIELDS if isinstance(cell := ratios.pop(column), Metric)]
                rows.append(Row(f"  rayraft / {system}", ratios))
    best = {system: max([median(one.rates) for one in entrants if one.system == system] or [0]) for system in versions}
    for system, theirs in best.items():
        if system != RAYRAFT_SYSTEM_KEY and theirs:  # 0 if everything failed
            ratio = throughput_ratio(f"best_of_{system}", best[RAYRAFT_SYSTEM_KEY] / theirs)
            rows.append(Row(f"rayraft peak / {system} peak", {"ops/s": ratio}))
    rows += [Row(f"{system} was not measured: {why}") for system, why in left_out.items()]
    where = "on this machine"
    if machines > 1:
        where = f"on {machines} machines" + (" (peers on this machine)" if machines < PEER_CLUSTER_SIZE else "")
    title = f"Peer comparison: {size}-byte values, three members each {where}, in alternating rounds"
    details = {"value_size": size, "entrants": entrants, "versions": versions, "commands": commands}
    details |= {"left_out": left_out, "machines": machines}
    return Results(title, rows, TABLE_FOOTNOTES, hidden=hidden, details=details, intact=intact)
