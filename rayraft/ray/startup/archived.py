"""Carries out the part of a start decision that concerns an archive: wait, set disks aside, take over, restore."""

import logging
import secrets
import time
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial

from rayraft.archive.chain import Chain
from rayraft.archive.layout import check_shard_number
from rayraft.archive.ownership import claim_for_restore, has_departure, recorded_settings
from rayraft.archive.records import RecordHeader
from rayraft.archive.restoring import (
    RestorePoint,
    bootstrap_time_after,
    chosen_point,
    closing_entry,
    point_of,
)
from rayraft.archive.start_decision import StartAction
from rayraft.errors import (
    ArchiveInUse,
    DamagedArchive,
    NoQuorum,
    WrongArchive,
)
from rayraft.machine.archive_state import Attachment
from rayraft.raft.types import SnapshotMeta
from rayraft.ray.admin.actors import errors_by_node, format_node_reasons, gather
from rayraft.ray.admin.archive import check_new_archive, open_chain
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.admin.deadlines import deadline_extended, independent_deadline, poll, seconds_left
from rayraft.ray.admin.notices import announce
from rayraft.ray.discovery.names import SHARD_DIRECTORY_PREFIX, is_shard, list_groups, shard_number_of
from rayraft.ray.dispatch import call_node
from rayraft.ray.machines.disk_survey import Disk, DiskKind, DiskSurvey
from rayraft.ray.machines.survey_tasks import set_disk_aside_remotely
from rayraft.ray.process.hash_seed import restored_key
from rayraft.ray.spec import ArchiveSeed
from rayraft.ray.startup.attempt import ArchiveClaimLost
from rayraft.ray.startup.facts import StoppedGroup
from rayraft.ray.startup.options import StartOptions
from rayraft.ray.startup.plan import survey_disks
from rayraft.ray.startup.predecessors import newest_predecessor_time, record_restore
from rayraft.storage.guards.identity import new_cluster_id

log = logging.getLogger("rayraft")
WRITER_POLL_SECONDS = 1.0
MAX_RESTORE_SECONDS = 6 * 3600.0  # a restore takes as long as its download, so the start timeout does not apply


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


def prepare_launch(group: StoppedGroup, action: StartAction) -> tuple[StartOptions, DiskSurvey] | None:
    """Return the options and the survey to launch with. Stale and damaged disks are moved aside, not deleted.

    Return None if another driver has restored the group. Raises an ArchiveError, BadConfiguration or ClassNotLoadable.
    """
    options, disks, head = group.options, group.survey, group.facts.head
    if options.archive is not None and head is None:
        if not disks.preferred_disks:  # before a group is bootstrapped for an unusable archive
            check_new_archive(options.archive.url, options.name)
        open_chain(options.archive.url).probe()
    if options.is_restore and (unused := disks.disks_of_kind(DiskKind.FOUNDING)):  # left by a restore that failed
        set_disks_aside(unused)
        disks = survey_disks(options)
    if options.restore_from is not None:
        return _plan_clone(options, options.restore_from), disks
    if options.archive is None or head is None:
        return options, disks
    own = [disk for disk in disks.disks if disk.damage or (disk.identity and disk.identity.group == options.name)]
    if action is StartAction.RESUME:
        stale = [disk for disk in own if disk.identity and disk.identity.cluster_id != head.cluster_id]
        return replace(options, ancestors=head.ancestors), _set_aside(options, stale, disks)
    chain = open_chain(options.archive.url)
    _check_class(options, chain.url, point_of(chain.url, head))
    with deadline_extended():
        for head, age in watch_writer(options.name, chain):
            if options.name in list_groups():
                return None
            if replace(group, facts=group.facts._replace(head=head, head_age=age)).decide() is StartAction.RESTORE:
                break
    point, cluster_id = point_of(chain.url, head), _successor_id(options, head, age)
    options = _with_recorded_settings(options, head)
    restoring = _with_archived_class(replace(options, ancestors=(*head.ancestors, head.cluster_id)), chain, point)
    seed = partial(_take_over_and_restore, options, chain, head, cluster_id)
    return replace(restoring, seed_disks=seed, cluster_id=cluster_id), _set_aside(options, own, disks)


def _with_recorded_settings(options: StartOptions, head: RecordHeader) -> StartOptions:
    assert options.archive is not None
    return options.inheriting(recorded_settings(head, options.archive))


def _successor_id(options: StartOptions, head: RecordHeader, age: float = 0.0) -> str:
    others = newest_predecessor_time([head.group, options.name], options.data_dir)
    record_restore(cluster_id := new_cluster_id(bootstrap_time_after(head, time.time(), age, others)))
    return cluster_id


def _check_class(options: StartOptions, url: str, point: RestorePoint) -> None:
    name = options.class_description.name
    if point.machine_name != name and not point.machine_version and not options.upgrade:
        raise WrongArchive(
            f"{url} is the archive of a {point.machine_name}, not of a {name}. Start it with {point.machine_name}, "
            "pass upgrade=True to migrate it, or choose another archive"
        )


def watch_writer(name: str, chain: Chain) -> Iterator[tuple[RecordHeader, float]]:
    """Keep yielding the newest record and its age by the store's clock. Raises ArchiveInUse at the deadline."""
    store_time, probed_at, is_announced = chain.probe(), time.monotonic(), False
    seen = (-1, 0.0)  # the newest record, and when this process first saw it
    for _ in poll(pause=WRITER_POLL_SECONDS):
        if (newest := chain.newest_object()) is None:
            raise DamagedArchive(f"{chain.url} was deleted while {name!r} was starting. Start it again")
        number, stored = newest
        head, now = chain.header(number), time.monotonic()
        seen = seen if seen[0] == number else (number, now)
        age = max(now - seen[1], store_time + now - probed_at - stored.modified)
        yield head, age
        if not is_announced:
            is_announced = True
            message = f"{name!r}: waiting until the previous writer of {chain.url} has stopped"
            log.info(message)
            announce(message)
    raise ArchiveInUse(
        f"{name!r} appears to be running in another cluster: it wrote to {chain.url} {age:.0f} s ago. Shut it "
        "down there, wait longer with start_timeout, or pass takeover=True to fence it"
    )


def set_disks_aside(disks: Iterable[Disk]) -> list[str]:
    """Move disks to where no survey finds them, and describe their new locations."""
    moved = set()
    for disk in disks:
        disk_id = disk.identity.disk_id if disk.identity else ""
        for directory in (*disk.also, disk.directory):
            if path := set_disk_aside_remotely(disk.place, directory, disk_id, seconds_left()):
                moved.add(f"{path} on {disk.place}")
    return sorted(moved)


def _set_aside(options: StartOptions, stale: list[Disk], disks: DiskSurvey) -> DiskSurvey:
    if moved := set_disks_aside(stale):
        log.warning(
            f"{options.name!r} continues from its archive, so its superseded data was moved to "
            f"{', '.join(moved)}. It may contain acknowledged commands that the archive lacks, so inspect it "
            "before you delete it"
        )
    return survey_disks(options) if stale else disks


def _with_archived_class(options: StartOptions, chain: Chain, point: RestorePoint) -> StartOptions:
    """Return options that start from the archived initial class. `start` then upgrades it as after a restart."""
    initial_class = chain.content(point.base.class_name)
    key = "" if is_shard(options.name) else options.ancestors[0]  # the one that the archived log ran with
    seed_key = restored_key(key, point.base.seed_number)
    return options.with_template(machine=initial_class, keep_class=point.machine_version > 0, seed_key=seed_key)


def _plan_clone(options: StartOptions, url: str) -> StartOptions:
    """Plan a restore into a new group, which leaves the archive at ``url`` and its writer alone."""
    chain = open_chain(url)
    head, point = chosen_point(chain, options.restore_at)
    if is_shard(options.name):
        check_shard_number(url, head, shard_number_of(options.name))
    seed = partial(_restore_nodes, options, ArchiveSeed(url, point, closing_entry(point, None)))
    options = _with_archived_class(replace(options, ancestors=(*head.ancestors, head.cluster_id)), chain, point)
    return replace(options, seed_disks=seed, cluster_id=_successor_id(options, head))


def _take_over_and_restore(
    options: StartOptions, chain: Chain, head: RecordHeader, cluster_id: str, cluster: Cluster
) -> RestorePoint:
    """Fence the previous writer, and only then restore, so that nothing it has archived is missed."""
    assert options.archive is not None
    nonces = (secrets.randbits(63) for _ in poll(pause=0.0))
    if (claim := claim_for_restore(chain, head, cluster_id, nonces, takeover=options.takeover)) is None:
        raise ArchiveClaimLost(
            f"another cluster wrote to {chain.url} while {options.name!r} was starting. Start it again"
        )
    point = point_of(chain.url, claim)
    attachment = Attachment(options.archive, cluster_id, claim.epoch)
    closing = closing_entry(point, attachment, is_outdated=head.is_retired or has_departure(chain, claim))
    return _restore_nodes(options, ArchiveSeed(chain.url, point, closing), cluster)


def offer_class(cluster: Cluster, given: bytes) -> None:
    """Send the caller's class to the nodes of a restore, in case the stored class cannot load the stored state.

    Errors are ignored, because the next step reports a node that has failed, and most restores do not need the class.
    """
    gather({node: call_node(cluster.actor(node), "offer_class", given) for node in cluster.nodes})


def _restore_nodes(options: StartOptions, seed: ArchiveSeed, cluster: Cluster) -> RestorePoint:
    """Make every node download the point from the store. ``options`` has the caller's class."""
    offer_class(cluster, options.spec_template.machine)
    meta = SnapshotMeta(configuration=options.initial_configuration)
    with deadline_extended(), independent_deadline(MAX_RESTORE_SECONDS):
        reports = gather({node: cluster.actor(node).planted.remote(meta, seed) for node in cluster.nodes})
    if failed := errors_by_node(reports):
        raise NoQuorum(f"{cluster.name!r} could not be restored ({format_node_reasons(failed)}). Try again")
    for node, report in reports.items():
        if report.error is not None:
            raise type(report.error)(f"node {node} on {report.home} cannot restore {cluster.name!r}: {report.error}")
    return seed.point
