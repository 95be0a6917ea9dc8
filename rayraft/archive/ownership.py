"""Who may extend an archive: create it, tell whose disks are current, and take it over for a restored group."""

import enum
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from rayraft.archive.chain import Chain
from rayraft.archive.records import MAX_ANCESTORS, ArchivedSnapshot, RecordHeader, RecordKind
from rayraft.machine.archive_state import ArchiveSettings, BranchPoint, branch_at

# How long `start` holds a claim before a leader makes its own. A slower restore may be taken over, which is safe.
START_LEASE_SECONDS = 45.0


class Lineage(enum.Enum):
    """How a group's disks relate to an archive."""

    CURRENT = "they belong to the archive's writer"
    STALE = "the history has continued in a group that was restored from the archive"
    FOREIGN = "they belong to another group"


def lineage_of(head: RecordHeader, cluster_id: str) -> Lineage:
    if cluster_id == head.cluster_id:
        return Lineage.CURRENT
    return Lineage.STALE if cluster_id in head.ancestors else Lineage.FOREIGN


def has_writer_stopped(head: RecordHeader, age: float) -> bool:
    """Return whether the writer has released the archive, or let its lease expire. ``age`` is that of ``head``."""
    return not head.lease or age > head.lease


class ResumedGroup(NamedTuple):
    """A group that serves from its disks, and has uploaded nothing since it started."""

    commit: int
    branch_points: Sequence[BranchPoint]
    is_fenced: bool = False
    is_copy: bool = False  # its disks are known to be a copy that was never given this archive
    may_have_twin: bool = False  # the processes that last used its disks may still be running on the originals
    is_rollback: bool = False  # the copy has taken the place of its original
    is_attached: bool = True  # its state names this archive
    is_owner: bool = True  # it has the archive's cluster ID


class ResumeVerdict(enum.Enum):
    """What `start` does with a `ResumedGroup`."""

    CONTINUE = "it may extend the archive"
    AWAIT_WRITER = "it may extend the archive if no record follows within the writer's lease"
    RESTORE = "the archive is newer than its disks"
    COPY = "the archive belongs to the original of its disks"
    FORKED = "it may have acknowledged commands while another copy of its disks extended the archive"


def judge_resumed(head: RecordHeader | None, group: ResumedGroup, *, takeover: bool) -> ResumeVerdict:
    if head is None or not head.number:  # no leader has written to it, but the original's volume may be mounted later
        return ResumeVerdict.COPY if group.is_copy and group.is_attached and not takeover else ResumeVerdict.CONTINUE
    if not group.is_owner:
        return ResumeVerdict.CONTINUE  # its claim fails, and says why
    if group.is_fenced:
        return ResumeVerdict.RESTORE if takeover else ResumeVerdict.FORKED
    if head.last_index > group.commit or branch_at(group.branch_points, head.last_index) not in (None, head.branch):
        # A restore takes the archive over too.
        is_allowed = takeover or group.is_rollback or not group.is_copy
        return ResumeVerdict.RESTORE if is_allowed else ResumeVerdict.COPY
    if takeover:
        return ResumeVerdict.CONTINUE
    if group.is_copy:
        return ResumeVerdict.COPY
    return ResumeVerdict.AWAIT_WRITER if group.may_have_twin and head.lease else ResumeVerdict.CONTINUE


def recorded_settings(head: RecordHeader, default: ArchiveSettings) -> ArchiveSettings:
    """Return the settings of the archive's writer, with the values of ``default`` for those that are not recorded."""
    return ArchiveSettings(
        default.url,
        head.retention or default.retention,
        head.max_backlog_bytes or default.max_backlog_bytes,
        head.interval or default.interval,
    )


def create_archive(
    chain: Chain,
    group: str,
    cluster_id: str,
    now: float,
    machine_name: str,
    initial_class: bytes | None,
    nonce: int,
    *,
    epoch: int = 1,
    ancestors: tuple[str, ...] = (),
    settings: ArchiveSettings | None = None,
) -> RecordHeader | None:
    """Write the first record and return it, or None if another writer was first.

    ``initial_class`` is given for a new group. Otherwise, the archive is complete after the leader's first snapshot.
    A group whose archive has disappeared keeps its ``epoch``, so that it can continue the old chain if that returns.
    """
    base = None
    if initial_class is not None:
        base = ArchivedSnapshot(index=0, term=0, claim=nonce, size=0, part_bytes=1)
        chain.store(base.class_name, initial_class)
    header = RecordHeader(
        number=0,
        kind=RecordKind.CLAIM,
        group=group,
        epoch=epoch,
        cluster_id=cluster_id,
        ancestors=ancestors[-MAX_ANCESTORS:],
        nonce=nonce,
        lease=START_LEASE_SECONDS,
        time=now,
        base=base,
        machine_name=machine_name,
        retention=settings.retention if settings else 0.0,
        max_backlog_bytes=settings.max_backlog_bytes if settings else 0,
        interval=settings.interval if settings else 0.0,
    )
    return header if chain.claim(header) else None


def take_over(chain: Chain, head: RecordHeader, cluster_id: str, nonce: int) -> RecordHeader | None:
    """Start a new epoch after ``head``, which fences its writer. Return the claim, or None if the chain has grown."""
    claim = head.successor(
        RecordKind.CLAIM,
        epoch=head.epoch + 1,
        cluster_id=cluster_id,
        ancestors=(*head.ancestors, head.cluster_id)[-MAX_ANCESTORS:],
        term=0,
        nonce=nonce,
        lease=START_LEASE_SECONDS,
    )
    return claim if chain.claim(claim) else None


def claim_for_restore(
    chain: Chain, head: RecordHeader, cluster_id: str, nonces: Iterable[int], *, takeover: bool
) -> RecordHeader | None:
    """Call `take_over`. With ``takeover``, follow a live writer, once per nonce. Return None to decide again."""
    for nonce in nonces:
        if (claim := take_over(chain, head, cluster_id, nonce)) is not None:
            return claim
        newer = chain.head()
        if not takeover or newer is None or newer.cluster_id != head.cluster_id:
            break
        if bool(newer.machine_version) != bool(head.machine_version):  # the nodes were launched for the other case
            break
        head = newer
    return None


def retire(chain: Chain, cluster_id: str, nonce: int) -> None:
    """Record that the group no longer writes to this archive, so that nobody takes its end for the latest state."""
    while (head := chain.head()) is not None and head.cluster_id == cluster_id and not head.is_retired:
        chain.claim(head.successor(RecordKind.CLAIM, term=0, nonce=nonce, lease=0.0, is_retired=True))


def record_departure(chain: Chain, cluster_id: str, commit: int) -> None:
    """Record that a group whose log reaches ``commit`` has gone on from the archive's latest state, if it has that.

    Unlike `retire`, this fences no writer, because the group may run on a snapshot of the writer's volumes. It has no
    effect once the archive has a further entry.
    """
    head = chain.head()
    if head is not None and head.cluster_id == cluster_id and head.last_index <= commit:
        chain.store(_departure_name(head), b"")


def has_departure(chain: Chain, head: RecordHeader) -> bool:
    """Return whether a group is known to have gone on from the state at ``head`` without the archive."""
    return chain.bucket.read(_departure_name(head)) is not None


def _departure_name(head: RecordHeader) -> str:
    """A claim keeps the last index, so the object still counts after a restore has failed."""
    return f"departures/{head.last_index:020d}"
