"""Calls of a durable actor with a state of small records, beside a plain actor and `as_actor`."""

from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any, Final

import ray

from rayraft.bench.harness.runner import compare_in_rounds
from rayraft.bench.harness.table import Figures, paired_results
from rayraft.bench.load.baselines import start_baseline_actor
from rayraft.bench.peers.systems import RAYRAFT
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import rate_metric
from rayraft.bench.report.results import Results
from rayraft.bench.sections.programs.classes import AsyncBoard, Board
from rayraft.bench.sections.programs.durable.calls import PLAIN_ACTOR, durable_subclass, median_figure, time_calls
from rayraft.front_actor.actor import as_actor
from rayraft.lab.stats import clock

AS_ACTOR: Final = "as_actor"
WRITE_SIZES: Final = (10, 1_000)  # records in the state
QUERY_SIZE: Final = 10_000
ASYNC_SIZE: Final = 10
CALLERS: Final = 8
LOADS: Final = len(WRITE_SIZES) + 2
FOOTNOTES: Final = (
    f"{RAYRAFT}: an actor with @rayraft.durable, whose store is a KeyValue",
    f"a write changes one small record; the async actor has {ASYNC_SIZE} records, and each caller is a process",
    f"{AS_ACTOR}: the same class as a replicated object. Its cost does not depend on the number of records",
)


class Writer:
    def write(self, actor: Any, seconds: float) -> int:
        return len(time_calls(actor.retry, seconds))


@dataclass
class ActorLoads:
    """The loads on one kind of actor."""

    by_size: dict[int, Any]
    concurrent: Any
    writers: list[Any]
    writes: int = field(default=0, init=False)

    def run(self, seconds: float) -> Figures:
        each = seconds / LOADS
        figures = Figures()
        for size in WRITE_SIZES:
            latencies = time_calls(self.by_size[size].retry, each)
            self.writes += len(latencies)
            figures |= median_figure(latencies, f"write p50, {size:,} records", f"write_{size}")
        latencies = time_calls(self.by_size[QUERY_SIZE].tries, each)
        figures |= median_figure(latencies, f"query p50, {QUERY_SIZE:,} records", f"query_{QUERY_SIZE}")
        began = clock()
        count = sum(ray.get([writer.write.remote(self.concurrent, each) for writer in self.writers]))
        figures[f"writes, async, {CALLERS} callers"] = rate_metric("async.rate", count / (clock() - began))
        self.writes += count
        return figures

    def is_intact(self) -> bool:
        actors = {*self.by_size.values(), self.concurrent}
        return bool(sum(ray.get([actor.tries.remote() for actor in actors])) == self.writes)


def _concurrency(cls: type) -> int:
    return CALLERS if issubclass(cls, AsyncBoard) else 1


def small_states(plan: Plan, stage: ProgressDisplay) -> Results:
    sizes = (*WRITE_SIZES, QUERY_SIZE)
    with ExitStack() as stack:
        store = stack.enter_context(plan.start_group(stage))
        writers = [stack.enter_context(start_baseline_actor(Writer)) for _ in range(CALLERS)]

        def plain_actor(cls: type, size: int) -> Any:
            return stack.enter_context(start_baseline_actor(cls, size, threads=_concurrency(cls)))

        def durable_actor(cls: type, size: int) -> Any:
            return plain_actor(durable_subclass(cls, store.name, size), size)

        def front_actor(cls: type, size: int) -> Any:
            handle = stack.enter_context(plan.start_group(stage, cls, args=(size,)))
            actor = as_actor(handle, max_concurrency=_concurrency(cls))
            stack.callback(ray.kill, actor)
            return actor

        loads = {
            name: ActorLoads({size: start(Board, size) for size in sizes}, start(AsyncBoard, ASYNC_SIZE), writers)
            for name, start in ((RAYRAFT, durable_actor), (PLAIN_ACTOR, plain_actor))
        }
        replicated = dict.fromkeys(sizes, front_actor(Board, QUERY_SIZE))
        loads[AS_ACTOR] = ActorLoads(replicated, front_actor(AsyncBoard, ASYNC_SIZE), writers)
        rounds = compare_in_rounds(plan, stage, "Measuring", {name: load.run for name, load in loads.items()})
        is_intact = all(load.is_intact() for load in loads.values())
    return paired_results("", rounds, FOOTNOTES, is_intact)
