"""`rayraft bench`: run benchmarks and compare their results."""

import copy
import inspect
import shlex
import sys
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, Final, get_type_hints

import typer
from typer.core import TyperCommand, TyperGroup

from rayraft.bench.emulated import emulated_machines, measured_round_trips, run_on_first_machine
from rayraft.bench.outputs import expand_path
from rayraft.bench.plan import PLAN_FIELDS_BY_OPTION, Plan, option_flag
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.quick import QUICK_KEYS, QUICK_SECTIONS, quick_options
from rayraft.bench.report.compare import compare, min_repeats
from rayraft.bench.report.report import Report, without_options
from rayraft.bench.request import parse_request
from rayraft.bench.sections.archive.store import with_archive_store
from rayraft.bench.sections.index import CATALOG, SECTIONS, SECTIONS_BY_TOPIC, sections_using
from rayraft.bench.selection import DEFAULT_SECTIONS
from rayraft.bench.session import bench_session
from rayraft.bench.suite import run_sections
from rayraft.cli.common import (
    HELP_PANEL_ESSENTIALS,
    Function,
    app,
    argument,
    build_help,
    command,
    fail,
    flag,
    option,
    print_error,
    warn,
    was_given,
    with_one_line_errors,
)
from rayraft.cli.lab.demo import DataDirOption, KeepDataFlag, OptionalClusterAddressOption
from rayraft.cli.lab.repeated_options import combine_repeats, typed_values
from rayraft.util.console import TextConsole, make_console

# What --help shows. --help-all and the CLI reference show everything.
MAIN_SECTIONS: Final = (
    *("sequential", "pipelined", "batched", "processes", "open-loop", "links"),
    *("failover", "ycsb", "curve", "group-size", "peers"),
)
MAIN_OPTIONS: Final = (
    *("only", "nodes", "seconds", "repeats", "address", "data_dir"),
    *("rate", "value_size", "processes", "workload", "properties", "json_file", "html"),
    *("markdown", "verbose", "help_all"),
)
# The panels of --help-all by task, in order, each with its options. The remaining options tune single sections.
HELP_PANELS: Final = {
    "Options": ("help_all",),  # the panel that has --help
    "Choose what to measure": ("only", "nodes", "seconds", "repeats", "warmup"),
    "Choose where to run": ("address", "machines", "delay_ms", "jitter_ms", "cores", "data_dir", "keep"),
    "Save the results": ("html", "markdown", "json_file", "csv_file", "hdr", "verbose"),
    "Shape the load": ("rate", "value_size", "records", "callers", "outstanding", "batch", "in_flight", "seed"),
    "Run YCSB workloads": ("workload", "properties", "clients"),
    "Compare with etcd or other settings": ("etcd", "fsync", "links"),
}
# Repeating one of these options extends its list.
LIST_OPTIONS: Final = (
    *("only", "nodes"),
    *(name for name, each in PLAN_FIELDS_BY_OPTION.items() if isinstance(each.default, tuple)),
)
OTHER_OPTIONS_PANEL: Final = "Size one section"
RUN_EXIT_CODES: Final = "0 on success; 1 if the run failed or an acknowledged write was lost; 2 for an invalid option."
METAVARS: Final = {
    "seconds": "SECONDS",
    "warmup": "SECONDS",
    "nodes": "LIST",
    "delay_ms": "MS",
    "jitter_ms": "MS",
    "sync_delay_ms": "MS",
    "array_mb": "MB",
    "state_mb": "MB",
    "etcd": "PATH",
    "archive": "URL",
    "archive_gb": "GB",
    "disk_minutes": "MINUTES",
}


def _section_lines(names: Iterable[str], aligned_with: Iterable[str] = SECTIONS) -> str:
    """Return an indented list of sections, each with the first line of its docstring."""
    width = max(map(len, aligned_with))
    return "\n".join(f"    {name:<{width}}  {(CATALOG[name].measure.__doc__ or '').splitlines()[0]}" for name in names)


def _help_text(*about_sections: str) -> str:
    paragraphs = [
        "Measure latency, throughput and failover time.",
        "  rayraft bench                            # the default sections: four minutes\n"
        "  rayraft bench --nodes 3,5,7 --html out   # plot latency against throughput\n"
        "  rayraft bench --only peers               # compare with etcd\n"
        "  rayraft bench --address HEAD:6379        # run on your Ray cluster",
        "Each section measures one thing, and one table sums them up. Choose sections with --only:",
        *about_sections,
    ]
    return build_help("\n\n".join(paragraphs), RUN_EXIT_CODES)


SHORT_HELP: Final = _help_text(
    _section_lines(MAIN_SECTIONS, aligned_with=MAIN_SECTIONS),
    f"`rayraft bench --help-all` lists all {len(SECTIONS)} sections and all options.",
)
FULL_HELP: Final = _help_text(
    *(f"  {topic}\n{_section_lines(one.key for one in each)}" for topic, each in SECTIONS_BY_TOPIC.items()),
    "Most sections also measure a baseline without rayraft, which separates rayraft's overhead from the machine's.",
)


def _sections_help(option: str) -> str:
    """Return a sentence that names the sections that apply an option, or else those that do not, if they are fewer."""
    users = sections_using(option)
    others = [name for name in SECTIONS if name not in users]
    if len(others) < len(users):
        return f"Ignored by: {', '.join(others)}." if others else ""
    return f"Used by: {', '.join(users)}." if users else ""


class CombinesRepeats:
    """Makes a command combine or report its repeated options."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        words = [*args]  # parsing consumes them
        rest: list[str] = super().parse_args(ctx, args)  # type: ignore[misc]
        combine_repeats(ctx, typed_values(self, ctx, words), LIST_OPTIONS)
        return rest


class QuickCommand(CombinesRepeats, TyperCommand):
    """`rayraft bench quick`."""


class BenchGroup(CombinesRepeats, TyperGroup):
    """Has a short help and a full one, which sorts the options into panels and names the sections that use each."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        by_name = {each.name: each for each in self.params}
        self._main_options = [copy.copy(by_name[name]) for name in MAIN_OPTIONS]
        panels = {name: panel for panel, names in HELP_PANELS.items() for name in names}
        for each in self.params:
            each.rich_help_panel = panels.get(each.name or "", OTHER_OPTIONS_PANEL)  # type: ignore[attr-defined]
            each.help = f"{each.help or ''} {_sections_help(each.name or '')}".strip()  # type: ignore[attr-defined]
        ranks = {name: rank for rank, name in enumerate(panels)}
        self.params.sort(key=lambda each: ranks.get(each.name or "", len(ranks)))

    def format_help(self, ctx: Any, formatter: Any) -> None:
        shown = copy.copy(self)
        if not ctx.meta.get("help_all"):
            shown.help, shown.params = SHORT_HELP, self._main_options
        TyperGroup.format_help(shown, ctx, formatter)


def _show_full_help(context: typer.Context, requested: bool) -> None:
    if requested:
        context.meta["help_all"] = True
        typer.echo(context.get_help())
        raise typer.Exit


bench = typer.Typer(cls=BenchGroup, invoke_without_command=True)
app.add_typer(bench, name="bench", help=FULL_HELP, rich_help_panel=HELP_PANEL_ESSENTIALS)


def _with_plan_options(**defaults: Any) -> Callable[[Function], Function]:
    """Add an option to a command for each plan setting, or only for the settings in ``defaults``."""

    def add(function: Function) -> Function:
        signature = inspect.signature(function, eval_str=True)
        own = [each for each in signature.parameters.values() if each.kind is not each.VAR_KEYWORD]
        hints = get_type_hints(Plan)
        for name, each in PLAN_FIELDS_BY_OPTION.items():
            if name in defaults or not defaults:
                own.append(
                    _plan_option_parameter(name, hints[each.name], defaults.get(name, each.default), each.metadata)
                )
        function.__signature__ = signature.replace(parameters=own)  # type: ignore[attr-defined]
        return function

    return add


def _plan_option_parameter(name: str, kind: Any, default: Any, about: Mapping[str, Any]) -> inspect.Parameter:
    shown, metavar = None, METAVARS.get(name, "N")
    flags: tuple[str, ...] = ()
    if name == "properties":
        kind, default, flags, metavar = list[str] | None, None, ("--property", "-p"), "KEY=VALUE"
    elif name == "nodes":
        kind, default = str, str(default)
    elif isinstance(default, tuple):  # show the default with spaces so that it can wrap
        parts = [getattr(part, "name", str(part)) for part in default]
        kind, default, shown, metavar = str, ",".join(parts), ", ".join(parts), "LIST"
    typed = option(metavar, about["help"], *flags, min=about["least"], show_default=shown or True)
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=Annotated[kind, typed])


@bench.callback()
@with_one_line_errors
@_with_plan_options()
def measure(
    context: typer.Context,
    only: Annotated[
        str,
        option(
            "LIST",
            "Comma-separated sections to run, or 'all'. Without it, --workload or -p runs the ycsb "
            "section, a list of --nodes runs curve, and --rate runs open-loop.",
            show_default=", ".join(DEFAULT_SECTIONS),
        ),
    ] = ",".join(DEFAULT_SECTIONS),
    repeats: Annotated[
        int,
        option(
            "N",
            f"Run all sections this many times and print the medians. Use {min_repeats()} or more to compare "
            "two runs with `rayraft bench compare`.",
            min=1,
        ),
    ] = 1,
    json_file: Annotated[
        Path | None, option("FILE", "Also write all metrics to this JSON file, for scripts and comparisons.", "--json")
    ] = None,
    html: Annotated[
        Path | None,
        option(
            "DIR",
            "Also write an HTML report with plots, and the metrics as JSON, to this directory. Requires `pip "
            "install 'rayraft\\[plot]'`.",
        ),
    ] = None,
    markdown: Annotated[
        Path | None, option("FILE", "Also write the main table and its conditions to this Markdown file.")
    ] = None,
    verbose: Annotated[
        bool, flag("--verbose", help="Also print the table of every section, with baselines, ratios and footnotes.")
    ] = False,
    csv_file: Annotated[
        Path | None, option("FILE", "Also write every number in the tables to this CSV file.", "--csv")
    ] = None,
    hdr: Annotated[
        Path | None,
        option(
            "DIR",
            "Also write the latency histograms to this directory, as HdrHistogram logs. Requires `pip install "
            "'rayraft\\[hdr]'`.",
        ),
    ] = None,
    fsync: Annotated[
        bool,
        flag(
            "--fsync/--no-fsync",
            help="Whether nodes sync to disk before replying. Turn it off to see the cost of durability.",
        ),
    ] = True,
    links: Annotated[
        bool,
        flag(
            "--links/--no-links", help="Whether nodes and clients use direct TCP connections or only Ray remote calls."
        ),
    ] = True,
    memory: Annotated[bool, flag("--memory", help="Run the memory section in addition to those in --only.")] = False,
    address: OptionalClusterAddressOption = None,
    machines: Annotated[
        int | None,
        option(
            "N",
            "Run across this many emulated machines on this host, each with its own network and disk. Requires "
            "Linux and root.",
            min=1,
        ),
    ] = None,
    cores: Annotated[
        float,
        option(
            "PART",
            "With --machines: the fraction of a core that each machine gets, such as 0.15. Clients run on an "
            "extra machine with no limit. With 0, all machines share the CPUs freely.",
            min=0.0,
        ),
    ] = 0.0,
    data_dir: DataDirOption = None,
    keep: KeepDataFlag = False,
    help_all: Annotated[
        bool,
        typer.Option(
            "--help-all", metavar="", help="Show all sections and options.", callback=_show_full_help, is_eager=True
        ),
    ] = False,
    **options: Any,
) -> None:
    if context.invoked_subcommand is None:
        _run(_given_options(context))


def _given_options(context: Any) -> dict[str, Any]:
    """Return the options that the user typed, under their names in `rayraft.benchmark`."""
    return {name.removesuffix("_file"): value for name, value in context.params.items() if was_given(context, name)}


def _typed_flag(name: str) -> str:
    """Return an option's flag. On an emulated machine, --address has taken the place of the user's --machines."""
    return option_flag("machines" if name == "address" and measured_round_trips() is not None else name)


def _run(options: Mapping[str, Any], *, quick: bool = False) -> None:
    options = {**options}
    verbose = options.pop("verbose", False)
    request = parse_request((), options, _typed_flag, quick=quick)
    outputs, address, names = request.outputs, request.address, [*request.sections]
    outputs.refuse_if_lost_with_job()
    if request.machines is not None:
        for warning in request.plan.option_warnings:  # the rerun has other options, so it may not repeat them
            warn(warning)
        raise typer.Exit(_run_on_simulated_machines(request.plan, request.machines, request.cores))
    if outputs.json is not None and request.repeats < min_repeats():
        typer.echo(
            f"To compare this run with another, `rayraft bench compare` needs {min_repeats()} repeats in each run: "
            f"add --repeats {min_repeats()}",
            err=True,
        )
    report = Report.of(request.plan)
    console = make_console()
    stage = ProgressDisplay(TextConsole(stderr=True))  # so that stdout begins with the results
    try:
        with with_archive_store(request.plan, names, address) as plan, bench_session(address, stage):
            run_sections(
                plan, names, console, request.repeats, report, stage, save_draft=outputs.save_draft, verbose=verbose
            )
    except BaseException:
        try:
            outputs.write(report, typer.echo)
        except Exception as second:
            print_error(f"the report could not be written either: {second}")
        raise
    outputs.write(report, typer.echo)
    if report.broken:
        fail(report.complaint)


def _run_on_simulated_machines(plan: Plan, count: int, cores: float) -> int:
    """Rerun this command on the first simulated machine and return its exit code. Raises BadConfiguration."""
    words = without_options(sys.argv[1:], "--machines", "--cores", "--data-dir")
    with emulated_machines(plan, count, cores) as machines:
        words += ["--data-dir", str(plan.disks.data_dir or machines.data)]  # the default is on each machine's own disk
        command = [sys.executable, "-m", "rayraft.cli", *words, "--address", machines.head]
        return run_on_first_machine(machines, command, shlex.join(["rayraft", *sys.argv[1:]]))


@command(None, "compare", "0 if the runs could be compared, regardless of the outcome; 2 otherwise.", bench)
def compare_runs(
    context: typer.Context,
    before: Annotated[Path, argument("A.json", "Output of `rayraft bench --json` before the change.")],
    after: Annotated[Path, argument("B.json", "Output of `rayraft bench --json` after the change.")],
    changed: Annotated[bool, flag("--changed", help="Show only metrics that got better or worse.")] = False,
) -> None:
    """Compare two runs and test each change for significance.

    Prints each metric from both runs, the change, and the p-value of an exact Mann-Whitney test over the repeats. A
    metric counts as better or worse if p is below 0.05. Also lists differences in settings, versions and hardware,
    which could explain a change.
    """
    for name in _given_options(context.parent):
        warn(f"{option_flag(name)} is ignored by compare, which runs no benchmark")
    comparison = compare(expand_path("A.json", before), expand_path("B.json", after))
    comparison.print(make_console(), only_changed=changed)


@command(None, "quick", RUN_EXIT_CODES, bench, QuickCommand)
@_with_plan_options(**{name: quick_options().get(name) for name in ("seconds", "records", "commands", "etcd")})
def quick_run(
    context: typer.Context,
    only: Annotated[
        str, option("LIST", "Comma-separated sections to run.", show_default=", ".join(QUICK_SECTIONS))
    ] = ",".join(QUICK_SECTIONS),
    keys: Annotated[
        int,
        option(
            "N",
            "Number of records for the snapshots section. The recovery section replays four times as many "
            "commands, and the memory section sends twice as many.",
            min=64,
        ),
    ] = QUICK_KEYS,
    data_dir: DataDirOption = None,
    address: OptionalClusterAddressOption = None,
    **options: Any,
) -> None:
    """Run many sections at small sizes, in about six minutes.

    Any other option of `rayraft bench` goes before `quick`, as in `rayraft bench --json run.json quick`.
    """
    before, after = _given_options(context.parent), _given_options(context)
    for name in sorted(before.keys() & after.keys()):
        warn(f"{option_flag(name)} is given twice: the value after `quick` is used")
    _run(before | after, quick=True)
