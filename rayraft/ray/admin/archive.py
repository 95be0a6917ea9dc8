"""Attach a running group to an archive, wait for its uploads, and release the archive at shutdown."""

import logging
import secrets
import time
from collections.abc import Callable
from typing import Any

from msgspec import structs

from rayraft.archive.chain import Chain
from rayraft.archive.layout import check_layout
from rayraft.archive.ownership import Lineage, create_archive, lineage_of
from rayraft.archive.records import RecordHeader
from rayraft.archive.retrying import DEFAULT_PATIENCE_SECONDS, RetryingBucket
from rayraft.archive.upload.source import ArchiveStatus
from rayraft.archive.urls import open_bucket
from rayraft.errors import ArchiveFenced, ArchiveUnavailable, NoQuorum, WrongArchive
from rayraft.machine.archive_state import ArchiveSettings, Attach, Attachment, encode_control
from rayraft.machine.calls import decode_node_error
from rayraft.machine.wire.archived_calls import ArchivedCall, envelop
from rayraft.machine.wire.requests import Status, encode_queries, pack_calls
from rayraft.ray.admin.actors import error_message, errors_by_node, format_node_reasons, result_of
from rayraft.ray.admin.deadlines import poll, seconds_left
from rayraft.ray.admin.group import GroupActors
from rayraft.ray.discovery.names import SHARD_DIRECTORY_PREFIX, is_shard
from rayraft.ray.reports import received_reports
from rayraft.ray.spec import NodeReport, NodeSpec
from rayraft.replica.archiving import RECOVERED_MESSAGE
from rayraft.storage.guards.identity import Identity, cluster_creation_time

log = logging.getLogger("rayraft")
CALL_TIMEOUT_SECONDS = 15.0  # then the leader is looked up again
RETRY_SECONDS = 0.2
STATUS_TIMEOUT_SECONDS = 30.0


def open_chain(url: str, patience: float = DEFAULT_PATIENCE_SECONDS) -> Chain:
    """Return a chain whose requests are retried for ``patience`` seconds while the store throttles or fails."""
    return Chain(RetryingBucket(open_bucket(url), patience))


def check_new_archive(url: str, group: str) -> None:
    """Raise WrongArchive if an archive for ``group`` at ``url`` would overlap another one."""
    check_layout(lambda each: open_chain(each).bucket, url, is_shard=is_shard(group))


def archive_status(group: GroupActors) -> ArchiveStatus | None:
    """Return the leader's view of the archive, or without a leader the most advanced node's. None means no archive.

    Raises NoQuorum if no node can tell.
    """
    for _ in poll(STATUS_TIMEOUT_SECONDS):
        found = group._find_archive()
        if found.status is not None or found.exists is False:
            return found.status
    reasons = {node: str(each.error or "it is behind") for node, each in received_reports(found.reports).items()}
    raise NoQuorum(
        f"no node of {group.name!r} responds with the status of its archive: "
        f"{format_node_reasons({**reasons, **errors_by_node(found.reports)})}"
    )


def settings_of(status: ArchiveStatus) -> ArchiveSettings:
    return ArchiveSettings(status.url, status.retention, status.max_backlog_bytes, status.interval)


def archive_of_shard(settings: ArchiveSettings, number: int) -> ArchiveSettings:
    return structs.replace(settings, url=f"{settings.url}/{SHARD_DIRECTORY_PREFIX}{number}")


def attach_archive(
    group: GroupActors, settings: ArchiveSettings, *, is_new: bool = False, patience: float = DEFAULT_PATIENCE_SECONDS
) -> None:
    """Make a serving group archive to ``settings``, creating the archive if it is empty. This is idempotent.

    ``is_new`` means that the group's log starts from the initial object. Raises an ArchiveError, BadConfiguration,
    WrongVersion or NoQuorum.
    """
    report, status = group.leader_report(seconds_left())
    assert report.identity is not None
    reports = received_reports(group.quick_reports())
    chain, cluster_id = open_chain(settings.url, patience), report.identity.cluster_id
    previous = status.archive if status.archive is not None and status.archive.url == settings.url else None
    while (head := chain.head()) is None:
        if previous is None:
            check_new_archive(settings.url, group.name)
        chain.probe()
        if previous is not None:
            log.warning(f"the archive of {group.name!r} at {settings.url} has disappeared, so a new one is created")
        spec = result_of(group.actor(report.node_id).spec.remote()) if is_new or previous else None
        create_archive(
            chain,
            group.name,
            cluster_id,
            time.time(),
            report.machine,
            spec.machine if is_new and isinstance(spec, NodeSpec) else None,
            secrets.randbits(63),
            epoch=previous.epoch if previous else 1,
            ancestors=spec.ancestors if previous and isinstance(spec, NodeSpec) else (),
            settings=settings,
        )
    check_group_name(settings.url, head, group.name)
    if (lineage := lineage_of(head, cluster_id)) is Lineage.STALE or (lineage is Lineage.FOREIGN and is_new):
        raise ArchiveFenced(
            f"{group.name!r} is stale: another cluster has taken over its archive {settings.url}. Shut it down and "
            "start it again to continue from the archive"
        )
    if lineage is Lineage.FOREIGN:
        raise foreign_disks_error(settings.url, head, report.identity)
    is_held = any(each.is_held for each in (report, *reports.values()))
    if is_held or previous is None or (settings_of(previous), previous.epoch) != (settings, head.epoch):
        _submit(group, Attach(Attachment(settings, cluster_id, head.epoch, launch=_launch_of(group, report))))


def confirm_archive(group: GroupActors) -> None:
    """Let a resumed group upload to the archive that it has, without contacting the store."""
    report, status = group.leader_report(seconds_left())
    assert report.identity is not None
    # A recovered group's attachment must keep the cluster ID that it has lost.
    if (archive := status.archive) is not None and not archive.fenced and archive.error != RECOVERED_MESSAGE:
        launch = _launch_of(group, report)
        _submit(
            group, Attach(Attachment(settings_of(archive), report.identity.cluster_id, archive.epoch, launch=launch))
        )


def _launch_of(group: GroupActors, leader: NodeReport) -> str:
    """A node whose spec an older version wrote does not know the launch."""
    return leader.launch or max((each.launch for each in received_reports(group.quick_reports()).values()), default="")


def detach_archive(group: GroupActors) -> None:
    _submit(group, Attach(None))


def check_group_name(url: str, head: RecordHeader, name: str) -> None:
    if head.group != name:
        raise WrongArchive(
            f"{url} is the archive of {head.group!r}, not of {name!r}. Give each object its own archive. To clone "
            f'{head.group!r} under another name, call rayraft.restore("{url}", name=..., data_dir=...)'
        )


def foreign_disks_error(url: str, head: RecordHeader, identity: Identity) -> WrongArchive:
    name = identity.group
    why = f"{url} is the archive of another group named {name!r} than the one in data_dir"
    if identity.recovered_from:
        why = f"{name!r} was recovered from a minority of its disks, so its log may not continue the archive {url}"
    elif cluster_creation_time(identity.cluster_id) > cluster_creation_time(head.cluster_id):
        why += ", or the store was rolled back to before this group was restored. The local data is the newer one"
    return WrongArchive(
        f"{why}. To keep the local data, pass another archive=. To restore from this archive, move data_dir away on "
        "every machine"
    )


def flush_archive(group: GroupActors, *, max_failure_s: float = float("inf")) -> None:
    """Wait until every command acknowledged so far is archived, or until uploads have failed for ``max_failure_s``.

    Raises ArchiveUnavailable, ArchiveFenced, BadConfiguration if there is no archive, or NoQuorum.
    """
    barrier = envelop(ArchivedCall.QUERY, encode_queries(pack_calls([])))
    _call_leader(group, lambda actor: actor.query.remote(barrier), max_failure_s)


def release_archive(group: GroupActors) -> None:
    """Like `flush_archive`, but also stop accepting commands, and let another cluster take over without waiting."""
    _call_leader(group, lambda actor: actor.query.remote(envelop(ArchivedCall.RELEASE)))


def _submit(group: GroupActors, control: Attach) -> None:
    request = encode_control(control, secrets.randbits(62) + 1)
    _call_leader(group, lambda actor: actor.submit.remote(request))


def _call_leader(group: GroupActors, call: Callable[[Any], Any], max_failure_s: float = float("inf")) -> None:
    reason, failing_since = "the upload is still in progress", None
    for _ in poll(pause=RETRY_SECONDS):
        answer = result_of(call(group.actor(group.leader(seconds_left()))), CALL_TIMEOUT_SECONDS)
        if isinstance(answer, Exception):
            reason = reason if isinstance(answer, TimeoutError) else error_message(answer)
        elif answer[0] == Status.OK:
            return
        elif answer[0] == Status.REFUSED:
            text, error = decode_node_error(answer[1:])
            raise error or NoQuorum(text)
        elif answer[0] == Status.FAILED:
            reason, failing_since = decode_node_error(answer[1:])[0], failing_since or time.monotonic()
            if time.monotonic() - failing_since >= max_failure_s:
                break
    raise ArchiveUnavailable(f"the latest commands of {group.name!r} are not archived yet: {reason}")
