"""Measure a group beside tasks that compute on every processor, with and without the priority of its nodes.

python benchmarks/beside_tasks.py [--kills N] [--data-dir DIR] [--address ADDRESS]
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Annotated, NoReturn

import ray
import typer

from rayraft import Settings
from rayraft.cli.lab.demo import DataDir, RunAddress
from rayraft.console import table
from rayraft.lab.bench.sections import Plan
from rayraft.lab.bench.session import Disks, bench_session
from rayraft.lab.bench.suite import run
from rayraft.ray.process.priority import NICENESS

ROWS = (
    ("nothing else runs", NICENESS, False),
    ("beside tasks", NICENESS, True),
    ("beside tasks, nodes at the priority of Ray's workers", None, True),
)
FIGURES = (
    *("sequential.commit.p50", "sequential.commit.p99"),
    *("kills.without_service.p50", "kills.without_service.max"),
)


def compute() -> NoReturn:
    while True:
        pass


@contextlib.contextmanager
def tasks(count: int) -> Iterator[None]:
    """Run ``count`` Ray tasks that do nothing but compute."""
    running = [ray.remote(num_cpus=1)(compute).remote() for _ in range(count)]
    try:
        yield
    finally:
        for task in running:
            ray.cancel(task, force=True)


def main(
    kills: Annotated[int, typer.Option(min=1, help="How often the leader's process is killed for each row.")] = 10,
    data_dir: DataDir = None,
    address: RunAddress = None,
) -> None:
    """Measure puts and kills of the leader beside busy processors.

    Exit code: 0 when done, 1 when an acknowledged write was lost.
    """
    intact = True
    with bench_session(address) as console:
        found = table("Beside tasks that compute", "", "put, p50", "p99", "leader killed, p50", "longest")
        for name, niceness, busy in ROWS:
            plan = Plan(settings=Settings(niceness=niceness), disks=Disks(data_dir), kills=kills)
            with tasks(int(ray.cluster_resources()["CPU"]) if busy else 0):
                report = run(plan, ("sequential", "kills"), console)
            intact &= not report.broken
            figures = report.figures()
            found.add_row(name, *(figures[each].shown for each in FIGURES))
        console.print(found)
    if not intact:
        raise typer.Exit(1)


if __name__ == "__main__":
    typer.run(main)
