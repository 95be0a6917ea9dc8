"""Asks Ray for what `MachineStatus` needs besides the nodes' reports."""

from rayraft.errors import BadConfiguration
from rayraft.ray.admin.group_status import GroupStatus
from rayraft.ray.admin.locations import current_group_record
from rayraft.ray.admin.machine_status import GroupOnMachines, SupervisorAnswer
from rayraft.ray.machines.disk_survey import alive_machines
from rayraft.ray.machines.placement import Machine
from rayraft.ray.reports import node_locations


def locate_group(group: str, status: GroupStatus, supervision: SupervisorAnswer) -> GroupOnMachines:
    """Add the group's record, which has its placement, and the homes of its nodes even if none of them responds."""
    record = current_group_record(group, status.reports)
    placement = None if record is None else record.template.placement
    return GroupOnMachines(status, node_locations(status.reports.values(), record), supervision, placement)


def machines_labelled(label: str) -> list[Machine] | None:
    """Return Ray's live machines, named by ``label``, or None if two of them have the same name."""
    try:
        return alive_machines(label)
    except BadConfiguration:
        return None
