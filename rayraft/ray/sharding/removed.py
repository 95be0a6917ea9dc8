"""Clear the way for a shard whose number was used before.

Nothing maintains the disks of a removed shard: they miss every `scale`, and their machines may be gone. So they are
never resumed. The new shard is a new group, which takes over the archive if there is one. That archive ends with the
drained state, and must stay in place for a restore of an earlier time.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from rayraft.ray.admin.archive import open_chain
from rayraft.ray.discovery.names import list_groups
from rayraft.ray.discovery.registry import find_record
from rayraft.ray.machines.disk_survey import Disk
from rayraft.ray.startup.archived import set_disks_aside
from rayraft.ray.startup.options import StartOptions
from rayraft.ray.startup.plan import survey_disks

log = logging.getLogger("rayraft")


def set_removed_shard_aside(options: StartOptions, has_joined: Callable[[], bool]) -> set[str]:
    """Move the disks of a shard's predecessors aside, and return the known cluster IDs of those groups.

    Another reshard may start and add the shard at any time. A disk is moved only if, after it was found, the shard is
    neither running nor in the routing table. Nothing is deleted that a node has run on.
    """
    record = find_record(options.name, options.data_dir)
    cluster_ids = set() if record is None else {record.cluster_id}
    # A survey shows only the newest of several predecessors.
    while disks := [disk for disk in survey_disks(options).disks if _belongs_to(options, disk)]:
        cluster_ids |= {disk.identity.cluster_id for disk in disks if disk.identity is not None}
        if _needs_its_disks(options) or options.name in list_groups() or has_joined():
            break
        if not (moved := set_disks_aside(disks)):
            break
        log.warning(
            f"{options.name!r} was removed earlier, after its keys had gone to other shards. Its old directories were "
            f"moved to {', '.join(moved)}. You can delete them, unless rayraft 1.0 or earlier removed the shard"
        )
    return cluster_ids


def _belongs_to(options: StartOptions, disk: Disk) -> bool:
    """Another object's disk stays, so that the launch reports it."""
    if disk.identity is None:
        return bool(disk.damage)
    object_ids = {disk.identity.object_id, options.spec_template.object_id} - {""}
    return disk.identity.group == options.name and len(object_ids) <= 1


def _needs_its_disks(options: StartOptions) -> bool:
    """Return whether the shard has an archive that lacks its drained state, and that only its disks can continue."""
    head = None if options.archive is None else open_chain(options.archive.url).head()
    return head is not None and (head.is_retired or head.base is None)
