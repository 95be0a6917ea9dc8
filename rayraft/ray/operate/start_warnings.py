"""Warnings that `start` logs about the chosen machines: ephemeral disks and directories that other users can write."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from rayraft.ray.autoscaler import autoscaler_status
from rayraft.ray.ground import IN_CONTAINER, Ground
from rayraft.ray.operate.notices import warn_once
from rayraft.ray.operate.start_options import StartOptions
from rayraft.ray.placement import Place
from rayraft.ray.session import owns_ray_cluster
from rayraft.ray.survey import Survey

SCALED_DOWN = "the autoscaler removes an idle worker once the group is shut down, and deletes the worker's disk with it"


def warn_about_machines(options: StartOptions, found: Survey, used: Iterable[Place]) -> None:
    grounds = {place: found.answers[place].ground for place in used if place in found.answers}
    reasons = {place: ground.volatile for place, ground in grounds.items() if ground.volatile}
    workers = {machine.place for machine in found.machines if not machine.is_head} & grounds.keys() - reasons.keys()
    if (local := [place for place in workers if grounds[place].instance_disk]) and autoscaler_status().version:
        reasons |= dict.fromkeys(local, SCALED_DOWN)
    # A Ray instance started just for this script implies an experiment.
    known = {IN_CONTAINER} if owns_ray_cluster() else set()
    for reason in sorted({*reasons.values()} - known):
        warn_once(
            reason,
            f"{options.name!r} stores its data in {options.data_dir}, which is not permanent "
            f"({_where(reason, reasons)}): {reason}. Choose another data_dir for data that you want to keep",
        )
    _warn_about_writers(options, grounds)


def _warn_about_writers(options: StartOptions, grounds: Mapping[Place, Ground]) -> None:
    writable = {place: ground.writable for place, ground in grounds.items() if ground.writable}
    for directory in sorted({*writable.values()}):
        warn_once(
            directory,
            f"other users can write to {directory} ({_where(directory, writable)}), and the nodes of {options.name!r} "
            f"run code from there: protect it with `chmod -R go-w {directory}`",
        )


def _where(finding: str, findings: Mapping[Place, str]) -> str:
    return f"on {', '.join(sorted(str(place) for place, found in findings.items() if found == finding))}"
