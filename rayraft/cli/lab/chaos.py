"""`rayraft chaos`: faults in a group on several machines, which are simulated on this one."""

from __future__ import annotations

import secrets
from itertools import islice
from pathlib import Path
from typing import Annotated, Final

import typer

from rayraft.cli.common import MEASURE, command, fail, flag, odd
from rayraft.console import make_console
from rayraft.lab.chaos.machines import BedError, why_not
from rayraft.lab.chaos.report import report
from rayraft.lab.chaos.run import ChaosPlan, run_chaos
from rayraft.lab.chaos.schedule import PLAIN, SPREAD, FaultKind

GROUP: Final = "The group"


@command(
    MEASURE,
    exit_codes="0 when all answers and recoveries were right, 1 when not or when the run failed, 2 for a wrong option.",
)
def chaos(
    minutes: Annotated[
        float,
        typer.Option(metavar="MINUTES", help="Begin new faults for so long. The last one is waited for.", min=0.1),
    ] = 2.0,
    seed: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Seed of the faults; the same seed, the same faults. Default: a new one, which is printed.",
            min=0,
        ),
    ] = None,
    machines: Annotated[
        int,
        typer.Option(metavar="N", help="Number of machines, with a node on each.", min=3, max=9, rich_help_panel=GROUP),
    ] = 5,
    shards: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Spread the object over this many groups at first, each with nodes on three machines. Then keys move "
            "between the groups as well, while other faults strike.",
            min=1,
            max=4,
            rich_help_panel=GROUP,
        ),
    ] = None,
    faults: Annotated[
        str,
        typer.Option(
            metavar="LIST",
            help="Kinds of faults, separated by commas; the beginning of a name is enough. Default: all. `--plan` "
            "shows their names.",
        ),
    ] = "",
    repeats: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Measure instead of testing: each kind of fault this many times, in turn. Two clients write all the "
            "time and record how long nobody was served. --minutes does not count then.",
            min=1,
        ),
    ] = None,
    pause: Annotated[
        float,
        typer.Option(
            metavar="SECONDS",
            help="How long a client waits between two calls. At 0 the machines, which share the processors of this "
            "one, are as busy as they can be, and much of the time without service is spent waiting for a processor.",
            min=0.0,
        ),
    ] = 0.0,
    election_timeout: Annotated[
        float,
        typer.Option(
            metavar="SECONDS",
            help="How long the followers hear nothing from a leader before they elect another one.",
            min=0.05,
            rich_help_panel=GROUP,
        ),
    ] = 1.0,
    links: Annotated[
        bool,
        flag(
            "--links/--no-links",
            help="Whether nodes and clients use TCP connections of their own, or only Ray's remote calls.",
            panel=GROUP,
        ),
    ] = True,
    out_dir: Annotated[
        Path, typer.Option("--out", metavar="DIR", help="Directory for timeline.png and chaos.json.")
    ] = Path("chaos-out"),
    plan_only: Annotated[bool, flag("--plan", help="Print the first faults of the schedule, and do nothing.")] = False,
) -> None:
    """Test a group on several machines while faults strike it.

    Processes are killed, networks cut, disks filled and more; `--plan` shows the kinds. The machines are simulated on
    this one, with networks and disks of their own, which needs Linux and root. Clients write and read all the while.
    Prints each fault, how soon the group was whole again, and in the end whether an acknowledged command was lost,
    applied twice or answered wrongly.
    """
    seed = secrets.randbelow(1 << 32) if seed is None else seed
    kinds = _kinds(faults, spread=shards is not None)
    plan = ChaosPlan(minutes, seed, machines, kinds, repeats, pause, election_timeout, links, out_dir, shards)
    if plan_only:
        for fault in islice(plan.faults(), 2 * len(kinds)):
            typer.echo(fault)
        return
    if shards is None:
        odd(machines)  # each gets a node: refuse it before they are started
    if reason := why_not():
        fail(f"machines cannot be simulated here: {reason}")
    console = make_console()
    console.print(f"[bold]rayraft chaos[/], seed {seed}: run it again with --seed {seed}", highlight=False)
    try:
        outcome = run_chaos(plan, console)
    except BedError as error:
        fail(str(error))
    report(outcome, console)
    if not outcome.good:
        raise typer.Exit(1)


def _kinds(wanted: str, spread: bool) -> tuple[FaultKind, ...]:
    possible = tuple(FaultKind) if spread else PLAIN
    beginnings = tuple(each.strip() for each in wanted.split(",") if each.strip())
    if kinds := tuple(kind for kind in possible if not beginnings or kind.value.startswith(beginnings)):
        return kinds
    names = ", ".join(kind.value for kind in possible)
    others = "" if spread else f"; with --shards also: {', '.join(kind.value for kind in SPREAD)}"
    raise typer.BadParameter(f"no kind of fault begins like that; there are: {names}{others}")
