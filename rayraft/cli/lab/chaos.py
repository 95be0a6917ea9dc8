"""`rayraft chaos`: injects faults into a group that runs on several simulated machines."""

import secrets
import sys
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Annotated, Final

import typer

from rayraft.cli.common import HELP_PANEL_TESTING, check_node_count, command, echo, fail, flag, option, was_given
from rayraft.lab.chaos.archive.report import RESULTS_FILE, format_round, report_archive_chaos
from rayraft.lab.chaos.archive.run import DEFAULT_UPLOAD_SECONDS, run_archive_chaos
from rayraft.lab.chaos.archive.schedule import Disaster, rounds
from rayraft.lab.chaos.report import PLOT_FILE, RECORD_FILE, report
from rayraft.lab.chaos.run import ChaosPlan, run_chaos
from rayraft.lab.chaos.schedule import FEATURE_FAULTS, UNSHARDED_FAULTS, FaultKind
from rayraft.lab.chaos.testbed.delay import Delay
from rayraft.lab.chaos.testbed.machines import BedError, why_not
from rayraft.lab.output import prepare_output_directory
from rayraft.util.console import make_console

HELP_PANEL_GROUP_OPTIONS: Final = "Group options"
HELP_PANEL_NETWORK_OPTIONS: Final = "Network options"
HELP_PANEL_ARCHIVE_OPTIONS: Final = "Archive options"
ARCHIVE_PARAMETERS: Final = ("archive", "upload_seconds", "minutes", "seed", "faults", "out_dir", "plan_only")


@command(
    HELP_PANEL_TESTING,
    exit_codes="0 if all responses and recoveries were correct, 1 if not or if the run or its final check did not "
    "finish, 2 on a usage error.",
)
def chaos(
    context: typer.Context,
    minutes: Annotated[
        float,
        option(
            "MINUTES",
            "Inject faults until this long after the command started, and at least one. The last recovery and the "
            "final check take at most two more minutes.",
            min=0.1,
        ),
    ] = 2.0,
    seed: Annotated[
        int | None,
        option(
            "N", "Random seed; the same seed reproduces the same faults. Default: a new seed, which is printed.", min=0
        ),
    ] = None,
    machines: Annotated[
        int, option("N", "Number of machines, one node each.", min=3, max=9, panel=HELP_PANEL_GROUP_OPTIONS)
    ] = 5,
    shards: Annotated[
        int | None,
        option(
            "N",
            "Start with this many shards, each with nodes on three machines. The object is then also resharded "
            "while other faults are injected.",
            min=1,
            max=4,
            panel=HELP_PANEL_GROUP_OPTIONS,
        ),
    ] = None,
    disk: Annotated[
        bool,
        flag(
            "--disk",
            help="Test a DiskKeyValue with about 100 MB of data that is rewritten and verified throughout. Adds the "
            "fault 'blackout', in which several machines lose power at once.",
            panel=HELP_PANEL_GROUP_OPTIONS,
        ),
    ] = False,
    tls: Annotated[
        bool, flag("--tls", help="Encrypt Ray's traffic and the links with TLS.", panel=HELP_PANEL_GROUP_OPTIONS)
    ] = False,
    gateway: Annotated[
        bool,
        flag(
            "--gateway",
            help="Connect half of the clients through a gateway. Adds the fault 'gateway killed'.",
            panel=HELP_PANEL_GROUP_OPTIONS,
        ),
    ] = False,
    mixed: Annotated[
        bool,
        flag(
            "--mixed",
            help="Let the seed choose at least two of --shards, --disk, --archive, --tls and --gateway, in addition to "
            "those that are given.",
            panel=HELP_PANEL_GROUP_OPTIONS,
        ),
    ] = False,
    faults: Annotated[
        str,
        option(
            "LIST",
            "Comma-separated fault kinds; a prefix of the name is enough. Default: all. Use `--plan` to see the names.",
        ),
    ] = "",
    repeats: Annotated[
        int | None,
        option(
            "N",
            "Measure downtime instead of testing: inject each kind of fault N times in rotation, while two "
            "clients write continuously and record each outage. Overrides --minutes.",
            min=1,
        ),
    ] = None,
    pause: Annotated[
        float,
        option(
            "SECONDS",
            "Delay between a client's calls. With --repeats and no delay, much of the measured downtime is CPU "
            "contention.",
            min=0.0,
        ),
    ] = 0.0,
    saturate: Annotated[
        bool,
        flag(
            "--saturate",
            help="Keep the full load even when no CPU is idle. By default, the load adapts so that processes can "
            "start.",
        ),
    ] = False,
    election_timeout: Annotated[
        float,
        option(
            "SECONDS",
            "How long followers wait without hearing from a leader before they start an election.",
            min=0.05,
            panel=HELP_PANEL_GROUP_OPTIONS,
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
        option(
            "MS",
            "Round-trip time between any two machines, in milliseconds. A list such as 1,1,1,1,40 gives each "
            "machine its own value; the round trip between two machines is then the mean of their values.",
            panel=HELP_PANEL_NETWORK_OPTIONS,
        ),
    ] = "0",
    jitter_ms: Annotated[
        float,
        option(
            "MS",
            "Vary each round trip randomly by up to this many milliseconds, without reordering packets.",
            panel=HELP_PANEL_NETWORK_OPTIONS,
        ),
    ] = 0.0,
    archive: Annotated[
        bool,
        flag(
            "--archive",
            help="Test the archive instead: repeatedly destroy a local cluster and all its disks under load, and "
            "restore it. Uses SeaweedFS if it is installed, or else a directory. Does not require root. With "
            "--shards, --disk, --tls, --gateway or --mixed: archive the object of an ordinary run, add the fault "
            "'archive unreachable', and restore the archive in the final check.",
            panel=HELP_PANEL_ARCHIVE_OPTIONS,
        ),
    ] = False,
    upload_seconds: Annotated[
        float,
        option(
            "SECONDS",
            "With --archive alone: how long an upload may take. The loss window must not exceed the upload "
            "interval plus this time.",
            min=0.0,
            panel=HELP_PANEL_ARCHIVE_OPTIONS,
        ),
    ] = DEFAULT_UPLOAD_SECONDS,
    out_dir: Annotated[Path, option("DIR", "Directory for the results and the plot.", "--out")] = Path("chaos-out"),
    plan_only: Annotated[bool, flag("--plan", help="Print the first faults in the schedule and exit.")] = False,
) -> None:
    """Test a multi-machine group under injected faults.

    Faults include killed processes, network partitions and full disks; `--plan` lists them. The machines are simulated
    locally, each with its own network and disk, which requires Linux and root. Clients read and write throughout.
    Prints each fault, the time to full recovery, and finally whether any acknowledged command was lost, was applied
    twice or returned a wrong result.
    """
    seed = secrets.randbelow(1 << 32) if seed is None else seed
    delay = Delay.parse(delay_ms, jitter_ms)
    plan = ChaosPlan(
        minutes,
        seed,
        machines,
        repeats=repeats,
        pause_s=pause,
        election_timeout=election_timeout,
        links=links,
        out=out_dir,
        shards=shards,
        delay=delay,
        disk=disk,
        archive=archive,
        tls=tls,
        gateway=gateway,
        saturate=saturate,
    )
    plan = plan.mixed() if mixed else plan
    is_archive_alone = plan.features == ["--archive"]
    _check_options_apply(context, is_archive_alone)
    if is_archive_alone:
        _archive_chaos(minutes, seed, faults, upload_seconds, out_dir, plan_only)
        return
    delay.check(machines)
    plan = replace(plan, kinds=_select_fault_kinds(faults, plan))
    if mixed:
        echo(f"--mixed with seed {seed} selects {' '.join(plan.features)}")
    if plan_only:
        for fault in islice(plan.faults(), 2 * len(plan.kinds)):
            echo(fault)
        return
    if plan.shards is None:
        check_node_count(machines)  # one node per machine, so validate the count before starting any
    if reason := why_not():
        fail(f"machines cannot be simulated here: {reason}")
    prepare_output_directory(out_dir, RECORD_FILE, PLOT_FILE)
    console = make_console()
    console.print(f"[bold]rayraft chaos[/], seed {seed}: reproduce with --seed {seed}", highlight=False)
    try:
        outcome = run_chaos(plan, console)
    except BedError as error:
        fail(str(error))
    report(outcome, console)
    if not outcome.passed:
        raise typer.Exit(1)


def _check_options_apply(context: typer.Context, archive: bool) -> None:
    for parameter in context.command.params:
        name, typed = parameter.name or "", parameter.opts[0]
        if not was_given(context, name):
            continue
        if archive and name not in ARCHIVE_PARAMETERS:
            raise typer.BadParameter(
                f"{typed} does not apply to --archive alone: remove one of them, or add --shards, --disk, --tls, "
                "--gateway or --mixed"
            )
        if not archive and name == "upload_seconds":
            raise typer.BadParameter(
                f"{typed} applies only to --archive alone: select no other feature, or remove {typed}"
            )


def _archive_chaos(minutes: float, seed: int, faults: str, upload_seconds: float, out: Path, plan_only: bool) -> None:
    prefixes = _parse_prefixes(faults)
    if not (disasters := [each for each in Disaster if not prefixes or each.value.startswith(prefixes)]):
        names = ", ".join(each.value for each in Disaster)
        raise typer.BadParameter(f"no fault kind of --archive starts with {faults!r}; choose from: {names}")
    if plan_only:
        for each in islice(rounds(seed, disasters), 2 * len(disasters)):
            echo(each)
        return
    if sys.platform != "linux":
        fail(f"--archive requires Linux, not {sys.platform}")
    prepare_output_directory(out, RESULTS_FILE)
    console = make_console()
    console.print(f"[bold]rayraft chaos --archive[/], seed {seed}: reproduce with --seed {seed}", highlight=False)
    outcome = run_archive_chaos(
        rounds(seed, disasters), 60 * minutes, upload_seconds, lambda result: echo(format_round(result))
    )
    report_archive_chaos(outcome, seed, out, console)
    if not outcome.passed:
        raise typer.Exit(1)


def _parse_prefixes(selection: str) -> tuple[str, ...]:
    return tuple(each.strip() for each in selection.split(",") if each.strip())


def _select_fault_kinds(selection: str, plan: ChaosPlan) -> tuple[FaultKind, ...]:
    options = [feature.split()[0] for feature in plan.features]
    possible = [*UNSHARDED_FAULTS, *(kind for name in options for kind in FEATURE_FAULTS.get(name, ()))]
    prefixes = _parse_prefixes(selection)
    if kinds := tuple(kind for kind in possible if not prefixes or kind.value.startswith(prefixes)):
        return kinds
    names = ", ".join(kind.value for kind in possible)
    others = "".join(
        f"; with {name} also: {', '.join(kind.value for kind in added)}"
        for name, added in FEATURE_FAULTS.items()
        if name not in options
    )
    raise typer.BadParameter(f"no fault kind starts with {selection!r}; choose from: {names}{others}")
