"""Benchmark the put throughput of one shard relative to an unsharded group, in alternating rounds.

python benchmarks/shard_overhead.py [--seconds N] [--rounds N] [--data-dir DIR] [--address ADDRESS]
"""

import contextlib
from typing import Final

import typer

from rayraft.bench.load.definition import ClientStyle
from rayraft.bench.load.run import run_load
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import Series, Unit
from rayraft.bench.session import bench_session
from rayraft.cli.lab.demo import DataDirOption, OptionalClusterAddressOption
from rayraft.util.console import make_table

LOADS: Final = {
    "sequential puts": (ClientStyle.CLOSED, 1, 1),
    "one thread using .remote()": (ClientStyle.PIPELINED, 10_000, 1),
    "put_many with 2,000 keys": (ClientStyle.MANY, 8, 2_000),
}


def main(
    seconds: float = 1.0, rounds: int = 5, data_dir: DataDirOption = None, address: OptionalClusterAddressOption = None
) -> None:
    plan = Plan.from_options(data_dir, records=16_000)
    table = make_table("Throughput relative to an unsharded group", "", "never resharded", "after resharding")
    with bench_session(address) as console, contextlib.ExitStack() as stack:
        stage = ProgressDisplay(console)
        groups = [stack.enter_context(plan.preloaded_group(stage))]
        groups += [stack.enter_context(plan.preloaded_group(stage, shards=count)) for count in (1, 2)]
        groups[-1].handle.cluster.reshard(1)
        for name, shape in LOADS.items():
            rates = [
                [run_load(one.handle, one.put_only_load(*shape, seconds=seconds), one.verifier).rate for one in groups]
                for _ in stage.track(name, range(rounds))
            ]
            ratios = (Series(Unit.RATIO, True, [each[at] / each[0] for each in rates]) for at in (1, 2))
            table.add_row(name, *map(str, ratios))
        console.print(table)


if __name__ == "__main__":
    typer.run(main)
