"""The `locality` section: latency when the callers share a machine with a follower.

rayraft moves its leader to them. etcd is measured both with its leader elsewhere and with its leader moved by hand.
"""

import os
from dataclasses import replace
from functools import partial
from typing import Final

from rayraft.bench.group_watch import begin_watch
from rayraft.bench.harness.group_loads import GroupLoads
from rayraft.bench.harness.runner import ROUND_SECONDS, Rounds, Scenario, round_details, run_scenarios
from rayraft.bench.harness.table import LATENCY_FIELDS, Table
from rayraft.bench.load.loops import CallStats
from rayraft.bench.peers.processes import PEER_CLUSTER_SIZE
from rayraft.bench.peers.systems import ETCD, RAYRAFT, LoadShape, PeerSystem, Systems, start_peers
from rayraft.bench.plan import GroupUnderTest, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import Latency, Metric, Unit
from rayraft.bench.report.results import Results, Row
from rayraft.bench.sections.network import round_trip_to
from rayraft.bench.session import node_reports
from rayraft.lab.stats import clock
from rayraft.ray.machines.disk_survey import alive_machines
from rayraft.ray.machines.placement import UNCONSTRAINED_PLACEMENT
from rayraft.util.console import format_duration

TITLE: Final = "Leader locality"
MOVE_TIMEOUT_SECONDS: Final = 20.0  # about twice the time that a move needs
PROBE_SECONDS: Final = 0.5
ETCD_MOVED: Final = "etcd_moved"
SYSTEMS: Final = (RAYRAFT, ETCD, ETCD_MOVED)
SCENARIOS: Final = (
    Scenario("puts", "sequential puts", dict.fromkeys(SYSTEMS, LoadShape(1))),
    Scenario("reads", "sequential linearizable reads", dict.fromkeys(SYSTEMS, LoadShape(1, reads=True))),
)
TABLE: Final = Table(columns=[*LATENCY_FIELDS], labels={ETCD: "etcd as it starts", ETCD_MOVED: "etcd moved by hand"})


def locality(plan: Plan, stage: ProgressDisplay) -> Results:
    """A caller beside a follower; add --machines 3 --delay-ms 5."""
    machines = sorted(alive_machines(UNCONSTRAINED_PLACEMENT.label), key=lambda each: each.host == os.uname().nodename)
    if len(machines) < PEER_CLUSTER_SIZE or machines[-1].host != os.uname().nodename:
        return Results(TITLE, [], ["not measured: use --machines 3 --delay-ms 5, or a cluster of three or more"])
    remote, _, here = machines = machines[-PEER_CLUSTER_SIZE:]  # the first node starts as the leader
    round_trip = round_trip_to(remote.address)
    following_plan = plan.with_settings(follow_workload=True)
    with (
        following_plan.preloaded_group(stage, placement=[machine.name for machine in machines]) as target,
        start_peers(target.handle, plan, stage, ETCD) as peers,
    ):
        ours = GroupLoads(target)
        with stage.phase("Waiting for the leader to follow the caller"):
            before, moved_after = _put_until_leader_is_at(target, ours, here.host)
        begin_watch(target.handle)
        systems = [ours.system()]
        for etcd in peers:
            systems += [_with_leader_at(etcd, ETCD, remote.address), _with_leader_at(etcd, ETCD_MOVED, here.address)]
        rounds = run_scenarios(plan, stage, systems, SCENARIOS, target.records, ROUND_SECONDS)
        results = locality_results(plan.put_value_bytes, round_trip, before, moved_after, rounds, peers)
        return replace(results, intact=ours.is_intact())


def _put_until_leader_is_at(target: GroupUnderTest, ours: GroupLoads, host: str) -> tuple[Latency, float | None]:
    """Return the latency at the start, and the seconds until the leader was on ``host`` or None if it stayed away."""
    node = next(report.node_id for report in node_reports(target.handle) if report.host == host)
    begin, probe = clock(), partial(ours.run, LoadShape(1), PROBE_SECONDS)
    before = probe().latency
    while target.handle.cluster.leader() != node:
        if clock() - begin > MOVE_TIMEOUT_SECONDS:
            return before, None
        probe()
    return before, clock() - begin


def _with_leader_at(peer: PeerSystem, name: str, address: str) -> PeerSystem:
    def run_load(shape: LoadShape, size: int, records: int, seconds: float) -> CallStats:
        peer.move_leader(address)
        return peer.run_load(shape, size, records, seconds)

    return peer._replace(name=name, run_load=run_load)


def locality_results(
    size: int, round_trip: float, before: Latency, moved_after: float | None, rounds: Rounds, peers: Systems
) -> Results:
    rows, _ = TABLE.scenario_rows(SCENARIOS, rounds)
    rows.insert(1, Row("  rayraft as it starts", before.compact_cells("puts.before")))
    if moved_after is None:
        outcome, hidden = f"rayraft's leader did not move within {MOVE_TIMEOUT_SECONDS:.0f} s.", []
    else:
        outcome = f"rayraft's leader moved to the caller's machine after {format_duration(moved_after)}."
        hidden = [Metric("moved_after", moved_after, Unit.SECONDS, False)]
    notes = [
        f"Both leaders start on another machine. {outcome}",
        "etcd's client connects to its leader. Latencies and their ratios cover all samples of all rounds.",
        *peers.notes(),
    ]
    title = f"{TITLE}: {size}-byte values, three members each, {format_duration(round_trip)} round trip"
    details = {"value_size": size, "round_trip": round_trip, "moved_after": moved_after, **peers.details()}
    return Results(title, rows, notes, hidden=hidden, details=details | {"rounds": round_details(rounds)})
