"""Starts one group: attaches to it or launches it, then sets up its archive, supervisor and class."""

from __future__ import annotations

import logging
from collections.abc import Callable

from rayraft.client.handle import Handle
from rayraft.errors import ArchiveFenced, NoQuorum
from rayraft.ray.binding import Binding
from rayraft.ray.cluster import Cluster, Origin
from rayraft.ray.flows import resume_workers
from rayraft.ray.operate.deadlines import deadline, deadline_expired, independent_deadline, seconds_left
from rayraft.ray.reports import received_reports
from rayraft.ray.startup.archive_hooks import start_archiving
from rayraft.ray.startup.archived import ArchiveClaimLost
from rayraft.ray.startup.attach import attach, reconcile_code
from rayraft.ray.startup.exit_snapshots import snapshot_at_exit
from rayraft.ray.startup.launch import Launch, finish_launch, launch
from rayraft.ray.startup.options import StartOptions
from rayraft.ray.supervisor import ensure_supervisor

log = logging.getLogger("rayraft")
MAX_ARCHIVE_RESTARTS = 3  # a start is planned again if the archive turns out to have moved on
MIN_POST_START_SECONDS = 10.0  # for the work after a group is up, since a stuck group may have used the whole timeout


class StaleDisks(ArchiveFenced):
    """The disks that a group was launched from do not continue its archive. The group has been stopped."""

    def __init__(self, message: str, origin: Origin = Origin.RESUMED) -> None:
        super().__init__(message)
        self.origin = origin


def start_group(options: StartOptions, launched: Launch | None = None, binding: Binding | None = None) -> Handle:
    """Connect to a running group, or else bootstrap or resume it.

    ``launched`` holds its new actors, if any. ``binding`` is that of the first shard, if this is another one.
    """
    with deadline(options.start_timeout_s):
        while (cluster := finish_launch(launched) if launched else attach(options)) is None:
            launched = launch([options]).get(options.name)  # None if another client is also starting it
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
        _start_archiving_or_stop(cluster, launched.plan.options if launched else options)
        if options.supervise:
            ensure_supervisor(cluster, options.settings.rules, is_creator=launched is not None)
        result = cluster.found
        assert result is not None
        log.log(logging.WARNING if result.lost else logging.INFO, "%r: %s", cluster.name, result)
        is_restore = options.restore_from or options.backup_class
        if options.upgrade is not False if is_restore else result.origin is not Origin.NEW:
            reconcile_code(cluster, result, options)
            if result.stuck:  # an upgrade may have repaired it
                _start_archiving_or_stop(cluster, launched.plan.options if launched else options)
        handle = cluster.handle(options.settings.client, options.timeout_s)
    snapshot_at_exit()
    resume_workers(handle, was_down=launched is not None, is_from_backup=options.seed_disks is not None)
    return handle


def _start_archiving_or_stop(cluster: Cluster, options: StartOptions) -> None:
    """Stop a group that this call has launched if it cannot be shown to be the archive's newest state."""
    assert cluster.found is not None
    try:
        start_archiving(cluster, options)
    except BaseException as error:
        if cluster.found.origin is Origin.RUNNING:
            raise
        identities = [report.identity for report in received_reports(cluster.quick_reports()).values()]
        cluster._terminate()
        if isinstance(error, ArchiveFenced) and options.archive is not None:
            options.stale_cluster_ids.update(each.cluster_id for each in identities if each)
            raise StaleDisks(str(error), cluster.found.origin) from None
        raise


def retry_with_archive(options: StartOptions, attempt: Callable[[], Handle]) -> Handle:
    """Repeat a start whose archive turns out to be newer than it had planned for."""
    restarts = 0
    while True:
        stale = len(options.stale_cluster_ids)
        try:
            return attempt()
        except (StaleDisks, ArchiveClaimLost) as error:
            # Any number of shards may have old disks, and each attempt restores those that the last one found.
            has_found_old_disks = isinstance(error, StaleDisks) and error.origin is Origin.RESUMED
            restarts += not (has_found_old_disks and len(options.stale_cluster_ids) > stale)
            if restarts > MAX_ARCHIVE_RESTARTS:
                raise
