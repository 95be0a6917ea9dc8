"""Decides, once a group is up, whether it may write to an archive that already has records.

The nodes of a resumed group upload nothing until then (`rayraft.replica.archiving`), so a refusal leaves no trace.
"""

from pathlib import Path

from rayraft.archive.ownership import ResumedGroup, ResumeVerdict, has_writer_stopped, judge_resumed
from rayraft.errors import ArchiveFenced, ArchiveInUse, NoQuorum, WrongArchive
from rayraft.ray.admin.archive import open_chain
from rayraft.ray.admin.deadlines import deadline_extended, independent_deadline, poll, seconds_left
from rayraft.ray.admin.group import GroupActors
from rayraft.ray.discovery.registry import find_record
from rayraft.ray.reports import received_reports, status_with_newest_log
from rayraft.ray.spec import NodeReport
from rayraft.ray.startup.archived import watch_writer
from rayraft.ray.startup.attempt import StartAttempt
from rayraft.ray.startup.options import StartOptions


def check_right_to_archive(
    group: GroupActors, options: StartOptions, attempt: StartAttempt, url: str, *, is_stuck: bool = False
) -> None:
    """Return if the group may write to ``url``.

    Raises ArchiveFenced if the archive is newer than the disks, WrongArchive if they are a copy or hold another
    history, ArchiveInUse, or ArchiveUnavailable.
    """
    reports = _reports_of_majority(group)
    # Once this call has given up one shard's disks for the archive, the other shards must follow.
    is_copy = _is_copy(reports, url) and not attempt.superseded
    may_have_twin = _is_majority([report.may_have_twin for report in reports])
    if options.archive is None and not (is_copy or may_have_twin):
        return  # this process may have no access to the store, and the leader checks the history anyway
    chain = open_chain(url)
    head = chain.head()  # before the report: a group that is still held then has not written it
    report = _most_advanced(reports) if is_stuck else group.leader_report(seconds_left())[0]
    assert report.replica is not None
    assert report.identity is not None
    status = report.replica.archive
    is_attached = status is not None and status.url == url
    is_silent = report.is_held or not is_attached  # the group has written nothing there since it started
    is_comparable = is_silent and not is_stuck
    resumed = ResumedGroup(
        commit=report.replica.commit if is_comparable or head is None else head.last_index,
        branch_points=report.branch_points if is_comparable and is_attached else (),
        is_fenced=is_attached and status is not None and bool(status.fenced),
        is_copy=is_copy,
        may_have_twin=may_have_twin and is_silent,
        is_rollback=is_copy and _is_majority([_has_replaced_its_source(group.name, each) for each in reports]),
        is_attached=is_attached,
        is_owner=head is None or head.cluster_id == report.identity.cluster_id,
    )
    verdict = judge_resumed(head, resumed, takeover=options.takeover)
    if verdict is ResumeVerdict.COPY:
        raise _copy_error(group.name, url)
    if verdict is ResumeVerdict.FORKED:
        raise WrongArchive(
            f"another copy of the disks of {group.name!r} has extended {url} while this group was running, so these "
            "disks may hold acknowledged commands that the archive lacks. To keep them, start the group with another "
            "archive=. To set them aside and continue from the archive, pass takeover=True"
        )
    if verdict is ResumeVerdict.RESTORE:
        raise ArchiveFenced(
            f"{group.name!r} is stale: its archive {url} is newer than its disks. Start it with archive= to continue "
            "from the archive, or with archive=False to use the disks"
        )
    if verdict is ResumeVerdict.AWAIT_WRITER:
        with deadline_extended(), independent_deadline():  # the lease limits the wait
            for newest, age in watch_writer(group.name, chain):
                if newest != head:
                    raise ArchiveInUse(
                        f"{group.name!r} is running in another cluster, which is writing to {url}, so these disks are "
                        "a copy. Start the copy with archive=False or with an archive of its own"
                    )
                if has_writer_stopped(newest, age):
                    return


def is_copy_of_writer(group: GroupActors, url: str) -> bool:
    """Return whether the group's disks are a copy, and ``url`` is the archive of their original. Raises NoQuorum."""
    return _is_copy(_reports_of_majority(group), url)


def _is_copy(reports: list[NodeReport], url: str) -> bool:
    return _is_majority([each.own_archives is not None and url not in each.own_archives for each in reports])


def _reports_of_majority(group: GroupActors) -> list[NodeReport]:
    """Silence does not show that a disk is an original. Raises NoQuorum."""
    reports: dict[int, NodeReport] = {}
    for _ in poll():
        reports |= {node: each for node, each in received_reports(group.quick_reports()).items() if each.replica}
        if (newest := status_with_newest_log(reports)) and _is_majority(
            [node in reports for node in newest.configuration.voters]
        ):
            return list(reports.values())
    raise NoQuorum(f"too few nodes of {group.name!r} respond to tell whether it may use its archive. Start it again")


def _is_majority(flags: list[bool]) -> bool:
    """A group whose other disks are the originals has only moved a node."""
    return 2 * sum(flags) > len(flags)


def _has_replaced_its_source(name: str, report: NodeReport) -> bool:
    """Return whether a copy is at its source's path on the same host, or in the Ray cluster that ran its source."""
    if not report.copied_from or report.identity is None:
        return False
    record = find_record(name, str(Path(report.copied_from).parent))
    ran_here = record is not None and record.cluster_id == report.identity.cluster_id
    return ran_here or report.copied_from == report.directory


def _most_advanced(reports: list[NodeReport]) -> NodeReport:
    return max(reports, key=lambda report: report.replica.applied if report.replica else 0)


def _copy_error(name: str, url: str) -> WrongArchive:
    return WrongArchive(
        f"the disks of {name!r} are a copy, and {url} is the archive of the original. Start the copy with "
        "archive=False or with an archive of its own. If it replaces the original for good, pass takeover=True once"
    )
