"""Load generators for arbitrary calls: sequential, closed loop, pipelined and open loop."""

import asyncio
import contextlib
import random
import threading
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from queue import SimpleQueue
from typing import Any, Final

from rayraft.bench.load.barrier import Ready, TimedRun, in_event_loop
from rayraft.bench.load.bottleneck import LATE_SEND_SECONDS, check_late_sends, watch_cpu
from rayraft.bench.progress import Phase
from rayraft.bench.report.histogram import Histogram
from rayraft.bench.report.metrics import Latency
from rayraft.lab.stats import clock, min_samples
from rayraft.util.console import format_rate
from rayraft.util.text import counted

type MeasuredCall = Callable[[], Any]
type AddReply = Callable[[tuple[float, Any]], object]  # takes a scheduled send time and a pending reply
WARM_UP_CALLS: Final = 20  # unmeasured calls of each kind
MAX_OVERRUN_FACTOR: Final = 2.0  # an open loop stops after this multiple of its duration, even if calls remain


@dataclass(frozen=True, slots=True)
class CallStats:
    """Throughput, latency and errors for a set of calls."""

    rate: float  # replies per second
    latency: Latency
    errors: dict[str, int]  # not a Counter, which `asdict` turns into something that JSON cannot encode
    late: int = 0  # open loop: calls sent behind schedule, or never
    per_second: tuple[int, ...] = ()  # caller processes: replies in each whole second of the run

    @classmethod
    def from_latencies(
        cls, latencies: Histogram | Sequence[float], seconds: float, errors: Mapping[str, int], late: int = 0
    ) -> CallStats:
        latency = Latency.of(latencies) if isinstance(latencies, Histogram) else Latency.from_samples(latencies)
        return cls(latency.count / seconds, latency, dict(errors), late)

    @classmethod
    def pooled(cls, rounds: Sequence[CallStats]) -> CallStats:
        """Return the statistics of several rounds as one load. The rate leaves out rounds without a reply."""
        latency = Latency.pooled(one.latency for one in rounds)
        seconds = sum(one.latency.count / one.rate for one in rounds if one.rate)
        errors = sum((Counter(one.errors) for one in rounds), Counter[str]())
        return cls(latency.count / seconds if seconds else 0.0, latency, dict(errors))

    @property
    def error_count(self) -> int:
        return sum(self.errors.values())


def measure_interleaved(
    calls: Sequence[MeasuredCall],
    count: int,
    blocks: int,
    phase: Phase | None = None,
    warmup: float = 0.0,
    *,
    seconds: float | None = None,
) -> list[Latency]:
    """Make each call ``count`` times, alternating in blocks so that machine noise affects all calls equally.

    With ``seconds``, blocks of that size are repeated instead, until the time has passed and a p99 is known.
    """
    measured = [Histogram() for _ in calls]
    for call in calls:  # actors that are still starting would skew the first samples
        for _ in range(WARM_UP_CALLS):
            call()
    warm = clock() + warmup
    while clock() < warm:
        for call in calls:
            call()
    begun, blocks = clock(), max(1, min(blocks, count))
    sizes = [count // blocks + (block < count % blocks) for block in range(blocks)]
    for size in sizes if seconds is None else cycle(sizes):
        for call, latencies in zip(calls, measured, strict=True):
            call()  # not measured: the first call of a block hits cold caches
            for _ in range(size):
                begin = clock()
                call()
                latencies.add(clock() - begin)
        if phase is not None:
            phase.advance(len(measured[0]) if seconds is None else clock() - begun, sum(map(len, measured)))
        if seconds is not None and clock() - begun >= seconds and len(measured[0]) >= min_samples(99):
            break
    return [Latency.of(latencies) for latencies in measured]


def measure_in_threads(calls: Sequence[MeasuredCall], seconds: float) -> CallStats:
    """Repeat each call in its own thread for ``seconds``. Errors propagate."""
    run, latencies = TimedRun(seconds), Histogram()

    def repeat(call: MeasuredCall, ready: Ready) -> None:
        ready()
        while not run.stopped and (sent := clock()) < run.deadline:
            call()
            latencies.add(clock() - sent)

    with watch_cpu(counted(len(calls), "thread")):
        elapsed = run.run_threads([partial(repeat, call) for call in calls])
    return CallStats.from_latencies(latencies, elapsed, {})


def measure_in_coroutines(
    send: Callable[[int], Awaitable[Any]], callers: int, seconds: float, more: Callable[[], object] = lambda: True
) -> CallStats:
    """Run closed-loop coroutines for ``seconds``, or until ``more()`` is false. ``send`` receives the caller's index.

    The event loop runs in its own thread, because a notebook already has a running loop.
    """
    run, latencies, errors = TimedRun(seconds), Histogram(), Counter[str]()

    async def repeat(number: int) -> None:
        while more() and not run.stopped and (begin := clock()) < run.deadline:
            try:
                await send(number)
            except Exception as error:
                errors[type(error).__name__] += 1
            else:
                latencies.add(clock() - begin)

    with watch_cpu(counted(callers, "coroutine")):
        elapsed = run.run_threads([in_event_loop(map(repeat, range(callers)))])
    return CallStats.from_latencies(latencies, elapsed, errors)


def pipelined[T](calls: Iterable[T], width: int) -> Iterator[T]:
    """Keep ``width`` calls in flight, yielding the oldest for the caller to wait on.

    ``calls`` is a lazy iterator: taking its next item sends a call.
    """
    in_flight = deque[T]()
    for call in calls:
        in_flight.append(call)
        if len(in_flight) >= width:
            yield in_flight.popleft()
    while in_flight:
        yield in_flight.popleft()


def pipelined_throughput[T](send: Callable[[], T], wait: Callable[[T], Any], width: int, seconds: float) -> float:
    """Keep ``width`` calls in flight for ``seconds`` and return the replies per second."""
    count, begin = 0, clock()

    def calls() -> Iterator[T]:
        while clock() - begin < seconds:
            yield send()

    with watch_cpu(f"{counted(width, 'call')} in flight"):
        for call in pipelined(calls(), width):
            wait(call)
            count += 1
    return count / (clock() - begin)


@contextlib.contextmanager
def collect_in_order(latencies: Histogram, errors: Counter[str]) -> Iterator[AddReply]:
    """Time replies that arrive in send order, as one group's commands do. Each is a function that waits for it."""
    sent: SimpleQueue[tuple[float, MeasuredCall] | None] = SimpleQueue()

    def collect() -> None:
        for due, wait in iter(sent.get, None):
            try:
                wait()
            except Exception as error:
                errors[type(error).__name__] += 1
            else:
                latencies.add(clock() - due)

    collector = threading.Thread(target=collect, daemon=True)
    collector.start()
    try:
        yield sent.put
    finally:
        sent.put(None)
    collector.join()


@contextlib.contextmanager
def collect_as_completed(latencies: Histogram, errors: Counter[str]) -> Iterator[AddReply]:
    """Time awaitable replies that can overtake each other, as those of shards do. It costs a task per call."""
    loop, tasks = asyncio.new_event_loop(), set[asyncio.Task[None]]()
    all_sent = loop.create_future()

    async def record(due: float, reply: Awaitable[Any]) -> None:
        try:
            await reply
        except Exception as error:
            errors[type(error).__name__] += 1
        else:
            latencies.add(clock() - due)

    def start(call: tuple[float, Awaitable[Any]]) -> None:
        tasks.add(task := loop.create_task(record(*call)))
        task.add_done_callback(tasks.discard)

    def collect() -> None:
        with contextlib.closing(loop):
            loop.run_until_complete(all_sent)
            loop.run_until_complete(asyncio.gather(all_sent, *tasks))

    collector = threading.Thread(target=collect, daemon=True)
    collector.start()
    try:
        yield lambda call: loop.call_soon_threadsafe(start, call)
    finally:
        loop.call_soon_threadsafe(all_sent.set_result, None)
    collector.join()


def measure_open_loop(
    send: Callable[[random.Random], Any],
    rate: float,
    seconds: float,
    seed: int,
    phase: Phase,
    more: Callable[[], object] = lambda: True,
    collect: Callable[[Histogram, Counter[str]], contextlib.AbstractContextManager[AddReply]] = collect_in_order,
) -> CallStats:
    """Send calls in an open loop with Poisson arrivals, without waiting for earlier replies.

    ``send`` returns a pending reply, which ``collect`` waits for in another thread. Latency is measured from the
    scheduled send time, so it includes queueing delay and any lag in the client. The load ends early if ``more()``
    is false.
    """
    latencies, errors, rng = Histogram(), Counter[str](), random.Random(seed)
    late, refused = 0, Counter[str]()  # `errors` belongs to the collector thread
    with watch_cpu(f"open loop at {format_rate(rate)}"), collect(latencies, errors) as add_reply:
        due = begin = clock()
        end, deadline = begin + seconds, begin + MAX_OVERRUN_FACTOR * seconds
        while more() and (due := due + rng.expovariate(rate)) < end:
            now = clock()
            if due > now:
                phase.advance(now - begin, len(latencies))
                time.sleep(max(0.0, due - clock()))
                now = clock()
            elif now > deadline:
                late += round((end - due) * rate)
                break
            late += now - due > LATE_SEND_SECONDS
            try:
                add_reply((due, send(rng)))
            except Exception as error:
                refused[type(error).__name__] += 1
    errors += refused
    check_late_sends(late, len(latencies) + errors.total(), rate)
    # At a low rate, the last reply arrives long before the schedule ends.
    return CallStats.from_latencies(latencies, max(clock(), min(due, end)) - begin, errors, late)
