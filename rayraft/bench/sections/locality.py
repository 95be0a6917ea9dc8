"""The `locality` section: latency when the callers share a machine with a follower.

rayraft moves its leader to them. etcd is measured both with its leader elsewhere and with its leader moved by hand.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from rayraft.bench.load.loops import CallStats
from rayraft.bench.peers.processes import PEER_CLUSTER_SIZE
from rayraft.bench.peers.rounds import compare_in_rounds, latency_ratios
from rayraft.bench.peers.systems import LoadShape, PeerSystem, start_peers
from rayraft.bench.plan import GroupUnderTest, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import Latency, Metric, Unit, count_metric
from rayraft.bench.report.results import Results, Row
from rayraft.bench.sections.network import (
    ETCD,
    MIN_ROUND_SECONDS,
    RAYRAFT,
    etcd_endpoints,
    move_etcd_leader,
    pooled_latency,
    round_trip_to,
    run_on_rayraft,
)
from rayraft.bench.session import node_reports
from rayraft.lab.stats import clock
from rayraft.ray.machines.disk_survey import alive_machines
from rayraft.ray.machines.placement import UNCONSTRAINED_PLACEMENT
from rayraft.util.console import format_duration

TITLE: Final = "Leader locality"
MOVE_TIMEOUT_SECONDS: Final = 20.0  # about twice the time that a move needs
PROBE_SECONDS: Final = 0.5
LOADS: Final = {"puts": LoadShape(1), "reads": LoadShape(1, reads=True)}
LOAD_LABELS: Final = {"puts": "sequential puts", "reads": "sequential linearizable reads"}
ETCD_REMOTE, ETCD_MOVED = "etcd", "etcd_moved"
SYSTEM_LABELS: Final = {RAYRAFT: "rayraft", ETCD_REMOTE: "etcd as it starts", ETCD_MOVED: "etcd moved by hand"}

Rounds = Mapping[tuple[str, str], Sequence[CallStats]]  # by load and system


def locality(plan: Plan, stage: ProgressDisplay) -> Results:
    """A caller beside a follower; add --machines 3 --delay-ms 5.

    Each system has three members, and rayraft runs with fsync, regardless of the plan.
    """
    plan = replace(plan, nodes=PEER_CLUSTER_SIZE).with_settings(fsync=True)
    machines = sorted(alive_machines(UNCONSTRAINED_PLACEMENT.label), key=lambda each: each.host == os.uname().nodename)
    if len(machines) < PEER_CLUSTER_SIZE or machines[-1].host != os.uname().nodename:
        return Results(TITLE, [], ["not measured: use --machines 3 --delay-ms 5, or a cluster of three or more"])
    remote, _, here = machines = machines[-PEER_CLUSTER_SIZE:]  # the first node starts as the leader
    round_trip = round_trip_to(remote.address)
    with (
        plan.preloaded_group(stage, placement=[machine.name for machine in machines]) as target,
        start_peers(target.handle, plan, stage, ETCD) as (peers, left_out),
    ):
        with stage.phase("Waiting for the leader to follow the caller"):
            before, moved_after = _put_until_leader_is_at(target, here.host)
        systems = {RAYRAFT: partial(run_on_rayraft, target)}
        for peer in peers:
            systems[ETCD_REMOTE] = partial(_run_with_leader_at, peer, remote.address)
            systems[ETCD_MOVED] = partial(_run_with_leader_at, peer, here.address)
        loads = {
            (load, system): partial(run, shape, plan.put_value_bytes, target.records)
            for load, shape in LOADS.items()
            for system, run in systems.items()
        }
        rounds = compare_in_rounds(plan, stage, "All loads", loads, MIN_ROUND_SECONDS)
        intact = target.verify().intact
    results = locality_results(plan.put_value_bytes, round_trip, before, moved_after, rounds, left_out)
    results.details["commands"] = [line for peer in peers for line in peer.command_lines]
    return replace(results, intact=intact)


def _put_until_leader_is_at(target: GroupUnderTest, host: str) -> tuple[Latency, float | None]:
    """Return the latency at the start, and the seconds until the leader was on ``host`` or None if it stayed away."""
    node = next(report.node_id for report in node_reports(target.handle) if report.host == host)
    begin, probe = clock(), partial(run_on_rayraft, target, LOADS["puts"], 0, 0, PROBE_SECONDS)
    before = probe().latency
    while target.handle.cluster.leader() != node:
        if clock() - begin > MOVE_TIMEOUT_SECONDS:
            return before, None
        probe()
    return before, clock() - begin


def _run_with_leader_at(
    etcd: PeerSystem, address: str, shape: LoadShape, size: int, records: int, seconds: float
) -> CallStats:
    move_etcd_leader(etcd_endpoints(etcd.command_lines), address)
    return etcd.run_load(shape, size, records, seconds)


def locality_results(
    size: int,
    round_trip: float,
    before: Latency,
    moved_after: float | None,
    rounds: Rounds,
    left_out: Mapping[str, str],
) -> Results:
    rows = []
    for load, title in LOAD_LABELS.items():
        rows.append(Row(title))
        if load == "puts":
            rows.append(Row("  rayraft as it starts", before.compact_cells("puts.before")))
        measured = {system: rounds[load, system] for system in SYSTEM_LABELS if (load, system) in rounds}
        for system, stats in measured.items():
            cells = pooled_latency(stats).compact_cells(f"{load}.{system}")
            if errors := sum(each.error_count for each in stats):
                cells["failed"] = count_metric(errors)
            rows.append(Row(f"  {SYSTEM_LABELS[system]}", cells))
        for system in [*measured][1:]:
            ours, theirs = pooled_latency(measured[RAYRAFT]), pooled_latency(measured[system])
            ratios = latency_ratios(ours, theirs, f"{load}.over_{system}.")
            rows.append(Row(f"  rayraft / {SYSTEM_LABELS[system]}", ratios))
    if moved_after is None:
        outcome, hidden = f"rayraft's leader did not move within {MOVE_TIMEOUT_SECONDS:.0f} s.", []
    else:
        outcome = f"rayraft's leader moved to the caller's machine after {format_duration(moved_after)}."
        hidden = [Metric("moved_after", moved_after, Unit.SECONDS, False)]
    notes = [
        f"Both leaders start on another machine. {outcome}",
        "etcd's client connects to its leader. Latencies and their ratios cover all samples of all rounds.",
        *(f"{system} was not measured: {why}" for system, why in left_out.items()),
    ]
    title = f"{TITLE}: {size}-byte values, three members each, {format_duration(round_trip)} round trip"
    details = {
        "value_size": size,
        "round_trip": round_trip,
        "moved_after": moved_after,
        "rounds": {f"{load}.{system}": stats for (load, system), stats in rounds.items()},
        "left_out": left_out,
    }
    return Results(title, rows, notes, hidden=hidden, details=details)
