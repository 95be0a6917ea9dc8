"""The `peers` section: rayraft, etcd and PySyncObj in alternating rounds, on the same machines and values."""

from collections.abc import Sequence
from dataclasses import replace
from statistics import median
from typing import Final

from rayraft.bench.harness.group_loads import GroupLoads
from rayraft.bench.harness.runner import Rounds, Scenario, round_summaries, run_scenarios
from rayraft.bench.harness.table import LATENCY_FIELDS, RATE, ROUNDS_FOOTNOTE, SHAPE, SPREAD, Table
from rayraft.bench.load.caller_processes import start_callers
from rayraft.bench.load.definition import ClientStyle
from rayraft.bench.peers.processes import PEER_CLUSTER_SIZE
from rayraft.bench.peers.systems import ETCD, PYSYNCOBJ, RAYRAFT, LoadShape, PeerSystem, Systems, start_peers
from rayraft.bench.plan import GroupUnderTest, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import throughput_ratio
from rayraft.bench.report.results import Results, Row
from rayraft.bench.session import node_reports

# Unlike in a transaction, each put is a separate command with its own result.
SEPARATE_COMMANDS: Final = "rayraft by command"
PROCESSES_SCENARIO: Final = "processes"
TABLE: Final = Table(
    ratio_name="{scenario}.{system}.rayraft_ratio_{figure}",
    rate_ratio_name="{scenario}.{system}.rayraft_ratio",
    columns=(SHAPE, RATE, SPREAD, *LATENCY_FIELDS),
    without_ratio=[SEPARATE_COMMANDS],
    interleave_ratios=True,
    labels={SEPARATE_COMMANDS: "rayraft, separate commands"},
)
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


def scenarios(plan: Plan) -> list[Scenario]:
    """Return the loads, with independent clients first. An etcd transaction is compared with one `put_many` command."""
    both, everyone, batches = (RAYRAFT, ETCD), (RAYRAFT, ETCD, PYSYNCOBJ), f"batches of {plan.peer_batch}"
    processes = dict.fromkeys(both, LoadShape(plan.caller_processes, own_connections=True, as_workers=True))
    same_batch = dict.fromkeys((RAYRAFT, SEPARATE_COMMANDS, ETCD), LoadShape(plan.in_flight, plan.peer_batch))
    best_batch = {
        RAYRAFT: LoadShape(plan.in_flight, plan.put_many_size),
        SEPARATE_COMMANDS: LoadShape(plan.in_flight, plan.batch),
        ETCD: LoadShape(8 * plan.in_flight, plan.peer_batch),
    }
    best_depth = {RAYRAFT: LoadShape(plan.outstanding), ETCD: LoadShape(1000), PYSYNCOBJ: LoadShape(10_000)}
    coroutines = {RAYRAFT: LoadShape(plan.callers, use_coroutines=True), ETCD: LoadShape(plan.callers)}
    threads = {RAYRAFT: LoadShape(plan.callers, use_threads=True), ETCD: LoadShape(plan.callers)}
    loads = [
        Scenario(PROCESSES_SCENARIO, "closed loop, separate processes", processes),
        Scenario("sequential", "sequential puts", dict.fromkeys(everyone, LoadShape(1))),
        Scenario(batches, f"{batches} (one handle)", same_batch),
        Scenario("best batch", "batches, sizes as shown (one handle)", best_batch),
        Scenario("pipelined 1000", "pipelined, 1,000 in flight (one handle)", dict.fromkeys(everyone, LoadShape(1000))),
        Scenario("best pipelined", "pipelined, depths as shown (one handle)", best_depth),
        Scenario("callers", "closed loop, coroutines (one handle)", coroutines),
        Scenario("threads", "closed loop, threads (one handle)", threads),
        Scenario("sequential reads", "sequential reads", dict.fromkeys(both, LoadShape(1, reads=True))),
    ]
    return [scenario for scenario in loads if scenario.shapes[RAYRAFT].clients]


def peers(plan: Plan, stage: ProgressDisplay) -> Results:
    """Comparison with etcd and PySyncObj."""
    with (
        plan.shared_group(stage, plan.records_for(max(plan.peer_record_count, plan.caller_processes))) as target,
        start_peers(target.handle, plan, stage, ETCD, PYSYNCOBJ, records=target.records) as others,
    ):
        ours, rounds, intact = GroupLoads(target), Rounds(), True
        systems, separate = others.led_by(ours.system()), ours.system(SEPARATE_COMMANDS, ClientStyle.BATCHED)
        for scenario in scenarios(plan):
            if scenario.key == PROCESSES_SCENARIO:
                measured, intact = _run_in_processes(plan, stage, target, others, scenario)
            else:
                measured = run_scenarios(plan, stage, [*systems, separate], [scenario], target.records)
            rounds |= measured
        intact &= ours.is_intact()
        machines = len({report.host for report in node_reports(target.handle)})
    return replace(peer_results(plan.put_value_bytes, scenarios(plan), rounds, systems, machines), intact=intact)


def _run_in_processes(
    plan: Plan, stage: ProgressDisplay, target: GroupUnderTest, others: Systems, scenario: Scenario
) -> tuple[Rounds, bool]:
    """Measure callers in separate processes. Return the rounds, and whether their writes are intact."""
    count = plan.caller_processes
    start = start_callers(target.handle, count, range(target.records), plan.put_value_bytes, plan.seed)
    with stage.enter_with_progress(f"Starting {count} caller processes", start) as callers:
        ours = PeerSystem(RAYRAFT, "this", [], lambda _shape, _size, _records, seconds: callers.run(seconds))
        rounds = run_scenarios(plan, stage, [ours, *others], [scenario], target.records)
        intact = callers.is_intact()
    # The target's verifier does not see the writes of other processes, so it takes the keys back.
    target.verifier.preload_records(target.handle, target.records)
    return rounds, intact


def peer_results(size: int, loads: Sequence[Scenario], rounds: Rounds, systems: Systems, machines: int = 1) -> Results:
    rows, hidden = TABLE.scenario_rows(loads, rounds)
    peaks: dict[str, float] = {}
    for (_, system), calls in rounds.items():
        peaks[system] = max(peaks.get(system, 0), median(one.rate for one in calls))
    for system, peak in peaks.items():
        if system not in (RAYRAFT, SEPARATE_COMMANDS) and peak:  # 0 if everything failed
            ratio = throughput_ratio(f"best_of_{system}", peaks[RAYRAFT] / peak)
            rows.append(Row(f"rayraft peak / {system} peak", {RATE: ratio}))
    where = "on this machine"
    if machines > 1:
        where = f"on {machines} machines" + (" (peers on this machine)" if machines < PEER_CLUSTER_SIZE else "")
    title = f"Peer comparison: {size}-byte values, three members each {where}, in alternating rounds"
    details = {"value_size": size, "entrants": round_summaries(loads, rounds), "machines": machines}
    return Results(
        title, rows, [*TABLE_FOOTNOTES, *systems.notes()], hidden=hidden, details=details | systems.details()
    )
