"""The archive work after a group is up: attach it, check that it is not stale, and flush it when the program ends."""

from __future__ import annotations

import contextlib
import logging
from functools import partial

from rayraft.errors import ArchiveFenced, ArchiveUnavailable, NoSuchGroup, RayraftError
from rayraft.ray.client.exit_hooks import call_before_disconnect
from rayraft.ray.cluster import Cluster, Origin
from rayraft.ray.names import find_nodes, list_groups, object_name_of
from rayraft.ray.operate.actors import format_node_reasons
from rayraft.ray.operate.archive import (
    archive_status,
    attach_archive,
    detach_archive,
    flush_archive,
    release_archive,
    settings_of,
)
from rayraft.ray.operate.deadlines import deadline_extended, independent_deadline, poll
from rayraft.ray.operate.group import GroupActors, running_replicas
from rayraft.ray.session import is_connected, owns_ray_cluster
from rayraft.ray.startup.options import StartOptions

log = logging.getLogger("rayraft")
MAX_FIRST_UPLOAD_SECONDS = 6 * 3600.0  # it may include a large snapshot, so the start timeout does not apply
MAX_FAILING_SECONDS = 10.0
FOLLOWER_CHECK_SECONDS = 1.0
EXIT_FLUSH_SECONDS = 60.0


def start_archiving(cluster: Cluster, options: StartOptions) -> None:
    """Bring a started group's archive in line with ``options``, and wait until the archive has its state.

    A group that was already running with these settings is left alone, so an outage does not affect its clients. Raises
    an ArchiveError, BadConfiguration or WrongVersion.
    """
    found, status = cluster.found, archive_status(cluster)
    assert found is not None
    if found.stuck or (status is None and options.archive is None):
        return
    if options.stop_archiving:
        detach_archive(cluster)
        return
    is_unchanged = status is not None and options.archive in (None, settings_of(status))
    if found.origin is Origin.RUNNING and status is not None and is_unchanged:
        if status.fenced:
            raise ArchiveFenced(status.fenced)
        if status.error and options.archive is not None:
            with contextlib.suppress(ArchiveUnavailable):
                attach_archive(cluster, options.archive)  # recreates a deleted archive
    else:
        if options.archive is not None:
            attach_archive(cluster, options.archive, is_new=found.origin is Origin.NEW and options.seed_disks is None)
        with deadline_extended(), independent_deadline(MAX_FIRST_UPLOAD_SECONDS):
            flush_archive(cluster, max_failure_s=MAX_FAILING_SECONDS)
        _warn_about_followers(cluster)
    name = object_name_of(cluster.name)
    call_before_disconnect(name, partial(_flush_at_exit, name))


def _warn_about_followers(cluster: Cluster) -> None:
    """Warn if a node could not take over the uploads, as with a directory that only some machines have."""
    for _ in poll(FOLLOWER_CHECK_SECONDS):
        replicas = running_replicas(cluster.quick_reports())
        archives = {node: each.archive for node, each in replicas.items() if node not in each.configuration.witnesses}
        if all(archive is not None and archive.requests for archive in archives.values()):
            break
    if errors := {node: archive.error for node, archive in archives.items() if archive and archive.error}:
        log.warning(f"the archive of {cluster.name!r} will stop if one of these leads: {format_node_reasons(errors)}")


def _flush_at_exit(name: str) -> None:
    """Archive the object's last commands. A Ray cluster that ends with this process also releases the archive."""
    if not is_connected():
        return
    finish = release_archive if owns_ray_cluster() else flush_archive
    running = list_groups()

    def finish_group(group_name: str) -> None:
        try:
            group = GroupActors(group_name, find_nodes(group_name, running))
            if archive_status(group) is not None:
                finish(group)
        except (NoSuchGroup, ArchiveFenced):
            pass
        except RayraftError as error:
            log.error(f"{group_name!r} may have commands that exist only on its disks: {error}")

    with independent_deadline(EXIT_FLUSH_SECONDS):
        for group_name in running:  # in turn, because no thread can start while the interpreter exits
            if object_name_of(group_name) == name:
                finish_group(group_name)
