"""The `workers` section: blocking calls from many processes, and what each put costs."""

from __future__ import annotations

import math
from functools import partial

from rayraft.bench.harness.group_loads import preloaded_callers
from rayraft.bench.harness.runner import compare_in_rounds
from rayraft.bench.harness.table import Figures, failed_calls, paired_results
from rayraft.bench.load.bottleneck import warn
from rayraft.bench.load.caller_processes import CallerProcesses
from rayraft.bench.load.loops import CallStats
from rayraft.bench.peers.systems import ETCD, RAYRAFT, PeerSystem, start_peers
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import duration_metric, rate_metric, throughput_ratio
from rayraft.bench.report.results import Results
from rayraft.bench.session import call_on_node_host
from rayraft.client.handle import Handle
from rayraft.lab.cpu import process_cpu_seconds


def workers(plan: Plan, stage: ProgressDisplay) -> Results:
    """Blocking calls from 32 processes, beside etcd."""
    title = f"{plan.caller_processes} caller processes, {plan.put_value_bytes}-byte values"
    if not plan.caller_processes:
        return Results(title, [], ["not measured: --caller-processes is 0"])
    with (
        plan.start_group(stage) as handle,
        start_peers(handle, plan, stage, ETCD, size=plan.nodes) as peers,
        preloaded_callers(handle, plan, stage, plan.caller_processes) as callers,
    ):
        systems = {RAYRAFT: partial(_rayraft_round, handle, callers)}
        systems |= {peer.name: partial(_peer_round, peer, plan) for peer in peers}
        rounds = compare_in_rounds(plan, stage, "Measuring", systems)
        return paired_results(title, rounds, peers.notes(plan.settings.fsync), callers.is_intact())


def _rayraft_round(handle: Handle, callers: CallerProcesses, seconds: float) -> Figures:
    leader, before = handle.cluster.leader_report()
    leader_cpu = partial(call_on_node_host, leader, process_cpu_seconds, leader.pid)
    began = leader_cpu()
    puts = callers.run(seconds)
    used, (_, after), caller_cpu = leader_cpu() - began, handle.cluster.leader_report(), callers.cpu_seconds()
    per_sync = _per(after.counters.requests - before.counters.requests, after.counters.syncs - before.counters.syncs)
    if after.term != before.term:
        warn("election", "The leader's figures leave out the rounds with an election.")
        used = per_sync = math.nan
    return {
        **_common_figures(puts, callers.run(seconds, reads=True), used),
        "caller CPU per put": duration_metric("caller_cpu", _per(caller_cpu, puts.latency.count)),
        "requests per sync": throughput_ratio("requests_per_sync", per_sync),
    }


def _peer_round(peer: PeerSystem, plan: Plan, seconds: float) -> Figures:
    run, began = partial(peer.run_callers, plan, plan.caller_processes), peer.leader_cpu_seconds()
    run(0)  # the load generator connects anew in each round, which must not count toward the puts
    connected = peer.leader_cpu_seconds()
    puts = run(seconds)
    used = peer.leader_cpu_seconds() - connected - (connected - began)
    return _common_figures(puts, run(seconds, reads=True), used if used > 0 else math.nan)


def _common_figures(puts: CallStats, gets: CallStats, leader_cpu: float) -> Figures:
    return {
        "puts": rate_metric("put.rate", puts.rate),
        "gets": rate_metric("get.rate", gets.rate),
        **failed_calls(puts, gets),
        "leader CPU per put": duration_metric("leader_cpu", _per(leader_cpu, puts.latency.count)),
    }


def _per(total: float, count: int) -> float:
    return total / count if count else math.nan
