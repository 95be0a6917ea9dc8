"""Tell the user about each option that a selected section does not apply."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from rayraft.bench.aliases import section_label
from rayraft.bench.plan import Plan
from rayraft.bench.sections.index import CATALOG, sections_using

# A reader assumes that these describe the whole run, so every section that ignores one is named. Any other option
# belongs to particular sections, and is reported only if none of them is selected.
GENERAL_OPTIONS: Final = frozenset(
    {"address", "machines", "nodes", "fsync", "links", "seconds", "warmup", "rate", "records", "value_size", "seed"}
    | {"commands", "callers", "clients", "outstanding", "batch", "in_flight"}
)
PLACEMENT_OPTIONS: Final = ("address", "machines")
MAX_SUGGESTED_SECTIONS: Final = 6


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
                names = ", ".join(section_label(name) for name in reasons if reasons[name] == reason)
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
        return f"it applies to {', '.join(map(section_label, users))}" if len(users) <= MAX_SUGGESTED_SECTIONS else ""
    if (other := record.overridden_by.get(option)) and other in given:
        return f"{spell(other)} takes precedence"
    if (section, option) == ("nodes", "nodes") and not plan.node_counts:
        return f"give a list of sizes, or set {spell('group_sizes')}"
    if (section, option) == ("workload", "outstanding") and plan.clients and not plan.rate:
        return f"{spell('clients')} takes precedence"
    if section == "disk" and option in ("etcd", "seconds") and "etcd" not in plan.disk_references:
        return f"it applies to etcd, which {spell('disk_references')} omits"
    return None
