"""Run the selected sections, optionally several times."""

import contextlib
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Final

from rich.console import Console
from rich.markup import escape

from rayraft.bench.emulated import measured_round_trips
from rayraft.bench.group_watch import Watch, watch_groups
from rayraft.bench.harness.section import Section, SectionFunction
from rayraft.bench.load.bottleneck import collect_warnings
from rayraft.bench.observe import name_machines
from rayraft.bench.peers.etcd_binary import etcd_version
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.groups import distinct
from rayraft.bench.report.metrics import Unit
from rayraft.bench.report.report import Report
from rayraft.bench.report.results import Results
from rayraft.bench.section_keys import split_size, with_size
from rayraft.bench.sections.index import CATALOG, SECTIONS, USER_METHODS, sections_using
from rayraft.bench.selection import RUN_ONCE_SECTIONS, check_sections
from rayraft.bench.session import reserve_machines
from rayraft.lab.cpu import cpu_ticks, wait_until_idle
from rayraft.lab.environment import describe_machines
from rayraft.util.console import format_duration
from rayraft.util.text import counted

ETCD_SECTIONS: Final = sections_using("etcd")


def run_sections(
    plan: Plan,
    sections: Iterable[str] | Mapping[str, SectionFunction],
    console: Console,
    repeats: int = 1,
    report: Report | None = None,
    stage: ProgressDisplay | None = None,
    *,
    save_draft: Callable[[Report], None] = lambda draft: None,
    verbose: bool = False,
) -> Report:
    """Run the sections and print the report. Raises BadConfiguration for an unknown section.

    Each repeat runs all sections, so a temporary slowdown does not skew a single section. Results are added to
    ``report`` as each section finishes, so the caller keeps them if a later section fails. ``save_draft`` gets a
    copy whenever something is finished, because a process that is killed cannot save at its end.
    """
    chosen = sections if isinstance(sections, Mapping) else {name: SECTIONS[name] for name in check_sections(sections)}
    report, stage = report or Report.of(plan), stage or ProgressDisplay(console)
    if not chosen.keys().isdisjoint(ETCD_SECTIONS) and (version := etcd_version(plan.etcd or "etcd")):
        report.surroundings["etcd"] = version
    with reserve_machines(_max_nodes(plan, chosen), stage.print_line):
        host = report.surroundings
        host["was_idle"] = wait_until_idle(host["load_average"] / host["cores"])
        for warning in report.warnings():  # now, so that the user can stop a run that would be wasted
            stage.print_line(f"[yellow]{escape(warning)}[/]")
        try:
            _run_repeats(plan, expand_sizes(plan, chosen), repeats, report, stage, save_draft)
        finally:
            if report.repeats:
                with contextlib.suppress(OSError):  # the terminal may have hung up
                    report.print(console, verbose=verbose)
    return report


def expand_sizes(plan: Plan, chosen: Mapping[str, SectionFunction]) -> dict[str, SectionFunction]:
    """Return the sections to run by the key of their results: one per group size if the plan lists several."""
    expanded: dict[str, SectionFunction] = {}
    for name, measure in chosen.items():
        built_in = SECTIONS.get(name) is measure
        section = replace(CATALOG[name if built_in else USER_METHODS], measure=measure)
        for nodes in plan.node_counts if plan.node_counts and built_in and name not in RUN_ONCE_SECTIONS else [None]:
            expanded[with_size(name, nodes)] = partial(_run_section, section, nodes)
    return expanded


def _run_section(section: Section, nodes: int | None, plan: Plan, stage: ProgressDisplay) -> Results:
    began = time.time()
    plan = replace(plan, nodes=nodes or plan.nodes, rate=plan.rate if "rate" in section.options else None)
    try:
        with collect_warnings() as warnings, watch_groups(section.kills_nodes) as watch:
            results: Results = section.measure(section.with_fixed_options(plan), stage)
    except BaseException:
        if partial_results := stage.finished_so_far:
            stage.finished_so_far = _annotate(partial_results, nodes, began, warnings, watch)
        raise
    return _annotate(results, nodes, began, warnings, watch)


def _annotate(results: Results, nodes: int | None, began: float, warnings: dict[str, str], watch: Watch) -> Results:
    """Add what was observed while a section ran to its results."""
    title = f"{results.title} ({counted(nodes, 'node')})" if nodes else results.title
    samples = [metric.samples for metric in results.figures() if metric.samples is not None]
    rates = [metric.value for metric in results.figures() if metric.unit is Unit.PER_SECOND]
    if (samples or rates) and not any((*samples, *rates)):
        advice = "" if "errors" in warnings else " Increase --seconds or --rate."
        warnings["no calls"] = f"No call completed, so nothing was measured.{advice}"
    groups = distinct([watch.descriptions.values()])
    if any("tmpfs" in group.nodes.get("file_system", ()) for group in groups):
        warnings["tmpfs"] = "The data is on tmpfs, where fsync costs nothing. Choose a data directory on a disk."
    doubts, period = (*results.warnings, *warnings.values()), (began, time.time())
    return replace(results, title=title, warnings=doubts, period=period, groups=tuple(groups), paths=tuple(watch.paths))


def _max_nodes(plan: Plan, names: Collection[str]) -> int:
    """Return the size of the largest group that these sections start."""
    if SECTIONS.keys().isdisjoint(names):  # the user's own object is already running
        return 0
    return max(*plan.sizes_to_measure, *(plan.group_sizes if "group-size" in names else [0]))


def _run_repeats(
    plan: Plan,
    chosen: Mapping[str, SectionFunction],
    repeats: int,
    report: Report,
    stage: ProgressDisplay,
    save_draft: Callable[[Report], None],
) -> None:
    report.surroundings["machines"] = describe_machines()
    report.surroundings["machines_by_name"] = name_machines()
    if round_trips := measured_round_trips():
        report.surroundings["round_trip_ms"] = round_trips
    ticks = cpu_ticks()
    try:
        for repeat, name in _iterate_repeats_and_sections([*chosen], repeats, stage):
            stage.finished_so_far = None
            stage.on_keep = partial(_save_with, save_draft, report, repeat, name)
            try:
                results = chosen[name](replace(plan, repeat=repeat), stage)
            except BaseException as error:
                reason = f"{type(error).__name__}: {error}".removesuffix(": ")
                report.ended_early = f"in section {name}: {reason}"
                if stage.finished_so_far is not None:
                    _add(report, repeat, name, stage.finished_so_far)
                raise
            stage.keep(results)
            _add(report, repeat, name, results)
    finally:
        plan.shut_down_shared_group()
    _, steal = cpu_ticks().fractions_since(ticks)
    report.surroundings["steal"] = round(steal, 3)


def _save_with(save_draft: Callable[[Report], None], report: Report, repeat: int, name: str, results: Results) -> None:
    reason = f"in or after section {name}: the run was killed, or is still going on"
    draft = Report(report.surroundings, report.settings, [{**each} for each in report.repeats], reason)
    draft.add(repeat, name, results)
    save_draft(draft)


def _add(report: Report, repeat: int, name: str, results: Results) -> None:
    measures_etcd = not results.is_user_method and split_size(name)[0] in ETCD_SECTIONS
    if measures_etcd and "etcd" in report.surroundings:
        results = replace(results, notes=(*results.notes, f"etcd is version {report.surroundings['etcd']}"))
    report.add(repeat, name, results)


def _iterate_repeats_and_sections(names: list[str], repeats: int, stage: ProgressDisplay) -> Iterator[tuple[int, str]]:
    """Yield (repeat, section) in order, printing the estimated remaining time once it is known."""
    took: dict[str, float] = {}
    total = len(names) * repeats
    for index in range(total):
        repeat, name = index // len(names), names[index % len(names)]
        if total > 1:
            usual = sum(took.values()) / len(took) if took else 0.0
            remaining = sum(took.get(names[later % len(names)], usual) for later in range(index, total))
            rest = f", about {format_duration(round(remaining))} left" if took else ""
            which = f" (repeat {repeat + 1} of {repeats})" if repeats > 1 else ""
            stage.print_line(f"[dim][{index + 1}/{total}] {name}{which}{rest}[/]")
        begin = time.monotonic()
        yield repeat, name
        took[name] = time.monotonic() - begin
