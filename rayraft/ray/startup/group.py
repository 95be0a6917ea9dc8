"""Starts one group: attaches to it or launches it, then sets up its archive, supervisor and class."""

import contextlib
import logging
from collections.abc import Sequence
from dataclasses import dataclass, fields
from functools import partial
from typing import Any

from msgspec import structs

from rayraft.client.handle import Handle, supports, supports_query
from rayraft.errors import ArchiveFenced, NoQuorum, NoSuchGroup, RayraftError
from rayraft.ray import private
from rayraft.ray.actor_options import placement_for
from rayraft.ray.admin.archive import archive_status
from rayraft.ray.admin.cluster import Cluster, Found, Origin
from rayraft.ray.admin.deadlines import deadline, deadline_expired, independent_deadline, seconds_left
from rayraft.ray.admin.group import GroupActors
from rayraft.ray.admin.stop_snapshots import StopSnapshots
from rayraft.ray.client.exit_hooks import call_before_disconnect
from rayraft.ray.control.supervisor import ensure_supervisor
from rayraft.ray.discovery.binding import Binding
from rayraft.ray.discovery.names import find_nodes, list_groups, object_name_of
from rayraft.ray.discovery.registry import find_record, find_start_choices, save_start_choices
from rayraft.ray.session import is_connected, owns_ray_cluster
from rayraft.ray.settings import Settings
from rayraft.ray.startup.archive_hooks import start_archiving
from rayraft.ray.startup.attach import attach
from rayraft.ray.startup.attempt import ArchiveClaimLost, StartAttempt
from rayraft.ray.startup.launch import Launch, finish_launch, launch
from rayraft.ray.startup.options import StartOptions
from rayraft.ray.startup.stored_arguments import check_stored_arguments
from rayraft.ray.startup.stored_code import check_running_code, reconcile_code, upgrade_restored_class
from rayraft.util.hooks import workflow_workers

log = logging.getLogger("rayraft")
MIN_POST_START_SECONDS = 10.0  # for the work after a group is up, since a stuck group may have used the whole timeout
EXIT_SNAPSHOT_SECONDS = 10.0  # for all groups together
EXIT_HOLD_SECONDS = 3.0  # short, because a later `atexit` handler may still send a command


@dataclass(frozen=True, slots=True)
class StartedGroup:
    """A group that is up, with the class that it has stored."""

    cluster: Cluster
    found: Found
    options: StartOptions
    launched: Launch | None  # None if it was already running

    def handle(self) -> Handle:
        """Return a handle, and resume the group's workflows. Call this after `reconcile_groups`."""
        handle = self.cluster.handle(self.options.settings.client, self.options.timeout_s)
        resume_workers(handle, was_down=self.launched is not None)
        return handle


def resume_workers(handle: Handle, *, was_down: bool) -> None:
    if supports(handle, "acquire") and supports_query(handle, "overview"):  # any version of `Coordinator`
        workflow_workers().resume_workers(handle, was_down=was_down)


def start_group(
    options: StartOptions, launched: Launch | None = None, binding: Binding | None = None, *, attempt: StartAttempt
) -> StartedGroup:
    """Connect to a running group, or else bootstrap or resume it.

    ``launched`` holds its new actors, if any. ``binding`` is that of the first shard, if this is another one.
    """
    with deadline(options.start_timeout_s):
        while (cluster := finish_launch(launched) if launched else attach(options)) is None:
            # None if another client is also starting it.
            launched = launch([options], attempt=attempt).get(options.name)
            if launched is None and deadline_expired():
                raise NoQuorum(
                    f"{options.name!r} did not start within {options.start_timeout_s:g} s because other clients keep "
                    "starting and stopping it. Check `rayraft list` and try again"
                )
        if binding is not None:
            cluster._binding = binding
            binding.accept(map(cluster.actor, cluster.nodes))
        remaining = max(seconds_left(), MIN_POST_START_SECONDS)
    with independent_deadline(remaining):
        if binding is None:  # the first shard answers for the whole object
            _check_before_changes(cluster, options)
            _warn_about_ignored_actor_options(options)
            if launched is None:
                _warn_about_ignored_arguments(options)
            else:
                name = object_name_of(options.name)
                save_start_choices(name, options.object_data_dir, options.settings, options.supervise)
        _start_archiving_or_stop(cluster, launched.plan.options if launched else options, attempt)
        if options.supervise:
            ensure_supervisor(cluster, options.settings.rules, is_creator=launched is not None)
        result = cluster.found
        assert result is not None
        log.log(logging.WARNING if result.lost else logging.INFO, "%r: %s", cluster.name, result)
    snapshot_at_exit()
    return StartedGroup(cluster, result, options, launched)


def _check_before_changes(cluster: Cluster, options: StartOptions) -> None:
    """Refuse a `start` that the group does not match, before its archive, supervisor or class is changed."""
    found = cluster.found
    assert found is not None
    if found.origin is Origin.NEW or found.stuck:  # the repair of a stuck group needs a handle
        return
    try:
        if (options.args or options.kwargs) and not options.allow_changed_args:
            check_stored_arguments(cluster, options.cls, options.args, options.kwargs)
    except RayraftError:
        if found.origin is not Origin.RUNNING:
            cluster._terminate()
        raise
    # Otherwise `reconcile_code` checks this, once it knows whether another shard is stuck and awaits an upgrade.
    if found.origin is Origin.RUNNING and _switches_archive(cluster, options):
        check_running_code(cluster, found, options)


def _warn_about_ignored_actor_options(options: StartOptions) -> None:
    wanted = options.spec_template.actor_options
    if (
        not (wanted or options.replaces_actor_options)
        or (record := find_record(options.name, options.data_dir)) is None
    ):
        return
    kept = record.template.actor_options
    keys = {*wanted, *kept} if options.replaces_actor_options else wanted
    if others := sorted(key for key in keys if kept.get(key) != wanted.get(key)):
        log.warning(
            f"{object_name_of(options.name)!r} keeps its stored actor options, which differ in {', '.join(others)}. To "
            "change them, stop it and start it with ray_actor_options=, where {} stands for those of the class"
        )


def _warn_about_ignored_arguments(options: StartOptions) -> None:
    """Say where the call differs from the one that has started the running group."""
    name = object_name_of(options.name)
    running, given = {}, {}
    if choices := find_start_choices(name, options.object_data_dir):
        for setting in (each.name for each in fields(Settings) if each.name != "client"):
            running[setting], given[setting] = getattr(choices[0], setting), getattr(options.settings, setting)
    if record := find_record(options.name, options.data_dir):
        # ``allow_colocated`` also depends on who owns the Ray cluster.
        given["placement"] = placement_for(options.spec_template.placement, record.template.actor_options)
        running["placement"] = structs.replace(
            record.template.placement, allow_colocated=given["placement"].allow_colocated
        )
    if others := [f"{key}={running[key]!r}, not {given[key]!r}" for key in given if given[key] != running[key]]:
        log.warning(
            f"{name!r} is already running, and keeps {'; '.join(others)}. To change that, stop it with "
            "handle.cluster.shutdown() and start it again"
        )


def _switches_archive(cluster: Cluster, options: StartOptions) -> bool:
    if options.archive is None and not options.stop_archiving:
        return False
    status = archive_status(cluster)
    return (status and status.url) != (options.archive and options.archive.url)


def reconcile_groups(groups: Sequence[StartedGroup], options: StartOptions, attempt: StartAttempt) -> None:
    """Bring the class of all of an object's shards in line with ``options``, and let repaired shards archive."""
    reconcile_code({group.cluster: group.found for group in groups}, options)
    if options.is_restore:
        upgrade_restored_class([group.cluster for group in groups])
    for group in groups:
        if group.found.stuck:  # an upgrade may have repaired it
            planned = group.launched.plan.options if group.launched else group.options
            _start_archiving_or_stop(group.cluster, planned, attempt)


def _start_archiving_or_stop(cluster: Cluster, options: StartOptions, attempt: StartAttempt) -> None:
    """Stop a group that this call has launched if it cannot be shown to be the archive's newest state."""
    assert cluster.found is not None
    try:
        start_archiving(cluster, options, attempt)
    except BaseException as error:
        if cluster.found.origin is Origin.RUNNING:
            raise
        cluster._terminate()
        if isinstance(error, ArchiveFenced) and options.archive is not None:
            attempt.superseded.add(options.spec_template.cluster_id)
            if cluster.found.origin is not Origin.RESUMED:
                raise ArchiveClaimLost(str(error)) from None
        raise


def snapshot_at_exit() -> None:
    """Take snapshots when a script that owns its Ray cluster ends, because most scripts never call `shutdown`.

    Call this after `start_archiving`, so that the hook runs before the archive is released.
    """
    if processes := private.own_ray_processes():
        essential = [each for each in processes if str(each.args[0]).endswith(("gcs_server", "raylet"))]
        call_before_disconnect("the last snapshots", partial(_snapshot_all_groups, essential))


def _snapshot_all_groups(ray_processes: list[Any]) -> None:
    if any(process.poll() is not None for process in ray_processes):  # a call to Ray would block
        log.warning("Ray stopped before this process, so no snapshots were taken. The next start replays the log")
        return
    if not (is_connected() and owns_ray_cluster()):
        return
    running, stops = list_groups(), list[StopSnapshots]()
    try:
        with independent_deadline(EXIT_SNAPSHOT_SECONDS):
            for name in running:  # in turn, because no thread can start while the interpreter exits
                if deadline_expired():
                    log.warning(f"no time was left for a snapshot of {name!r}. Call cluster.shutdown() to take one")
                    continue
                with contextlib.suppress(NoSuchGroup):
                    stops.append(StopSnapshots(GroupActors(name, find_nodes(name, running)), hold_s=EXIT_HOLD_SECONDS))
                    stops[-1].take(EXIT_SNAPSHOT_SECONDS, upload=True)
    finally:
        for stop in stops:
            stop.end_hold(EXIT_HOLD_SECONDS)
