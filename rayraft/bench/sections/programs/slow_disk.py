"""The `slow-disk` section: latency when each sync takes longer, as on a cloud volume."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

import ray

from rayraft.bench.load.bottleneck import warn
from rayraft.bench.load.caller_processes import Caller
from rayraft.bench.load.loops import CallStats
from rayraft.bench.plan import SLOW_DISK_WRITERS, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import (
    Latency,
    latency_ratio,
)
from rayraft.bench.report.results import Results
from rayraft.bench.sections.programs.paired import (
    Round,
    etcd_calls,
    failed_calls,
    latency_rows,
    paired_results,
    preloaded_callers,
    preloaded_etcd,
    run_rounds,
)
from rayraft.bench.session import REMOTE_TASK_TIMEOUT_SECONDS, call_on_node_host, node_reports
from rayraft.bench.sync_delay import delay_syncs, why_unavailable
from rayraft.ray.discovery.names import NAMESPACE, actor_name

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
            preloaded_etcd(handle, plan, stage, delay) as (etcd, notes),
            preloaded_callers(handle, plan, stage, SLOW_DISK_WRITERS) as writers,
        ):
            # The reader is in this process, so it has the CPU priority of etcd's load generator.
            reader = Caller(handle, range(plan.record_count, plan.record_count + 1), plan.put_value_bytes, plan.seed)
            reader.warm_up()
            systems = {"rayraft": partial(_round, partial(_run_caller, reader), writers.run)}
            if etcd:
                run = partial(etcd_calls, etcd, plan)
                systems["etcd"] = partial(_round, partial(run, 1), partial(run, SLOW_DISK_WRITERS))
            rounds = {system: _with_slowdown(own) for system, own in run_rounds(plan, stage, systems).items()}
            if {node.pid for node in node_reports(handle)} != {node.pid for node in nodes}:
                warn("restart", "A node restarted, after which its syncs were not delayed.")
            return paired_results(title, rounds, notes, writers.is_intact() and reader.verify().intact)


def _run_caller(caller: Caller, seconds: float, reads: bool) -> CallStats:
    latencies, errors = caller.run(seconds, reads)
    return CallStats.from_latencies(latencies, seconds, errors)


def _round(one: Callable[..., CallStats], writers: Callable[[float], CallStats], seconds: float) -> Round:
    lone_puts, lone_gets, puts = one(seconds / 2, reads=False), one(seconds / 2, reads=True), writers(seconds)
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(writers, seconds + 2 * WRITER_MARGIN_SECONDS)
        time.sleep(WRITER_MARGIN_SECONDS)
        gets = one(seconds, reads=True)
    crowd = f"{SLOW_DISK_WRITERS} writers"
    return {
        **latency_rows("read", "alone", "read_alone", lone_gets),
        **latency_rows("read", f"beside {crowd}", "read_beside_writers", gets),
        **latency_rows("put", "alone", "put_alone", lone_puts),
        **latency_rows("put", crowd, "put", puts),
        **latency_rows("put", f"{crowd} and the reader", "put_beside_reader", writing.result()),
        **failed_calls(lone_puts, lone_gets, puts, gets, writing.result()),
    }


def _with_slowdown(rounds: list[Round]) -> list[Round]:
    """Add the factor by which writers slow the median read, over all rounds together."""
    alone, beside = (
        Latency.pooled(cell.source for one in rounds for cell in one.values() if cell.source and cell.name == name).p50
        for name in ("read_alone.p50", "read_beside_writers.p50")
    )
    return [{"read beside writers / alone": latency_ratio("read_slowdown", beside / alone), **one} for one in rounds]
