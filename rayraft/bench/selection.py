"""Choose the sections of a run, and check its options against them."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from rayraft.bench.aliases import section_key, section_label
from rayraft.bench.plan import Plan
from rayraft.bench.sections.index import CATALOG, SECTIONS, sections_using
from rayraft.bench.sections.workloads import check_workloads
from rayraft.errors import BadConfiguration

DEFAULT_SECTIONS: Final = ("sequential", "links", "packed", "single", "workload", "kills")
ALL_SECTIONS_KEYWORD: Final = "all"
OPEN_LOOP_SECTIONS: Final = sections_using("rate")
# These run once for a list of group sizes: they compare the sizes themselves, or do not apply `nodes`.
RUN_ONCE_SECTIONS: Final = ("curve", "nodes", *(name for name in SECTIONS if name not in sections_using("nodes")))


def default_sections(plan: Plan, given: Collection[str]) -> list[str]:
    """Return the sections to run if the user named none: those that the ``given`` options are meant for."""
    if {"workload", "properties"} & {*given}:
        return ["workload"]
    if plan.node_counts:
        return ["curve"]
    return ["offered"] if plan.rate else [*DEFAULT_SECTIONS]


def check_plan(plan: Plan, names: Collection[str], has_user_methods: bool = False) -> None:
    """Raise BadConfiguration if the sections cannot run with this plan."""
    for name in names:
        CATALOG[name].check(plan)
    if plan.rate and names and not has_user_methods and not {*names} & {*OPEN_LOOP_SECTIONS}:
        raise BadConfiguration(
            f"--rate applies to the sections {', '.join(map(section_label, OPEN_LOOP_SECTIONS))}, not "
            f"{', '.join(map(section_label, names))}: choose one of those, or remove --rate"
        )
    if "workload" in names:
        check_workloads(plan)


def check_sections(names: Iterable[str]) -> list[str]:
    """Return the keys of the named sections, resolving aliases and `all`. Raises BadConfiguration."""
    names = list(dict.fromkeys(map(section_key, names)))
    unknown = [name for name in names if name not in (*SECTIONS, ALL_SECTIONS_KEYWORD)]
    if unknown or not names:
        problem = f"unknown section {', '.join(unknown)}" if any(unknown) else "no section selected"
        raise BadConfiguration(f"{problem}: choose from {', '.join(map(section_label, SECTIONS))}")
    return list(SECTIONS) if ALL_SECTIONS_KEYWORD in names else names
