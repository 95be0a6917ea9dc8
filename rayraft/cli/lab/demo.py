"""`rayraft demo`: kill a group's leader under load."""

import enum
from pathlib import Path
from typing import Annotated

import typer

from rayraft.bench.demo import run_demo
from rayraft.bench.load.ycsb import ALL_WORKLOADS
from rayraft.bench.plan import Plan
from rayraft.bench.session import DataDirSettings, bench_session
from rayraft.cli.common import HELP_PANEL_ESSENTIALS, NodeCountOption, command, flag, option
from rayraft.lab.output import prepare_output_directory

# Options shared by the commands that start their own groups.
DataDirOption = Annotated[
    Path | None,
    option(
        "DIR",
        "Directory for node data. Default: the system's temporary directory. If that is on tmpfs, choose a "
        "directory on a disk.",
    ),
]
KeepDataFlag = Annotated[bool, flag("--keep", help="Keep the node data instead of deleting it at the end.")]
OptionalClusterAddressOption = Annotated[
    str | None,
    option(
        "HOST:PORT",
        "Address of a running Ray cluster. Default: RAY_ADDRESS, or else a temporary local cluster.",
        "--address",
    ),
]
WorkloadName = enum.Enum("WorkloadName", {name: name for name in ALL_WORKLOADS}, type=str)  # type: ignore[misc]
DEFAULT_WORKLOAD = WorkloadName("A")


@command(
    HELP_PANEL_ESSENTIALS,
    exit_codes="0 if nothing was lost; 1 if data was lost or the run failed; 2 for an invalid option.",
)
def demo(
    workload: Annotated[
        WorkloadName,
        option(
            "NAME",
            "YCSB A (50% reads, 50% updates), B (95% reads), C (read-only), D (reads of recent records), E "
            "(scans) or F (read-modify-write); also W (write-only) or put (write-only, uniform keys).",
            case_sensitive=False,
        ),
    ] = DEFAULT_WORKLOAD,
    seconds: Annotated[
        float, option("SECONDS", "Duration of the workload. The second workload, W, runs for half as long.", min=1)
    ] = 20,
    records: Annotated[int, option("N", "Number of records in the store.", min=1)] = 10_000,
    nodes: NodeCountOption = 3,
    value_size: Annotated[int, option("BYTES", "Record size in bytes.", min=16)] = 1000,
    out_dir: Annotated[Path, option("DIR", "Directory for the plots and demo.json.", "--out")] = Path("demo-out"),
    seed: Annotated[int, option("N", "Seed for the random keys and values.")] = 0,
    data_dir: DataDirOption = None,
    keep: KeepDataFlag = False,
    address: OptionalClusterAddressOption = None,
) -> None:
    """Kill a group's leader under load and check for data loss.

    Starts a key-value store, runs reads and writes against it, and kills the leader's process halfway through. Then
    repeats this with writes only. Reads back every record and prints throughput, latency, downtime and lost writes for
    both workloads.
    """
    chosen, disks = (ALL_WORKLOADS[workload.value],), DataDirSettings(data_dir, keep)
    plan = Plan(
        seconds=seconds, nodes=nodes, records=records, value_size=value_size, seed=seed, workloads=chosen, disks=disks
    )
    prepare_output_directory(out_dir)
    with bench_session(address) as console:
        outcomes = run_demo(plan, out_dir, console)
    if not all(outcome.passed for outcome in outcomes):
        raise typer.Exit(1)
