"""Start the clock of a load when all of its callers are ready, whether they are threads or Ray actors."""

import asyncio
import contextlib
import math
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import count
from operator import methodcaller
from typing import Any, Final, NamedTuple

import ray

from rayraft.bench.load.bottleneck import LATE_SEND_SECONDS, MAX_LATE_FRACTION, warn
from rayraft.lab.stats import clock
from rayraft.util.console import format_duration

DISPATCH_SECONDS_PER_ACTOR: Final = 0.005  # time for the Ray call that announces the start
SWITCH_SECONDS_PER_THREAD: Final = 0.0001

type Ready = Callable[[], None]  # a caller calls it once it is set up; it returns when the clock has started


class TimedRun:
    """The clock that the threads of one load share. The load is over after ``seconds``, or once it is stopped."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self.started_at, self.deadline, self.stopped = 0.0, math.inf, False
        self.error: BaseException | None = None

    def start(self) -> None:
        self.started_at = clock()
        self.deadline = self.started_at + self._seconds

    def is_over(self) -> bool:
        return self.stopped or clock() >= self.deadline

    def run_threads(
        self,
        works: Sequence[Callable[[Ready], None]],
        tick: Callable[[], None] = lambda: None,
        interval: float | None = None,
    ) -> float:
        """Run each work in its own thread, and return the seconds from the barrier until the last one returned.

        ``tick`` is called every ``interval`` seconds, and at the end. An error stops the run and propagates.
        """
        arrived, ends = threading.Semaphore(0), list[float]()
        gates, threads = [threading.Lock() for _ in works], list[threading.Thread]()
        passed, switch_interval = count(1), sys.getswitchinterval()

        def run(work: Callable[[Ready], None], gate: threading.Lock) -> None:
            def ready() -> None:
                arrived.release()
                gate.acquire()
                if next(passed) == len(works):
                    sys.setswitchinterval(switch_interval)

            try:
                work(ready)
            except BaseException as error:
                self.error, self.stopped = error, True
                arrived.release()  # it may have failed before it was ready
            ends.append(clock())

        try:
            try:
                for work, gate in zip(works, gates, strict=True):
                    gate.acquire()
                    thread = threading.Thread(target=run, args=(work, gate), daemon=True)
                    thread.start()
                    threads.append(thread)
                    arrived.acquire()
                # A thread that waits for the GIL wakes up once per switch interval, so thousands would use all the CPU
                # time. The interval is longer until the last one has passed its gate.
                sys.setswitchinterval(max(switch_interval, SWITCH_SECONDS_PER_THREAD * len(works)))
                self.start()
            except BaseException:
                self.stopped = True
                raise
            finally:
                # `map` keeps the GIL. With a `threading.Barrier`, each thread would wait for those that already run.
                [*map(methodcaller("release"), [gate for gate in gates if gate.locked()])]
            for thread in threads:
                while thread.is_alive():
                    thread.join(interval)
                    tick()
            tick()
        finally:
            self.stopped = True
            sys.setswitchinterval(switch_interval)
            for thread in threads:
                thread.join()
        if self.error is not None:
            raise self.error
        return max(ends, default=self.started_at) - self.started_at


def in_event_loop(callers: Iterable[Awaitable[None]]) -> Callable[[Ready], None]:
    """Return a work for `TimedRun.run_threads` that starts all callers together in a new event loop."""

    async def together(ready: Ready) -> None:
        tasks = asyncio.gather(*callers)
        ready()
        await tasks

    return lambda ready: asyncio.run(together(ready))


@contextlib.contextmanager
def temporary_actor(cls: type, *arguments: Any, **options: Any) -> Iterator[Any]:
    """Start an actor with Ray's ``options``. Kill it on exit, because an interrupt's traceback would keep it alive."""
    actor = ray.remote(num_cpus=0, **options)(cls).remote(*arguments)
    try:
        yield actor
    finally:
        ray.kill(actor)


class ActorRun(NamedTuple):
    """What one actor returned, and when it ran, in seconds since the common start."""

    result: Any
    began: float
    ended: float


def run_actors(actors: Sequence[Any], work: Callable[[Any], Any]) -> list[ActorRun]:
    """Wait until every actor has finished its earlier calls, then call ``work(instance)`` in all at the same moment."""
    ray.get([actor.__ray_ready__.remote() for actor in actors])
    asked = clock()
    offsets = [_clock_offset(actor) for actor in actors]
    start = clock() + max(clock() - asked, DISPATCH_SECONDS_PER_ACTOR * len(actors))
    calls = [one.__ray_call__.remote(_run_at, start + ahead, work) for one, ahead in zip(actors, offsets, strict=True)]
    runs, delays = zip(*ray.get(calls), strict=True)
    if max(delays) > max(LATE_SEND_SECONDS, MAX_LATE_FRACTION * elapsed(runs)):
        warn("barrier", f"A client process started {format_duration(max(delays))} late, which lowers the throughput.")
    return [*runs]


def elapsed(runs: Sequence[ActorRun]) -> float:
    """Return the seconds from the first start to the last finish."""
    return max(run.ended for run in runs) - min(run.began for run in runs)


def _clock_offset(actor: Any) -> float:
    """Return how far the actor's `clock` is ahead of this one, to within half a round trip."""
    sent = clock()
    theirs: float = ray.get(actor.__ray_call__.remote(_read_clock))
    received = clock()
    return 0.0 if sent <= theirs <= received else theirs - (sent + received) / 2  # one machine has one clock


def _read_clock(_: object) -> float:
    return clock()


def _run_at(instance: Any, start: float, work: Callable[[Any], Any]) -> tuple[ActorRun, float]:
    """Also return how long after ``start`` this call arrived."""
    delay = clock() - start
    time.sleep(max(0.0, -delay))
    began = clock() - start
    return ActorRun(work(instance), began, clock() - start), delay
