"""Benchmark the README's counter on a temporary group. To measure your own class, replace `Counter` and its calls.

python benchmarks/counter.py [--seconds N] [--repeats N] [--json FILE] [--data-dir DIR] [--address ADDRESS]
"""

from __future__ import annotations

from pathlib import Path

import typer

import rayraft
from rayraft.bench.session import DataDirSettings, bench_session, temporary_group
from rayraft.cli.lab.demo import DataDirOption, OptionalClusterAddressOption


# It is defined in a script, because classes in the rayraft package skip checks that a user's class pays for.
class Counter:
    def __init__(self) -> None:
        self.total = 0

    @rayraft.command
    def add(self, amount: int) -> None:
        self.total += amount

    @rayraft.query
    def read(self) -> int:
        return self.total


def main(
    seconds: float = 10.0,
    repeats: int = 1,
    json: Path | None = None,
    data_dir: DataDirOption = None,
    address: OptionalClusterAddressOption = None,
) -> None:
    with bench_session(address) as console, temporary_group(DataDirSettings(data_dir), Counter) as counter:
        report = rayraft.benchmark(
            counter.add, counter.read, arguments={"add": (1,)}, seconds=seconds, repeats=repeats, json=json
        )
        report.print(console)


if __name__ == "__main__":
    typer.run(main)
