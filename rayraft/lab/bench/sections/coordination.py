"""Section `coordination`: locks, queues and watches."""

from __future__ import annotations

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

from rayraft.client.handle import Handle
from rayraft.client.watch import watch
from rayraft.coordination.locks import Lock
from rayraft.coordination.queues import Queue
from rayraft.lab.bench.figures import Latency, cost, rate, seconds, share
from rayraft.lab.bench.loops import in_coroutines, interleave
from rayraft.lab.bench.peer_processes import NotInstalled
from rayraft.lab.bench.peers import kazoo_lock
from rayraft.lab.bench.plan import Plan
from rayraft.lab.bench.progress import Stage
from rayraft.lab.bench.results import Results, Row
from rayraft.lab.bench.sections import flows
from rayraft.lab.bench.stats import clock
from rayraft.machine.calls import encode_call
from rayraft.machine.coordination.coordinator import Coordinator
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.moment import MOMENT
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.requests import pack

BLOCKS: Final = 10
TURNS: Final = 3
WORKERS: Final = 16  # coroutines that take jobs
FEW, MANY = 10, 1000  # coroutines that wait for one lock
NAMED: Final = 100_000
WAIT_SECONDS: Final = 60.0


def coordination(plan: Plan, stage: Stage) -> Results:
    """Locks, queues, watches and runs of functions, next to kazoo on ZooKeeper."""
    with plan.start(stage, Coordinator) as coord, plan.start(stage) as kv:
        found = _alone(plan, stage, coord, kv)
        found["kills"] = [_kill(coord) for _ in stage.track("Killing holders of a lock", range(plan.kills))]
        with stage.phase("Handing a lock on"):
            turns = [[asyncio.run(_hand_on(coord, waiting)) for waiting in (FEW, MANY)] for _ in range(TURNS)]
            found["few"], found["many"] = (median(times) for times in zip(*turns, strict=True))
        with stage.phase("Working off a queue"):
            span, value, jobs, puts = plan.seconds / TURNS, bytes(plan.put_bytes), list[float](), list[float]()
            for _ in range(TURNS):
                jobs.append(asyncio.run(_work_off(coord, span)))
                puts.append(in_coroutines(lambda number: kv.put.remote(f"key {number}", value), WORKERS, span).rate)
            found["jobs"], found["puts"] = median(jobs), median(puts)
        runs = flows.measure(coord, kv, value, plan.kills, stage)
    with stage.phase(f"Saving {NAMED:,} locks and keys"):
        found["named"], found["keys"] = _save_named()
    results = of_times(**found)
    return replace(results, rows=[*results.rows, *runs])


def of_times(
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
    """Return the results.

    Args:
        put, lock, change: A put; a lock taken and given back; from the beginning of a put until its watcher has it.
        kazoo, peer: The lock of kazoo. The versions of ZooKeeper and kazoo, or why they were not measured.
        kills: Seconds from the kill of a holder until the next one has the lock.
        few, many: Seconds for handing a lock on, with `FEW` and with `MANY` waiting for it.
        jobs, puts: Jobs that are put, taken and acknowledged a second; puts by as many coroutines.
        named, keys: Seconds for saving and loading `NAMED` held locks, and as many keys.
    """
    details = {**locals()}
    dead = {"p50": seconds("kill.p50", median(kills)), "max": seconds("", max(kills))}
    rows = [
        Row("put", put.cells("put")),
        Row("lock and unlock, nobody waits", lock.cells("lock")),
        Row("the same with kazoo on ZooKeeper", kazoo.cells() if kazoo else {"p50": "not measured"}),
        Row("a put until its watcher has it", change.cells("change")),
        Row(f"a holder is killed until the next has the lock ({len(kills)} times)", dead),
        Row("lock and unlock / put", {"p50": cost("lock_of_put.p50", lock.p50 / put.p50)}),
    ]
    if kazoo is not None:
        rows.append(Row("lock and unlock / kazoo's", {"p50": cost("lock_of_kazoo.p50", lock.p50 / kazoo.p50)}))
    for name, figure in (
        ("a put until its watcher has it / put", cost("change_of_put.p50", change.p50 / put.p50)),
        (f"handing a lock on, {FEW} wait", seconds("", few)),
        (f"handing a lock on, {MANY:,} wait", seconds("", many)),
        (f"the same / with {FEW}", cost("many_of_few", many / few)),
        (f"jobs put, taken and acknowledged by {WORKERS} workers", rate("jobs", jobs)),
        (f"puts by {WORKERS} coroutines, each with one at a time", rate("", puts)),
        ("jobs / puts", share("jobs_of_puts", jobs / puts)),
        (f"{NAMED:,} held locks: saving and loading", seconds("", sum(named))),
        (f"{NAMED:,} keys: saving and loading", seconds("", sum(keys))),
        ("locks / keys", cost("named_of_keys", sum(named) / sum(keys))),
    ):
        rows.append(Row(name, {"p50": figure}))
    return Results("Locks, queues and watches", rows, (peer,), details=details)


def _alone(plan: Plan, stage: Stage, coord: Handle, kv: Handle) -> dict[str, Any]:
    """Measure what one program does alone, in turns."""
    value, lock = bytes(plan.put_bytes), Lock(coord, "alone")
    changes = watch(kv, key="watched")
    kv.put("watched", 0)
    changes.next(WAIT_SECONDS)

    def lock_and_unlock() -> None:
        with lock:
            pass

    def see_change() -> None:
        kv.put.remote("watched", value)
        changes.next(WAIT_SECONDS)

    calls: dict[str, Any] = {"put": lambda: kv.put("alone", value), "lock": lock_and_unlock, "change": see_change}
    with plan.disks.directory() as directory, contextlib.ExitStack() as stack:
        try:
            calls["kazoo"], peer = stack.enter_context(stage.starting("Starting ZooKeeper", kazoo_lock(directory)))
        except NotInstalled as missing:
            peer = str(missing)
        with stage.phase("One lock at a time, in turns", plan.sequential) as phase:
            found = interleave([*calls.values()], plan.sequential, BLOCKS, phase)
    return {"kazoo": None, **dict(zip(calls, found, strict=True)), "peer": peer}


class Holder:
    """A process that takes a lock and keeps it."""

    def hold(self, lock: Lock) -> int:
        self._held = lock.acquire()
        return os.getpid()


def _kill(coord: Handle) -> float:
    """Return the seconds from the kill of a lock's holder until this process has the lock."""
    lock = Lock(coord, "deadly")
    holder = ray.remote(num_cpus=0)(Holder).remote()
    pid = ray.get(holder.hold.remote(lock))
    taken: list[float] = []

    def acquire() -> None:
        with lock:
            taken.append(clock())

    thread = threading.Thread(target=acquire, daemon=True)
    thread.start()
    while not lock.waiting():
        time.sleep(0.01)
    here = lock.holders()[0].process.partition("/")[0] == os.uname().nodename
    begin = clock()
    if here:
        os.kill(pid, signal.SIGKILL)
    else:
        ray.kill(holder)
    thread.join(WAIT_SECONDS)
    return taken[0] - begin


async def _hand_on(coord: Handle, waiting: int) -> float:
    """Return the seconds that it takes to hand a lock on while so many wait for it."""
    lock, times = Lock(coord, f"busy {waiting}"), list[float]()
    enough = 300

    async def work() -> None:
        while len(times) < enough:
            async with lock:
                times.append(clock())

    held = await lock.acquire.remote()
    tasks = [asyncio.create_task(work()) for _ in range(waiting)]
    while len(await lock.waiting.remote()) < waiting:
        await asyncio.sleep(0.01)
    assert held is not None
    held.release()
    while len(times) < enough:
        await asyncio.sleep(0.01)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    gaps = [later - earlier for earlier, later in pairwise(times)]
    return median(gaps[:enough])


async def _work_off(coord: Handle, seconds: float) -> float:
    """Return how many jobs are put, taken and acknowledged per second."""
    jobs, done = Queue(coord, "jobs"), 0
    until = clock() + seconds

    async def work() -> None:
        nonlocal done
        async for job in jobs:
            async with job:
                done += job.value is not None
                if job.value is None:
                    return

    tasks = [asyncio.create_task(work()) for _ in range(WORKERS)]
    begin, number = clock(), 0
    while clock() < until:
        if number - done < 1000:  # so that none waits for a job, and the queue stays short
            await jobs.put_many.remote([f"job {number + each}" for each in range(500)])
            number += 500
        else:
            await asyncio.sleep(0.001)
    await jobs.put_many.remote([None] * WORKERS)
    await asyncio.gather(*tasks)
    return done / (clock() - begin)


def _save_named() -> tuple[tuple[float, float], tuple[float, float]]:
    """Return the seconds for saving and loading the state of a coordinator with many locks, and of a store."""
    before, MOMENT.time = MOMENT.time, 0
    try:
        locks, store = ObjectMachine(Coordinator), ObjectMachine(KeyValue)
        for number in range(NAMED):
            ticket = f"machine/{number % 100}/0123456789#{number}"
            locks.apply(pack([encode_call("acquire", (f"lock/{number}", ticket), {})]))
            store.apply(pack([encode_call("put", (f"lock/{number}", ticket), {})]))
        return _save(locks, Coordinator), _save(store, KeyValue)
    finally:
        MOMENT.time = before


def _save(machine: ObjectMachine, cls: type) -> tuple[float, float]:
    stream, other = io.BytesIO(), ObjectMachine(cls)
    begin = clock()
    machine.save(stream)
    saved = clock()
    stream.seek(0)
    other.restore(stream)
    return saved - begin, clock() - saved
