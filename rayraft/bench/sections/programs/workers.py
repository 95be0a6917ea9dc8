"""The `workers` section: blocking calls from many processes and from one, and what each put costs."""

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from statistics import median
from typing import Final

from rayraft.bench.harness.group_loads import preloaded_callers
from rayraft.bench.harness.runner import SEQUENTIAL_ROUND_SECONDS, compare_in_rounds
from rayraft.bench.harness.table import Figures, failed_calls, latency_figures, paired_results
from rayraft.bench.load.bottleneck import warn
from rayraft.bench.load.caller_processes import CallerProcesses
from rayraft.bench.load.loops import CallStats
from rayraft.bench.peers.stores import PeerStore, start_stores
from rayraft.bench.peers.systems import ETCD, RAYRAFT, PeerSystem, start_peers
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import count_metric, duration_metric, median_ratio, rate_metric, throughput_ratio
from rayraft.bench.report.results import Results, Row
from rayraft.bench.sections.latency import CLOCK_DRIFT
from rayraft.bench.sections.programs.classes import Dictionary, UnmarkedDictionary
from rayraft.bench.session import call_on_node_host
from rayraft.client.handle import Handle
from rayraft.lab.cpu import process_cpu_seconds
from rayraft.machine.keyvalue_disk import DiskKeyValue

MEMORY, DISK = "KeyValue", "DiskKeyValue"
OWN_CLASS, UNMARKED = "own class", "unmarked"
OWN_CLASS_NOTE = f"rayraft: a KeyValue. {OWN_CLASS}: the actor's class, replicated, with its get marked as a query"
UNMARKED_NOTE = f"{UNMARKED}: the same class without decorators, so that its get runs as a command"
FOOTNOTES: Final = (
    "callers: the same Python processes for every system but etcd, which has a goroutine and a connection per caller",
    "mixed calls: each is a get or a put, with equal probability",
    "all servers run at a node's niceness, and all callers at a Ray worker's",
    "lease gets: like Valkey's primary, the leader answers without asking another server. It relies on its clock",
)


def workers(plan: Plan, stage: ProgressDisplay) -> Results:
    """Blocking calls from 32 processes, beside etcd, Valkey and a plain actor."""
    title = f"{plan.caller_processes} caller processes, {plan.put_value_bytes}-byte values"
    if not plan.caller_processes:
        return Results(title, [], ["not measured: --caller-processes is 0"])
    with (
        plan.with_settings(max_clock_drift=CLOCK_DRIFT).start_group(stage) as handle,
        preloaded_callers(handle, plan, stage, plan.caller_processes) as callers,
    ):
        results = _compare_with_peers(title, plan, stage, handle, callers)
        with plan.start_group(stage, DiskKeyValue) as disk:
            return _add_disk_comparison(results, plan, stage, callers, disk)


def _compare_with_peers(
    title: str, plan: Plan, stage: ProgressDisplay, handle: Handle, callers: CallerProcesses
) -> Results:
    with (
        start_peers(handle, plan, stage, ETCD, size=plan.nodes) as peers,
        start_stores(handle, plan, stage) as (stores, left_out),
        plan.start_group(stage, Dictionary) as own,
        plan.start_group(stage, UnmarkedDictionary) as unmarked,
    ):
        stores[OWN_CLASS] = PeerStore(own, OWN_CLASS_NOTE, partial(_leader_cpu_seconds, own))
        stores[UNMARKED] = PeerStore(unmarked, UNMARKED_NOTE, partial(_leader_cpu_seconds, unmarked))
        with stage.phase(f"Loading {plan.record_count:,} records into {' and '.join(stores)}"):
            others = {name: callers.for_store(name, store.client) for name, store in stores.items()}
        systems = {RAYRAFT: partial(_rayraft_round, handle, callers)}
        systems |= {peer.name: partial(_peer_round, peer, plan) for peer in peers}
        systems |= {name: partial(_store_round, store, others[name]) for name, store in stores.items()}
        rounds = compare_in_rounds(plan, stage, "Measuring", systems)
        notes = [*FOOTNOTES, *(store.note for store in stores.values())]
        notes += replace(peers, left_out=peers.left_out | left_out).notes(plan.settings.fsync)
        return paired_results(title, rounds, notes, all(each.is_intact() for each in (callers, *others.values())))


def _leader_cpu_seconds(handle: Handle) -> float:
    leader, _ = handle.cluster.leader_report()
    return float(call_on_node_host(leader, process_cpu_seconds, leader.pid))


def _rayraft_round(handle: Handle, callers: CallerProcesses, seconds: float) -> Figures:
    leader, before = handle.cluster.leader_report()
    leader_cpu = partial(call_on_node_host, leader, process_cpu_seconds, leader.pid)
    began = leader_cpu()
    puts = callers.run(seconds)
    used, (_, after) = leader_cpu() - began, handle.cluster.leader_report()
    per_sync = _per(after.counters.requests - before.counters.requests, after.counters.syncs - before.counters.syncs)
    if after.term != before.term:
        warn("election", "The leader's figures leave out the rounds with an election.")
        used = per_sync = math.nan
    figures = _finish_python_round(callers, seconds, puts, used)
    figures["requests per sync"] = throughput_ratio("requests_per_sync", per_sync)
    return figures | _lease_reads(callers, seconds)


def _lease_reads(callers: CallerProcesses, seconds: float) -> Figures:
    """Repeat a round's gets as lease reads, first from all callers and then from one."""
    callers.set_read_mode("lease")
    gets = callers.run(seconds, reads=True)
    lone_gets = callers.first().run(min(seconds, SEQUENTIAL_ROUND_SECONDS), reads=True)
    callers.set_read_mode("linearizable")
    lone = latency_figures(lone_gets, "lease get {}, one caller", "lease_get_alone.{}")
    return {
        "lease gets": rate_metric("lease_get.rate", gets.rate),
        **_p50_and_p99(lone),
        "failed lease gets": count_metric(gets.error_count + lone_gets.error_count, "lease_get.errors"),
    }


def _store_round(store: PeerStore, callers: CallerProcesses, seconds: float) -> Figures:
    began = store.leader_cpu_seconds()
    puts = callers.run(seconds)
    return _finish_python_round(callers, seconds, puts, store.leader_cpu_seconds() - began)


def _finish_python_round(callers: CallerProcesses, seconds: float, puts: CallStats, leader_cpu: float) -> Figures:
    caller_cpu = duration_metric("caller_cpu", _per(callers.cpu_seconds(), puts.latency.count))
    figures = _finish_round(callers.run, callers.first().run, seconds, puts, leader_cpu)
    return {**figures, "caller CPU per put": caller_cpu}


def _peer_round(peer: PeerSystem, plan: Plan, seconds: float) -> Figures:
    run, alone = (partial(peer.run_callers, plan, count, as_workers=True) for count in (plan.caller_processes, 1))
    began = peer.leader_cpu_seconds()
    run(0)  # the load generator connects anew in each round, which must not count toward the puts
    connected = peer.leader_cpu_seconds()
    puts = run(seconds)
    used = peer.leader_cpu_seconds() - connected - (connected - began)
    return _finish_round(run, alone, seconds, puts, used if used > 0 else math.nan)


def _finish_round(
    run: Callable[..., CallStats], alone: Callable[..., CallStats], seconds: float, puts: CallStats, leader_cpu: float
) -> Figures:
    """Run the loads that follow a round's ``puts``: gets and mixed calls of all callers, then puts and gets of one."""
    gets = run(seconds, reads=True)
    mixed = run(seconds, reads=0.5)
    lone_puts, lone_gets = (alone(min(seconds, SEQUENTIAL_ROUND_SECONDS), reads=reads) for reads in (False, True))
    lone = latency_figures(lone_puts, "put {}, one caller", "put_alone.{}")
    lone |= latency_figures(lone_gets, "get {}, one caller", "get_alone.{}")
    return {
        "puts": rate_metric("put.rate", puts.rate),
        "gets": rate_metric("get.rate", gets.rate),
        "mixed calls": rate_metric("mixed.rate", mixed.rate),
        **_p50_and_p99(lone),
        **failed_calls(puts, gets, mixed, lone_puts, lone_gets),
        "leader CPU per put": duration_metric("leader_cpu", _per(leader_cpu, puts.latency.count)),
    }


def _p50_and_p99(latencies: Figures) -> Figures:
    return {label: metric for label, metric in latencies.items() if metric.name.endswith((".p50", ".p99"))}


def _add_disk_comparison(
    results: Results, plan: Plan, stage: ProgressDisplay, callers: CallerProcesses, disk: Handle
) -> Results:
    """Alternate puts to both classes. The rounds are long, because a median of short ones would omit the snapshots."""
    with stage.phase(f"Loading {plan.record_count:,} records into {DISK}"):
        on_disk = callers.for_store(DISK, disk)
    longer, loads = replace(plan, seconds=plan.turns * plan.seconds), {MEMORY: callers.run, DISK: on_disk.run}
    rounds = compare_in_rounds(longer, stage, f"{MEMORY} and {DISK}", loads, plan.seconds)
    rates = {name: [one.rate for one in own] for name, own in rounds.items()}
    figures = {
        MEMORY: rate_metric("memory.put.rate", median(rates[MEMORY])),
        DISK: rate_metric("disk.put.rate", median(rates[DISK])),
        "disk / memory": throughput_ratio("disk.of_memory.put.rate", median_ratio(rates[DISK], rates[MEMORY])),
        "failed calls": count_metric(sum(one.error_count for own in rounds.values() for one in own), "disk.errors"),
    }
    rows = [Row(f"  {label}", {RAYRAFT: metric}) for label, metric in figures.items()]
    return replace(
        results,
        rows=[*results.rows, Row("puts in long rounds"), *rows],
        notes=[
            *results.notes,
            f"long rounds: {plan.seconds:g} s each, alternating after the other systems have stopped",
        ],
        details={**results.details, "disk_rounds": rates},
        intact=not results.is_broken and callers.is_intact() and on_disk.is_intact(),
    )


def _per(total: float, count: int) -> float:
    return total / count if count else math.nan
