"""Run a load on a replicated key-value store, with one writer or with many."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import threading
from array import array
from collections import deque
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import islice
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from rayraft.errors import ClientClosed
from rayraft.lab.bench.load import BATCHES, READS, WRITES, Load, LoadResult, Recorder, Style
from rayraft.lab.bench.rounds import EndedPuts, Puts, Rounds
from rayraft.lab.bench.stats import clock
from rayraft.lab.bench.witness import Witness
from rayraft.lab.bench.ycsb import Operation, key_name, operations

T = TypeVar("T")
TICK_SECONDS: Final = 0.1
CLOSED_SET: Final = 32  # puts that are prepared together; smaller sets cost up to a fifth of the throughput
SETS_UNDER_WAY: Final = 16  # sets into which a pipeline divides its plain puts

Answer: TypeAlias = "tuple[Any, Exception | None] | None"
NOTHING_YET: Final[Answer] = None  # is sent before the first call
# Yields methods of the handle with their arguments, and is sent each result and error.
Calls: TypeAlias = Generator[tuple[Any, tuple[Any, ...]], Any, None]


def run_load(
    handle: Any,
    load: Load,
    witness: Witness,
    on_tick: Callable[[float, int], None] = lambda elapsed, done: None,
    until: threading.Event | None = None,
) -> LoadResult:
    """Run a load to its end, or until the event ``until`` is set.

    ``on_tick(seconds, operations so far)`` is called ten times a second. A command without an answer within the
    handle's timeout counts as an error: its outcome is unknown, and it is not acknowledged.
    """
    run = Run(handle, load, witness)
    writers = [Writer(run, index) for index in range(load.writers)]
    works = [lambda: asyncio.run(_together(writers))] if load.style is Style.AWAITED else [one.write for one in writers]
    threads = [threading.Thread(target=run.guard, args=(work,), daemon=True) for work in works]
    gc.freeze()  # or a collection visits the witness's million records, and stops every thread for 0.4 s
    run.start()
    for thread in threads:
        thread.start()
    try:
        while alive := [thread for thread in threads if thread.is_alive()]:
            alive[0].join(TICK_SECONDS)
            on_tick(clock() - run.origin, sum(writer.done for writer in writers))
            run.over = run.over or (until is not None and until.is_set())
    finally:
        run.over = True
        for thread in threads:
            thread.join()
        gc.unfreeze()
    if run.error is not None:
        raise run.error
    seconds, total = clock() - run.origin, Recorder()
    for writer in writers:
        total.add(writer.book())
    return LoadResult(load, run.origin, seconds, total)


def run_beside(
    handle: Any,
    load: Load,
    witness: Witness,
    act: Callable[[], T],
    *,
    after: float = 0.0,
    on_tick: Callable[[float, int], None] = lambda elapsed, done: None,
    to_the_end: bool = False,
) -> tuple[LoadResult, T]:
    """Run a load, and do something else beside it that begins ``after`` so many seconds. Return the results of both.

    The load ends when that is done; with ``to_the_end`` it runs to its own end. It counts from the first call on, for
    to prepare a million puts takes seconds.
    """
    acting, over = list[Future[T]](), threading.Event()

    with ThreadPoolExecutor(1) as pool:

        def tick(elapsed: float, done: int) -> None:
            if not acting and elapsed >= after:
                acting.append(pool.submit(act))
                if not to_the_end:
                    acting[0].add_done_callback(lambda _: over.set())
            on_tick(elapsed, done)

        result = run_load(handle, load, witness, tick, over)
        return result, acting[0].result()


class Run:
    """The state that all writers of a load share."""

    def __init__(self, handle: Any, load: Load, witness: Witness) -> None:
        self.handle, self.load, self.witness = handle, load, witness
        self.origin, self.deadline, self.over = 0.0, float("inf"), False
        self.error: BaseException | None = None

    def start(self) -> None:
        """Start the clock, when everything is ready."""
        self.origin = clock()
        self.deadline = self.origin + (self.load.seconds or float("inf"))

    def is_over(self) -> bool:
        return self.over or clock() >= self.deadline

    def guard(self, work: Callable[[], None]) -> None:
        try:
            work()
        except BaseException as error:
            self.error, self.over = error, True


class Flight(NamedTuple):
    """A call under way. The version of a write is its own; a read must find at least its version."""

    operation: Operation
    key: int
    version: int
    begin: float  # of the operation
    sent: float
    result: Any


async def _together(writers: list[Writer]) -> None:
    await asyncio.gather(*(writer.await_each() for writer in writers))


class Writer:
    """One writer, with its operations and its own keys. Plain puts are prepared before the clock runs."""

    def __init__(self, run: Run, index: int) -> None:
        load = run.load
        self.recorder = Recorder()
        self._ended: list[EndedPuts] = []
        self._plain_puts = 0  # that have succeeded
        self._run, self._load, self._witness = run, load, run.witness
        self._get, self._put = run.handle.get, run.handle.put
        self._index, self._writers = load.first + index, load.all_writers
        total = load.operations
        self._share = None if total is None else total // load.writers + (index < total % load.writers)
        if load.is_plain_puts:
            size = load.batch if load.style in BATCHES else CLOSED_SET
            if load.style is Style.PIPELINED:
                size = max(1, load.width // SETS_UNDER_WAY)
            own = range(self._index, load.records, self._writers)
            self._sets = Rounds(run.witness, own, size, load.seed).take(self._share, run.is_over)

    def write(self) -> None:
        load = self._load
        if load.style in BATCHES:
            self._put_batches()
        elif load.style is Style.CLOSED:
            self._make_each()
        else:
            (self._pipeline_puts if load.is_plain_puts else self._pipeline)()

    @property
    def done(self) -> int:
        """How many operations have succeeded so far."""
        return self._plain_puts or len(self.recorder.times)

    def book(self) -> Recorder:
        """Return what was reached, when the load is over. Only then the witness learns of plain puts."""
        for ended in self._ended:
            ended.book(self.recorder)
        return self.recorder

    def _keep(self, ended: EndedPuts) -> None:
        self._ended.append(ended)
        self._plain_puts += len(ended.ends) - len(ended.failed)

    def _failed(self, error: Exception) -> None:
        self.recorder.errors[type(error).__name__] += 1

    # --- one call at a time -------------------------------------------------------------------------------------------

    def _make_each(self) -> None:
        calls, answer = self._calls(), NOTHING_YET
        with contextlib.suppress(StopIteration):
            while True:
                method, arguments = calls.send(answer)
                try:
                    answer = method(*arguments), None
                except Exception as error:
                    answer = None, error

    async def await_each(self) -> None:
        calls, answer = self._calls(), NOTHING_YET
        with contextlib.suppress(StopIteration):
            while True:
                method, arguments = calls.send(answer)
                try:
                    answer = await method.remote(*arguments), None
                except Exception as error:
                    answer = None, error

    def _calls(self) -> Calls:
        return self._each_put() if self._load.is_plain_puts else self._each_operation()

    def _each_put(self) -> Calls:
        run, put, error = self._run, self._put, None
        for puts in self._sets:
            begins, ends, failed = list[float](), list[float](), dict[int, Exception]()
            for call in zip(puts.names, puts.values, strict=True):
                begins.append(clock())
                _, error = yield put, call
                ends.append(clock())
                if error is not None:
                    failed[len(ends) - 1] = error
                    run.over |= isinstance(error, ClientClosed)  # no more calls are possible
                if run.over or ends[-1] >= run.deadline:
                    break
            self._keep(puts.ended(begins, ends, failed))

    def _each_operation(self) -> Calls:
        witness, error = self._witness, None
        for operation, key in self._operations():
            begin = sent = clock()
            if operation in READS:
                newest = witness.acknowledged(key)
                read, error = yield self._get, (key_name(key),)
                if error is None:
                    self.recorder.stale_reads += witness.saw(key, read, begin) < newest
                    sent = clock()
            if operation in WRITES and error is None:
                version, value = witness.next_value(key)
                _, error = yield self._put, (key_name(key), value)
                if error is None:
                    witness.wrote(key, version, sent)
                else:
                    witness.unsure(key, version, sent, error)
            if error is None:
                self.recorder.succeeded(operation, (begin,), (clock(),))
            else:
                self._failed(error)
                self._run.over |= isinstance(error, ClientClosed)
                error = None

    def _operations(self) -> Iterator[tuple[Operation, int]]:
        """Yield operations until the run is over. A key that is written is replaced by a near one of this writer."""
        load = self._load
        drawn = operations(load.workload, load.records, load.seed, client=self._index, clients=self._writers)
        for operation, key in islice(drawn, self._share):
            if self._run.is_over():
                return
            yield operation, self._own(key) if operation in WRITES else key

    def _own(self, key: int) -> int:
        """Return the nearest key of this writer. So every key has one writer, and hot keys stay hot."""
        if self._writers == 1 or key >= self._load.records:  # an inserted key belongs to its writer already
            return key
        own = key - key % self._writers + self._index
        return own if own < self._load.records else self._index

    # --- many calls under way -----------------------------------------------------------------------------------------

    def _send(self, method: Any, *arguments: Any) -> Any:
        """Send a call. One that cannot be sent ends as one that fails."""
        try:
            return method.remote(*arguments)
        except Exception as error:
            return self._refused(error)

    def _refused(self, error: Exception) -> Future[Any]:
        self._run.over |= isinstance(error, ClientClosed)
        refused = Future[Any]()
        refused.set_exception(error)
        return refused

    def _pipeline_puts(self) -> None:
        """Send one set of puts after another, and take the answers to the oldest one whenever enough are under way."""
        flight, put = deque[tuple[Puts, list[float], list[Any]]](), self._put.remote
        for puts in self._sets:
            begins, results = list[float](), list[Any]()
            flight.append((puts, begins, results))
            for name, value in zip(puts.names, puts.values, strict=True):
                begins.append(clock())
                try:
                    results.append(put(name, value))
                except Exception as error:
                    results.append(self._refused(error))
                if self._run.over:
                    break
            if len(flight) * len(puts.names) >= self._load.width:
                self._take_set(*flight.popleft())
        while flight:
            self._take_set(*flight.popleft())

    def _take_set(self, puts: Puts, begins: list[float], results: list[Any]) -> None:
        ends, failed = list[float](), dict[int, Exception]()
        for place, result in enumerate(results):
            try:
                result.result()
            except Exception as error:
                failed[place] = error
            ends.append(clock())
        self._keep(puts.ended(begins, ends, failed))

    def _pipeline(self) -> None:
        """Send one operation after another, and take an answer whenever enough are under way.

        Reads and writes overtake each other, but answers of one kind come in order.
        """
        reads, writes = deque[Flight](), deque[Flight]()

        def send(operation: Operation, key: int, begin: float, *, reading: bool) -> None:
            sent = clock()
            if reading:
                newest = self._witness.acknowledged(key)
                result = self._send(self._get, key_name(key))
                reads.append(Flight(operation, key, newest, begin or sent, sent, result))
            else:
                version, value = self._witness.next_value(key)
                result = self._send(self._put, key_name(key), value)
                writes.append(Flight(operation, key, version, begin or sent, sent, result))

        def take() -> None:
            oldest = [calls for calls in (reads, writes) if calls]
            answered = [calls for calls in oldest if calls[0].result.done()]
            calls = min(answered or oldest, key=lambda calls: calls[0].sent)
            operation, key, version, begin, sent, result = calls.popleft()
            try:
                found = result.result()
            except Exception as error:
                if calls is writes:
                    self._witness.unsure(key, version, sent, error)
                self._failed(error)
                return
            if calls is writes:
                self._witness.wrote(key, version, sent)
            else:
                self.recorder.stale_reads += self._witness.saw(key, found, sent) < version
                if operation is Operation.READ_MODIFY_WRITE:
                    send(operation, key, begin, reading=False)
                    return
            self.recorder.succeeded(operation, (begin,), (clock(),))

        for operation, key in self._operations():
            while len(reads) + len(writes) >= self._load.width:
                take()
            send(operation, key, 0.0, reading=operation in READS)
        while reads or writes:
            take()

    # --- batches ------------------------------------------------------------------------------------------------------

    def _put_batches(self) -> None:
        handle, is_one_command = self._run.handle, self._load.style is Style.MANY
        for puts in self._sets:
            count, begin, failed = len(puts.names), clock(), dict[int, Exception]()
            try:
                if is_one_command:
                    handle.put_many(dict(zip(puts.names, puts.values, strict=True)))
                else:
                    with handle.batch() as batch:
                        put = batch.put
                        for name, value in zip(puts.names, puts.values, strict=True):
                            put(name, value)
                    _ = batch.results  # raises the error of a put that failed
            except Exception as error:
                failed = dict.fromkeys(range(count), error)
                self._run.over |= isinstance(error, ClientClosed)
            self._keep(puts.ended(array("d", [begin]) * count, array("d", [clock()]) * count, failed))
