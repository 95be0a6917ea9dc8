"""`rayraft chaos`: injects faults into a group that runs on several simulated machines."""

from __future__ import annotations

import secrets
from itertools import islice
from pathlib import Path
from typing import Annotated, Final

import typer

from rayraft.cli.common import HELP_PANEL_BENCH_AND_TEST, check_node_count, command, fail, flag
from rayraft.console import make_console
from rayraft.lab.chaos.delay import Delay
from rayraft.lab.chaos.machines import BedError, why_not
from rayraft.lab.chaos.report import report
from rayraft.lab.chaos.run import ChaosPlan, run_chaos
from rayraft.lab.chaos.schedule import SHARDED_FAULTS, UNSHARDED_FAULTS, FaultKind

HELP_PANEL_GROUP_OPTIONS: Final = "Group options"
HELP_PANEL_NETWORK_OPTIONS: Final = "Network options"


@command(
    HELP_PANEL_BENCH_AND_TEST,
    exit_codes="0 if all responses and recoveries were correct, 1 if not or if the run failed, 2 on a usage error.",
)
def chaos(
    minutes: Annotated[
        float,
        typer.Option(metavar="MINUTES", help="How long to inject faults. The last fault runs to completion.", min=0.1),
    ] = 2.0,
    seed: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Random seed; the same seed reproduces the same faults. Default: a new seed, which is printed.",
            min=0,
        ),
    ] = None,
    machines: Annotated[
        int,
        typer.Option(
            metavar="N",
            help="Number of machines, one node each.",
            min=3,
            max=9,
            rich_help_panel=HELP_PANEL_GROUP_OPTIONS,
        ),
    ] = 5,
    shards: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Start with this many shards, each with nodes on three machines. The object is then also resharded "
            "while other faults are injected.",
            min=1,
            max=4,
            rich_help_panel=HELP_PANEL_GROUP_OPTIONS,
        ),
    ] = None,
    faults: Annotated[
        str,
        typer.Option(
            metavar="LIST",
            help="Comma-separated fault kinds; a prefix of the name is enough. Default: all. Use `--plan` to see the "
            "names.",
        ),
    ] = "",
    repeats: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Measure downtime instead of testing: inject each kind of fault N times in rotation, while two "
            "clients write continuously and record each outage. Overrides --minutes.",
            min=1,
        ),
    ] = None,
    pause: Annotated[
        float,
        typer.Option(
            metavar="SECONDS",
            help="Delay between a client's calls. At 0, the simulated machines saturate the CPUs that they share, "
            "and much of the measured downtime is CPU contention.",
            min=0.0,
        ),
    ] = 0.0,
    election_timeout: Annotated[
        float,
        typer.Option(
            metavar="SECONDS",
            help="How long followers wait without hearing from a leader before they start an election.",
            min=0.05,
            rich_help_panel=HELP_PANEL_GROUP_OPTIONS,
        ),
    ] = 1.0,
    links: Annotated[
        bool,
        flag(
            "--links/--no-links",
            help="Whether nodes and clients use direct TCP connections or only Ray remote calls.",
            panel=HELP_PANEL_GROUP_OPTIONS,
        ),
    ] = True,
    delay_ms: Annotated[
        str,
        typer.Option(
            metavar="MS",
            help="Round-trip time between any two machines, in milliseconds. A list such as 1,1,1,1,40 gives each "
            "machine its own value; the round trip between two machines is then the mean of their values.",
            rich_help_panel=HELP_PANEL_NETWORK_OPTIONS,
        ),
    ] = "0",
    jitter_ms: Annotated[
        float,
        typer.Option(
            metavar="MS",
            help="Vary each round trip randomly by up to this many milliseconds, without reordering packets.",
            rich_help_panel=HELP_PANEL_NETWORK_OPTIONS,
        ),
    ] = 0.0,
    out_dir: Annotated[
        Path, typer.Option("--out", metavar="DIR", help="Directory for timeline.png and chaos.json.")
    ] = Path("chaos-out"),
    plan_only: Annotated[bool, flag("--plan", help="Print the first faults in the schedule and exit.")] = False,
) -> None:
    """Test a multi-machine group under injected faults.

    Faults include killed processes, network partitions and full disks; `--plan` lists them. The machines are simulated
    locally, each with its own network and disk, which requires Linux and root. Clients read and write throughout.
    Prints each fault, the time to full recovery, and finally whether any acknowledged command was lost, was applied
    twice or returned a wrong result.
    """
    seed = secrets.randbelow(1 << 32) if seed is None else seed
    kinds = _select_fault_kinds(faults, sharded=shards is not None)
    delay = Delay.parse(delay_ms, jitter_ms)
    delay.check(machines)
    plan = ChaosPlan(minutes, seed, machines, kinds, repeats, pause, election_timeout, links, out_dir, shards, delay)
    if plan_only:
        for fault in islice(plan.faults(), 2 * len(kinds)):
            typer.echo(fault)
        return
    if shards is None:
        check_node_count(machines)  # one node per machine, so validate the count before starting any
    if reason := why_not():
        fail(f"machines cannot be simulated here: {reason}")
    console = make_console()
    console.print(f"[bold]rayraft chaos[/], seed {seed}: reproduce with --seed {seed}", highlight=False)
    try:
        outcome = run_chaos(plan, console)
    except BedError as error:
        fail(str(error))
    report(outcome, console)
    if not outcome.passed:
        raise typer.Exit(1)


def _select_fault_kinds(selection: str, sharded: bool) -> tuple[FaultKind, ...]:
    possible = tuple(FaultKind) if sharded else UNSHARDED_FAULTS
    prefixes = tuple(each.strip() for each in selection.split(",") if each.strip())
    if kinds := tuple(kind for kind in possible if not prefixes or kind.value.startswith(prefixes)):
        return kinds
    names = ", ".join(kind.value for kind in possible)
    others = "" if sharded else f"; with --shards also: {', '.join(kind.value for kind in SHARDED_FAULTS)}"
    raise typer.BadParameter(f"no fault kind starts with {selection!r}; choose from: {names}{others}")
