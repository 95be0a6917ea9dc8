"""Describes the machines of each entry in the web UI."""

from collections.abc import Mapping
from typing import Any

from rayraft.ray.admin.machine_status import GroupOnMachines, MachineLister, MachineStatus
from rayraft.ray.discovery.names import display_name, object_name_of, shard_number_of


def machine_fields(
    groups: Mapping[str, GroupOnMachines], list_machines: MachineLister, now: float
) -> dict[str, dict[str, Any]]:
    """Return the page's fields for each group, and for each sharded object as a whole, by the name of its entry."""
    entries: dict[str, dict[str, GroupOnMachines]] = {}
    for group in sorted(groups, key=shard_number_of):
        for name in (shown := display_name(groups, group), object_name_of(group)):
            entries.setdefault(name, {})[shown] = groups[group]
    return {name: _fields(MachineStatus(name, parts, list_machines), now) for name, parts in entries.items()}


def _fields(machines: MachineStatus, now: float) -> dict[str, Any]:
    return {
        "leaving": {machine: machines.condition(machine) for machine in machines.leaving},
        "machine_problems": [{"text": text, "level": level} for text, level in machines.problem_summary(now)],
        "switch_off_question": machines.switch_off_question,
        "switch_off": [{"text": text, "level": level} for text, level in machines.switch_off_summary()],
    }
