"""Blocking calls from separate processes, each with its own handle, which is how Ray tasks and actors call."""

import contextlib
import random
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from operator import methodcaller
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from rayraft.bench.load.barrier import elapsed, run_actors, temporary_actor
from rayraft.bench.load.loops import WARM_UP_CALLS, CallStats
from rayraft.bench.load.verifier import HISTORY_SAMPLE_INTERVAL, Verification, WriteVerifier, version_in_value
from rayraft.bench.load.ycsb import key_name
from rayraft.bench.report.histogram import Histogram
from rayraft.client.handle import Handle
from rayraft.errors import RayraftError
from rayraft.lab.stats import clock


def timed_put(handle: Handle, verifier: WriteVerifier, key: int) -> float:
    """Write a key's next value, record the outcome for verification, and return the latency."""
    name, (version, value), begin = key_name(key), verifier.next_value(key), clock()
    try:
        handle.put(name, value)
    except RayraftError as error:
        verifier.record_failed_write(key, version, begin, error)
        raise
    latency = clock() - begin
    verifier.record_write(key, version, begin)
    return latency


class Caller:
    """A closed-loop caller that is the only writer of ``keys``. ``handle`` may also be the client of a peer store."""

    def __init__(self, handle: Any, keys: range, value_size: int, seed: int) -> None:
        self._handle, self._keys, self._random = handle, keys, random.Random(seed + keys.start)
        self._verifier = WriteVerifier(value_size, seed, HISTORY_SAMPLE_INTERVAL)
        self._cpu_seconds, self._stale_reads = 0.0, 0
        self._replies_by_second = Counter[int]()

    def set_read_mode(self, mode: str) -> None:
        """Choose the consistency of later gets. Only a rayraft handle has read modes."""
        self._handle = self._handle.options(read=mode)

    def preload(self) -> None:
        self._verifier.preload_records(self._handle, self._keys)

    def warm_up(self) -> None:
        """Make the first calls, which find the leader and open the session and the links."""
        for _ in range(WARM_UP_CALLS):
            self._put()

    def run(self, seconds: float, reads: float = 0) -> tuple[Histogram, Counter[str]]:
        """Call for ``seconds``, and at least once. Return the latencies, and the number of errors by type.

        ``reads`` is the share of gets among the calls. The others are puts.
        """
        latencies, errors, replies = Histogram(), Counter[str](), Counter[int]()
        used, began = time.process_time(), clock()
        while True:
            call = self._get if self._random.random() < reads else self._put
            try:
                latencies.add(call())
                replies[int(clock() - began)] += 1
            except RayraftError as error:
                errors[type(error).__name__] += 1
            if clock() - began >= seconds:
                self._cpu_seconds, self._replies_by_second = time.process_time() - used, replies
                return latencies, errors

    def run_by_second(self, seconds: float, reads: float) -> tuple[Histogram, Counter[str], Counter[int]]:
        """Like `run`, but also return the number of replies in each second."""
        return *self.run(seconds, reads), self._replies_by_second

    def cpu_seconds(self) -> float:
        """Return the CPU time of all threads of this process during the last run."""
        return self._cpu_seconds

    def verify(self) -> Verification:
        verification = self._verifier.verify(self._handle)
        verification.lost += self._stale_reads
        return verification

    def _get(self) -> float:
        """Read a random key and return the latency."""
        key = self._random.choice(self._keys)
        begin = clock()
        value = self._handle.get(key_name(key))
        latency = clock() - begin
        self._stale_reads += version_in_value(value) < self._verifier.last_acknowledged_version(key)
        return latency

    def _put(self) -> float:
        """Write a random key and return the latency."""
        return timed_put(self._handle, self._verifier, self._random.choice(self._keys))


class CallerProcess:
    """An actor with a `Caller` for each store. They all use the same keys, and run one at a time."""

    def __init__(self, keys: range, value_size: int, seed: int) -> None:
        self._arguments = keys, value_size, seed
        self._callers: dict[str, Caller] = {}

    def add(self, store: str, handle: Any) -> None:
        self._callers[store] = Caller(handle, *self._arguments)

    def call(self, store: str, method: str, *arguments: Any) -> Any:
        return getattr(self._callers[store], method)(*arguments)


@dataclass(frozen=True, slots=True)
class CallerProcesses:
    """The callers of one store, which are connected and idle between rounds."""

    actors: Sequence[Any]
    store: str = ""

    def connect(self, handle: Any) -> None:
        # A process that is still starting takes CPU from the others, whose first calls could then time out.
        ray.get([actor.add.remote(self.store, handle) for actor in self.actors])
        self._call_all("warm_up")

    def preload(self) -> None:
        """Write every key, so that reads find values."""
        self._call_all("preload")

    def for_store(self, name: str, handle: Any) -> CallerProcesses:
        """Return callers of another store in the same processes, once they have preloaded it."""
        callers = CallerProcesses(self.actors, name)
        callers.connect(handle)
        callers.preload()
        return callers

    def set_read_mode(self, mode: str) -> None:
        self._call_all("set_read_mode", mode)

    def first(self) -> CallerProcesses:
        return replace(self, actors=self.actors[:1])

    def cpu_seconds(self) -> float:
        """Return the total CPU time of the callers in the last round."""
        return float(sum(self._call_all("cpu_seconds")))

    def run(self, seconds: float, reads: float = 0) -> CallStats:
        """Run one round, timed from the first call to the last reply. The callers start together, as etcd's do."""
        runs = run_actors(self.actors, methodcaller("call", self.store, "run_by_second", seconds, reads))
        latencies, errors, replies = zip(*(run.result for run in runs), strict=True)
        stats = CallStats.from_latencies(Histogram.merged(latencies), elapsed(runs), sum(errors, Counter[str]()))
        return replace(stats, per_second=tuple(sum(own[at] for own in replies) for at in range(int(seconds))))

    def is_intact(self) -> bool:
        """Read back every caller's keys, and return whether all acknowledged writes are there."""
        return all(each.intact for each in self._call_all("verify"))

    def _call_all(self, method: str, *arguments: Any) -> Any:
        return ray.get([actor.call.remote(self.store, method, *arguments) for actor in self.actors])


@contextlib.contextmanager
def start_callers(handle: Handle, count: int, keys: range, value_size: int, seed: int) -> Iterator[CallerProcesses]:
    """Divide ``keys`` among ``count`` callers, and wait until all of them have warmed up.

    They run on this machine, like the load generator for etcd.
    """
    here = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=True)
    start = partial(temporary_actor, CallerProcess, scheduling_strategy=here)
    with contextlib.ExitStack() as stack:
        actors = [stack.enter_context(start(keys[number::count], value_size, seed)) for number in range(count)]
        callers = CallerProcesses(actors)
        callers.connect(handle)
        yield callers
