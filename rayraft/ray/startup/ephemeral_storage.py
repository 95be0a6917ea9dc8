"""Refuses to create a group on storage that will be deleted."""

import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path

from rayraft.errors import BadConfiguration
from rayraft.ray.admin.notices import warn_once
from rayraft.ray.discovery.names import object_name_of
from rayraft.ray.machines.autoscaler import autoscaler_status
from rayraft.ray.machines.disk_survey import DiskSurvey
from rayraft.ray.machines.placement import Place
from rayraft.ray.machines.storage_checks import (
    CONTAINER_LAYER_REASON,
    EMPTY_DIR_REASON,
    Ground,
    non_durable_storage_reason,
)
from rayraft.ray.session import owns_ray_cluster
from rayraft.ray.startup.options import StartOptions

SCALE_DOWN_REASON = (
    "the autoscaler removes an idle worker once the group is shut down, and deletes the worker's disk with it"
)


def check_storage_lasts(options: StartOptions, survey: DiskSurvey, used: Iterable[Place], *, is_new: bool) -> None:
    """Raise BadConfiguration if a new group without an archive would lose its disks on the machines ``used``.

    An existing group only gets a warning, because its data can be saved only while it runs.
    """
    if options.allow_ephemeral or options.archive is not None:
        return
    grounds = {place: survey.results_by_machine[place].ground for place in used if place in survey.results_by_machine}
    reasons = _reasons_by_machine(grounds, survey)
    for reason in sorted({*reasons.values()}):
        if reason == CONTAINER_LAYER_REASON and owns_ray_cluster():  # a script that tries rayraft in a container
            continue
        places = [place for place in reasons if reasons[place] == reason]
        machines = ", ".join(sorted(map(str, places)))
        name = object_name_of(options.name)
        problem = f"{options.object_data_dir}, which is not permanent (on {machines}): {reason}"
        if is_new and not all(_is_scratch_space(options.data_dir, reason, grounds[place]) for place in places):
            raise BadConfiguration(
                f"{name!r} was not created, because it would store its data in {problem}. Choose a data_dir on a "
                "persistent volume, or pass archive= to keep a copy elsewhere. If the data may be lost, pass "
                "allow_ephemeral=True"
            )
        warn_once(reason, f"{name!r} stores its data in {problem}. Give it an archive if you want to keep the data")


def _reasons_by_machine(grounds: Mapping[Place, Ground], survey: DiskSurvey) -> dict[Place, str]:
    reasons = {place: ground.volatile for place, ground in grounds.items() if ground.volatile}
    workers = {machine.place for machine in survey.machines if not machine.is_head}
    on_local_disks = [place for place, ground in grounds.items() if place in workers and ground.instance_disk]
    if on_local_disks and autoscaler_status().version:
        reasons |= dict.fromkeys(on_local_disks, SCALE_DOWN_REASON)
    return reasons


def _is_scratch_space(data_dir: str, reason: str, ground: Ground) -> bool:
    """Return whether the user has chosen a temporary directory, or a container that no cluster manager deletes."""
    temporary = Path(tempfile.gettempdir()).resolve()
    is_temporary = Path(data_dir).is_relative_to(temporary)
    if is_temporary and owns_ray_cluster() and reason == non_durable_storage_reason(temporary):
        return True  # a script with its own Ray, even if it runs in a pod
    if reason == SCALE_DOWN_REASON or reason.endswith(EMPTY_DIR_REASON) or not ground.instance_disk:
        return False
    return is_temporary or reason == CONTAINER_LAYER_REASON
