"""Time calls of any kind: one at a time, by many callers, in a pipeline, or by a schedule."""

from __future__ import annotations

import asyncio
import random
import threading
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Any, Final, TypeAlias, TypeVar

from rayraft.lab.bench.figures import Latency
from rayraft.lab.bench.progress import Phase
from rayraft.lab.bench.stats import clock

T = TypeVar("T")
Call: TypeAlias = Callable[[], Any]
WARM_UP: Final = 20  # calls of each kind before any is measured
PATIENCE: Final = 2.0  # a schedule ends after this many times its length, even if calls remain
LATE: Final = "not sent in time"  # what these calls count as


@dataclass(frozen=True, slots=True)
class Calls:
    """The results of many calls."""

    rate: float  # answers per second
    latency: Latency
    errors: dict[str, int]  # no Counter, of which `asdict` makes one that JSON cannot hold

    @classmethod
    def of(cls, latencies: Sequence[float], seconds: float, errors: Mapping[str, int]) -> Calls:
        return cls(len(latencies) / seconds, Latency.of(latencies), dict(errors))

    @property
    def failed(self) -> int:
        return sum(self.errors.values())


def interleave(calls: Sequence[Call], count: int, blocks: int, phase: Phase | None = None) -> list[Latency]:
    """Make each call ``count`` times. They take turns in blocks, so that the machine's noise affects all alike."""
    measured: list[list[float]] = [[] for _ in calls]
    for call in calls:  # actors that are still starting would slow down the first measurements
        for _ in range(WARM_UP):
            call()
    for _ in range(blocks):
        for call, latencies in zip(calls, measured, strict=True):
            call()  # not measured: the first of a block finds cold caches
            for _ in range(max(1, count // blocks)):
                begin = clock()
                call()
                latencies.append(clock() - begin)
        if phase is not None:
            phase.advance(len(measured[0]), sum(map(len, measured)))
    return [Latency.of(latencies) for latencies in measured]


def in_threads(calls: Sequence[Call], seconds: float) -> Calls:
    """Have a thread for each call repeat it for some seconds. An error is raised."""
    begin, latencies = clock(), list[float]()

    def repeat(call: Call) -> None:
        while (sent := clock()) - begin < seconds:
            call()
            latencies.append(clock() - sent)

    with ThreadPoolExecutor(len(calls)) as pool:
        list(pool.map(repeat, calls))
    return Calls.of(latencies, clock() - begin, {})


def in_coroutines(send: Callable[[int], Awaitable[Any]], callers: int, seconds: float) -> Calls:
    """Let coroutines call for some seconds, in a thread of their own, for a notebook has an event loop already.

    ``send`` gets the number of the caller.
    """
    latencies, errors = list[float](), Counter[str]()

    async def repeat(number: int, end: float) -> None:
        while (begin := clock()) < end:
            try:
                await send(number)
            except Exception as error:
                errors[type(error).__name__] += 1
            else:
                latencies.append(clock() - begin)

    async def together() -> Calls:
        begin = clock()
        await asyncio.gather(*(repeat(number, begin + seconds) for number in range(callers)))
        return Calls.of(latencies, clock() - begin, errors)

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(asyncio.run, together()).result()


def pipelined(calls: Iterable[T], width: int) -> Iterator[T]:
    """Keep ``width`` calls under way, and yield the oldest to be waited for. To draw from ``calls`` sends one."""
    under_way = deque[T]()
    for call in calls:
        under_way.append(call)
        if len(under_way) >= width:
            yield under_way.popleft()
    while under_way:
        yield under_way.popleft()


def flow(send: Callable[[], T], wait: Callable[[T], Any], width: int, seconds: float) -> float:
    """Keep calls under way for some seconds, and return how many a second were answered."""
    count, begin = 0, clock()

    def calls() -> Iterator[T]:
        while clock() - begin < seconds:
            yield send()

    for call in pipelined(calls(), width):
        wait(call)
        count += 1
    return count / (clock() - begin)


def on_schedule(send: Callable[[random.Random], Call], rate: float, seconds: float, seed: int, phase: Phase) -> Calls:
    """Send calls by a Poisson process, whether earlier ones were answered or not: an open loop, which hides no queue.

    ``send`` returns what waits for the answer; another thread calls that. Latency counts from the moment when a call
    was due, so a client that cannot keep up shows.
    """
    latencies, errors, dice = list[float](), Counter[str](), random.Random(seed)
    sent: SimpleQueue[tuple[float, Call] | None] = SimpleQueue()

    def collect() -> None:
        for due, wait in iter(sent.get, None):
            try:
                wait()
            except Exception as error:
                errors[type(error).__name__] += 1
            else:
                latencies.append(clock() - due)

    collector = threading.Thread(target=collect, daemon=True)
    collector.start()
    due = begin = clock()
    end, give_up = begin + seconds, begin + PATIENCE * seconds
    while (due := due + dice.expovariate(rate)) < end:
        now = clock()
        if due > now:
            time.sleep(due - now)
            phase.advance(now - begin, len(latencies))
        elif now > give_up:
            errors[LATE] = round((end - due) * rate)
            break
        try:
            sent.put((due, send(dice)))
        except Exception as error:
            errors[type(error).__name__] += 1
    sent.put(None)
    collector.join()
    return Calls.of(latencies, clock() - begin, +errors)
