"""Run the selected sections, optionally several times."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from rich.console import Console

from rayraft.console import format_duration, make_table
from rayraft.errors import BadConfiguration
from rayraft.lab.bench.aliases import section_key, section_label
from rayraft.lab.bench.metrics import cpu_ticks, describe_machines
from rayraft.lab.bench.progress import ProgressDisplay
from rayraft.lab.bench.report import Report
from rayraft.lab.bench.sections import SECTIONS, Plan, SectionFunction
from rayraft.lab.bench.sections.workloads import check_workloads
from rayraft.lab.bench.session import reserve_machines

DEFAULT_SECTIONS: Final = ("sequential", "links", "packed", "single", "workload", "kills")
ALL_SECTIONS_KEYWORD: Final = "all"


def run_sections(
    plan: Plan,
    sections: Iterable[str] | Mapping[str, SectionFunction],
    console: Console,
    repeats: int = 1,
    report: Report | None = None,
    stage: ProgressDisplay | None = None,
) -> Report:
    """Run the sections and print their tables. Raises BadConfiguration for an unknown section.

    Each repeat runs all sections, so a temporary slowdown does not skew a single section. Results are added to
    ``report`` as each section finishes, so the caller keeps them if a later section fails.
    """
    chosen = sections if isinstance(sections, Mapping) else {name: SECTIONS[name] for name in check_sections(sections)}
    report, stage = report or Report.of(plan), stage or ProgressDisplay(console)
    with reserve_machines(_max_nodes(plan, chosen), stage.print_line):
        return _run_and_print_sections(plan, chosen, console, repeats, report, stage)


def _max_nodes(plan: Plan, names: Collection[str]) -> int:
    """Return the size of the largest group that these sections start."""
    if SECTIONS.keys().isdisjoint(names):  # the user's own object is already running
        return 0
    return max(plan.nodes, *plan.group_sizes) if "nodes" in names else plan.nodes


def _run_and_print_sections(
    plan: Plan,
    chosen: Mapping[str, SectionFunction],
    console: Console,
    repeats: int,
    report: Report,
    stage: ProgressDisplay,
) -> Report:
    report.surroundings["machines"] = describe_machines()
    heading = make_table("rayraft bench", "", "")
    heading.show_header = False
    heading.columns[1].justify = "left"
    for row in report.heading():
        heading.add_row(*row)
    console.print(heading)
    for warning in report.warnings():
        console.print(f"[yellow]{warning}[/]")
    stolen, ticks = cpu_ticks()
    try:
        for repeat, name in _iterate_repeats_and_sections([*chosen], repeats, stage):
            try:
                results = chosen[name](plan, stage)
            except BaseException as error:
                report.ended_early = f"in section {section_label(name)}: {type(error).__name__}: {error}"
                raise
            report.add(repeat, name, results)
            console.print(results.table())
    finally:
        plan.shut_down_shared_group()
    stolen_now, ticks_now = cpu_ticks()
    report.surroundings["steal"] = round((stolen_now - stolen) / max(1, ticks_now - ticks), 3)
    if warning := report.steal_warning:
        console.print(f"[yellow]{warning}[/]")
    if repeats > 1:
        console.print(report.medians())
    return report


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
            stage.print_line(f"[dim][{index + 1}/{total}] {section_label(name)}{which}{rest}[/]")
        begin = time.monotonic()
        yield repeat, name
        took[name] = time.monotonic() - begin


def default_sections(plan: Plan, given: Collection[str]) -> list[str]:
    """Return the sections to run if the user named none: those that the ``given`` options are meant for."""
    return ["workload"] if {"workload", "properties"} & {*given} else [*DEFAULT_SECTIONS]


def check_plan(plan: Plan, names: Collection[str]) -> None:
    """Raise BadConfiguration if the sections cannot run with this plan."""
    plan.validate(names)
    if "workload" in names:
        check_workloads(plan)


def check_sections(names: Iterable[str]) -> list[str]:
    """Return the keys of the named sections, resolving aliases and `all`. Raises BadConfiguration."""
    names = list(dict.fromkeys(map(section_key, names)))
    if ALL_SECTIONS_KEYWORD in names:
        return list(SECTIONS)
    unknown = [name for name in names if name not in SECTIONS]
    if unknown or not names:
        problem = f"unknown section {', '.join(unknown)}" if any(unknown) else "no section selected"
        raise BadConfiguration(f"{problem}: choose from {', '.join(map(section_label, SECTIONS))}")
    return names
