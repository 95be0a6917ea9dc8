"""Run on a rayraft group the loads that the peers' own generators run on them."""

import contextlib
import itertools
from collections.abc import Iterator, Sequence
from dataclasses import replace

from rayraft.bench.load.caller_processes import CallerProcesses, start_callers
from rayraft.bench.load.definition import ClientStyle, Load
from rayraft.bench.load.loops import CallStats
from rayraft.bench.load.run import run_load
from rayraft.bench.load.ycsb import GET_ONLY_WORKLOAD, PUT_ONLY_WORKLOAD
from rayraft.bench.peers.systems import RAYRAFT, LoadShape, PeerSystem
from rayraft.bench.plan import GroupUnderTest, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.client.handle import Handle


class GroupLoads:
    """Runs load shapes on a group, and counts their stale reads. ``handles`` gives each caller its own handle."""

    def __init__(self, target: GroupUnderTest, handles: Sequence[Handle] = ()) -> None:
        self._target, self._handles = target, handles
        self._seeds = itertools.count(target.seed)  # a fixed seed would repeat the keys in every round
        self._stale_reads = 0

    def system(self, name: str = RAYRAFT, batch_style: ClientStyle = ClientStyle.MANY) -> PeerSystem:
        return PeerSystem(name, "this", [], lambda shape, _size, _keys, seconds: self.run(shape, seconds, batch_style))

    def run(self, shape: LoadShape, seconds: float, batch_style: ClientStyle = ClientStyle.MANY) -> CallStats:
        style = batch_style if shape.puts_per_call > 1 else ClientStyle.PIPELINED
        if shape.use_coroutines:
            style = ClientStyle.AWAITED
        elif shape.use_threads or shape.pause_seconds or shape.concurrency == (1, 1):
            style = ClientStyle.CLOSED
        target, workload = self._target, GET_ONLY_WORKLOAD if shape.reads else PUT_ONLY_WORKLOAD
        load = Load(workload, target.records, style, *shape.concurrency, seconds, seed=next(self._seeds))
        load = replace(load, pause_seconds=shape.pause_seconds)
        result = run_load(target.handle, load, target.verifier, writer_handles=self._handles)
        self._stale_reads += result.recorder.stale_reads
        return CallStats.from_latencies(result.latencies(), result.seconds, result.recorder.errors)

    def is_intact(self) -> bool:
        """Read back every key, and return whether no write was lost and no read was stale."""
        return self._target.verify().intact and not self._stale_reads


@contextlib.contextmanager
def preloaded_callers(handle: Handle, plan: Plan, stage: ProgressDisplay, count: int) -> Iterator[CallerProcesses]:
    """Start caller processes that have divided the plan's records among them and written each one."""
    start = start_callers(handle, count, range(plan.record_count), plan.put_value_bytes, plan.seed)
    with stage.enter_with_progress(f"Starting {count} caller processes", start) as callers:
        with stage.phase(f"Loading {plan.record_count:,} records of {plan.put_value_bytes:,} bytes"):
            callers.preload()
        yield callers
