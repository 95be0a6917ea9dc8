"""`rayraft chaos`: faults in a group on several machines, which are simulated on this one."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Final

import typer
from rich.markup import escape

from rayraft.cli.common import MEASURE, command, err, flag
from rayraft.console import make_console

GROUP: Final = "The group"


@command(
    MEASURE,
    exit_codes="0 when all answers were right, 1 when not or when the run failed, 2 for a wrong option.",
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
    from rayraft.lab.chaos import picture, run, schedule, show
    from rayraft.lab.chaos.machines import BedError, why_not

    possible = schedule.PLAIN if shards is None else tuple(schedule.FaultKind)
    kinds = tuple(kind for kind in possible if _chosen(kind.value, faults))
    if not kinds:
        others = f"; with --shards also: {', '.join(k.value for k in schedule.SPREAD)}" if shards is None else ""
        raise typer.BadParameter(
            f"no kind of fault begins like that; there are: {', '.join(k.value for k in possible)}{others}"
        )
    seed = run.new_seed() if seed is None else seed
    plan = run.ChaosPlan(minutes, seed, machines, kinds, repeats, pause, election_timeout, links, out_dir, shards)
    console = make_console()
    if plan_only:
        for _, fault in zip(range(2 * len(kinds)), plan.faults(), strict=False):
            console.print(str(fault), highlight=False)
        return
    if reason := why_not():
        err.print(f"[bold red]error:[/] machines cannot be simulated here: {reason}")
        raise typer.Exit(1)
    console.print(f"[bold]rayraft chaos[/], seed {seed}: run it again with --seed {seed}", highlight=False)
    view = show.LiveView(console)
    try:
        outcome = run.run_chaos(plan, view)
    except BedError as error:
        err.print(f"[bold red]error:[/] {escape(str(error))}", highlight=False)
        raise typer.Exit(1) from None
    finally:
        view.end()
    out_dir.mkdir(parents=True, exist_ok=True)
    run.write_json(outcome, out_dir / "chaos.json")
    console.print(show.figures(outcome))
    console.print(show.gap_table(outcome))
    for line in (*outcome.lost[:5], *outcome.repeated[:5], *outcome.wrong_work[:5], outcome.violation):
        if line:
            console.print(f"[red]{escape(line)}[/]", highlight=False)
    try:
        picture.draw_timeline(outcome, out_dir / "timeline.png")
        console.print(f"Timeline: {out_dir / 'timeline.png'}; record: {out_dir / 'chaos.json'}")
    except ImportError as error:
        console.print(f"[yellow]The picture is left out: {escape(str(error))}[/]")
    if not outcome.good:
        raise typer.Exit(1)


def _chosen(kind: str, wanted: str) -> bool:
    beginnings = [each.strip() for each in wanted.split(",") if each.strip()]
    return not beginnings or any(kind.startswith(beginning) for beginning in beginnings)
