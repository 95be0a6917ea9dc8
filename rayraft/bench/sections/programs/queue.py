"""The `queue` section: consumers that wait for items with ``when=``, beside `ray.util.queue.Queue`."""

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any, Final

import ray
from ray.util.queue import Queue

from rayraft.bench.harness.runner import compare_in_rounds
from rayraft.bench.harness.table import Figures, paired_results
from rayraft.bench.load.baselines import start_baseline_actor
from rayraft.bench.peers.systems import RAYRAFT
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import rate_metric
from rayraft.bench.report.results import Results
from rayraft.bench.sections.programs.classes import Buffer
from rayraft.lab.stats import clock
from rayraft.workflows.gathering import get

RAY_QUEUE: Final = "Ray queue"
PRODUCERS: Final = 4  # and as many consumers
BURST_ITEMS: Final = 200
SETTLING_CALLS: Final = 5  # round trips, after which the calls of a burst are all waiting
END: Final = -1  # the item that stops a consumer
FOOTNOTES: Final = (
    f"steady: {PRODUCERS} producer and {PRODUCERS} consumer processes, with one item per blocking call",
    f"burst: {BURST_ITEMS} calls wait, and then one call adds {BURST_ITEMS} items",
    f"{RAY_QUEUE}: ray.util.queue.Queue, which keeps its items in one actor's memory",
)


class QueueUser:
    """A producer or a consumer. Both kinds of queue have the same blocking ``put`` and ``get``."""

    def __init__(self, queues: dict[str, Any]) -> None:
        self._queues = queues

    def produce(self, name: str, seconds: float) -> int:
        """Put at least one item, and return how many."""
        count = 0
        deadline = clock() + seconds
        while not count or clock() < deadline:
            self._queues[name].put(count)
            count += 1
        return count

    def consume(self, name: str) -> int:
        count = 0
        while self._queues[name].get() != END:
            count += 1
        return count


@dataclass
class QueueLoads:
    """The loads on one queue. Besides ``put`` and ``get``, the two queues have different interfaces."""

    name: str
    users: list[Any]
    put_all: Callable[[list[int]], object]
    start_get: Callable[[], Any]
    finish_gets: Callable[[list[Any]], list[int]]
    size: Callable[[], int]
    is_intact: bool = field(default=True, init=False)

    def run(self, seconds: float) -> Figures:
        return {
            "items, steady": rate_metric("steady.rate", self._steady_rate(seconds)),
            "items, burst": rate_metric("burst.rate", self._burst_rate()),
        }

    def _steady_rate(self, seconds: float) -> float:
        began = clock()
        consuming = [user.consume.remote(self.name) for user in self.users[:PRODUCERS]]
        produced = sum(ray.get([user.produce.remote(self.name, seconds) for user in self.users[PRODUCERS:]]))
        self.put_all([END] * len(consuming))
        consumed = sum(ray.get(consuming))
        self.is_intact &= consumed == produced
        return float(consumed / (clock() - began))

    def _burst_rate(self) -> float:
        items = [*range(BURST_ITEMS)]
        calls = [self.start_get() for _ in items]
        for _ in range(SETTLING_CALLS):
            self.size()
        began = clock()
        self.put_all(items)
        received = self.finish_gets(calls)
        seconds = clock() - began
        self.is_intact &= sorted(received) == items
        return BURST_ITEMS / seconds


def queue(plan: Plan, stage: ProgressDisplay) -> Results:
    """Consumers that wait for items, beside ray.util.queue."""
    with ExitStack() as stack:
        ours = stack.enter_context(plan.start_group(stage, Buffer))
        theirs = Queue(actor_options={"num_cpus": 0})
        stack.callback(theirs.shutdown, force=True)
        queues = {RAYRAFT: ours, RAY_QUEUE: theirs}
        users = [stack.enter_context(start_baseline_actor(QueueUser, queues)) for _ in range(2 * PRODUCERS)]
        loads = [
            QueueLoads(RAYRAFT, users, ours.put_all, ours.get.remote, get, ours.size),
            QueueLoads(RAY_QUEUE, users, theirs.put_nowait_batch, theirs.actor.get.remote, ray.get, theirs.size),
        ]
        rounds = compare_in_rounds(plan, stage, "Measuring", {load.name: load.run for load in loads})
    return paired_results("A queue whose consumers wait", rounds, FOOTNOTES, all(load.is_intact for load in loads))
