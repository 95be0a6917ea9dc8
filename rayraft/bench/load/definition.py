"""The definition and results of a load: YCSB operations issued in one of several client styles."""

import enum
import math
import threading
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from operator import add, sub
from typing import Final

from rayraft.bench.load.ycsb import PUT_ONLY_WORKLOAD, Operation, Workload
from rayraft.bench.report.histogram import Histogram
from rayraft.bench.report.summary import Summary
from rayraft.errors import BadConfiguration

# Tuples, because a set lookup would call the enum's hash function.
READ_OPERATIONS: Final = (Operation.READ, Operation.READ_MODIFY_WRITE, Operation.SCAN)
WRITE_OPERATIONS: Final = (Operation.UPDATE, Operation.INSERT, Operation.READ_MODIFY_WRITE)
FINEST_SLOT_SECONDS: Final = 0.001
MAX_SLOTS: Final = 1 << 14


class ClientStyle(enum.Enum):
    CLOSED = "closed loop"  # each thread waits for a reply before its next call
    AWAITED = "awaited"  # a closed loop with coroutines in one event loop instead of threads
    PIPELINED = "pipelined"  # one thread keeps many calls in flight; the client batches them
    BATCHED = "batched"  # the caller batches many commands into one call; each has its own result
    MANY = "many"  # one atomic command with many puts and one result, like a transaction in other stores


BATCHED_STYLES: Final = (ClientStyle.BATCHED, ClientStyle.MANY)


@dataclass(frozen=True, slots=True)
class Load:
    """A load on a store. It ends after ``seconds`` or ``operations``, whichever comes first."""

    workload: Workload
    records: int
    style: ClientStyle = ClientStyle.PIPELINED
    width: int = 64  # client threads or coroutines, calls or batches in flight, or the backlog of an open loop
    batch: int = 1000  # puts per batch
    seconds: float | None = None
    operations: int | None = None
    seed: int = 0
    # When several processes load one store: the index of this process's first writer, and the total number of writers.
    first: int = 0
    among: int | None = None  # None: this is the only process
    rate: float | None = None  # if set, operations arrive in an open loop at this rate; needs the pipelined style
    pause_seconds: float = 0.0  # in the closed style, each thread pauses for up to this long before a call

    def __post_init__(self) -> None:
        for name in ("records", "width", "batch", "seconds", "operations", "rate"):
            figure = getattr(self, name)
            if figure is not None and not figure > 0:
                raise BadConfiguration(f"{name} must be above 0, not {figure}")
        if self.seconds is None and self.operations is None:
            raise BadConfiguration("a load needs a limit: set seconds or operations")
        if self.records < self.total_writer_count:
            raise BadConfiguration(
                f"{self.total_writer_count} writers need at least one record each, but there are only {self.records}"
            )
        if self.rate and self.style is not ClientStyle.PIPELINED:
            raise BadConfiguration(f"an open loop needs the pipelined style, not {self.style.value}")
        if self.style in BATCHED_STYLES and not self.is_uniform_put_only:
            raise BadConfiguration(f"batches need plain puts, not workload {self.workload.name}")
        if self.style is ClientStyle.MANY and self.records < (needed := self.batch * self.total_writer_count):
            raise BadConfiguration(
                f"a command can put each key only once, so this load needs {needed} records, not {self.records}"
            )

    @property
    def is_uniform_put_only(self) -> bool:
        """Whether the load only writes, to uniformly chosen keys, so its values can be prepared in advance."""
        return self.workload == PUT_ONLY_WORKLOAD

    @property
    def writer_count(self) -> int:
        return 1 if self.style is ClientStyle.PIPELINED else self.width

    @property
    def total_writer_count(self) -> int:
        return self.among or self.writer_count


class Timeline(Summary):
    """The number of events in each slot of time since ``origin``, and the times of the first and the last.

    When a run outgrows `MAX_SLOTS`, the slots become twice as long.
    """

    def __init__(self, origin: float = 0.0) -> None:
        super().__init__()
        self.origin, self.slot_seconds = origin, FINEST_SLOT_SECONDS
        self._counts, self._firsts, self._lasts = array("q"), array("d"), array("d")

    def edges(self) -> list[float]:
        """Return the first and last time of each slot, in order. They bound every gap that is longer than a slot."""
        return [time for _, first, last in self._slots() for time in (first, last)]

    def rates(self, origin: float, bucket: float) -> list[tuple[float, float]]:
        """Return (seconds since ``origin``, events per second) for each time bucket, including empty ones."""
        counts = Counter[int]()
        for count, first, last in self._slots():
            # A slot's events are taken to be evenly spaced.
            at, step, placed = math.floor((first - origin) / bucket), (last - first) / max(1, count - 1), 0
            while step and (end := origin + (at + 1) * bucket) <= last:
                before = min(count - 1, math.ceil((end - first) / step))
                counts[at] += before - placed
                at, placed = at + 1, before
            counts[at] += count - placed
        return [(at * bucket, counts[at] / bucket) for at in range(min(counts), max(counts) + 1)] if counts else []

    def _slots(self) -> Iterator[tuple[int, float, float]]:
        self._fold_pending()
        return (slot for slot in zip(self._counts, self._firsts, self._lasts, strict=True) if slot[0])

    def _fold(self, samples: list[float], weight: int) -> None:
        times, at = sorted(samples), 0
        while (last_slot := self._slot_of(times[-1])) >= MAX_SLOTS:
            self._coarsen()
        self._grow(last_slot + 1)
        while at < len(times):
            slot = self._slot_of(times[at])
            end = bisect_left(times, self.origin + (slot + 1) * self.slot_seconds, at + 1)
            self._counts[slot] += (end - at) * weight
            self._firsts[slot] = min(self._firsts[slot], times[at])
            self._lasts[slot] = max(self._lasts[slot], times[end - 1])
            at = end

    def _slot_of(self, time: float) -> int:
        return max(0, int((time - self.origin) / self.slot_seconds))

    def _grow(self, slots: int) -> None:
        if (missing := slots - len(self._counts)) > 0:
            self._counts += array("q", [0]) * missing
            self._firsts += array("d", [math.inf]) * missing
            self._lasts += array("d", [-math.inf]) * missing

    def _coarsen(self) -> None:
        self._grow(len(self._counts) + len(self._counts) % 2)
        self._counts = array("q", map(add, self._counts[::2], self._counts[1::2]))
        self._firsts = array("d", map(min, self._firsts[::2], self._firsts[1::2]))
        self._lasts = array("d", map(max, self._lasts[::2], self._lasts[1::2]))
        self.slot_seconds *= 2


@dataclass(slots=True)
class LatencyRecorder:
    """The measurements of a load, in bounded memory. All of its threads share one."""

    latencies: dict[Operation, Histogram] = field(default_factory=dict)
    completion_times: Timeline = field(default_factory=Timeline)  # when each operation succeeded
    errors: Counter[str] = field(default_factory=Counter)
    stale_reads: int = 0
    late: int = 0  # open loop: operations sent behind schedule, or never
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def record_success(self, operation: Operation, begin: float, end: float) -> None:
        self._histogram(operation).add(end - begin)
        self.completion_times.add(end)

    def record_successes(self, operation: Operation, begins: Sequence[float], ends: Sequence[float]) -> None:
        """Record operations in the order in which they were sent and answered."""
        if len(ends) > 1 and begins[0] == begins[-1] and ends[0] == ends[-1]:  # one batch
            self._histogram(operation).add_repeated(ends[0] - begins[0], len(ends))
            self.completion_times.add_repeated(ends[0], len(ends))
        elif ends:
            self._histogram(operation).extend(map(sub, ends, begins))
            self.completion_times.extend(ends)

    def record_error(self, error: Exception) -> None:
        with self._lock:
            self.errors[type(error).__name__] += 1

    def record_stale_read(self) -> None:
        with self._lock:
            self.stale_reads += 1

    def _histogram(self, operation: Operation) -> Histogram:
        try:
            return self.latencies[operation]
        except KeyError:
            return self.latencies.setdefault(operation, Histogram())


@dataclass(frozen=True, slots=True)
class LoadResult:
    load: Load
    started_at: float  # start time
    seconds: float
    recorder: LatencyRecorder
    cpu_seconds: float = 0.0  # used by this process

    @property
    def operations(self) -> int:
        return len(self.recorder.completion_times)

    @property
    def command_count(self) -> int:
        """Return the number of acknowledged write commands. Reads are not counted."""
        return len(self.latencies(WRITE_OPERATIONS))

    @property
    def rate(self) -> float:
        return self.operations / self.seconds

    def latencies(self, kinds: Iterable[Operation] = Operation) -> Histogram:
        """Return the combined latencies of the given operation types."""
        recorded = self.recorder.latencies
        return Histogram.merged(recorded[kind] for kind in kinds if kind in recorded)
