"""Delete the data of an object whose actors have stopped."""

import logging
from collections.abc import Iterator
from itertools import count

from rayraft.errors import DirectoryInUse, NoQuorum, RayraftError
from rayraft.ray.admin.deadlines import poll, seconds_left
from rayraft.ray.discovery import registry
from rayraft.ray.discovery.names import SHARD_DIRECTORY_PREFIX, shard_name
from rayraft.ray.machines.deleting import delete_directories, retire_directories
from rayraft.ray.machines.disk_survey import Disk, DiskSurvey, alive_machines
from rayraft.ray.machines.placement import UNCONSTRAINED_PLACEMENT, Machine, Place
from rayraft.ray.machines.survey_tasks import run_on_machine, survey
from rayraft.ray.session import session_name

log = logging.getLogger("rayraft")
MACHINE_TIMEOUT_SHARE = 1 / 3  # of the time left, so that a silent machine leaves time for the others
EXIT_SECONDS = 10.0  # for a killed node to release its directory


def delete_data(name: str, data_dir: str, first: registry.GroupRecord | None) -> None:
    """Delete an object's node directories, and its records. ``first`` is the record of its first or only group.

    Every directory is retired before any is deleted, so an interruption leaves none that a node would start on without
    the rest. Until all are gone, the records stay for another attempt, and `start` refuses. Raises NoQuorum.
    """
    machines = alive_machines((first.template.placement if first else UNCONSTRAINED_PLACEMENT).label)
    problems: dict[Place, str] = {}
    disks: dict[Place, list[Disk]] = {}
    groups = []
    session = session_name()
    for group, directory, found in _surveys(name, data_dir, machines, problems):
        groups.append((group, directory))
        record = registry.find_record(group, directory)
        own = _own_disks(group, found, record, first)
        for disk in own:
            if disk.holder and session and disk.holder.session != session:
                registry.forget_destroyed(name, data_dir, [])
                raise DirectoryInUse(
                    f"{name!r} is running in another Ray cluster, so nothing was deleted. To destroy it, run "
                    f"`rayraft destroy {name} --address {disk.holder.address}`"
                )
            disks.setdefault(disk.place, []).append(disk)
        places = record.places if record else found.recorded_locations() if own else {}
        for node, place in places.items():
            if not any(disk.node == node for disk in own) and not any(machine.is_at(place) for machine in machines):
                problems[place] = "it is down"
    for place in disks:
        _retire(place, disks[place], problems)
    for place in [place for place in disks if place not in problems]:
        try:
            run_on_machine(delete_directories, place, seconds_left(), disks[place])
        except RayraftError as error:
            problems[place] = str(error)
    if problems:
        raise NoQuorum(
            f"{name!r} is stopped, but may still have data in {data_dir} on "
            f"{', '.join(f'{place} ({why})' for place, why in problems.items())}. Once that is fixed, run `rayraft "
            f"destroy {name} --data-dir {data_dir}`. If those disks are gone for good, run `rayraft forget {name}`"
        )
    if first is not None:
        registry.record_destroyed(name, first)
    registry.forget_destroyed(name, data_dir, groups)


def _surveys(
    name: str, data_dir: str, machines: list[Machine], problems: dict[Place, str]
) -> Iterator[tuple[str, str, DiskSurvey]]:
    """Yield each group that the object may have, with its directory and survey. Add to ``problems``."""
    root = _survey_group(name, data_dir, machines, problems)
    yield name, data_dir, root
    for number in count():
        group, directory = shard_name(name, number), f"{data_dir}/{SHARD_DIRECTORY_PREFIX}{number}"
        if number < root.shard_count or registry.find_record(group, directory) is not None:
            yield group, directory, _survey_group(group, directory, machines, problems)
        elif number > 0:  # shard 0 may be missing: an object that began without shards keeps it in `data_dir`
            return


def _survey_group(group: str, directory: str, machines: list[Machine], problems: dict[Place, str]) -> DiskSurvey:
    """Survey the machines that have had no problem so far. Add those that may hide data to ``problems``."""
    asked = [machine for machine in machines if machine.place not in problems]
    found = survey(directory, asked, seconds_left() * MACHINE_TIMEOUT_SHARE, strict=False, group=group)
    for place in {machine.place for machine in asked}.difference(found.results_by_machine):
        if place not in found.machines_without_rayraft:
            problems[place] = "it did not respond"
        elif place in found.machines_with_data_but_no_rayraft:
            problems[place] = "rayraft cannot be imported there"
    return found


def _own_disks(
    group: str, found: DiskSurvey, record: registry.GroupRecord | None, first: registry.GroupRecord | None
) -> list[Disk]:
    """Select a group's directories by their identities. Without any record, its name is all that is known."""
    own = []
    for disk in found.disks:
        identity = disk.identity
        if identity is not None and identity.group == group:
            is_recorded = record is not None and identity.cluster_id == record.cluster_id
            # A shard that was removed and added again has had several cluster IDs.
            is_shard_of_first = first is not None and identity.object_id == (first.template.object_id or None)
            if first is None or is_recorded or is_shard_of_first:
                own.append(disk)
                continue
            log.warning(f"{disk.directory} on {disk.place} is kept: it belongs to another object with the same name")
        elif disk.unclear:
            log.warning(f"{disk.directory} on {disk.place} is kept: it has no readable identity file")
    return own


def _retire(place: Place, disks: list[Disk], problems: dict[Place, str]) -> None:
    for _ in poll(EXIT_SECONDS):
        try:
            run_on_machine(retire_directories, place, seconds_left() * MACHINE_TIMEOUT_SHARE, disks)
        except DirectoryInUse as error:
            problems[place] = str(error)
        except RayraftError as error:
            problems[place] = str(error)
            return
        else:
            problems.pop(place, None)
            return
