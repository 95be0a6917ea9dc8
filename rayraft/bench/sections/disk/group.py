"""The steps of the `disk` section on a rayraft group, which grows and restarts between them."""

import contextlib
import os
import random
import shutil
import signal
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final

import ray

from rayraft.bench.faults import wait_until_caught_up
from rayraft.bench.group_watch import record_group
from rayraft.bench.load.loops import measure_interleaved
from rayraft.bench.plan import Plan
from rayraft.bench.scratch import temporary_group_name
from rayraft.bench.sections.disk.process_memory import MemorySampler
from rayraft.bench.sections.disk.table import DISK_VALUE_BYTES, STEP_TIMEOUT_SECONDS, DiskColumn, allocated_bytes
from rayraft.bench.session import is_this_machine, node_reports
from rayraft.errors import CommandTimeout, NoQuorum, Overloaded, RayraftError
from rayraft.lab.stats import clock
from rayraft.ray.admin.cluster import stop_supervisor
from rayraft.ray.startup.start import start

FILL_BATCH_KEYS: Final = 500
FILL_BATCHES_IN_FLIGHT: Final = 8
MAX_FILL_RETRIES: Final = 3 * FILL_BATCHES_IN_FLIGHT
CALL_TIMEOUT_SECONDS: Final = 60.0
VERIFIED_BATCHES: Final = 40
LATENCY_ROUNDS: Final = 20
PUT_PAUSE_SECONDS: Final = 0.005  # between puts during a replacement, so that they do not saturate the CPUs
BATCHES_BEFORE_KILL: Final = 400  # enough for several snapshots, so the kill meets a group under sustained load
CACHED_KEYS: Final = 50


def scattered_key(number: int) -> str:
    """Return a distinct key for each number, in no particular order. `etcd_load.go` uses the same keys."""
    return f"user{number * 2654435761 % 10**12:012d}"


def batch_items(batch: int) -> dict[str, bytes]:
    """Return one batch of the fill. Its values are incompressible, and can be regenerated for verification."""
    data, size = random.Random(batch).randbytes(FILL_BATCH_KEYS * DISK_VALUE_BYTES), DISK_VALUE_BYTES
    first = batch * FILL_BATCH_KEYS
    return {scattered_key(first + at): data[at * size : (at + 1) * size] for at in range(FILL_BATCH_KEYS)}


def batch_count(size: float) -> int:
    return max(1, round(size / DISK_VALUE_BYTES / FILL_BATCH_KEYS))


class GrowingGroup:
    """A key-value store on this machine. Each ``measure_`` method records its rows in a column.

    1. The first ``_batches`` batches are acknowledged, and no later write changes them.
    2. Elections are counted only while the group runs, so the one after each start is excluded.
    """

    def __init__(self, plan: Plan, cls: type, directory: Path, sampler: MemorySampler) -> None:
        self._plan, self._cls, self._directory, self._sampler = plan, cls, directory, sampler
        self._name = temporary_group_name()
        self._handle: Any = None
        self._batches = 0
        self._other_keys: set[str] = set()
        self._rng = random.Random(plan.seed)
        self._term = self._elections = self._transfers = 0
        self._transfers_by_pid: dict[int, int] = {}

    # --- lifecycle ----------------------------------------------------------------------------------------------------

    @property
    def handle(self) -> Any:
        """The handle. If a failed step has left the group stopped, this starts it."""
        if self._handle is None:
            self._start()
        return self._handle

    def _start(self, timeout: float = STEP_TIMEOUT_SECONDS) -> float:
        """Start the group, and return the time until its first read."""
        begin = clock()
        self._handle = start(
            self._cls, name=self._name, nodes=self._plan.nodes, data_dir=self._directory, allow_colocated=True,
            settings=self._plan.settings, timeout=CALL_TIMEOUT_SECONDS, start_timeout=timeout, allow_ephemeral=True,
        )  # fmt: skip
        self._handle.options(timeout=timeout).get(scattered_key(0))
        seconds, self._term = clock() - begin, 0
        self._observe()
        wait_until_caught_up(self._handle.cluster, timeout)
        record_group(self._handle)
        return seconds

    def _observe(self) -> None:
        """Update the watched processes and the election count."""
        reports = node_reports(self.handle)
        self._sampler.watch(report.pid for report in reports)
        term = max([self._term, *(report.replica.term for report in reports if report.replica)])
        self._elections += term - (self._term or term)
        self._term = term
        for report in reports:
            if report.replica:
                count = report.replica.counters.handed_over
                self._transfers += count - self._transfers_by_pid.get(report.pid, 0)
                self._transfers_by_pid[report.pid] = count

    def shut_down(self) -> None:
        handle, self._handle = self._handle, None
        self._sampler.watch(())
        if handle is not None:
            handle.cluster.shutdown(CALL_TIMEOUT_SECONDS)

    def _kill(self) -> None:
        """Kill all nodes at once, and prevent their restart."""
        cluster = self.handle.cluster
        pids = [report.pid for report in node_reports(self.handle) if is_this_machine(report.host)]
        self._sampler.watch(())
        stop_supervisor(self._name)
        for node in cluster.nodes:
            ray.kill(cluster.actor(node))
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.shut_down()

    # --- writing and verifying ----------------------------------------------------------------------------------------

    def _load(self, column: DiskColumn, goal: int) -> None:
        put_many, first, retries = self.handle.put_many, self._batches, 0
        pending: deque[Any] = deque()
        with column.stage.phase(f"{column.title}: loading", (goal - first) * FILL_BATCH_KEYS) as phase:
            while self._batches < goal:
                column.check_deadline()
                try:
                    while len(pending) < min(FILL_BATCHES_IN_FLIGHT, goal - self._batches):
                        pending.append(put_many.remote(batch_items(self._batches + len(pending))))
                    pending.popleft().result()
                except (CommandTimeout, NoQuorum, Overloaded) as error:
                    if (retries := retries + 1) > MAX_FILL_RETRIES:
                        raise
                    column.warn(f"repeating a batch after {type(error).__name__}: {error}")
                    pending.clear()
                    continue
                self._batches += 1
                phase.advance((self._batches - first) * FILL_BATCH_KEYS)

    def _put_one(self, value: bytes) -> None:
        key = f"{self._random_key()}+"
        self.handle.put(key, value)
        self._other_keys.add(key)

    def _get_one(self) -> None:
        self.handle.get(self._random_key())

    def _get_cached(self) -> None:
        self.handle.get(scattered_key(self._rng.randrange(CACHED_KEYS)))

    def _random_key(self) -> str:
        return scattered_key(self._rng.randrange(max(1, self._batches * FILL_BATCH_KEYS)))

    def verify(self, column: DiskColumn) -> None:
        """Check the number of keys, the last batch and a sample of the others."""
        batches = range(self._batches)
        sample = map(batch_items, {*batches[-1:], *self._rng.sample(batches, min(len(batches), VERIFIED_BATCHES))})
        is_complete = self.handle.count() >= self._batches * FILL_BATCH_KEYS + len(self._other_keys)
        if not is_complete or any(self.handle.get_many([*items]) != items for items in sample):
            column.intact = False
            column.warn("acknowledged writes are missing or damaged")

    # --- measurements -------------------------------------------------------------------------------------------------

    def measure_empty_starts(self, columns: Sequence[DiskColumn]) -> None:
        """Measure the cold starts of the group, which must still be empty."""
        self._start()
        times = []
        for _ in range(self._plan.turns):
            self.shut_down()
            times.append(self._start())
        for column in columns:
            column.record("empty_start", median(times))
        self._kill()
        seconds = self._start()
        for column in columns:
            column.record("empty_crash_start", seconds)

    def measure_fill(self, column: DiskColumn, size: float) -> None:
        self._observe()
        self._sampler.peak = self._elections = self._transfers = 0
        first, begin = self._batches, clock()
        try:
            self._load(column, batch_count(size))
            column.is_filled = True
        finally:
            added = (self._batches - first) * FILL_BATCH_KEYS
            column.record_fill(self._batches * FILL_BATCH_KEYS, added, clock() - begin, self._sampler)

    def measure_snapshot(self, column: DiskColumn) -> None:
        wait_until_caught_up(self.handle.cluster, column.timeout)
        self._observe()
        self._sampler.recent_peak, begin = 0, clock()
        unfinished = self.handle.cluster.take_snapshot(column.timeout)
        seconds = clock() - begin
        self._sampler.sample()
        column.record("memory_snapshot", self._sampler.recent_peak)
        if unfinished:
            raise RayraftError(f"unfinished after {seconds:.1f} s: {unfinished}")
        column.record("snapshot", seconds)

    def measure_comparison(self, column: DiskColumn) -> None:
        self._put_one(b"")  # so that no node can reuse the digest of its snapshot
        begin = clock()
        self.handle.cluster.wait_until_equal(column.timeout)
        column.record("equal", clock() - begin)

    def measure_latency(self, column: DiskColumn, reference_class: type) -> None:
        """Alternate with a small group of ``reference_class``."""
        value = os.urandom(DISK_VALUE_BYTES)
        with growing_group(self._plan, reference_class) as reference:
            reference._load(replace(column, title="reference in memory"), 4)
            calls: list[Callable[[], None]] = [partial(group._put_one, value) for group in (self, reference)]
            calls += [self._get_one, reference._get_one, self._get_cached, reference._get_cached]
            latencies = measure_interleaved(calls, self._plan.sequential, LATENCY_ROUNDS)
            for key, ours, theirs in zip(("put", "get", "cached_get"), latencies[::2], latencies[1::2], strict=True):
                column.record(key, ours.p50)
                column.record_ratio(f"{key}_of_memory", ours.p50, theirs.p50)

    def measure_replacement(self, column: DiskColumn) -> None:
        """Replace a follower while one client writes, and delete the follower's directory."""
        cluster, value, done = self.handle.cluster, os.urandom(DISK_VALUE_BYTES), threading.Event()
        leader = cluster.leader()
        old = min(node_reports(self.handle), key=lambda report: (report.node_id == leader, report.node_id))

        def longest_put() -> float:
            longest = 0.0
            while not done.wait(PUT_PAUSE_SECONDS):
                begin = clock()
                with column.tolerating_failure("a put during the replacement"):
                    self._put_one(value)
                longest = max(longest, clock() - begin)
            return longest

        with ThreadPoolExecutor(1) as pool:
            puts, begin = pool.submit(longest_put), clock()
            try:
                cluster.replace_node(old.node_id, timeout=column.timeout)
                column.record("replace", clock() - begin)
            finally:
                done.set()
        column.record("replace_put", puts.result())
        self._observe()
        if Path(old.directory).resolve().is_relative_to(self._directory.resolve()):
            shutil.rmtree(old.directory, ignore_errors=True)
        os.sync()  # otherwise the deletion slows down the next step

    def measure_usage(self, column: DiskColumn) -> None:
        self._observe()
        column.record("memory_final", self._sampler.sample().resident)
        column.record("disk", max(allocated_bytes(Path(report.directory)) for report in node_reports(self.handle)))

    def measure_restart(self, column: DiskColumn) -> None:
        self._observe()
        begin = clock()
        self.shut_down()
        column.record("shutdown", clock() - begin)
        column.record("start", self._start(column.timeout))
        column.record_ratio("start_of_empty", column.values["start"], column.values.get("empty_start"))

    def measure_crash_restart(self, column: DiskColumn) -> None:
        """Load more keys, kill the nodes as soon as the last is acknowledged, and start them again."""
        self._load(column, self._batches + min(BATCHES_BEFORE_KILL, max(1, self._batches // 10)))
        self._observe()
        self._kill()
        column.record("crash_start", self._start(column.timeout))
        column.record_ratio("crash_start_of_empty", column.values["crash_start"], column.values.get("empty_start"))

    def record_totals(self, column: DiskColumn) -> None:
        """Record the peak memory and the leader changes since the fill began."""
        if self._handle is not None:
            self._observe()
        column.record("memory_peak", self._sampler.peak)
        column.record("elections", self._elections)
        column.record("slow_transfers", self._transfers)


@contextlib.contextmanager
def growing_group(plan: Plan, cls: type) -> Iterator[GrowingGroup]:
    """Yield a group that starts on first use. On exit, shut it down and delete its data."""
    with plan.disks.node_directory() as directory, MemorySampler().running() as sampler:
        group = GrowingGroup(plan, cls, directory, sampler)
        try:
            yield group
        finally:
            group.shut_down()
