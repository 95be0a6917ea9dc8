"""Who may extend an archive: create it, tell whose disks are current, and take it over for a restored group."""

from __future__ import annotations

import enum
from collections.abc import Mapping

from rayraft.archive.chain import Chain
from rayraft.archive.records import MAX_ANCESTORS, ArchivedSnapshot, RecordHeader, RecordKind
from rayraft.raft.quorum import majority
from rayraft.raft.types import NodeId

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


def can_resume(head: RecordHeader, cluster_ids: Mapping[NodeId, str], nodes: int, *, takeover: bool) -> bool:
    """Return whether a group of ``nodes`` starts from the disks with these cluster IDs rather than from its archive."""
    current = sum(lineage_of(head, cluster_id) is Lineage.CURRENT for cluster_id in cluster_ids.values())
    # A minority may hold commands that the archive lacks, so give it up only if that is ruled out or accepted.
    may_give_up = takeover or not head.lease
    return current >= (majority(nodes) if may_give_up else 1)


def create_archive(
    chain: Chain, group: str, cluster_id: str, now: float, machine_name: str, initial_class: bytes | None, nonce: int
) -> RecordHeader | None:
    """Write the first record and return it, or None if another writer was first.

    ``initial_class`` is given for a new group. Otherwise, the archive is complete after the leader's first snapshot.
    """
    base = None
    if initial_class is not None:
        base = ArchivedSnapshot(index=0, term=0, claim=nonce, size=0, part_bytes=1)
        chain.store(base.class_name, initial_class)
    header = RecordHeader(
        number=0,
        kind=RecordKind.CLAIM,
        group=group,
        epoch=1,
        cluster_id=cluster_id,
        nonce=nonce,
        lease=START_LEASE_SECONDS,
        time=now,
        base=base,
        machine_name=machine_name,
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
