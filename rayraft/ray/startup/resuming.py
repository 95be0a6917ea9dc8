"""Resume a stopped object without its program, from the class on its disks."""

from dataclasses import replace
from typing import Any

from rayraft.client.handle import DEFAULT_TIMEOUT_S, Handle
from rayraft.errors import NoSuchGroup
from rayraft.ray.discovery.names import SHARD_DIRECTORY_PREFIX, shard_name
from rayraft.ray.discovery.registry import find_start_choices, locate_object
from rayraft.ray.machines.disk_survey import DiskKind, alive_machines
from rayraft.ray.machines.placement import UNCONSTRAINED_PLACEMENT, Placement
from rayraft.ray.machines.survey_tasks import run_on_machine, survey
from rayraft.ray.settings import Settings
from rayraft.ray.startup.initial_class import founding_machine
from rayraft.ray.startup.options import StartOptions, check_arguments
from rayraft.ray.startup.restore import options_for_stored_class
from rayraft.ray.startup.start import check_not_destroyed, start_object


def resume(name: str, data_dir: str | None, timeout_s: float) -> Handle:
    """Start an object as it last ran in this Ray cluster, or else with default settings. Raises NoSuchGroup."""
    directory, record = locate_object(name, data_dir)
    check_not_destroyed(name, directory)
    machines = alive_machines((record.template.placement if record else UNCONSTRAINED_PLACEMENT).label)
    group = name
    found = survey(directory, machines, timeout_s, group=group)
    if found.has_first_shard_directory:
        group = shard_name(name, 0)
        found = survey(f"{directory}/{SHARD_DIRECTORY_PREFIX}0", machines, timeout_s, group=group)
    disks = [disk for disk in found.disks_of_kind(DiskKind.MEMBER) if disk.identity and disk.identity.group == group]
    classes = (run_on_machine(founding_machine, disk.place, timeout_s, disk.directory) for disk in disks)
    stored = next(filter(None, classes), None)
    if stored is None:
        raise NoSuchGroup(
            f"no machine that is up has the stored class of {name!r} in {directory}. Check the name and the directory, "
            "bring its machines back, or call rayraft.start with its class"
        )
    if record is not None:
        places, placement = record.places, record.template.placement
    else:
        removed = {disk.node for disk in found.disks_of_kind(DiskKind.REMOVED)}
        places = {node: place for node, place in found.recorded_locations().items() if node not in removed}
        placement = Placement(allow_colocated=len({*places.values()}) < len(places))
    # `start` accepts the initial number of voters, which unlike ``places`` includes no learners.
    nodes = max(len(disk.identity.voters) for disk in disks if disk.identity) or len(places)
    settings, supervise = find_start_choices(name, directory) or (Settings(), True)

    def options_for(cls: Any, args: Any, kwargs: Any) -> StartOptions:
        return check_arguments(cls, name, nodes, 0, directory, args, kwargs, placement, settings, DEFAULT_TIMEOUT_S)

    options = options_for_stored_class(stored, options_for).with_template(machine=stored)
    options = replace(options, supervise=supervise, start_timeout_s=timeout_s, upgrade=False, create=False)
    return start_object(options, None)
