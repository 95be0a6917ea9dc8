"""Warnings that `start` logs about the chosen machines: ephemeral disks and directories that other users can write."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from rayraft.ray.admin.notices import warn_once
from rayraft.ray.machines.autoscaler import autoscaler_status
from rayraft.ray.machines.disk_survey import DiskSurvey
from rayraft.ray.machines.placement import Place
from rayraft.ray.machines.storage_checks import CONTAINER_LAYER_REASON, Ground
from rayraft.ray.session import owns_ray_cluster
from rayraft.ray.startup.options import StartOptions

SCALE_DOWN_REASON = (
    "the autoscaler removes an idle worker once the group is shut down, and deletes the worker's disk with it"
)


def warn_about_machines(options: StartOptions, disk_survey: DiskSurvey, used: Iterable[Place]) -> None:
    storage = {
        place: disk_survey.results_by_machine[place].ground for place in used if place in disk_survey.results_by_machine
    }
    reasons = {place: ground.volatile for place, ground in storage.items() if ground.volatile}
    workers = {
        machine.place for machine in disk_survey.machines if not machine.is_head
    } & storage.keys() - reasons.keys()
    if (local := [place for place in workers if storage[place].instance_disk]) and autoscaler_status().version:
        reasons |= dict.fromkeys(local, SCALE_DOWN_REASON)
    # A Ray instance started just for this script implies an experiment.
    known = {CONTAINER_LAYER_REASON} if owns_ray_cluster() else set()
    for reason in sorted({*reasons.values()} - known):
        warn_once(
            reason,
            f"{options.name!r} stores its data in {options.data_dir}, which is not permanent "
            f"({_format_machines(reason, reasons)}): {reason}. Choose another data_dir for data that you want to keep",
        )
    _warn_about_writers(options, storage)


def _warn_about_writers(options: StartOptions, grounds: Mapping[Place, Ground]) -> None:
    writable = {place: ground.writable for place, ground in grounds.items() if ground.writable}
    for directory in sorted({*writable.values()}):
        warn_once(
            directory,
            f"other users can write to {directory} ({_format_machines(directory, writable)}), and the nodes of "
            f"{options.name!r} run code from there: protect it with `chmod -R go-w {directory}`",
        )


def _format_machines(finding: str, findings: Mapping[Place, str]) -> str:
    return f"on {', '.join(sorted(str(place) for place, value in findings.items() if value == finding))}"
