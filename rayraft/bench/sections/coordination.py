"""The `coordination` section: locks, queues and watches."""

import asyncio
import contextlib
import io
import os
import signal
import threading
import time
from dataclasses import replace
from itertools import pairwise
from statistics import median
from typing import Any, Final

import ray

from rayraft.bench.load.barrier import temporary_actor
from rayraft.bench.load.loops import measure_in_coroutines, measure_interleaved
from rayraft.bench.peers.processes import NotInstalled
from rayraft.bench.peers.systems import kazoo_lock
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import (
    Latency,
    duration_metric,
    latency_ratio,
    median_metric,
    rate_metric,
    throughput_ratio,
)
from rayraft.bench.report.results import Results, Row
from rayraft.bench.sections import flows
from rayraft.bench.session import is_this_machine
from rayraft.client.handle import Handle
from rayraft.client.watches.watch import watch
from rayraft.coordination.locks import Lock
from rayraft.coordination.queues import Queue
from rayraft.lab.stats import clock
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import encode_call
from rayraft.machine.coordination.coordinator import Coordinator
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.wire.requests import pack_calls

INTERLEAVED_BLOCKS: Final = 10
MEASUREMENT_ROUNDS: Final = 3
QUEUE_CONSUMERS: Final = 16  # coroutines that consume jobs
FEW_WAITERS, MANY_WAITERS = 10, 1000  # coroutines that wait for one lock
SNAPSHOT_ITEMS: Final = 100_000
WAIT_TIMEOUT_SECONDS: Final = 60.0


def coordination(plan: Plan, stage: ProgressDisplay) -> Results:
    """Locks (next to ZooKeeper), queues, watches and workflows."""
    with plan.start_group(stage, Coordinator) as coord, plan.start_group(stage) as kv:
        measured = _measure_uncontended(plan, stage, coord, kv)
        measured["kills"] = [
            _measure_lock_failover(coord) for _ in stage.track("Killing lock holders", range(plan.kills))
        ]
        with stage.phase("Lock handoffs"):
            turns = [
                [asyncio.run(_measure_lock_handoff(coord, waiting)) for waiting in (FEW_WAITERS, MANY_WAITERS)]
                for _ in range(MEASUREMENT_ROUNDS)
            ]
            measured["few"], measured["many"] = (median(times) for times in zip(*turns, strict=True))
        with stage.phase("Draining a queue"):
            span = plan.seconds / MEASUREMENT_ROUNDS
            value = bytes(plan.put_value_bytes)
            jobs = list[float]()
            puts = list[float]()
            for _ in range(MEASUREMENT_ROUNDS):
                jobs.append(asyncio.run(_measure_queue(coord, span)))
                puts.append(
                    measure_in_coroutines(
                        lambda number: kv.put.remote(f"key {number}", value), QUEUE_CONSUMERS, span
                    ).rate
                )
            measured["jobs"], measured["puts"] = median(jobs), median(puts)
        runs = flows.measure_workflows(coord, kv, value, plan.kills, stage)
    with stage.phase(f"Saving {SNAPSHOT_ITEMS:,} locks and keys"):
        measured["named"], measured["keys"] = _measure_snapshots()
    results = coordination_results(**measured)
    return replace(results, rows=[*results.rows, *runs])


def coordination_results(
    put: Latency,
    lock: Latency,
    kazoo: Latency | None,
    peer: str,
    change: Latency,
    kills: list[float],
    few: float,
    many: float,
    jobs: float,
    puts: float,
    named: tuple[float, float],
    keys: tuple[float, float],
) -> Results:
    """Build the section's results.

    Args:
        put, lock, change: Latency of a put, of a lock and unlock, and of a put's delivery to its watcher.
        kazoo, peer: Latency of kazoo's lock; the ZooKeeper and kazoo versions, or why they were not measured.
        kills: Seconds from killing a holder until the next waiter has the lock.
        few, many: Seconds per lock handoff with `FEW_WAITERS` and with `MANY_WAITERS`.
        jobs, puts: Jobs enqueued, taken and acknowledged per second; puts per second from as many coroutines.
        named, keys: Seconds to save and to load `SNAPSHOT_ITEMS` held locks, and as many keys.
    """
    details = {**locals()}
    dead = {"p50": median_metric("kill.p50", kills), "max": duration_metric("", max(kills))}
    rows = [
        Row("put", put.table_cells("put")),
        Row("lock and unlock, uncontended", lock.table_cells("lock")),
        Row("lock and unlock, kazoo on ZooKeeper", kazoo.table_cells() if kazoo else {"p50": "not measured"}),
        Row("watch latency, from put to watcher", change.table_cells("change")),
        Row("lock handoff after the holder is killed", dead),
        Row("lock and unlock / put", {"p50": latency_ratio("lock_of_put.p50", lock.p50 / put.p50)}),
    ]
    if kazoo is not None:
        rows.append(Row("lock and unlock / kazoo", {"p50": latency_ratio("lock_of_kazoo.p50", lock.p50 / kazoo.p50)}))
    for name, figure in (
        ("watch latency / put", latency_ratio("change_of_put.p50", change.p50 / put.p50)),
        (f"lock handoff, {FEW_WAITERS} waiters", duration_metric("", few)),
        (f"lock handoff, {MANY_WAITERS:,} waiters", duration_metric("", many)),
        (f"{MANY_WAITERS:,} waiters / {FEW_WAITERS} waiters", latency_ratio("many_of_few", many / few)),
        (f"queue throughput, {QUEUE_CONSUMERS} workers", rate_metric("jobs", jobs)),
        (f"put throughput, {QUEUE_CONSUMERS} coroutines", rate_metric("", puts)),
        ("queue / put throughput", throughput_ratio("jobs_of_puts", jobs / puts)),
        (f"save and load {SNAPSHOT_ITEMS:,} held locks", duration_metric("", sum(named))),
        (f"save and load {SNAPSHOT_ITEMS:,} keys", duration_metric("", sum(keys))),
        ("locks / keys", latency_ratio("named_of_keys", sum(named) / sum(keys))),
    ):
        rows.append(Row(name, {"p50" if figure.name.endswith(".p50") else "value": figure}))
    return Results("Locks, queues, watches and workflows", rows, (peer,), details=details)


def _measure_uncontended(plan: Plan, stage: ProgressDisplay, coord: Handle, kv: Handle) -> dict[str, Any]:
    """Measure uncontended latencies from a single client, interleaved."""
    value, lock = bytes(plan.put_value_bytes), Lock(coord, "alone")
    changes = watch(kv, key="watched")
    kv.put("watched", 0)
    changes.next(WAIT_TIMEOUT_SECONDS)

    def lock_and_unlock() -> None:
        with lock:
            pass

    def see_change() -> None:
        kv.put.remote("watched", value)
        changes.next(WAIT_TIMEOUT_SECONDS)

    calls: dict[str, Any] = {"put": lambda: kv.put("alone", value), "lock": lock_and_unlock, "change": see_change}
    with plan.disks.directory() as directory, contextlib.ExitStack() as stack:
        try:
            calls["kazoo"], peer = stack.enter_context(
                stage.enter_with_progress("Starting ZooKeeper", kazoo_lock(directory))
            )
        except NotInstalled as missing:
            peer = str(missing)
        with stage.phase("Sequential locks, puts and watches", plan.sequential) as phase:
            latencies = measure_interleaved([*calls.values()], plan.sequential, INTERLEAVED_BLOCKS, phase)
    return {"kazoo": None, **dict(zip(calls, latencies, strict=True)), "peer": peer}


class LockHolderActor:
    """An actor that acquires a lock and never releases it."""

    def hold(self, lock: Lock) -> int:
        self._held = lock.acquire()
        return os.getpid()


def _measure_lock_failover(coord: Handle) -> float:
    """Return the seconds from killing a lock's holder until this process acquires the lock."""
    with temporary_actor(LockHolderActor) as holder:
        return _time_takeover(Lock(coord, "deadly"), holder)


def _time_takeover(lock: Lock, holder: Any) -> float:
    pid = ray.get(holder.hold.remote(lock))
    taken: list[float] = []

    def acquire() -> None:
        with lock:
            taken.append(clock())

    thread = threading.Thread(target=acquire, daemon=True)
    thread.start()
    while not lock.waiting():
        time.sleep(0.01)
    here = is_this_machine(lock.holders()[0].process.partition("/")[0])
    begin = clock()
    if here:
        os.kill(pid, signal.SIGKILL)
    else:
        ray.kill(holder)
    thread.join(WAIT_TIMEOUT_SECONDS)
    return taken[0] - begin


async def _measure_lock_handoff(coord: Handle, waiting: int) -> float:
    """Return the median lock handoff time in seconds, with ``waiting`` waiters."""
    lock, times = Lock(coord, f"busy {waiting}"), list[float]()
    samples = 300

    async def work() -> None:
        while len(times) < samples:
            async with lock:
                times.append(clock())

    held = await lock.acquire.remote()
    tasks = [asyncio.create_task(work()) for _ in range(waiting)]
    while len(await lock.waiting.remote()) < waiting:
        await asyncio.sleep(0.01)
    assert held is not None
    held.release()
    while len(times) < samples:
        await asyncio.sleep(0.01)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    gaps = [later - earlier for earlier, later in pairwise(times)]
    return median(gaps[:samples])


async def _measure_queue(coord: Handle, seconds: float) -> float:
    """Return the number of jobs enqueued, taken and acknowledged per second."""
    jobs, done = Queue(coord, "jobs"), 0
    until = clock() + seconds

    async def work() -> None:
        nonlocal done
        async for job in jobs:
            async with job:
                done += job.value is not None
                if job.value is None:
                    return

    tasks = [asyncio.create_task(work()) for _ in range(QUEUE_CONSUMERS)]
    begin, number = clock(), 0
    while clock() < until:
        if number - done < 1000:  # keeps the workers busy and the queue short
            await jobs.put_many.remote([f"job {number + each}" for each in range(500)])
            number += 500
        else:
            await asyncio.sleep(0.001)
    await jobs.put_many.remote([None] * QUEUE_CONSUMERS)
    await asyncio.gather(*tasks)
    return done / (clock() - begin)


def _measure_snapshots() -> tuple[tuple[float, float], tuple[float, float]]:
    """Return the save and load times for a coordinator with many locks and for a store with as many keys."""
    before, APPLY_CONTEXT.time = APPLY_CONTEXT.time, 0
    try:
        locks, store = ObjectMachine(Coordinator), ObjectMachine(KeyValue)
        for number in range(SNAPSHOT_ITEMS):
            ticket = f"machine/{number % 100}/0123456789#{number}"
            locks.apply(pack_calls([encode_call("acquire", (f"lock/{number}", ticket), {})]))
            store.apply(pack_calls([encode_call("put", (f"lock/{number}", ticket), {})]))
        return _time_save_and_load(locks, Coordinator), _time_save_and_load(store, KeyValue)
    finally:
        APPLY_CONTEXT.time = before


def _time_save_and_load(machine: ObjectMachine, cls: type) -> tuple[float, float]:
    stream, other = io.BytesIO(), ObjectMachine(cls)
    begin = clock()
    machine.save(stream)
    saved = clock()
    stream.seek(0)
    other.restore(stream)
    return saved - begin, clock() - saved
