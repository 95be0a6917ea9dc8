"""Choose the sections of a run, and check its options against them."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, Final

from rayraft.bench.formats.bench_results import CONVERSIONS
from rayraft.bench.plan import Plan
from rayraft.bench.sections.index import CATALOG, SECTIONS, sections_using
from rayraft.bench.sections.workloads import check_workloads
from rayraft.errors import BadConfiguration

DEFAULT_SECTIONS: Final = ("sequential", "links", "batched", "pipelined", "ycsb", "failover")
ALL_SECTIONS_KEYWORD: Final = "all"
OPEN_LOOP_SECTIONS: Final = sections_using("rate")
# These run once for a list of group sizes: they compare the sizes themselves, or do not apply `nodes`.
RUN_ONCE_SECTIONS: Final = ("curve", "group-size", *(name for name in SECTIONS if name not in sections_using("nodes")))
# A reader assumes that these describe the whole run, so every section that ignores one is named. Any other option
# belongs to particular sections, and is reported only if none of them is selected.
GENERAL_OPTIONS: Final = frozenset(
    {"address", "machines", "nodes", "fsync", "links", "seconds", "warmup", "rate", "records", "value_size", "seed"}
    | {"commands", "callers", "clients", "outstanding", "batch", "in_flight"}
)
PLACEMENT_OPTIONS: Final = ("address", "machines")
MAX_SUGGESTED_SECTIONS: Final = 6


def default_sections(plan: Plan, given: Collection[str]) -> list[str]:
    """Return the sections to run if the user named none: those that the ``given`` options are meant for."""
    if {"workload", "properties"} & {*given}:
        return ["ycsb"]
    if plan.node_counts:
        return ["curve"]
    return ["open-loop"] if plan.rate else [*DEFAULT_SECTIONS]


def check_plan(plan: Plan, names: Collection[str], has_user_methods: bool = False) -> None:
    """Raise BadConfiguration if the sections cannot run with this plan."""
    for name in names:
        CATALOG[name].check(plan)
    if plan.rate and names and not has_user_methods and not {*names} & {*OPEN_LOOP_SECTIONS}:
        raise BadConfiguration(
            f"--rate applies to the sections {', '.join(OPEN_LOOP_SECTIONS)}, not "
            f"{', '.join(names)}: choose one of those, or remove --rate"
        )
    if "ycsb" in names:
        check_workloads(plan)


def check_sections(names: Iterable[str]) -> list[str]:
    """Return the named sections, with `all` expanded. Raises BadConfiguration."""
    names = list(dict.fromkeys(names))
    unknown = [name for name in names if name not in (*SECTIONS, ALL_SECTIONS_KEYWORD)]
    renamed = [f"{CONVERSIONS[name].section} instead of {name}" for name in unknown if name in CONVERSIONS]
    if renamed:
        raise BadConfiguration(f"unknown section {', '.join(unknown)}: use {', '.join(renamed)}")
    if unknown or not names:
        problem = f"unknown section {', '.join(unknown)}" if any(unknown) else "no section selected"
        raise BadConfiguration(f"{problem}: choose from {', '.join(SECTIONS)}")
    return list(SECTIONS) if ALL_SECTIONS_KEYWORD in names else names


def ignored_option_warnings(
    plan: Plan, given: Mapping[str, Any], sections: Mapping[str, str], spell: Callable[[str], str]
) -> Iterator[str]:
    """Yield a warning for each option in ``given`` and each reason why sections ignore it.

    ``sections`` maps the name of each selected section to its key in `CATALOG`. ``spell`` returns an
    option's name as the user writes it.
    """
    for option in given:
        if option not in PLACEMENT_OPTIONS and not sections_using(option):
            continue  # it concerns the run, not a section
        reasons = {name: _why_ignored(plan, given, key, option, spell) for name, key in sections.items()}
        if option not in GENERAL_OPTIONS and None in reasons.values():
            continue
        for reason in dict.fromkeys(reasons.values()):
            if reason is not None:
                names = ", ".join(name for name in reasons if reasons[name] == reason)
                yield f"{spell(option)} is ignored by {names}{reason and ': '}{reason}."


def _why_ignored(
    plan: Plan, given: Mapping[str, Any], section: str, option: str, spell: Callable[[str], str]
) -> str | None:
    """Return None if the section runs as the option says, or else an explanation, which may be empty."""
    record = CATALOG[section]
    if option in PLACEMENT_OPTIONS:
        return "it runs on the client's machine" if record.is_local else None
    if option in record.fixed:
        fixed = record.fixed[option]
        if option == "nodes":
            return None if plan.sizes_to_measure == (fixed,) else f"the group always has {fixed} nodes"
        always = "both settings are measured" if fixed is None else "the setting is always on"
        return None if given[option] == fixed else always
    if option not in record.options:
        users = sections_using(option)
        return f"it applies to {', '.join(users)}" if len(users) <= MAX_SUGGESTED_SECTIONS else ""
    if (other := record.overridden_by.get(option)) and other in given:
        return f"{spell(other)} takes precedence"
    if (section, option) == ("group-size", "nodes") and not plan.node_counts:
        return f"give a list of sizes, or set {spell('group_sizes')}"
    if (section, option) == ("ycsb", "outstanding") and plan.clients and not plan.rate:
        return f"{spell('clients')} takes precedence"
    is_for_etcd = (section, option) in (("disk", "etcd"), ("disk", "seconds"), ("steady-state", "etcd"))
    if is_for_etcd and "etcd" not in plan.disk_references:
        return f"it applies to etcd, which {spell('disk_references')} omits"
    return None
