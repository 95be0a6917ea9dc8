"""`rayraft bench`: measure, and compare the figures of two runs."""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, Final, get_type_hints

import typer
from rich.markup import escape

from rayraft.cli.common import MEASURE, Function, command, err, flag, help_of, lab, one_line_errors
from rayraft.cli.lab.demo import DataDir, Keep, RunAddress
from rayraft.console import make_console
from rayraft.errors import BadConfiguration
from rayraft.lab.bench.aims import QUICK_SECTIONS, quick, summary
from rayraft.lab.bench.compare import compare, least_repeats
from rayraft.lab.bench.page import write_report
from rayraft.lab.bench.plan import OPTIONS
from rayraft.lab.bench.report import Report, without_options
from rayraft.lab.bench.sections import SECTIONS, Plan
from rayraft.lab.bench.session import bench_session
from rayraft.lab.bench.suite import DEFAULT_SECTIONS, check_sections, run
from rayraft.lab.chaos.machines import Machines, RayOptions, why_not

# Headings of the options.
GROUP: Final = "The group and its load"
SECTION: Final = "Options of single sections"
PLACE: Final = "Where it runs"


def _help() -> str:
    """The help text, with the first line of each section's docstring."""
    width = max(map(len, SECTIONS))
    sections = (
        f"  {name:<{width}}  {(measure.__doc__ or '').partition(chr(10))[0]}" for name, measure in SECTIONS.items()
    )
    return help_of(
        """Measure latency, throughput, and how long a failure takes.

        Each section measures one thing and prints a table. Most also measure a floor: bare Ray calls and
        synced writes of the same kind, without rayraft. So you see what is rayraft's part and what is the machine's.
        Without options it takes some four minutes.

        Sections:

        """
        + ("\n" + " " * 8).join(sections),
        "0 when done; 1 when it failed or an acknowledged write was lost; 2 for a wrong option.",
    )


bench = typer.Typer(invoke_without_command=True)
lab.add_typer(bench, name="bench", help=_help(), rich_help_panel=MEASURE)


def _with_plan(**defaults: Any) -> Callable[[Function], Function]:
    """Give a command an option for each setting of a plan; with ``defaults`` only for these."""

    def add(function: Function) -> Function:
        signature = inspect.signature(function, eval_str=True)
        own = [each for each in signature.parameters.values() if each.kind is not each.VAR_KEYWORD]
        hints = get_type_hints(Plan)
        for name, each in OPTIONS.items():
            if name in defaults or not defaults:
                own.append(_option(name, hints[each.name], defaults.get(name, each.default), each.metadata))
        function.__signature__ = signature.replace(parameters=own)  # type: ignore[attr-defined]
        return function

    return add


def _option(name: str, kind: Any, default: Any, about: Mapping[str, Any]) -> inspect.Parameter:
    section, shown, metavar = about["section"], None, "SECONDS" if name == "seconds" else "N"
    if isinstance(default, tuple):  # its default is shown with spaces, so that it can be wrapped
        parts = [getattr(part, "name", str(part)) for part in default]
        kind, default, shown, metavar = str, ",".join(parts), ", ".join(parts), "LIST"
    option = typer.Option(
        metavar=metavar,
        help=f"{section}: {about['help']}" if section else about["help"],
        min=about["least"],
        show_default=shown or True,
        rich_help_panel=SECTION if section else GROUP,
    )
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=Annotated[kind, option])


@bench.callback()
@one_line_errors
@_with_plan()
def measure(
    context: typer.Context,
    only: Annotated[
        str,
        typer.Option(
            metavar="LIST",
            help="Sections to run, separated by commas, or 'all'.",
            show_default=", ".join(DEFAULT_SECTIONS),
        ),
    ] = ",".join(DEFAULT_SECTIONS),
    repeats: Annotated[
        int,
        typer.Option(
            metavar="N",
            help="Run all sections this many times, and print the medians. To compare two runs with `rayraft bench "
            f"compare`, use {least_repeats()} or more.",
            min=1,
        ),
    ] = 1,
    json_file: Annotated[
        Path | None,
        typer.Option(
            "--json", metavar="FILE", help="Also write all figures to this file, for programs and to compare."
        ),
    ] = None,
    html: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Also write a report there: a web page with pictures, and the figures as JSON. Needs "
            "`pip install 'rayraft\\[plot]'`.",
        ),
    ] = None,
    fsync: Annotated[
        bool,
        flag(
            "--fsync/--no-fsync",
            help="Whether nodes sync to disk before they answer. Without it you see what durability costs.",
            panel=GROUP,
        ),
    ] = True,
    links: Annotated[
        bool,
        flag(
            "--links/--no-links",
            help="Whether nodes and clients use TCP connections of their own, or only Ray's remote calls.",
            panel=GROUP,
        ),
    ] = True,
    channels: Annotated[bool, typer.Option("--channels/--no-channels", hidden=True)] = True,  # what links were called
    memory: Annotated[
        bool, flag("--memory", help="Run the section memory besides those of --only.", panel=SECTION)
    ] = False,
    address: RunAddress = None,
    machines: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Simulate this many machines on this computer, with networks and disks of their own, and measure "
            "between them. Needs Linux and root.",
            min=1,
            rich_help_panel=PLACE,
        ),
    ] = None,
    cores: Annotated[
        float,
        typer.Option(
            metavar="PART",
            help="With --machines: the part of a core that each machine gets, such as 0.15. The clients run on one "
            "machine more, without a limit. 0: all machines share the processors freely.",
            min=0.0,
            rich_help_panel=PLACE,
        ),
    ] = 0.0,
    data_dir: DataDir = None,
    keep: Keep = False,
    **options: Any,
) -> None:
    if context.invoked_subcommand is not None:
        return
    plan = Plan.of(data_dir, keep, fsync, links and channels, **options)
    names = check_sections([*(name.strip() for name in only.split(",")), *["memory"] * memory])
    plan.check(names)
    _check_targets(json_file, html)  # before Ray is started, and machines are made
    if machines is not None:
        if address is not None:
            raise BadConfiguration("--machines starts a Ray cluster of its own: leave --address out")
        raise typer.Exit(_run_on_machines(machines, cores))
    if repeats < least_repeats():
        typer.echo(
            f"To compare this run with another, `rayraft bench compare` needs {least_repeats()} repeats in each: "
            f"add --repeats {least_repeats()} --json FILE"
        )
    report = Report.of(plan)
    try:
        with bench_session(address) as console:
            run(plan, names, console, repeats, report)
            judged = summary(report, only_measured=True)
            if judged.row_count:
                console.print(judged)
    except BaseException:
        try:
            _write(report, json_file, html)
        except Exception as second:
            err.print(f"[bold red]error:[/] the report could not be written either: {escape(str(second))}")
        raise
    _write(report, json_file, html)
    _exit(report)


def _run_on_machines(count: int, cores: float) -> int:
    """Simulate machines, run this command again on the first, and return its exit code. Raises BadConfiguration.

    With ``cores`` there is one machine more, the first, and only the others are limited to this part of a core each.
    """
    if reason := why_not():
        raise BadConfiguration(f"--machines simulates machines, which is not possible here: {reason}")
    words = without_options(sys.argv[1:], "--machines", "--cores")
    with Machines(count + bool(cores), ray=RayOptions(cores=cores)) as machines:
        if not any(word.startswith("--data-dir") for word in words):
            words += ["--data-dir", str(machines.data)]  # each machine has a disk of its own there
        return machines.popen(1, [sys.executable, "-m", "rayraft.cli", *words, "--address", machines.head]).wait()


def _check_targets(json_file: Path | None, html: Path | None) -> None:
    """Raise BadConfiguration if the report could not be written: better now than after minutes of measuring."""
    if html is not None and find_spec("matplotlib") is None:
        raise BadConfiguration("the pictures of --html need matplotlib: pip install 'rayraft[plot]', or use --json")
    for directory in filter(None, (json_file and json_file.parent, html)):
        try:
            directory.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise BadConfiguration(f"no report can be written to {directory}: {error.strerror}") from error
        if not os.access(directory, os.W_OK):
            raise BadConfiguration(f"no report can be written to {directory}: choose another place")


def _write(report: Report, json_file: Path | None, html: Path | None) -> None:
    """Write the report, also an incomplete one of a run that ended early: it may have taken long."""
    if not report.repeats:
        return
    if json_file is not None:
        report.save(json_file)
        typer.echo(f"All figures: {json_file}")
    if html is not None:
        typer.echo(f"The report: {write_report(report, html)}")


def _exit(report: Report) -> None:
    if report.broken:
        err.print(f"[bold red]error:[/] {report.complaint}")
        raise typer.Exit(1)


@command(None, "compare", "0 when the runs could be compared, whatever came of it; 2 when not.", bench)
def compare_runs(
    before: Annotated[
        Path, typer.Argument(metavar="A.json", help="File that `rayraft bench --json` wrote before the change.")
    ],
    after: Annotated[Path, typer.Argument(metavar="B.json", help="File that it wrote after the change.")],
    changed: Annotated[bool, flag("--changed", help="Show only figures that are better or worse.")] = False,
) -> None:
    """Show what changed between two runs, and whether it is more than chance.

    Prints each figure of both runs, the change, and p: how likely chance alone makes the runs differ as much, by an
    exact Mann-Whitney test over the repeats. Below 0.05 a figure counts as better or worse. Names settings, versions
    and machines that differ, for they may be the reason.
    """
    found = compare(before, after)
    found.print(make_console(), only_changed=changed)


@command(
    None,
    "quick",
    "0 whatever the figures are; 1 when it failed or an acknowledged write was lost; 2 for a wrong option.",
    bench,
)
@_with_plan(seconds=2, records=16_000, commands=600)
def quick_run(
    only: Annotated[
        str,
        typer.Option(
            metavar="LIST", help="Sections to run, separated by commas.", show_default=", ".join(QUICK_SECTIONS)
        ),
    ] = ",".join(QUICK_SECTIONS),
    keys: Annotated[
        int,
        typer.Option(
            metavar="N",
            help="Records in the section snapshots; recovery replays four times as many commands, memory sends twice "
            "as many.",
            min=64,
        ),
    ] = 50_000,
    data_dir: DataDir = None,
    address: RunAddress = None,
    **options: Any,
) -> None:
    """Check in some five minutes how far rayraft reaches its aims.

    An aim is a figure that rayraft shall reach, most of them in comparison with a floor or with another system, such as
    etcd. Prints each aim, what was measured, and whether it is met.
    """
    sizes = {"snapshot_keys": keys, "recovery_commands": 4 * keys, "memory_commands": 2 * keys}
    plan = quick(Plan.of(data_dir, **{**sizes, **options}))
    names = check_sections(name.strip() for name in only.split(","))
    plan.check(names)
    with bench_session(address) as console:
        report = run(plan, names, console)
        console.print(summary(report))
    _exit(report)
