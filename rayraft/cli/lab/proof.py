"""`rayraft simulate` runs the simulator, `rayraft check-history` judges recorded histories."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.markup import escape

from rayraft.cli.common import MEASURE, command, err, flag
from rayraft.console import make_console
from rayraft.errors import BadHistory
from rayraft.ray.settings import MAX_NODES

if TYPE_CHECKING:
    from rayraft.lab.history import Limits, Verdict


@command(MEASURE, exit_codes="0 when every run was right, 1 when one was not, 2 for a wrong option.")
def simulate(
    seeds: Annotated[
        int,
        typer.Option(
            metavar="N", help="How many runs; each has a seed of its own, from which all its faults follow.", min=1
        ),
    ] = 100,
    first: Annotated[int, typer.Option("--from", metavar="SEED", help="Seed of the first run.", min=0)] = 0,
    seed: Annotated[
        int | None, typer.Option(metavar="SEED", help="Run only this seed, such as one that has failed.", min=0)
    ] = None,
    story: Annotated[bool, flag("--story", help="With --seed: print everything that happens in the run.")] = False,
    nodes: Annotated[
        int | None,
        typer.Option(metavar="N", help="Nodes of each group. Default: 3 or 5, by the seed.", min=1, max=MAX_NODES),
    ] = None,
    seconds: Annotated[
        float,
        typer.Option(
            metavar="SECONDS", help="Simulated seconds with faults. Then the group gets time to recover.", min=0.1
        ),
    ] = 20,
    workers: Annotated[
        bool, flag("--workers", help="The clients take locks and jobs, watch, and die now and then.")
    ] = False,
    spread: Annotated[
        bool, flag("--spread", help="Four groups with one object, whose keys move between them.")
    ] = False,
    jobs: Annotated[
        int | None, typer.Option(metavar="N", help="Processes to use. Default: one per core.", min=1)
    ] = None,
) -> None:
    """Test the nodes' code on simulated networks, disks and clocks.

    Checks the rules of Raft after every step. Prints totals, and for a run that broke a rule what happened and the
    command that repeats it. Needs no Ray cluster.
    """
    from rayraft.lab.simulation import campaign  # not needed by the other commands

    if spread and (workers or nodes or story):
        raise typer.BadParameter("it goes with neither --workers nor --nodes nor --story", param_hint="--spread")
    setting = campaign.Setting(nodes, seconds, workers, spread)
    if story:
        if seed is None:
            raise typer.BadParameter("it shows one run, so choose that with --seed", param_hint="--story")
        raise typer.Exit(campaign.print_story(seed, setting))
    chosen = range(first, first + seeds) if seed is None else range(seed, seed + 1)
    totals = campaign.run_with_progress(chosen, setting, jobs, make_console(), err)
    raise typer.Exit(1 if totals.failures else 0)


@command(
    MEASURE,
    "check-history",
    "0 when all are linearizable, 1 when one is not, 2 when one is undecided or cannot be read.",
)
def check_history(
    files: Annotated[
        list[Path],
        typer.Argument(
            metavar="FILE",
            exists=True,
            dir_okay=False,
            help="Recorded calls and answers: Jepsen's log or EDN, or rayraft's JSON lines. The format is recognised.",
        ),
    ],
    steps: Annotated[
        int | None,
        typer.Option(
            metavar="N", help="Give up on a key after this many steps of the search; it is undecided then.", min=1
        ),
    ] = None,
) -> None:
    """Check whether recorded answers of a store could be right.

    They are right, or linearizable, when there is an order of all calls that explains every answer and keeps calls that
    did not overlap in the order in which they happened. Prints a line for each file, and where an answer fits into no
    order, which one.
    """
    from rayraft.lab.history import Limits, Verdict

    limits = Limits() if steps is None else Limits(steps=steps)
    found = {_check_history(path, limits) for path in files}
    if found != {Verdict.LINEARIZABLE}:
        raise typer.Exit(1 if Verdict.VIOLATED in found else 2)


def _check_history(path: Path, limits: Limits) -> Verdict | None:
    """Print the verdict on one file and return it; None if the file cannot be read."""
    from rayraft.lab.history import Verdict, check
    from rayraft.lab.history.formats import read

    begin = time.perf_counter()
    try:
        recorded = read(path)
        report = check(recorded.history, recorded.model, limits)
    except (BadHistory, OSError) as error:
        err.print(f"[bold red]error:[/] {escape(str(error))}", soft_wrap=True, highlight=False)
        return None
    style = {Verdict.LINEARIZABLE: "green", Verdict.VIOLATED: "bold red"}.get(report.verdict, "yellow")
    out = make_console()
    out.print(
        f"{escape(str(path))}: linearizable: [{style}]{report.verdict.value}[/] ({recorded.model.name}, "
        f"{report.operations:,} operations, {report.keys:,} keys, {time.perf_counter() - begin:.2f} s)",
        soft_wrap=True,
        highlight=False,
    )
    if story := report.explain():
        out.print(escape(story), soft_wrap=True, highlight=False)
    return report.verdict
