"""Check that an object's shards belong together. Each is a group with its own cluster ID, so that cannot tell."""

from __future__ import annotations

import secrets
from collections import defaultdict
from collections.abc import Sequence

from rayraft.errors import WrongDirectory
from rayraft.ray.discovery.binding import anchor_of
from rayraft.ray.discovery.names import object_name_of
from rayraft.ray.machines.disk_survey import DiskKind, DiskSurvey
from rayraft.ray.startup.options import StartOptions


def object_id_of_shards(shards: Sequence[StartOptions], surveys: Sequence[DiskSurvey], *, is_from_archive: bool) -> str:
    """Return the object ID for the shards that are about to start. Raises WrongDirectory if their disks disagree.

    Only a new object gets a new ID. A first shard that is restored from an archive may have siblings with an old one.
    """
    first = shards[0]
    disks = [disk for survey in surveys for disk in survey.disks_of_kind(DiskKind.FOUNDING, DiskKind.MEMBER)]
    holders = defaultdict[str, set[str]](set)
    if first.spec_template.object_id:
        holders[first.spec_template.object_id].add("the first shard")
    for disk in disks:
        if disk.identity is not None and disk.identity.object_id:
            holders[disk.identity.object_id].add(disk.directory)
    if len(holders) > 1:
        listed = "; ".join(sorted(", ".join(sorted(directories)) for directories in holders.values()))
        raise WrongDirectory(
            f"the shards of {object_name_of(first.name)!r} belong to different objects with the same name ({listed}): "
            "attach the volumes of one object, and move the others out of data_dir"
        )
    is_new = first.name == anchor_of(first.name) and not disks and not is_from_archive
    return next(iter(holders), secrets.token_hex(8) if is_new else "")
