"""Benchmark Ray tasks that send one command each, through a passed handle or by calling `connect`.

python benchmarks/in_tasks.py [--count N] [--rounds N] [--data-dir DIR] [--address ADDRESS]
"""

import time
from collections.abc import Callable
from statistics import median
from typing import Annotated, Any, NamedTuple

import ray
import typer

from rayraft import Handle, connect
from rayraft.bench.report.metrics import Series, Unit
from rayraft.bench.session import DataDirSettings, bench_session, temporary_group
from rayraft.cli.lab.demo import DataDirOption, OptionalClusterAddressOption
from rayraft.util.console import make_table

Call = Callable[[Any, int], None]


class Bare:
    """A baseline actor with a no-op `put`."""

    def put(self, key: str, value: int) -> None:
        """Do nothing."""


def bare(actor: Any, number: int) -> None:
    ray.get(actor.put.remote(str(number), number))


def passed(handle: Handle, number: int) -> None:
    handle.put(str(number), number)


def connected(name: str, number: int) -> None:
    connect(name).put(str(number), number)


class Measurement(NamedTuple):
    rate: float  # of concurrent tasks, per second
    latency: float  # the median of single tasks, in seconds


def measure(call: Call, target: Any, count: int) -> Measurement:
    task = ray.remote(num_cpus=0.5)(call)
    ray.get([task.remote(target, number) for number in range(count // 4)])  # start the worker processes
    begun = time.perf_counter()
    ray.get([task.remote(target, number) for number in range(count)])
    rate = count / (time.perf_counter() - begun)
    alone = []
    for number in range(count // 4):
        begun = time.perf_counter()
        ray.get(task.remote(target, number))
        alone.append(time.perf_counter() - begun)
    return Measurement(rate, median(alone))


def main(
    count: Annotated[int, typer.Option(min=8, help="Number of tasks of each kind.")] = 400,
    rounds: Annotated[int, typer.Option(min=1, help="Number of alternating rounds.")] = 3,
    data_dir: DataDirOption = None,
    address: OptionalClusterAddressOption = None,
) -> None:
    """Print task throughput and latency: the median of the rounds, and their range."""
    with bench_session(address) as console, temporary_group(DataDirSettings(data_dir), nodes=3) as handle:
        output = make_table(f"{count} tasks with one command each", "", "tasks/s", "p50", "p50 / baseline")
        actor = ray.remote(num_cpus=0)(Bare).remote()
        kinds: tuple[tuple[str, Call, Any], ...] = (
            ("baseline: no-op actor call", bare, actor),
            ("command through a passed handle", passed, handle),
            ("`connect` and command in each task", connected, handle.name),
        )
        results = [[measure(call, target, count) for _, call, target in kinds] for _ in range(rounds)]
        for at, (name, _, _) in enumerate(kinds):
            rates = Series(Unit.PER_SECOND, True, [each[at].rate for each in results])
            latencies = Series(Unit.SECONDS, False, [each[at].latency for each in results])
            ratios = Series(Unit.RATIO, False, [each[at].latency / each[0].latency for each in results])
            output.add_row(name, str(rates), str(latencies), str(ratios))
        console.print(output)


if __name__ == "__main__":
    typer.run(main)
