"""`rayraft demo`: load on a group, and its leader killed."""

from __future__ import annotations

import enum
from pathlib import Path
from typing import Annotated

import typer

from rayraft.cli.common import TRY, Nodes, command, flag
from rayraft.lab.bench.demo import run_demo
from rayraft.lab.bench.plan import Plan
from rayraft.lab.bench.session import Disks, bench_session
from rayraft.lab.bench.ycsb import ALL_WORKLOADS

# Options of the commands that start groups of their own.
DataDir = Annotated[
    Path | None,
    typer.Option(
        metavar="DIR",
        help="Directory for the nodes' data. Default: the system's temporary directory. Choose one on a disk if that "
        "is in memory (tmpfs).",
    ),
]
Keep = Annotated[bool, flag("--keep", help="Keep the nodes' data; else it is deleted at the end.")]
RunAddress = Annotated[
    str | None,
    typer.Option(
        "--address",
        metavar="HOST:PORT",
        help="A running Ray cluster to use. Default: RAY_ADDRESS, or else a new one on this machine, for this run.",
    ),
]
WorkloadName = enum.Enum("WorkloadName", {name: name for name in ALL_WORKLOADS}, type=str)  # type: ignore[misc]
DEFAULT_WORKLOAD = WorkloadName("A")


@command(TRY, exit_codes="0 when nothing was lost, 1 when something was or the run failed, 2 for a wrong option.")
def demo(
    workload: Annotated[
        WorkloadName,
        typer.Option(
            metavar="NAME",
            help="What the clients do. YCSB's A: half reads, half updates; B: 95 % reads; C: only reads; D: reads of "
            "new records; F: read-modify-write. W: only writes; put: the same, all keys alike.",
            case_sensitive=False,
        ),
    ] = DEFAULT_WORKLOAD,
    seconds: Annotated[
        float,
        typer.Option(metavar="SECONDS", help="How long to run it. The second load, W, takes half as long.", min=1),
    ] = 20,
    records: Annotated[int, typer.Option(metavar="N", help="Records in the store.", min=1)] = 10_000,
    nodes: Nodes = 3,
    value_size: Annotated[int, typer.Option(metavar="BYTES", help="Size of a record.", min=16)] = 1000,
    out_dir: Annotated[
        Path, typer.Option("--out", metavar="DIR", help="Directory for the pictures and for demo.json.")
    ] = Path("demo-out"),
    seed: Annotated[
        int, typer.Option(metavar="N", help="Seed of the random keys and values; the same seed, the same ones.")
    ] = 0,
    data_dir: DataDir = None,
    keep: Keep = False,
    address: RunAddress = None,
) -> None:
    """Kill the leader of a group under load, and see what is lost.

    Starts a key-value store, loads it with reads and writes, and kills the leader's process in the middle. Then does
    the same with writes only. Reads every record back, and prints for both: throughput, latency, how long nobody was
    served, and what was lost.
    """
    chosen, disks = (ALL_WORKLOADS[workload.value],), Disks(data_dir, keep)
    plan = Plan(
        seconds=seconds, nodes=nodes, records=records, value_size=value_size, seed=seed, workloads=chosen, disks=disks
    )
    with bench_session(address) as console:
        outcomes = run_demo(plan, out_dir, console)
    if not all(outcome.good for outcome in outcomes):
        raise typer.Exit(1)
