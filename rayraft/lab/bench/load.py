"""The definition and results of a load: YCSB operations issued in one of several client styles."""

from __future__ import annotations

import enum
from array import array
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from operator import sub
from typing import Final

from rayraft.errors import BadConfiguration
from rayraft.lab.bench.ycsb import PUT, Operation, Workload

# Tuples, because a set lookup would call the enum's hash function.
READS: Final = (Operation.READ, Operation.READ_MODIFY_WRITE)
WRITES: Final = (Operation.UPDATE, Operation.INSERT, Operation.READ_MODIFY_WRITE)


class ClientStyle(enum.Enum):
    CLOSED = "closed loop"  # each thread waits for a reply before its next call
    AWAITED = "awaited"  # a closed loop with coroutines in one event loop instead of threads
    PIPELINED = "pipelined"  # one thread keeps many calls in flight; the client batches them
    PACKED = "packed"  # the caller batches many commands into one call; each has its own result
    MANY = "many"  # one atomic command with many puts and one result, like a transaction in other stores


BATCHED_STYLES: Final = (ClientStyle.PACKED, ClientStyle.MANY)


@dataclass(frozen=True, slots=True)
class Load:
    """A load on a store. It ends after ``seconds`` or ``operations``, whichever comes first."""

    workload: Workload
    records: int
    style: ClientStyle = ClientStyle.PIPELINED
    width: int = 64  # client threads or coroutines, calls in flight, or batches in flight
    batch: int = 1000  # puts per batch
    seconds: float | None = None
    operations: int | None = None
    seed: int = 0
    # When several processes load one store: the index of this process's first writer, and the total number of writers.
    first: int = 0
    among: int | None = None  # None: this is the only process

    def __post_init__(self) -> None:
        for name in ("records", "width", "batch", "seconds", "operations"):
            figure = getattr(self, name)
            if figure is not None and not figure > 0:
                raise BadConfiguration(f"{name} must be above 0, not {figure}")
        if self.seconds is None and self.operations is None:
            raise BadConfiguration("a load needs a limit: set seconds or operations")
        if self.records < self.all_writers:
            raise BadConfiguration(
                f"{self.all_writers} writers need at least one record each, but there are only {self.records}"
            )
        if self.style in BATCHED_STYLES and not self.is_plain_puts:
            raise BadConfiguration(f"batches need plain puts, not workload {self.workload.name}")
        if self.style is ClientStyle.MANY and self.records < (needed := self.batch * self.all_writers):
            raise BadConfiguration(
                f"a command can put each key only once, so this load needs {needed} records, not {self.records}"
            )

    @property
    def is_plain_puts(self) -> bool:
        """Whether the load only writes, to uniformly chosen keys, so its values can be prepared in advance."""
        return self.workload == PUT

    @property
    def writers(self) -> int:
        return 1 if self.style is ClientStyle.PIPELINED else self.width

    @property
    def all_writers(self) -> int:
        return self.among or self.writers


@dataclass(slots=True)
class Recorder:
    """One thread's measurements. No other thread writes to it."""

    latencies: defaultdict[Operation, array[float]] = field(default_factory=lambda: defaultdict(lambda: array("d")))
    times: array[float] = field(default_factory=lambda: array("d"))  # when each operation succeeded
    errors: Counter[str] = field(default_factory=Counter)
    stale_reads: int = 0

    def succeeded(self, operation: Operation, begins: Sequence[float], ends: Sequence[float]) -> None:
        self.latencies[operation].extend(map(sub, ends, begins))
        self.times.extend(ends)

    def add(self, other: Recorder) -> None:
        for operation, latencies in other.latencies.items():
            self.latencies[operation].extend(latencies)
        self.times.extend(other.times)
        self.errors += other.errors
        self.stale_reads += other.stale_reads


@dataclass(frozen=True, slots=True)
class LoadResult:
    load: Load
    started_at: float  # start time
    seconds: float
    recorder: Recorder

    @property
    def operations(self) -> int:
        return len(self.recorder.times)

    @property
    def commands(self) -> int:
        """Return the number of acknowledged write commands. Reads are not counted."""
        return len(self.latencies(WRITES))

    @property
    def rate(self) -> float:
        return self.operations / self.seconds

    def latencies(self, kinds: Iterable[Operation] = Operation) -> array[float]:
        """Return the combined latencies of the given operation types."""
        combined = array("d")
        for kind in kinds:
            combined.extend(self.recorder.latencies.get(kind, ()))
        return combined
