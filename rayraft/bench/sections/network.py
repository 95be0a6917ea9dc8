"""The `network` section: how latency grows with the number of callers when each call crosses a network.

The client runs on its own machine. rayraft and etcd share three other machines, and both leaders run on the machine
that is closest to the client.
"""

from __future__ import annotations

import json
import os
import random
import shlex
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from statistics import median
from typing import Any, Final
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

import ray

from rayraft.bench.load.barrier import TimedRun
from rayraft.bench.load.bottleneck import watch_cpu
from rayraft.bench.load.definition import ClientStyle
from rayraft.bench.load.loops import CallStats
from rayraft.bench.load.rounds import median_ratio
from rayraft.bench.load.run import run_load
from rayraft.bench.load.ycsb import key_name
from rayraft.bench.peers.processes import PEER_CLUSTER_SIZE, wait_until_up
from rayraft.bench.peers.rounds import ROUNDS_FOOTNOTE, compare_in_rounds, latency_ratios
from rayraft.bench.peers.systems import LoadShape, PeerSystem, etcd_leader, start_peers
from rayraft.bench.plan import GroupUnderTest, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.histogram import Histogram
from rayraft.bench.report.metrics import Latency, Metric, count_metric, latency_ratio, rate_metric, throughput_ratio
from rayraft.bench.report.results import Results, Row
from rayraft.bench.session import node_reports
from rayraft.errors import RayraftError
from rayraft.lab.round_trip import measure_round_trip
from rayraft.lab.stats import clock
from rayraft.ray.machines.disk_survey import alive_machines
from rayraft.ray.machines.placement import UNCONSTRAINED_PLACEMENT
from rayraft.util.console import format_duration

RAYRAFT: Final = "rayraft"
ETCD: Final = "etcd"
CALLER_COUNTS: Final = (1, 4, 16, 64)
CALIBRATION_PUTS: Final = 15
# Rounds are short because machine speed drifts, but must span many calls so that their start and end do not matter.
MIN_ROUND_SECONDS: Final = 1.0
MIN_ROUND_PUT_LATENCIES: Final = 100
# Throughput is at most the puts in flight per round trip, so the number of batches in flight grows with the delay.
ROUND_TRIP_PER_WIDENING_SECONDS: Final = 0.0125
MAX_WIDENING: Final = 8
ETCD_TRANSACTIONS_PER_BATCH: Final = 8  # etcd's transactions are small, so it peaks with more of them in flight


@dataclass(frozen=True, slots=True)
class Scenario:
    """One load, with its shape for each system."""

    key: str  # the prefix of its metric names
    title: str
    shapes: Mapping[str, LoadShape]
    baseline: str = ""  # the key of the same scenario with one caller


@dataclass(frozen=True, slots=True)
class Layout:
    """Where the client and the leaders run."""

    round_trips: dict[str, float]  # in seconds, from the client to each machine that runs a node
    leader: str  # the machine of both leaders
    client_is_separate: bool


# Each round's statistics, by scenario key and system.
Rounds = Mapping[tuple[str, str], Sequence[CallStats]]


def round_trip_to(address: str) -> float:
    """Return the round trip to the live Ray machine at ``address``, in seconds."""
    ports = {node["NodeManagerAddress"]: node["NodeManagerPort"] for node in ray.nodes() if node["Alive"]}
    return measure_round_trip(address, ports[address])


def network(plan: Plan, stage: ProgressDisplay) -> Results:
    """1 to 64 remote callers; add --machines 4 --delay-ms 5.

    Each system has three members, and rayraft runs with fsync, regardless of the plan.
    """
    plan = replace(plan, nodes=PEER_CLUSTER_SIZE).with_settings(fsync=True)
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
        start_peers(target.handle, plan, stage, ETCD, records=records) as (peers, left_out),
    ):
        nodes = {report.host: report.node_id for report in node_reports(target.handle)}
        leader = min(nodes, key=round_trips.__getitem__)
        target.handle.cluster.transfer_leadership(nodes[leader])
        for peer in peers:
            move_etcd_leader(etcd_endpoints(peer.command_lines), candidates[leader])
        put_latency = _put_latency(target)
        scenarios = [*caller_scenarios(put_latency), *batches]
        systems = [PeerSystem(RAYRAFT, "this", [], partial(run_on_rayraft, target)), *peers]
        round_seconds = max(MIN_ROUND_SECONDS, MIN_ROUND_PUT_LATENCIES * put_latency)
        loads = {
            (one.key, system.name): partial(system.run_load, one.shapes[system.name], plan.put_value_bytes, records)
            for one in scenarios
            for system in systems
        }
        rounds = compare_in_rounds(plan, stage, "All loads", loads, round_seconds)
        intact = target.verify().intact
    layout = Layout({host: round_trips[host] for host in nodes}, leader, is_separate)
    results = network_results(plan.put_value_bytes, layout, scenarios, rounds, left_out)
    results.details["versions"] = {system.name: system.version for system in systems}
    results.details["commands"] = [line for system in systems for line in system.command_lines]
    return replace(results, intact=intact)


# --- loads ------------------------------------------------------------------------------------------------------------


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


def run_on_rayraft(target: GroupUnderTest, shape: LoadShape, _size: int, _records: int, seconds: float) -> CallStats:
    """Run the load that etcd's generator runs for this shape, with one thread per caller."""
    if shape.puts_per_call > 1:
        load = target.put_only_load(ClientStyle.MANY, shape.clients, shape.puts_per_call, seconds=seconds)
        result = run_load(target.handle, load, target.verifier)
        return CallStats.from_latencies(result.latencies(), result.seconds, result.recorder.errors)
    run, latencies, call = TimedRun(seconds), Histogram(), _timed_get if shape.reads else _timed_put
    errors = [Counter[str]() for _ in range(shape.clients)]

    def repeat(index: int, ready: Callable[[], object]) -> None:
        rng = random.Random(f"{target.seed}.{index}")
        own_keys = range(index, target.records, shape.clients)  # the verifier allows one writer per key
        ready()
        while not run.is_over():
            time.sleep(rng.random() * shape.pause_seconds)
            try:
                latencies.add(call(target, rng.choice(own_keys)))
            except RayraftError as error:
                errors[index][type(error).__name__] += 1

    with watch_cpu(f"{shape.clients} threads"):
        elapsed = run.run_threads([partial(repeat, index) for index in range(shape.clients)])
    return CallStats.from_latencies(latencies, elapsed, sum(errors, Counter[str]()))


def _timed_put(target: GroupUnderTest, key: int) -> float:
    name, (version, value), begin = key_name(key), target.verifier.next_value(key), clock()
    try:
        target.handle.put(name, value)
    except RayraftError as error:
        target.verifier.record_failed_write(key, version, begin, error)
        raise
    latency = clock() - begin
    target.verifier.record_write(key, version, begin)
    return latency


def _timed_get(target: GroupUnderTest, key: int) -> float:
    name, begin = key_name(key), clock()
    value = target.handle.get(name)
    latency = clock() - begin
    target.verifier.record_read(key, value, begin)
    return latency


def _put_latency(target: GroupUnderTest) -> float:
    return median(_timed_put(target, 0) for _ in range(CALIBRATION_PUTS))


# --- etcd's leader ----------------------------------------------------------------------------------------------------


def etcd_endpoints(command_lines: Sequence[str]) -> list[str]:
    """Return the client URLs in the command lines of etcd's members."""
    pairs = (pair for line in command_lines for pair in pairwise(shlex.split(line)))
    return [value for option, value in pairs if option == "--advertise-client-urls"]


def move_etcd_leader(endpoints: list[str], address: str) -> None:
    """Make the member at ``address`` the leader. Do nothing if there is none, as when all members use loopback."""
    wanted = next((each for each in endpoints if urlsplit(each).hostname == address), None)

    def is_leader(endpoint: str) -> bool:
        if (leader := etcd_leader(endpoints)) != endpoint:
            member = _post_to_etcd(endpoint, "status", {})["header"]["member_id"]
            _post_to_etcd(leader, "transfer-leadership", {"targetID": member})
        return leader == endpoint

    if wanted is not None:
        wait_until_up(f"etcd's leader on {address}", partial(is_leader, wanted))


def _post_to_etcd(endpoint: str, action: str, body: Mapping[str, str]) -> Any:
    headers = {"Content-Type": "application/json"}
    with urlopen(
        Request(f"{endpoint}/v3/maintenance/{action}", json.dumps(body).encode(), headers), timeout=10
    ) as reply:
        return json.load(reply)


# --- results ----------------------------------------------------------------------------------------------------------


def network_results(
    size: int, layout: Layout, scenarios: Sequence[Scenario], rounds: Rounds, left_out: Mapping[str, str]
) -> Results:
    """Return the results of all scenarios. ``left_out`` gives the reason for each skipped system."""
    rows = [row for scenario in scenarios for row in _scenario_rows(scenario, rounds)]
    pause = max(shape.pause_seconds for scenario in scenarios for shape in scenario.shapes.values())
    round_trips = ", ".join(f"{host} {format_duration(each)}" for host, each in layout.round_trips.items())
    notes = [
        f"Round trip from the client: {round_trips}. The leaders run on {layout.leader}.",
        f"In both systems, each caller pauses for a random time of up to {format_duration(pause)} (one put) between "
        "calls.",
        "calls x puts: calls in flight x puts per call",
        ROUNDS_FOOTNOTE,
        *(f"{system} was not measured: {why}" for system, why in left_out.items()),
    ]
    if not layout.client_is_separate:
        notes.append("The client has no machine of its own here. Use --machines 4, or a cluster of four or more.")
    round_trip = format_duration(layout.round_trips[layout.leader])
    title = f"Network: {size}-byte values, three members each, {round_trip} round trip, in alternating rounds"
    details = {
        "value_size": size,
        "layout": layout,
        "scenarios": scenarios,
        "rounds": {f"{key}.{system}": calls for (key, system), calls in rounds.items()},
        "left_out": left_out,
    }
    return Results(title, rows, notes, details=details)


def _scenario_rows(scenario: Scenario, rounds: Rounds) -> list[Row]:
    rows = [Row(scenario.title)]
    for system, shape in scenario.shapes.items():
        if not (measured := rounds.get((scenario.key, system))):
            continue
        name = f"{scenario.key}.{system}"
        cells: dict[str, Metric | str] = {"calls x puts": str(shape)}
        cells["ops/s"] = rate_metric(f"{name}.rate", median(calls.rate for calls in measured))
        cells |= pooled_latency(measured).compact_cells(name)
        if scenario.baseline:
            ratio = pooled_latency(measured).p50 / pooled_latency(rounds[scenario.baseline, system]).p50
            cells["p50 / 1 caller"] = latency_ratio(f"{name}.p50_over_one_caller", ratio)
        rows.append(Row(f"  {system}", cells))
        if errors := sum(calls.error_count for calls in measured):
            rows.append(Row(f"  {system}, failed", {"calls x puts": count_metric(errors)}))
    if theirs := rounds.get((scenario.key, ETCD)):
        ours, name = rounds[scenario.key, RAYRAFT], f"{scenario.key}.over_etcd"
        ratio = median_ratio((calls.rate for calls in ours), (calls.rate for calls in theirs))
        cells = {"ops/s": throughput_ratio(f"{name}.rate", ratio)}
        if scenario.shapes[RAYRAFT] == scenario.shapes[ETCD]:  # the latencies of different loads are not comparable
            cells |= latency_ratios(pooled_latency(ours), pooled_latency(theirs), f"{name}.")
        rows.append(Row(f"  {RAYRAFT} / {ETCD}", cells))
    return rows


def pooled_latency(rounds: Sequence[CallStats]) -> Latency:
    return Latency.pooled(calls.latency for calls in rounds)
