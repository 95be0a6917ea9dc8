"""Benchmark a group while CPU-bound tasks occupy every core, with and without raised node priority.

python benchmarks/beside_tasks.py [--kills N] [--data-dir DIR] [--address ADDRESS]
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Annotated, NoReturn

import ray
import typer

from rayraft import Settings
from rayraft.bench.plan import Plan
from rayraft.bench.session import DataDirSettings, bench_session
from rayraft.bench.suite import run_sections
from rayraft.cli.lab.demo import DataDirOption, OptionalClusterAddressOption
from rayraft.ray.process.priority import NICENESS
from rayraft.util.console import make_table

ROWS = (
    ("idle machine", NICENESS, False),
    ("busy CPUs", NICENESS, True),
    ("busy CPUs, nodes at Ray worker priority", None, True),
)
METRICS = (
    *("sequential.commit.p50", "sequential.commit.p99"),
    *("kills.without_service.p50", "kills.without_service.max"),
)


def compute() -> NoReturn:
    while True:
        pass


@contextlib.contextmanager
def tasks(count: int) -> Iterator[None]:
    """Run ``count`` CPU-bound Ray tasks."""
    running = [ray.remote(num_cpus=1)(compute).remote() for _ in range(count)]
    try:
        yield
    finally:
        for task in running:
            ray.cancel(task, force=True)


def main(
    kills: Annotated[int, typer.Option(min=1, help="Number of leader kills per row.")] = 10,
    data_dir: DataDirOption = None,
    address: OptionalClusterAddressOption = None,
) -> None:
    """Measure put latency and leader failover while all CPUs are busy.

    Exit code: 0 on success, 1 if an acknowledged write was lost.
    """
    intact = True
    with bench_session(address) as console:
        output = make_table(
            "Latency and failover under CPU contention", "", "put p50", "put p99", "downtime p50", "downtime max"
        )
        for name, niceness, busy in ROWS:
            plan = Plan(settings=Settings(niceness=niceness), disks=DataDirSettings(data_dir), kills=kills)
            with tasks(int(ray.cluster_resources()["CPU"]) if busy else 0):
                report = run_sections(plan, ("sequential", "kills"), console)
            intact &= not report.broken
            figures = report.figures()
            output.add_row(name, *(figures[each].formatted_median for each in METRICS))
        console.print(output)
    if not intact:
        raise typer.Exit(1)


if __name__ == "__main__":
    typer.run(main)
