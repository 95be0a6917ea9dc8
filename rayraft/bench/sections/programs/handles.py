"""The `handles` section: callers in one process that each have their own handle."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from functools import partial
from typing import Final

import rayraft
from rayraft.bench.load.definition import ClientStyle, Load
from rayraft.bench.load.loops import CallStats
from rayraft.bench.load.run import run_load
from rayraft.bench.load.ycsb import GET_ONLY_WORKLOAD, PUT_ONLY_WORKLOAD
from rayraft.bench.peers.systems import PeerSystem
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import (
    rate_metric,
)
from rayraft.bench.report.results import Results
from rayraft.bench.sections.programs.paired import (
    Round,
    etcd_calls,
    failed_calls,
    paired_results,
    preloaded_etcd,
    run_rounds,
)

STYLES: Final = {"coroutines": ClientStyle.AWAITED, "threads": ClientStyle.CLOSED}
OPERATIONS: Final = {"put": PUT_ONLY_WORKLOAD, "get": GET_ONLY_WORKLOAD}
FOOTNOTES: Final = (
    "rayraft: the handles of a process share one client, which batches their calls; `workers` has independent clients",
    "etcd: a goroutine and a connection per caller",
)


def handles(plan: Plan, stage: ProgressDisplay) -> Results:
    """64 separate handles in one process, beside etcd."""
    with (
        plan.preloaded_group(stage) as target,
        preloaded_etcd(target.handle, plan, stage) as (etcd, notes),
        ExitStack() as stack,
    ):
        separate = [
            stack.enter_context(closing(rayraft.connect(target.handle.name)))
            for _ in stage.track("Connecting", range(plan.callers))
        ]
        stale_reads, seeds = 0, itertools.count(plan.seed)

        def run(operation: str, style: str, seconds: float) -> CallStats:
            nonlocal stale_reads
            load = Load(
                OPERATIONS[operation], target.records, STYLES[style], plan.callers, seconds=seconds, seed=next(seeds)
            )
            result = run_load(target.handle, load, target.verifier, writer_handles=separate)
            stale_reads += result.recorder.stale_reads
            return CallStats.from_latencies(result.latencies(), result.seconds, result.recorder.errors)

        systems = {"rayraft": partial(_rayraft_round, run)}
        if etcd:
            systems["etcd"] = partial(_etcd_round, etcd, plan)
        rounds = run_rounds(plan, stage, systems)
        intact = target.verify().intact and not stale_reads
    title = f"{plan.callers} handles in one process, {plan.put_value_bytes}-byte values"
    return paired_results(title, rounds, [*FOOTNOTES, *notes], intact)


def _rayraft_round(run: Callable[[str, str, float], CallStats], seconds: float) -> Round:
    loads = {style: {operation: run(operation, style, seconds) for operation in OPERATIONS} for style in STYLES}
    return _rates(loads) | failed_calls(*(calls for own in loads.values() for calls in own.values()))


def _etcd_round(etcd: PeerSystem, plan: Plan, seconds: float) -> Round:
    loads = {name: etcd_calls(etcd, plan, plan.callers, seconds, reads=name == "get") for name in OPERATIONS}
    return _rates(dict.fromkeys(STYLES, loads)) | failed_calls(*loads.values())


def _rates(loads: Mapping[str, Mapping[str, CallStats]]) -> Round:
    return {
        f"{operation}s, {style}": rate_metric(f"{style}.{operation}.rate", calls.rate)
        for style, own in loads.items()
        for operation, calls in own.items()
    }
