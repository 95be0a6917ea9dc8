"""Gathers the facts for `decide_start`, and turns its refusals into errors. It moves no disk and claims no archive."""

from collections.abc import Mapping
from dataclasses import dataclass

from rayraft.archive.ownership import Lineage, lineage_of
from rayraft.archive.records import RecordHeader
from rayraft.archive.restoring import format_time
from rayraft.archive.start_decision import MemberDisk, Refusal, StartAction, StartFacts, decide_start
from rayraft.errors import DamagedArchive, DamagedLog, LostDisk, NoSuchGroup, RayraftError, StorageError, WrongArchive
from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.admin.actors import format_node_reasons
from rayraft.ray.admin.archive import check_group_name, foreign_disks_error, open_chain
from rayraft.ray.admin.deadlines import seconds_left
from rayraft.ray.machines.disk_survey import Disk, DiskKind, DiskSurvey
from rayraft.ray.machines.survey_tasks import read_membership_remotely
from rayraft.ray.startup.attempt import StartAttempt
from rayraft.ray.startup.earlier_data import describe_earlier_data
from rayraft.ray.startup.options import StartOptions
from rayraft.ray.startup.plan import check_owner, directory_in_use_error
from rayraft.sharding.layout import ShardLayout

RESTORE_HINT = "If the group has an archive, start it with archive= and takeover=True to restore from that"


@dataclass(frozen=True, slots=True)
class StoppedGroup:
    """The facts about a group that is to be started, and the details behind them."""

    options: StartOptions
    survey: DiskSurvey
    facts: StartFacts
    damage: Mapping[NodeId, StorageError]
    earlier_data: str
    missing_archive: str  # another shard's

    def decide(self) -> StartAction:
        """Return the action, or raise the error that explains the refusal."""
        if isinstance(decision := decide_start(self.facts), Refusal):
            raise _refusal_error(decision, self)
        return decision


def gather_facts(options: StartOptions, survey: DiskSurvey, attempt: StartAttempt) -> StoppedGroup:
    """Raises WrongDirectory or WrongArchive if the disks or the archive have another name, and if they are unreachable,
    NoQuorum or ArchiveUnavailable.
    """
    check_owner(options, survey)
    head, missing = None, ""
    if options.archive is not None and (head := open_chain(options.archive.url).head()) is not None:
        if options.restore_from is None:
            check_group_name(options.archive.url, head, options.name)
        missing = _missing_shard_archive(options.archive.url, head)
    disks, configuration, damage = _examine_disks(survey, head, attempt, takeover=options.takeover)
    earlier_data = "" if disks else describe_earlier_data(options.name, options.data_dir, survey)
    facts = StartFacts(
        disks,
        configuration,
        has_existed=bool(earlier_data),
        is_listed=options.is_listed,
        head=head,
        lacks_shard_archive=bool(missing),
        is_import=options.is_restore,
        create=options.create,
        takeover=options.takeover,
    )
    return StoppedGroup(options, survey, facts, damage, earlier_data, missing)


def _missing_shard_archive(url: str, head: RecordHeader) -> str:
    layout = ShardLayout.of_first_shard(head.group)
    urls = (layout.location(layout.base(url), number) for number in range(1, head.shard_count))
    return next((each for each in urls if open_chain(each).newest_object() is None), "")


def _examine_disks(
    survey: DiskSurvey, head: RecordHeader | None, attempt: StartAttempt, *, takeover: bool
) -> tuple[list[MemberDisk], Configuration, dict[NodeId, StorageError]]:
    damage: dict[NodeId, StorageError] = {disk.node: DamagedLog(disk.damage) for disk in survey.disks if disk.damage}
    members = [MemberDisk(node, None, is_damaged=True) for node in damage]
    current: dict[NodeId, tuple[Disk, MemberDisk]] = {}
    known = {disk.node for disk in survey.disks if disk.identity or disk.damage}
    for disk in survey.disks_of_kind(DiskKind.MEMBER):
        assert disk.identity is not None
        cluster_id, error = disk.identity.cluster_id, attempt.damage.get(disk.identity.disk_id)
        member = MemberDisk(disk.node, cluster_id, error is not None, cluster_id in attempt.superseded)
        if error is not None:
            damage[disk.node] = error
        if head is None or cluster_id != head.cluster_id or member.is_damaged or member.is_superseded:
            members.append(member)
        else:
            current[disk.node] = disk, member
            known |= {*disk.identity.voters, *disk.places}
    known -= {disk.node for disk in survey.disks_of_kind(DiskKind.REMOVED)} - current.keys()
    # Opening a log is slow, and matters only if the archive may replace these disks.
    needs_logs = head is not None and not known <= current.keys() and (takeover or damage or not head.lease)
    configurations = {(-1, -1): Configuration(tuple(sorted(known)))}
    for disk, member in current.values():
        if not needs_logs:
            members.append(member)
        elif (log := read_membership_remotely(disk.place, disk.directory, seconds_left())) is None:
            damage[disk.node] = DamagedLog(f"the log in {disk.directory} is damaged")
            members.append(member._replace(is_damaged=True))
        else:
            log_end, configuration = log
            members.append(member._replace(log_end=log_end))
            if configuration.voters:
                configurations[log_end] = configuration
    return members, configurations[max(configurations)], damage


def _refusal_error(refusal: Refusal, group: StoppedGroup) -> RayraftError:
    options, head = group.options, group.facts.head
    name, data_dir, url = options.name, options.data_dir, options.archive.url if options.archive else ""
    checked = ", ".join(machine.name for machine in group.survey.machines) or "none"
    no_data = f"no machine has data for {name!r} in {data_dir} (checked: {checked})"
    match refusal:
        case Refusal.ARCHIVE_NOT_EMPTY:
            return WrongArchive(
                f"a restore creates a new group, which needs an empty archive, but {url} is in use: "
                "pass another archive=, or none"
            )
        case Refusal.DIRECTORY_NOT_EMPTY:
            return directory_in_use_error(options.object_data_dir)
        case Refusal.MISSING_SHARD if url:
            return DamagedArchive(f"{no_data}, and its archive {url} is missing. Recover either of them")
        case Refusal.MISSING_SHARD:
            return LostDisk(
                f"{no_data}, but that shard is part of the object, so it will not be started empty. Bring back its "
                "machines or volumes, pass the object's archive=, or restore a backup"
            )
        case Refusal.MISSING_DISKS:
            return LostDisk(f"{name!r} existed before, so it will not be started empty: {group.earlier_data}")
        case Refusal.NO_SUCH_GROUP if url:
            return NoSuchGroup(
                f"{no_data}, its archive {url} is empty, and create=False forbids a new group. Check the archive's URL "
                "and endpoint, and data_dir and its volumes"
            )
        case Refusal.NO_SUCH_GROUP:
            return NoSuchGroup(
                f"{no_data}, and create=False forbids a new group: check data_dir and its volumes, or bootstrap the "
                "group once with create=True"
            )
        case Refusal.FOREIGN_DISKS:
            assert head is not None
            identities = (disk.identity for disk in group.survey.disks_of_kind(DiskKind.MEMBER) if disk.identity)
            foreign = next(each for each in identities if lineage_of(head, each.cluster_id) is Lineage.FOREIGN)
            return foreign_disks_error(url, head, foreign)
        case Refusal.DAMAGED_DISKS:
            return _damage_error(group, url)
        case Refusal.RETIRED_ARCHIVE:
            assert head is not None
            return WrongArchive(
                f"{name!r} went on without {url} after {format_time(head.time)}, so that archive is outdated. Pass the "
                "group's current archive or its disks. To continue from that state, pass takeover=True"
            )
        case Refusal.MISSING_SHARD_ARCHIVE:
            return DamagedArchive(
                f"{name!r} has no local data, and the archive of another shard, {group.missing_archive}, is missing. "
                "Recover it. If that shard still has its disks, pass takeover=True"
            )


def _damage_error(group: StoppedGroup, url: str) -> StorageError:
    head, advice = group.facts.head, f"Its archive {url} has no state to restore" if url else RESTORE_HINT
    if head is not None and head.base is not None:
        advice = (
            f"Its archive {url} is complete up to {'' if head.lease else 'its shutdown at '}{format_time(head.time)}. "
            "To set the disks aside and restore from it, pass takeover=True. Any later commands are then lost"
        )
    reasons = format_node_reasons({node: str(error) for node, error in group.damage.items()})
    error_type = type(group.damage[min(group.damage)])
    return error_type(f"{group.options.name!r} cannot resume without a majority of intact disks: {reasons}. {advice}")
