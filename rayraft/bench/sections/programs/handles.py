"""The `handles` section: callers in one process that each have their own handle."""

from collections.abc import Mapping
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from typing import Final

from rayraft.bench.harness.group_loads import GroupLoads
from rayraft.bench.harness.runner import compare_in_rounds
from rayraft.bench.harness.table import Figures, failed_calls, paired_results
from rayraft.bench.load.loops import CallStats
from rayraft.bench.peers.systems import ETCD, RAYRAFT, LoadShape, PeerSystem, start_peers
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import rate_metric
from rayraft.bench.report.results import Results
from rayraft.connecting import connect

STYLES: Final = ("coroutines", "threads")
OPERATIONS: Final = ("put", "get")
FOOTNOTES: Final = (
    "rayraft: the handles of a process share one client, which batches their calls; `workers` has independent clients",
    "etcd: a goroutine and a connection per caller",
)


def handles(plan: Plan, stage: ProgressDisplay) -> Results:
    """64 separate handles in one process, beside etcd."""
    with (
        plan.preloaded_group(stage) as target,
        start_peers(target.handle, plan, stage, ETCD, size=plan.nodes) as peers,
        ExitStack() as stack,
    ):
        separate = [
            stack.enter_context(closing(connect(target.handle.name)))
            for _ in stage.track("Connecting", range(plan.callers))
        ]
        ours = GroupLoads(target, separate)
        systems = {RAYRAFT: partial(_rayraft_round, ours, plan.callers)}
        systems |= {peer.name: partial(_peer_round, peer, plan) for peer in peers}
        rounds, intact = compare_in_rounds(plan, stage, "Measuring", systems), ours.is_intact()
    title = f"{plan.callers} handles in one process, {plan.put_value_bytes}-byte values"
    return paired_results(title, rounds, [*FOOTNOTES, *peers.notes(plan.settings.fsync)], intact)


def _rayraft_round(ours: GroupLoads, callers: int, seconds: float) -> Figures:
    shapes = LoadShape(callers, use_coroutines=True), LoadShape(callers, use_threads=True)
    loads = {
        style: {name: ours.run(replace(shape, reads=name == "get"), seconds) for name in OPERATIONS}
        for style, shape in zip(STYLES, shapes, strict=True)
    }
    return _rates(loads) | failed_calls(*(calls for own in loads.values() for calls in own.values()))


def _peer_round(peer: PeerSystem, plan: Plan, seconds: float) -> Figures:
    loads = {name: peer.run_callers(plan, plan.callers, seconds, reads=name == "get") for name in OPERATIONS}
    return _rates(dict.fromkeys(STYLES, loads)) | failed_calls(*loads.values())


def _rates(loads: Mapping[str, Mapping[str, CallStats]]) -> Figures:
    return {
        f"{operation}s, {style}": rate_metric(f"{style}.{operation}.rate", calls.rate)
        for style, own in loads.items()
        for operation, calls in own.items()
    }
