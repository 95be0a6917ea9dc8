"""The `network` section: how latency grows with the number of callers when each call crosses a network.

The client runs on its own machine. rayraft and etcd share three other machines, and both leaders run on the machine
that is closest to the client.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Any, Final

import ray

from rayraft.bench.group_watch import begin_watch
from rayraft.bench.harness.group_loads import GroupLoads
from rayraft.bench.harness.runner import ROUND_SECONDS, Rounds, Scenario, round_details, run_scenarios
from rayraft.bench.harness.table import LATENCY_FIELDS, RATE, ROUNDS_FOOTNOTE, SHAPE, SLOWDOWN, Table
from rayraft.bench.load.caller_processes import timed_put
from rayraft.bench.peers.processes import PEER_CLUSTER_SIZE
from rayraft.bench.peers.systems import ETCD, RAYRAFT, LoadShape, Systems, start_peers
from rayraft.bench.plan import GroupUnderTest, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.results import Results
from rayraft.bench.session import node_reports
from rayraft.lab.round_trip import measure_round_trip
from rayraft.ray.machines.disk_survey import alive_machines
from rayraft.ray.machines.placement import UNCONSTRAINED_PLACEMENT
from rayraft.util.console import format_duration

CALLER_COUNTS: Final = (1, 4, 16, 64)
CALIBRATION_PUTS: Final = 15
# A round must span many calls, so that its start and end do not matter.
MIN_ROUND_PUT_LATENCIES: Final = 100
# Throughput is at most the puts in flight per round trip, so the number of batches in flight grows with the delay.
ROUND_TRIP_PER_WIDENING_SECONDS: Final = 0.0125
MAX_WIDENING: Final = 8
ETCD_TRANSACTIONS_PER_BATCH: Final = 8  # etcd's transactions are small, so it peaks with more of them in flight
TABLE: Final = Table(columns=(SHAPE, RATE, *LATENCY_FIELDS, SLOWDOWN))


@dataclass(frozen=True, slots=True)
class Layout:
    """Where the client and the leaders run."""

    round_trips: dict[str, float]  # in seconds, from the client to each machine that runs a node
    leader: str  # the machine of both leaders
    client_is_separate: bool


def round_trip_to(address: str) -> float:
    """Return the round trip to the live Ray machine at ``address``, in seconds."""
    ports = {node["NodeManagerAddress"]: node["NodeManagerPort"] for node in ray.nodes() if node["Alive"]}
    return measure_round_trip(address, ports[address])


def network(plan: Plan, stage: ProgressDisplay) -> Results:
    """1 to 64 remote callers; add --machines 4 --delay-ms 5."""
    here, machines = os.uname().nodename, alive_machines(UNCONSTRAINED_PLACEMENT.label)
    others = [machine for machine in machines if machine.host != here][:PEER_CLUSTER_SIZE]
    is_separate = len(others) == PEER_CLUSTER_SIZE
    candidates = {machine.host: machine.address for machine in (others if is_separate else machines)}
    round_trips = {host: round_trip_to(address) for host, address in candidates.items()}
    batches = batch_scenarios(plan, max(round_trips.values()))
    largest = max(each.shapes[RAYRAFT].clients * each.shapes[RAYRAFT].puts_per_call for each in batches)
    records = plan.records_for(max(plan.in_flight * plan.peer_batch, largest, *CALLER_COUNTS))
    placement: dict[str, Any] = {"placement": [machine.name for machine in others]} if is_separate else {}
    with (
        plan.preloaded_group(stage, records, **placement) as target,
        start_peers(target.handle, plan, stage, ETCD, records=records) as peers,
    ):
        nodes = {report.host: report.node_id for report in node_reports(target.handle)}
        leader = min(nodes, key=round_trips.__getitem__)
        target.handle.cluster.transfer_leadership(nodes[leader])
        begin_watch(target.handle)
        for peer in peers:
            peer.move_leader(candidates[leader])
        put_latency = _put_latency(target)
        scenarios = [*caller_scenarios(put_latency), *batches]
        ours = GroupLoads(target)
        systems = peers.led_by(ours.system())
        round_seconds = max(ROUND_SECONDS, MIN_ROUND_PUT_LATENCIES * put_latency)
        rounds = run_scenarios(plan, stage, systems, scenarios, records, round_seconds)
        intact = ours.is_intact()
    layout = Layout({host: round_trips[host] for host in nodes}, leader, is_separate)
    return replace(network_results(plan.put_value_bytes, layout, scenarios, rounds, systems), intact=intact)


def caller_scenarios(put_latency: float) -> list[Scenario]:
    """Return the closed-loop scenarios. The pauses keep callers from falling into step and sharing every request."""
    scenarios = []
    for kind, title in (("puts", "puts"), ("reads", "linearizable reads")):
        for count in CALLER_COUNTS:
            shapes = dict.fromkeys((RAYRAFT, ETCD), LoadShape(count, reads=kind == "reads", pause_seconds=put_latency))
            callers, baseline = ("1 caller", "") if count == 1 else (f"{count} callers", f"{kind}.1")
            scenarios.append(Scenario(f"{kind}.{count}", f"{title}, {callers}", shapes, baseline))
    return scenarios


def batch_scenarios(plan: Plan, round_trip: float) -> list[Scenario]:
    """Return the throughput scenarios: the same batches for both systems, and larger ones for rayraft."""
    widening = min(MAX_WIDENING, 1 + round(round_trip / ROUND_TRIP_PER_WIDENING_SECONDS))
    in_flight = plan.adjust("in_flight", plan.in_flight * widening, "longer round trips need more batches in flight")
    same = dict.fromkeys((RAYRAFT, ETCD), LoadShape(in_flight, plan.peer_batch))
    best = {
        RAYRAFT: LoadShape(in_flight, plan.put_many_size),
        ETCD: LoadShape(ETCD_TRANSACTIONS_PER_BATCH * in_flight, plan.peer_batch),
    }
    return [
        Scenario("batches", f"batches of {plan.peer_batch}", same),
        Scenario("best_batch", f"batches of {plan.put_many_size:,} against {plan.peer_batch}", best),
    ]


def _put_latency(target: GroupUnderTest) -> float:
    return median(timed_put(target.handle, target.verifier, 0) for _ in range(CALIBRATION_PUTS))


def network_results(
    size: int, layout: Layout, scenarios: Sequence[Scenario], rounds: Rounds, systems: Systems
) -> Results:
    rows, _ = TABLE.scenario_rows(scenarios, rounds)
    pause = max(shape.pause_seconds for scenario in scenarios for shape in scenario.shapes.values())
    round_trips = ", ".join(f"{host} {format_duration(each)}" for host, each in layout.round_trips.items())
    notes = [
        f"Round trip from the client: {round_trips}. The leaders run on {layout.leader}.",
        f"In both systems, each caller pauses for a random time of up to {format_duration(pause)} (one put) between "
        "calls.",
        "calls x puts: calls in flight x puts per call",
        ROUNDS_FOOTNOTE,
        *systems.notes(),
    ]
    if not layout.client_is_separate:
        notes.append("The client has no machine of its own here. Use --machines 4, or a cluster of four or more.")
    round_trip = format_duration(layout.round_trips[layout.leader])
    title = f"Network: {size}-byte values, three members each, {round_trip} round trip, in alternating rounds"
    details = {"value_size": size, "layout": layout, "scenarios": scenarios, "rounds": round_details(rounds)}
    return Results(title, rows, notes, details=details | systems.details())
