"""Compare the commands of a user's own class with the calls of a plain Ray actor.

python benchmarks/own_class.py [--callers N] [--rounds N] [--data-dir DIR] [--address ADDRESS]
"""

import time
from collections.abc import Sequence
from statistics import median
from typing import Annotated, Any, NamedTuple

import ray
import typer

from rayraft import Handle, command
from rayraft.bench.report.metrics import Series, Unit
from rayraft.bench.session import DataDirSettings, bench_session, temporary_group
from rayraft.cli.lab.demo import DataDirOption, OptionalClusterAddressOption
from rayraft.util.console import make_table

KEYS = 1000
VALUE = b"v" * 256
ROUND_SECONDS = 1.0


class Records:
    def __init__(self) -> None:
        self.values: dict[int, bytes] = {}

    @command
    def put(self, key: int, value: bytes) -> int:
        self.values[key] = value
        return len(self.values)


class DeterministicRecords(Records):
    __rayraft_deterministic__ = True


class PlainRecords:
    def __init__(self) -> None:
        self.values: dict[int, bytes] = {}

    def put(self, key: int, value: bytes) -> int:
        self.values[key] = value
        return len(self.values)


class Caller:
    """A process that makes one blocking call at a time."""

    def __init__(self, targets: Sequence[Any]) -> None:
        self._targets = targets

    def run(self, position: int, seconds: float) -> list[float]:
        """Write to one of the targets, and return the latencies."""
        target = self._targets[position]
        is_replicated = isinstance(target, Handle)
        latencies: list[float] = []
        deadline = time.perf_counter() + seconds
        while (begun := time.perf_counter()) < deadline:
            key = len(latencies) % KEYS
            if is_replicated:
                target.put(key, VALUE)
            else:
                ray.get(target.put.remote(key, VALUE))
            latencies.append(time.perf_counter() - begun)
        return latencies


class Measurement(NamedTuple):
    latency: float  # the median of one caller, in seconds
    rate: float  # of all callers, per second


def measure(callers: Sequence[Any], position: int) -> Measurement:
    alone = ray.get(callers[0].run.remote(position, ROUND_SECONDS))
    begun = time.perf_counter()
    together = ray.get([caller.run.remote(position, ROUND_SECONDS) for caller in callers])
    elapsed = time.perf_counter() - begun
    return Measurement(median(alone), sum(map(len, together)) / elapsed)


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
        temporary_group(disks, Records, nodes=3) as checked,
        temporary_group(disks, DeterministicRecords, nodes=3) as declared,
    ):
        actor = ray.remote(num_cpus=0)(PlainRecords).remote()
        targets = {"Plain actor": actor, "Your class": checked, "Declared deterministic": declared}
        caller_class: Any = ray.remote(num_cpus=0)(Caller)
        processes = [caller_class.remote([*targets.values()]) for _ in range(callers)]
        positions = range(len(targets))
        for position in positions:
            measure(processes, position)  # the warm-up
        results = [[measure(processes, position) for position in positions] for _ in range(rounds)]
        output = make_table("Blocking writes of 256 bytes", "", "one caller, p50", f"{callers} processes")
        for position, name in enumerate(targets):
            latencies = Series(Unit.SECONDS, False, [each[position].latency for each in results])
            rates = Series(Unit.PER_SECOND, True, [each[position].rate for each in results])
            output.add_row(name, str(latencies), str(rates))
        console.print(output)


if __name__ == "__main__":
    typer.run(main)
