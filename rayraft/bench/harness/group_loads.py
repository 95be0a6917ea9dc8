"""Run on a rayraft group the loads that the peers' own generators run on them."""

import contextlib
import itertools
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from rayraft.bench.load.barrier import TimedRun
from rayraft.bench.load.bottleneck import watch_cpu
from rayraft.bench.load.caller_processes import CallerProcesses, start_callers, timed_put
from rayraft.bench.load.definition import ClientStyle, Load
from rayraft.bench.load.loops import CallStats
from rayraft.bench.load.run import run_load
from rayraft.bench.load.verifier import WriteVerifier
from rayraft.bench.load.ycsb import GET_ONLY_WORKLOAD, PUT_ONLY_WORKLOAD, key_name
from rayraft.bench.peers.systems import RAYRAFT, LoadShape, PeerSystem
from rayraft.bench.plan import GroupUnderTest, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.histogram import Histogram
from rayraft.client.handle import Handle
from rayraft.errors import RayraftError
from rayraft.lab.stats import clock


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
        elif shape.use_threads or shape.concurrency == (1, 1):
            style = ClientStyle.CLOSED
        target, workload = self._target, GET_ONLY_WORKLOAD if shape.reads else PUT_ONLY_WORKLOAD
        load = Load(workload, target.records, style, *shape.concurrency, seconds, seed=next(self._seeds))
        result = run_load(target.handle, load, target.verifier, writer_handles=self._handles)
        self._stale_reads += result.recorder.stale_reads
        return CallStats.from_latencies(result.latencies(), result.seconds, result.recorder.errors)

    def is_intact(self) -> bool:
        """Read back every key, and return whether no write was lost and no read was stale."""
        return self._target.verify().intact and not self._stale_reads


def run_on_rayraft(target: GroupUnderTest, shape: LoadShape, _size: int, _records: int, seconds: float) -> CallStats:
    """Run a shape with one thread per caller. Unlike in `GroupLoads`, a caller can pause before each single call."""
    if shape.puts_per_call > 1:
        return GroupLoads(target).run(shape, seconds)
    run, latencies, call = TimedRun(seconds), Histogram(), _timed_get if shape.reads else timed_put
    errors = [Counter[str]() for _ in range(shape.clients)]

    def repeat(index: int, ready: Callable[[], object]) -> None:
        rng = random.Random(f"{target.seed}.{index}")
        own_keys = range(index, target.records, shape.clients)  # the verifier allows one writer per key
        ready()
        while not run.is_over():
            time.sleep(rng.random() * shape.pause_seconds)
            try:
                latencies.add(call(target.handle, target.verifier, rng.choice(own_keys)))
            except RayraftError as error:
                errors[index][type(error).__name__] += 1

    with watch_cpu(f"{shape.clients} threads"):
        elapsed = run.run_threads([partial(repeat, index) for index in range(shape.clients)])
    return CallStats.from_latencies(latencies, elapsed, sum(errors, Counter[str]()))


def _timed_get(handle: Handle, verifier: WriteVerifier, key: int) -> float:
    name, begin = key_name(key), clock()
    value = handle.get(name)
    latency = clock() - begin
    verifier.record_read(key, value, begin)
    return latency


@contextlib.contextmanager
def preloaded_callers(handle: Handle, plan: Plan, stage: ProgressDisplay, count: int) -> Iterator[CallerProcesses]:
    """Start caller processes that have divided the plan's records among them and written each one."""
    start = start_callers(handle, count, range(plan.record_count), plan.put_value_bytes, plan.seed)
    with stage.enter_with_progress(f"Starting {count} caller processes", start) as callers:
        with stage.phase(f"Loading {plan.record_count:,} records of {plan.put_value_bytes:,} bytes"):
            callers.preload()
        yield callers
