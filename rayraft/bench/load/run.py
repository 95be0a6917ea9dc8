"""Run a load against a replicated key-value store, with one or more writers."""

import asyncio
import contextlib
import gc
import math
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context
from functools import partial
from itertools import chain, islice
from typing import Any, Final

from rayraft.bench.load.barrier import Ready, TimedRun, in_event_loop
from rayraft.bench.load.bottleneck import LATE_SEND_SECONDS, check_cpu, check_errors, check_late_sends, warn
from rayraft.bench.load.definition import (
    BATCHED_STYLES,
    READ_OPERATIONS,
    WRITE_OPERATIONS,
    ClientStyle,
    LatencyRecorder,
    Load,
    LoadResult,
)
from rayraft.bench.load.loops import pipelined
from rayraft.bench.load.prepared_puts import PreparedPuts, PutGenerator
from rayraft.bench.load.verifier import WriteVerifier
from rayraft.bench.load.ycsb import Operation, generate_operations, generate_scan_lengths
from rayraft.errors import ClientClosed
from rayraft.lab.stats import clock

PROGRESS_INTERVAL_SECONDS: Final = 0.1
CLOSED_LOOP_KEY_SET_SIZE: Final = 32  # puts prepared together; smaller sets cost up to 20% of the throughput
MAX_UNUSED_KEY_FRACTION: Final = 0.05
KEY_SETS_IN_FLIGHT: Final = 16  # number of sets that a pipeline's in-flight puts are split into

type Reply = "tuple[Any, Exception | None] | None"  # None before the first call
# A sequential caller that does no I/O itself: it yields a handle method with its arguments and receives the `Reply`.
# This lets threads, coroutines and pipelines share the bookkeeping.
type CallGenerator = Generator[tuple[Any, tuple[Any, ...]], Any]


def run_load(
    handle: Any,
    load: Load,
    verifier: WriteVerifier,
    on_tick: Callable[[float, int], None] = lambda elapsed, done: None,
    until: Callable[[], bool] = lambda: False,
    writer_handles: Sequence[Any] = (),
) -> LoadResult:
    """Run a load until it ends or ``until()`` returns True.

    ``on_tick(elapsed seconds, completed operations)`` is called ten times per second. A command that times out counts
    as an error: it is unacknowledged and its outcome is unknown. ``writer_handles`` gives each writer its own handle.
    """
    return prepare_load(handle, load, verifier, writer_handles)(on_tick, until)


def prepare_load(
    handle: Any, load: Load, verifier: WriteVerifier, writer_handles: Sequence[Any] = ()
) -> Callable[..., LoadResult]:
    """Do the work that must not be timed. Return the rest of `run_load`, which takes ``on_tick`` and ``until``."""
    run = LoadRun(load, verifier)
    writers = [Writer(run, index, own) for index, own in enumerate(writer_handles or [handle] * load.writer_count)]
    if load.style is ClientStyle.AWAITED:
        return partial(run.measure, [in_event_loop(one.run_closed_loop_async() for one in writers)])
    return partial(run.measure, [one.write for one in writers])


def run_with_action[T](
    handle: Any,
    load: Load,
    verifier: WriteVerifier,
    act: Callable[[], T],
    *,
    after: float = 0.0,
    on_tick: Callable[[float, int], None] = lambda elapsed, done: None,
    to_the_end: bool = False,
) -> tuple[LoadResult, T]:
    """Run a load, and start ``act`` concurrently after ``after`` seconds. Return both results.

    The load stops when ``act`` returns, unless ``to_the_end`` is set. The delay counts from the first call, because
    preparing a million puts takes seconds.
    """
    acting: list[Future[T]] = []
    with ThreadPoolExecutor(1) as pool:

        def tick(elapsed: float, done: int) -> None:
            if not acting and elapsed >= after:
                acting.append(pool.submit(act))
            on_tick(elapsed, done)

        result = run_load(handle, load, verifier, tick, lambda: not to_the_end and any(one.done() for one in acting))
        return result, acting[0].result()


def _key_set_size(load: Load) -> int:
    if load.style is ClientStyle.PIPELINED:
        return max(1, load.width // KEY_SETS_IN_FLIGHT)
    return load.batch if load.style in BATCHED_STYLES else CLOSED_LOOP_KEY_SET_SIZE


def check_key_coverage(load: Load) -> None:
    """Warn if many records are left over when each writer's keys are split into whole key sets."""
    if not load.is_uniform_put_only or load.rate:
        return
    size, writers = _key_set_size(load), load.total_writer_count
    owned = (len(range(writer, load.records, writers)) for writer in range(writers))
    if (unused := sum(keys % size for keys in owned if keys > size)) > MAX_UNUSED_KEY_FRACTION * load.records:
        warn(
            "key coverage",
            f"The puts cover {load.records - unused:,} of the {load.records:,} records. To cover all, set --records to "
            f"a multiple of {size * writers:,}.",
        )


class LoadRun(TimedRun):
    """State shared by all writers of a load."""

    def __init__(self, load: Load, verifier: WriteVerifier) -> None:
        super().__init__(load.seconds or math.inf)
        self.load, self.verifier, self.recorder = load, verifier, LatencyRecorder()
        self._cpu_seconds_at_start = 0.0

    def start(self) -> None:
        self._cpu_seconds_at_start = time.process_time()
        super().start()
        self.recorder.completion_times.origin = self.started_at

    def measure(
        self,
        works: Sequence[Callable[[Ready], None]],
        on_tick: Callable[[float, int], None] = lambda elapsed, done: None,
        until: Callable[[], bool] = lambda: False,
    ) -> LoadResult:
        load, recorder = self.load, self.recorder

        def tick() -> None:
            on_tick(clock() - self.started_at, len(recorder.completion_times))
            if until():
                self.stopped = True

        gc.freeze()  # Otherwise a collection scans the verifier's million records and stalls every thread for 0.4 s.
        try:
            seconds = self.run_threads(works, tick, PROGRESS_INTERVAL_SECONDS)
        finally:
            gc.unfreeze()
        cpu_seconds = time.process_time() - self._cpu_seconds_at_start
        label = f"workload {load.workload.name}, {load.style.value}"
        check_cpu(cpu_seconds, seconds, label)
        check_errors(recorder.errors, label)
        check_late_sends(recorder.late, len(recorder.completion_times) + recorder.errors.total(), load.rate or 0.0)
        return LoadResult(load, self.started_at, seconds, recorder, cpu_seconds)


def _primed[T](stream: Iterator[T]) -> Iterator[T]:
    """Draw the first item now. That builds the stream's tables, which takes a second for a million records."""
    return chain([next(stream)], stream)


class Writer:
    """One client of a benchmark load, which writes only the keys that it owns.

    For a put-only load, its requests are prepared before timing starts.
    """

    def __init__(self, run: LoadRun, index: int, handle: Any) -> None:
        load = run.load
        self.recorder = run.recorder
        self._load_run, self._load, self._verifier = run, load, run.verifier
        self._handle, self._get, self._put = handle, handle.get, handle.put
        self._writer_index, self._total_writer_count = load.first + index, load.total_writer_count
        self._scan_lengths = generate_scan_lengths(load.workload, load.seed, self._writer_index)
        if load.workload.scan:
            self._scan_lengths = _primed(self._scan_lengths)
        total = load.operations
        self._operation_limit = (
            None if total is None else total // load.writer_count + (index < total % load.writer_count)
        )
        if load.is_uniform_put_only and not load.rate:
            size = _key_set_size(load)
            own = range(self._writer_index, load.records, self._total_writer_count)
            generator = PutGenerator(run.verifier, own, size, load.seed, load.writer_count)
            self._prepared_put_sets, self._key_set_size = generator.puts(self._operation_limit, run.is_over), size
        else:
            self._drawn = _primed(
                generate_operations(
                    load.workload, load.records, load.seed, client=self._writer_index, clients=self._total_writer_count
                )
            )

    def write(self, ready: Ready) -> None:
        load = self._load
        if load.rate:
            asyncio.run(self._run_open_loop(load.rate, ready))
            return
        ready()
        if load.style in BATCHED_STYLES:
            self._put_batches()
        elif load.style is ClientStyle.CLOSED:
            self._run_closed_loop()
        else:
            (self._pipeline_puts if load.is_uniform_put_only else self._run_pipelined)()

    # --- closed loop --------------------------------------------------------------------------------------------------

    def _closed_loop_calls(self) -> CallGenerator:
        if self._load.is_uniform_put_only:
            return self._put_call_generator()
        return self._mixed_call_generator(self._operations())

    def _run_closed_loop(self) -> None:
        caller = self._closed_loop_calls()
        answer: Reply = None
        with contextlib.suppress(StopIteration):
            while True:
                method, arguments = caller.send(answer)
                try:
                    answer = method(*arguments), None
                except Exception as error:
                    answer = None, error

    async def run_closed_loop_async(self) -> None:
        await self._drive_async(self._closed_loop_calls())

    @staticmethod
    async def _drive_async(caller: CallGenerator) -> None:
        answer: Reply = None
        with contextlib.suppress(StopIteration):
            while True:
                method, arguments = caller.send(answer)
                try:
                    answer = await method.remote(*arguments), None
                except Exception as error:
                    answer = None, error

    def _put_call_generator(self) -> CallGenerator:
        run, put, error = self._load_run, self._put, None
        pause = self._load.pause_seconds
        for puts in self._prepared_put_sets:
            begins, ends = list[float](), list[float]()
            for call in zip(puts.key_names, puts.values, strict=True):
                if pause:
                    time.sleep(random.uniform(0, pause))
                begins.append(clock())
                _, error = yield put, call
                ends.append(clock())
                if error is not None:
                    puts.errors_by_index[len(ends) - 1] = error
                    run.stopped |= isinstance(error, ClientClosed)  # no more calls are possible
                if run.stopped or ends[-1] >= run.deadline:
                    break
            puts.record(self.recorder, begins, ends)

    def _mixed_call_generator(self, drawn: Iterator[tuple[Operation, int]], due: float | None = None) -> CallGenerator:
        verifier, key_name, error = self._verifier, self._verifier.key_name, None
        pause = self._load.pause_seconds
        for operation, key in drawn:
            if pause:
                time.sleep(random.uniform(0, pause))
            begin = sent = clock()
            if operation in READ_OPERATIONS:
                oldest = verifier.oldest_readable_version(key)
                name = key_name(key)
                if operation is Operation.SCAN:  # its first record is verified like a read
                    rows, error = yield self._handle.scan_range, (name, None, next(self._scan_lengths))
                    read = rows[0][1] if rows and rows[0][0] == name else None
                else:
                    read, error = yield self._get, (name,)
                if error is None:
                    if verifier.record_read(key, read, begin) < oldest:
                        self.recorder.record_stale_read()
                    sent = clock()
            if operation in WRITE_OPERATIONS and error is None:
                version, value = verifier.next_value(key)
                _, error = yield self._put, (key_name(key), value)
                if error is None:
                    verifier.record_write(key, version, sent)
                else:
                    verifier.record_failed_write(key, version, sent, error)
            if error is None:
                self.recorder.record_success(operation, due or begin, clock())
            else:
                self.recorder.record_error(error)
                self._load_run.stopped |= isinstance(error, ClientClosed)
                error = None

    def _operations(self) -> Iterator[tuple[Operation, int]]:
        """Yield operations until the run ends, mapping each written key to a nearby key that this writer owns."""
        for operation, key in islice(self._drawn, self._operation_limit):
            if self._load_run.is_over():
                return
            yield operation, self._nearest_owned_key(key) if operation in WRITE_OPERATIONS else key

    def _nearest_owned_key(self, key: int) -> int:
        """Return the nearest key that this writer owns, so each key has one writer and hot keys stay hot."""
        if self._total_writer_count == 1 or key >= self._load.records:  # an inserted key already belongs to its writer
            return key
        own = key - key % self._total_writer_count + self._writer_index
        return own if own < self._load.records else self._writer_index

    # --- pipelined ----------------------------------------------------------------------------------------------------

    def _failed_future(self, error: Exception) -> Future[Any]:
        """Return a failed future for a call that could not be sent."""
        self._load_run.stopped |= isinstance(error, ClientClosed)
        refused = Future[Any]()
        refused.set_exception(error)
        return refused

    def _pipeline_puts(self) -> None:
        """Send prepared puts one key set at a time, waiting for the oldest set when too many are in flight."""
        width = math.ceil(self._load.width / self._key_set_size)
        for puts, begins, results in pipelined(map(self._send_prepared_puts, self._prepared_put_sets), width):
            ends = []
            for at, result in enumerate(results):
                try:
                    result.result()
                except Exception as error:
                    puts.errors_by_index[at] = error
                ends.append(clock())
            results.clear()  # otherwise freeing them would count toward the next set's latency
            puts.record(self.recorder, begins, ends)

    def _send_prepared_puts(self, puts: PreparedPuts) -> tuple[PreparedPuts, list[float], list[Any]]:
        begins, results, put = [], [], self._put.remote
        for name, value in zip(puts.key_names, puts.values, strict=True):
            begins.append(clock())
            try:
                results.append(put(name, value))
            except Exception as error:
                results.append(self._failed_future(error))
            if self._load_run.stopped:
                break
        return puts, begins, results

    def _run_pipelined(self) -> None:
        """Drive one caller per in-flight call from this thread, all drawing from one stream of operations.

        Reads and writes can overtake each other, but replies of the same kind arrive in order.
        """
        # Send time, future, caller.
        reads, writes = deque[tuple[float, Any, CallGenerator]](), deque[tuple[float, Any, CallGenerator]]()

        readers = Context()  # the callers are independent, but the client would keep one context's calls in order

        def resume(caller: CallGenerator, answer: Reply) -> None:
            try:
                method, arguments = caller.send(answer)
            except StopIteration:
                return
            try:
                result = method.remote(*arguments) if method is self._put else readers.run(method.remote, *arguments)
            except Exception as error:
                result = self._failed_future(error)
            (writes if method is self._put else reads).append((clock(), result, caller))

        drawn = self._operations()
        for _ in range(self._load.width):
            resume(self._mixed_call_generator(drawn), None)
        while in_flight := [calls for calls in (reads, writes) if calls]:
            answered = [calls for calls in in_flight if calls[0][1].done()]
            _, result, caller = min(answered or in_flight, key=lambda calls: calls[0][0]).popleft()
            try:
                answer: Reply = result.result(), None
            except Exception as error:
                answer = None, error
            resume(caller, answer)

    # --- open loop ----------------------------------------------------------------------------------------------------

    async def _run_open_loop(self, rate: float, ready: Ready) -> None:
        """Start operations as a Poisson process, and measure latency from their scheduled times."""
        loop, run, tasks = asyncio.get_running_loop(), self._load_run, set[asyncio.Task[None]]()
        backlog = threading.Semaphore(self._load.width)  # bounds the memory that an overloaded run takes

        async def perform(operation: tuple[Operation, int], due: float) -> None:
            self.recorder.late += clock() - due > LATE_SEND_SECONDS
            try:
                await self._drive_async(self._mixed_call_generator(iter([operation]), due))
            except Exception as error:
                run.error, run.stopped = error, True
            finally:
                backlog.release()

        def start(operation: tuple[Operation, int], due: float) -> None:
            tasks.add(task := loop.create_task(perform(operation, due)))
            task.add_done_callback(tasks.discard)

        def schedule() -> int:
            """Return the number of operations that were due but never started."""
            ready()
            rng, due = random.Random(self._load.seed), run.started_at
            for operation in self._operations():
                if (due := due + rng.expovariate(rate)) >= run.deadline:
                    while not run.is_over():  # the idle end of the schedule counts toward the duration
                        time.sleep(min(PROGRESS_INTERVAL_SECONDS, max(0.0, run.deadline - clock())))
                    break
                backlog.acquire()
                time.sleep(max(0.0, due - clock()))
                loop.call_soon_threadsafe(start, operation, due)
            return round(max(0.0, run.deadline - due) * rate) if clock() >= run.deadline else 0

        unsent = await asyncio.to_thread(schedule)  # in a thread, because asyncio rounds timers up to a millisecond
        await asyncio.gather(*tasks)
        self.recorder.late += unsent

    # --- batches ------------------------------------------------------------------------------------------------------

    def _put_batches(self) -> None:
        handle, is_one_command = self._handle, self._load.style is ClientStyle.MANY
        for puts in self._prepared_put_sets:
            count, begin = len(puts.key_names), clock()
            try:
                if is_one_command:
                    handle.put_many(dict(zip(puts.key_names, puts.values, strict=True)))
                else:
                    with handle.batch() as batch:
                        put = batch.put
                        for name, value in zip(puts.key_names, puts.values, strict=True):
                            put(name, value)
            except Exception as error:
                puts.errors_by_index = dict.fromkeys(range(count), error)
                self._load_run.stopped |= isinstance(error, ClientClosed)
            puts.record(self.recorder, [begin] * count, [clock()] * count)
