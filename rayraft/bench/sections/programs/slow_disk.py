"""The `slow-disk` section: latency when each sync takes longer, as on a cloud volume."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

import ray

from rayraft.bench.harness.group_loads import preloaded_callers
from rayraft.bench.harness.runner import compare_in_rounds
from rayraft.bench.harness.table import Figures, combine_rounds, failed_calls, latency_figures, paired_results
from rayraft.bench.load.bottleneck import warn
from rayraft.bench.load.caller_processes import Caller
from rayraft.bench.load.loops import CallStats
from rayraft.bench.peers.systems import ETCD, RAYRAFT, start_peers
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import latency_ratio
from rayraft.bench.report.results import Results
from rayraft.bench.session import REMOTE_TASK_TIMEOUT_SECONDS, call_on_node_host, node_reports
from rayraft.bench.sync_delay import delay_syncs, why_unavailable
from rayraft.ray.discovery.names import NAMESPACE, actor_name

SLOW_DISK_WRITERS: Final = 8
WRITERS: Final = f"{SLOW_DISK_WRITERS} writers"
WRITER_MARGIN_SECONDS: Final = 0.25  # the writers start this long before the reader, and stop this long after it


def slow_disk(plan: Plan, stage: ProgressDisplay) -> Results:
    """Reads and puts with 3 ms added to each sync, beside etcd."""
    title = f"{plan.sync_delay_ms:g} ms added to each sync, {plan.put_value_bytes}-byte values"
    if not plan.settings.fsync:
        return Results(title, [], ["not measured: with --no-fsync, there are no syncs to delay"])
    delay = plan.sync_delay_ms / 1000
    with plan.start_group(stage) as handle:
        nodes = node_reports(handle)
        for node in nodes:
            if reason := call_on_node_host(node, why_unavailable):
                return Results(title, [], [f"not measured: {reason}"])
            actor = ray.get_actor(actor_name(handle.name, node.node_id), NAMESPACE)
            ray.get(actor.__ray_call__.remote(lambda _: delay_syncs(delay)), timeout=REMOTE_TASK_TIMEOUT_SECONDS)
        with (
            start_peers(handle, plan, stage, ETCD, size=plan.nodes, sync_delay=delay) as peers,
            preloaded_callers(handle, plan, stage, SLOW_DISK_WRITERS) as writers,
        ):
            # The reader is in this process, so it has a higher CPU priority than the writers, as etcd's does.
            reader = Caller(handle, range(plan.record_count, plan.record_count + 1), plan.put_value_bytes, plan.seed)
            reader.warm_up()
            systems = {RAYRAFT: partial(_round, partial(_run_caller, reader), writers.run)}
            for peer in peers:
                run = partial(peer.run_callers, plan)
                systems[peer.name] = partial(_round, partial(run, 1), partial(run, SLOW_DISK_WRITERS, as_workers=True))
            measured = compare_in_rounds(plan, stage, "Measuring", systems)
            rounds = {system: _with_slowdown(own) for system, own in measured.items()}
            if {node.pid for node in node_reports(handle)} != {node.pid for node in nodes}:
                warn("restart", "A node restarted, after which its syncs were not delayed.")
            return paired_results(title, rounds, peers.notes(), writers.is_intact() and reader.verify().intact)


def _run_caller(caller: Caller, seconds: float, reads: bool) -> CallStats:
    latencies, errors = caller.run(seconds, reads)
    return CallStats.from_latencies(latencies, seconds, errors)


def _round(one: Callable[..., CallStats], writers: Callable[[float], CallStats], seconds: float) -> Figures:
    lone_puts, lone_gets, puts = one(seconds / 2, reads=False), one(seconds / 2, reads=True), writers(seconds)
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(writers, seconds + 2 * WRITER_MARGIN_SECONDS)
        time.sleep(WRITER_MARGIN_SECONDS)
        gets = one(seconds, reads=True)
    return {
        **latency_figures(lone_gets, "read {}, alone", "read_alone.{}"),
        **latency_figures(gets, "read {}, beside " + WRITERS, "read_beside_writers.{}"),
        **latency_figures(lone_puts, "put {}, alone", "put_alone.{}"),
        **latency_figures(puts, "put {}, " + WRITERS, "put.{}"),
        **latency_figures(writing.result(), "put {}, " + WRITERS + " and the reader", "put_beside_reader.{}"),
        **failed_calls(lone_puts, lone_gets, puts, gets, writing.result()),
    }


def _with_slowdown(rounds: list[Figures]) -> list[Figures]:
    """Add the factor by which writers slow the median read, over all rounds together."""
    alone, beside = (combine_rounds(rounds, f"read p50, {how}").value for how in ("alone", f"beside {WRITERS}"))
    return [{"read beside writers / alone": latency_ratio("read_slowdown", beside / alone), **one} for one in rounds]
