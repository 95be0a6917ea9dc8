"""Compare the calls of a user's own class with those of a plain Ray actor.

python benchmarks/own_class.py [--callers N] [--rounds N] [--data-dir DIR] [--address ADDRESS]
"""

import time
from collections.abc import Sequence
from statistics import median
from typing import Annotated, Any, NamedTuple

import numpy
import ray
import typer

from rayraft import Handle, get, query
from rayraft.bench.report.metrics import Series, Unit
from rayraft.bench.session import DataDirSettings, bench_session, temporary_group
from rayraft.cli.lab.demo import DataDirOption, OptionalClusterAddressOption
from rayraft.util.console import make_table

KEYS = 1000
VALUE = b"v" * 256
ARRAY_BYTES = 1_000_000
ARRAY_CALLS = 30
ROUND_SECONDS = 1.0


class UnmarkedRecords:
    def __init__(self) -> None:
        self.values: dict[int, Any] = {}

    def put(self, key: int, value: Any) -> int:
        self.values[key] = value
        return len(self.values)

    def read(self, key: int) -> Any:
        return self.values.get(key)


class Records(UnmarkedRecords):
    @query
    def read(self, key: int) -> Any:
        return self.values.get(key)


class DeterministicRecords(Records):
    __rayraft_deterministic__ = True


class Caller:
    """A process that makes one blocking call at a time."""

    def __init__(self, targets: Sequence[Any]) -> None:
        self._targets = targets

    def run(self, position: int, seconds: float) -> list[float]:
        """Write to one of the targets, and return the latencies."""
        latencies: list[float] = []
        deadline = time.perf_counter() + seconds
        while time.perf_counter() < deadline:
            latencies.append(self._time_call(position, "put", len(latencies) % KEYS, VALUE))
        return latencies

    def array_latencies(self, position: int) -> tuple[float, float]:
        """Return the median times to write an array, and to read it."""
        array = numpy.random.default_rng(0).random(ARRAY_BYTES // 8)
        writes = [self._time_call(position, "put", KEYS, array) for _ in range(ARRAY_CALLS)]
        reads = [self._time_call(position, "read", KEYS) for _ in range(ARRAY_CALLS)]
        self._time_call(position, "put", KEYS, VALUE)  # so that the other loads meet a small state
        return median(writes), median(reads)

    def _time_call(self, position: int, name: str, *args: Any) -> float:
        target = self._targets[position]
        method = getattr(target, name)
        begun = time.perf_counter()
        if isinstance(target, Handle):
            method(*args)
        else:
            ray.get(method.remote(*args))
        return time.perf_counter() - begun

    def rate_in_flight(self, position: int, *, alternates: bool) -> float:
        """Send writes, or writes and reads in turn, before waiting for any. Return the calls per second."""
        target = self._targets[position]
        wait = get if isinstance(target, Handle) else ray.get
        begun = time.perf_counter()
        pending = []
        for key in range(KEYS):
            if alternates and key % 2:
                pending.append(target.read.remote(key))
            else:
                pending.append(target.put.remote(key, VALUE))
        wait(pending)
        return KEYS / (time.perf_counter() - begun)


class Measurement(NamedTuple):
    latency: float  # the median of one caller, in seconds
    rate: float  # of all callers, per second
    writes_in_flight: float  # of one caller, per second
    mixed_in_flight: float
    array_write_latency: float
    array_read_latency: float


def measure(callers: Sequence[Any], position: int) -> Measurement:
    alone = ray.get(callers[0].run.remote(position, ROUND_SECONDS))
    begun = time.perf_counter()
    together = ray.get([caller.run.remote(position, ROUND_SECONDS) for caller in callers])
    elapsed = time.perf_counter() - begun
    writes = ray.get(callers[0].rate_in_flight.remote(position, alternates=False))
    mixed = ray.get(callers[0].rate_in_flight.remote(position, alternates=True))
    arrays = ray.get(callers[0].array_latencies.remote(position))
    return Measurement(median(alone), sum(map(len, together)) / elapsed, writes, mixed, *arrays)


def main(
    callers: Annotated[int, typer.Option(min=1, help="Number of caller processes.")] = 8,
    rounds: Annotated[int, typer.Option(min=1, help="Number of alternating rounds.")] = 9,
    data_dir: DataDirOption = None,
    address: OptionalClusterAddressOption = None,
) -> None:
    """Print latency and throughput: the median of the rounds, and their range."""
    disks = DataDirSettings(data_dir)
    with (
        bench_session(address) as console,
        temporary_group(disks, UnmarkedRecords, nodes=3) as unmarked,
        temporary_group(disks, Records, nodes=3) as marked,
        temporary_group(disks, DeterministicRecords, nodes=3) as declared,
    ):
        actor = ray.remote(num_cpus=0)(Records).remote()
        targets = {
            "Plain actor": actor,
            "No decorators": unmarked,
            "Marked query": marked,
            "Declared deterministic": declared,
        }
        caller_class: Any = ray.remote(num_cpus=0)(Caller)
        processes = [caller_class.remote([*targets.values()]) for _ in range(callers)]
        positions = range(len(targets))
        for position in positions:
            measure(processes, position)  # the warm-up
        results = [[measure(processes, position) for position in positions] for _ in range(rounds)]
        output = make_table("Values of 256 bytes", "", *targets)
        labels = ["one write, p50", f"writes, {callers} processes", "writes in flight", "writes and reads in flight"]
        labels += ["write of a 1 MB array, p50", "read of a 1 MB array, p50"]
        for field, label in zip(Measurement._fields, labels, strict=True):
            is_rate = not field.endswith("latency")
            unit = Unit.PER_SECOND if is_rate else Unit.SECONDS
            figures = ([getattr(each[position], field) for each in results] for position in positions)
            output.add_row(label, *(str(Series(unit, is_rate, values)) for values in figures))
        console.print(output)


if __name__ == "__main__":
    typer.run(main)
