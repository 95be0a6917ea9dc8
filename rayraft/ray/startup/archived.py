"""Decides, before any node starts, whether a group resumes from its disks or is restored from its archive."""

from __future__ import annotations

import logging
import secrets
import time
from dataclasses import replace
from functools import partial

from rayraft.archive.chain import Chain
from rayraft.archive.layout import check_shard_number
from rayraft.archive.ownership import Lineage, can_resume, lineage_of, recorded_settings, take_over
from rayraft.archive.records import RecordHeader
from rayraft.archive.restoring import (
    RestorePoint,
    bootstrap_time_after,
    chosen_point,
    closing_entry,
    format_time,
    point_of,
)
from rayraft.errors import (
    ArchiveInUse,
    DamagedArchive,
    NoQuorum,
    NoSuchGroup,
    WrongArchive,
)
from rayraft.machine.archive_state import Attachment
from rayraft.raft.types import SnapshotMeta
from rayraft.ray.cluster import Cluster
from rayraft.ray.founding import class_to_restore
from rayraft.ray.names import SHARD_DIRECTORY_PREFIX, is_shard, list_groups, shard_number_of
from rayraft.ray.operate.actors import errors_by_node, format_node_reasons, gather
from rayraft.ray.operate.archive import check_group_name, check_new_archive, foreign_disks_error, open_chain
from rayraft.ray.operate.deadlines import deadline_extended, independent_deadline, poll, seconds_left
from rayraft.ray.operate.notices import announce
from rayraft.ray.predecessors import newest_predecessor_time, record_restore
from rayraft.ray.spec import ArchiveSeed
from rayraft.ray.startup.options import StartOptions
from rayraft.ray.startup.plan import survey_disks
from rayraft.ray.survey import Disk, DiskKind, DiskSurvey
from rayraft.ray.survey_tasks import read_configuration_remotely, set_disk_aside_remotely
from rayraft.storage.identity import new_cluster_id

log = logging.getLogger("rayraft")
WRITER_POLL_SECONDS = 1.0
MAX_RESTORE_SECONDS = 6 * 3600.0  # a restore takes as long as its download, so the start timeout does not apply


class ArchiveClaimLost(ArchiveInUse):
    """Another writer extended the archive while this group was being launched, so the launch must be planned again."""


def is_sharded_archive(url: str) -> bool | None:
    """Return whether the archive at ``url`` belongs to a sharded object, or None if it is empty."""
    if _has_records(url):
        return False
    if _has_records(f"{url}/{SHARD_DIRECTORY_PREFIX}0"):
        return True
    if _has_records(f"{url}/{SHARD_DIRECTORY_PREFIX}1"):
        raise DamagedArchive(
            f"{url} has shards, but {url}/{SHARD_DIRECTORY_PREFIX}0 is missing. Recover it, or use another archive"
        )
    return None


def _has_records(url: str) -> bool:
    return open_chain(url).newest_object() is not None


def plan_with_archive(options: StartOptions, disks: DiskSurvey) -> tuple[StartOptions, DiskSurvey]:
    """Return the options and the survey to launch with. Stale disks are moved aside, not deleted.

    Raises an ArchiveError, BadConfiguration or ClassNotLoadable.
    """
    if options.restore_from is not None:
        return _plan_clone(options, options.restore_from), disks
    if options.archive is None:
        return options, disks
    chain = open_chain(options.archive.url)
    if (head := chain.head()) is None:
        if (
            not options.create
            and is_shard(options.name)
            and shard_number_of(options.name)
            and not disks.preferred_disks
        ):
            raise DamagedArchive(
                f"{options.name!r} has no local data, and its archive {chain.url} is missing. Recover it. If the "
                "object's first start never finished, delete the whole archive instead"
            )
        if not options.create and not disks.preferred_disks:
            raise NoSuchGroup(
                f"{options.name!r} has no data in {options.data_dir}, its archive {chain.url} is empty, and "
                "create=False forbids a new group. Check the archive's URL and endpoint, and data_dir and its volumes"
            )
        if not disks.preferred_disks:  # before a group is bootstrapped for an unusable archive
            check_new_archive(chain.url, options.name)
        chain.probe()
        return options, disks
    check_group_name(chain.url, head, options.name)
    options = replace(options, ancestors=head.ancestors)
    if options.seed_disks is not None:
        raise _not_empty_error(chain.url)
    own = [disk for disk in disks.disks if disk.identity is not None and disk.identity.group == options.name]
    if _can_resume(options, chain.url, head, own):
        stale = [disk for disk in own if disk.identity and disk.identity.cluster_id != head.cluster_id]
        return options, _set_aside(options, stale, disks)
    if head.is_retired and not options.takeover:
        raise WrongArchive(
            f"{options.name!r} went on without {chain.url} after {format_time(head.time)}, so that archive is "
            "outdated. Pass the group's current archive or its disks. To continue from that state, pass takeover=True"
        )
    if not options.takeover:
        _check_other_shards(chain.url, head)
    _check_class(options, chain.url, point_of(chain.url, head))
    with deadline_extended():
        head, age = _wait_for_writer(options, chain)
    if options.name in list_groups():  # another driver has restored it
        return options, disks
    point, cluster_id = point_of(chain.url, head), _successor_id(options, head, age)
    options = _with_recorded_settings(options, head)
    restoring = _with_archived_class(replace(options, ancestors=(*head.ancestors, head.cluster_id)), chain, point)
    seed = partial(_take_over_and_restore, restoring, chain, head, cluster_id)
    return replace(restoring, seed_disks=seed, cluster_id=cluster_id), _set_aside(options, own, disks)


def _check_other_shards(url: str, head: RecordHeader) -> None:
    """Fail before the first shard's archive is taken over, because that would make its disks stale."""
    root = url.rpartition("/")[0] if is_shard(head.group) else url
    for number in range(1, head.shard_count):
        if not _has_records(missing := f"{root}/{SHARD_DIRECTORY_PREFIX}{number}"):
            raise DamagedArchive(
                f"{head.group!r} has no local data, and the archive of another shard, {missing}, is missing. Recover "
                "it. If that shard still has its disks, pass takeover=True"
            )


def _with_recorded_settings(options: StartOptions, head: RecordHeader) -> StartOptions:
    assert options.archive is not None
    return options.inheriting(recorded_settings(head, options.archive))


def _successor_id(options: StartOptions, head: RecordHeader, age: float = 0.0) -> str:
    others = newest_predecessor_time([head.group, options.name], options.data_dir)
    record_restore(cluster_id := new_cluster_id(bootstrap_time_after(head, time.time(), age, others)))
    return cluster_id


def _not_empty_error(url: str) -> WrongArchive:
    return WrongArchive(f"a restore creates a new group, which needs an empty archive, but {url} is in use")


def _can_resume(options: StartOptions, url: str, head: RecordHeader, disks: list[Disk]) -> bool:
    """Return whether the local disks are the newest state. Raises WrongArchive if they are unrelated to the archive."""
    current: dict[int, Disk] = {}
    known = {disk.node for disk in disks}
    for disk in disks:
        identity = disk.identity
        if identity is None or disk.kind is not DiskKind.MEMBER or identity.cluster_id in options.stale_cluster_ids:
            continue
        if lineage_of(head, identity.cluster_id) is Lineage.FOREIGN:
            raise foreign_disks_error(url, head, identity)
        if identity.cluster_id == head.cluster_id:
            current[disk.node] = disk
            known |= {*identity.voters, *disk.places}
    known -= {disk.node for disk in disks if disk.kind is DiskKind.REMOVED} - current.keys()
    cluster_ids = dict.fromkeys(current, head.cluster_id)
    if not current or known <= current.keys() or (head.lease and not options.takeover):
        return bool(current)  # whatever the configuration is
    # Only the logs know it. ``options.nodes`` may be the size at bootstrap, or the size to restore with.
    configuration = read_configuration_remotely(
        [(disk.place, disk.directory) for disk in current.values()], seconds_left()
    )
    return can_resume(head, cluster_ids, configuration or len(known), takeover=options.takeover)


def _check_class(options: StartOptions, url: str, point: RestorePoint) -> None:
    name = options.class_description.name
    if point.machine_name != name and not point.machine_version and not options.upgrade:
        raise WrongArchive(
            f"{url} is the archive of a {point.machine_name}, not of a {name}. Start it with {point.machine_name}, "
            "pass upgrade=True to migrate it, or choose another archive"
        )


def _wait_for_writer(options: StartOptions, chain: Chain) -> tuple[RecordHeader, float]:
    """Wait until the writer has stopped, and return the newest record and its age by the store's clock.

    A wrong guess is safe: the takeover fences the writer.
    """
    store_time, probed_at, is_announced = chain.probe(), time.monotonic(), False
    seen = (-1, 0.0)  # the newest record, and when this process first saw it
    for _ in poll(pause=WRITER_POLL_SECONDS):
        if (newest := chain.newest_object()) is None:
            raise DamagedArchive(f"{chain.url} was deleted while {options.name!r} was starting. Start it again")
        number, stored = newest
        head, now = chain.header(number), time.monotonic()
        seen = seen if seen[0] == number else (number, now)
        age = max(now - seen[1], store_time + now - probed_at - stored.modified)
        if options.takeover or not head.lease or age > head.lease or options.name in list_groups():
            return head, age
        if not is_announced:
            is_announced = True
            message = f"{options.name!r}: waiting until the previous writer of {chain.url} has stopped"
            log.info(message)
            announce(message)
    raise ArchiveInUse(
        f"{options.name!r} appears to be running in another cluster: it wrote to {chain.url} {age:.0f} s ago. Shut it "
        "down there, wait longer with start_timeout_s, or pass takeover=True to fence it"
    )


def _set_aside(options: StartOptions, stale: list[Disk], disks: DiskSurvey) -> DiskSurvey:
    moved = set()
    for disk in stale:
        assert disk.identity is not None
        for directory in (*disk.also, disk.directory):
            if path := set_disk_aside_remotely(disk.place, directory, disk.identity.disk_id, seconds_left()):
                moved.add(f"{path} on {disk.place}")
    if moved:
        log.warning(
            f"{options.name!r} continues from its archive, so its superseded data was moved to "
            f"{', '.join(sorted(moved))}. It may contain acknowledged commands that the archive lacks, so inspect it "
            "before you delete it"
        )
    return survey_disks(options) if stale else disks


def _with_archived_class(options: StartOptions, chain: Chain, point: RestorePoint) -> StartOptions:
    """Return options that start from the archived initial class. `start` then upgrades it as after a restart."""
    initial_class = class_to_restore(chain.content(point.base.class_name), options.spec_template.machine)
    options = options.with_template(machine=initial_class, keep_class=point.machine_version > 0)
    return replace(options, create=True, is_listed=False)


def _plan_clone(options: StartOptions, url: str) -> StartOptions:
    """Plan a restore into a new group, which leaves the archive at ``url`` and its writer alone."""
    if options.archive is not None and _has_records(options.archive.url):
        raise _not_empty_error(options.archive.url)
    if options.archive is not None:
        check_new_archive(options.archive.url, options.name)
    chain = open_chain(url)
    head, point = chosen_point(chain, options.restore_at)
    if is_shard(options.name):
        check_shard_number(url, head, shard_number_of(options.name))
    options = _with_archived_class(replace(options, ancestors=(*head.ancestors, head.cluster_id)), chain, point)
    seed = partial(_restore_nodes, options, ArchiveSeed(url, point, closing_entry(point, None)))
    return replace(options, seed_disks=seed, cluster_id=_successor_id(options, head))


def _take_over_and_restore(
    options: StartOptions, chain: Chain, head: RecordHeader, cluster_id: str, cluster: Cluster
) -> RestorePoint:
    """Fence the previous writer, and only then restore, so that nothing it has archived is missed."""
    assert options.archive is not None
    planned = point_of(chain.url, head)
    for _ in poll(pause=0.0):
        if (claim := take_over(chain, head, cluster_id, secrets.randbits(63))) is not None:
            point = point_of(chain.url, claim)
            closing = closing_entry(point, Attachment(options.archive, cluster_id, claim.epoch))
            return _restore_nodes(options, ArchiveSeed(chain.url, point, closing), cluster)
        newer = chain.head()
        if not options.takeover or newer is None or newer.cluster_id != head.cluster_id:
            break
        if bool(newer.machine_version) != bool(planned.machine_version):
            break
        head = newer
    raise ArchiveClaimLost(f"another cluster wrote to {chain.url} while {options.name!r} was starting. Start it again")


def _restore_nodes(options: StartOptions, seed: ArchiveSeed, cluster: Cluster) -> RestorePoint:
    """Make every node download the point from the store."""
    meta = SnapshotMeta(configuration=options.initial_configuration)
    with deadline_extended(), independent_deadline(MAX_RESTORE_SECONDS):
        reports = gather({node: cluster.actor(node).planted.remote(meta, seed) for node in cluster.nodes})
    if failed := errors_by_node(reports):
        raise NoQuorum(f"{cluster.name!r} could not be restored ({format_node_reasons(failed)}). Start it again")
    for node, report in reports.items():
        if report.error is not None:
            raise type(report.error)(f"node {node} on {report.home} cannot restore {cluster.name!r}: {report.error}")
    return seed.point
