"""The records of the algorithm: entries, durable state, configurations and the messages between nodes.

Every record is an immutable, slotted ``msgspec.Struct``. With ``array_like`` no field names are sent or stored, and the
integer tag of a message is its type when it is sent. Indexes and terms start at 1; 0 means "none".
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from operator import attrgetter
from typing import TypeAlias

import msgspec

NodeId: TypeAlias = int
NO_NODE: NodeId = 0


class EntryKind(enum.IntEnum):
    NOOP = 0  # the first entry of a leader, which commits those of earlier terms (Raft §8)
    COMMAND = 1
    CONFIGURATION = 2
    # Replicas compare their states here. It has no data, or the digests that were compared (`replica.divergence`).
    DIGEST = 3
    REPAIR = 4  # an operator's decision on an earlier entry that ends processes (`raft.repairs`)


RECORD_BYTES = 16


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One entry of the log. The algorithm does not read ``data``, which may carry a whole batch of commands."""

    index: int
    term: int
    kind: EntryKind
    data: bytes = b""

    @property
    def size(self) -> int:
        """Return the bytes that this entry counts against limits: its data plus a small constant for the record."""
        return len(self.data) + RECORD_BYTES

    @property
    def is_mark(self) -> bool:
        """Return whether replicas compute digests of their states right after this entry."""
        return self.kind is EntryKind.DIGEST and not self.data


_data_of = attrgetter("data")


def size_of(entries: Sequence[Entry]) -> int:
    """Return the sum of their sizes."""
    return sum(map(len, map(_data_of, entries))) + RECORD_BYTES * len(entries)


class HardState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state that a node must not forget (Raft figure 2), and ``commit``, which must not go back at a restart."""

    term: int = 0
    vote: NodeId = NO_NODE
    commit: int = 0


class Configuration(msgspec.Struct, frozen=True, array_like=True):
    """The members of a group. ``outgoing`` is empty outside joint consensus; learners never count in a quorum.

    `membership` makes one configuration from another and lists the invariants.
    """

    voters: tuple[NodeId, ...] = ()
    outgoing: tuple[NodeId, ...] = ()
    learners: tuple[NodeId, ...] = ()
    learners_next: tuple[NodeId, ...] = ()  # voters of ``outgoing`` that become learners when the joint phase ends
    auto_leave: bool = False
    witnesses: tuple[NodeId, ...] = ()  # voters that store no data: they vote and acknowledge, and never lead
    highest_id: NodeId = 0  # the highest id that was ever a member; 0 until the first change
    preferred: tuple[NodeId, ...] = ()  # who should lead, most preferred first

    @property
    def is_joint(self) -> bool:
        return bool(self.outgoing)

    def all_voters(self) -> frozenset[NodeId]:
        return frozenset(self.voters) | frozenset(self.outgoing)

    def has_member(self, node: NodeId) -> bool:
        return node in self.voters or node in self.learners or node in self.outgoing or node in self.learners_next

    def members(self) -> list[NodeId]:
        """Return every node that receives the log, in ascending order."""
        return sorted({*self.voters, *self.outgoing, *self.learners, *self.learners_next})


class SnapshotMeta(msgspec.Struct, frozen=True, array_like=True):
    """The name of a snapshot: the state after ``index`` was applied, with the configuration in force there."""

    index: int = 0
    term: int = 0
    configuration: Configuration = Configuration()


class Message(msgspec.Struct, frozen=True, array_like=True):
    """The fields of every message: the sender's term, the sender and the receiver."""

    term: int
    src: NodeId
    dst: NodeId


class RequestVote(Message, frozen=True, array_like=True, tag=1):
    """A candidate asks for a vote (§5.2); with ``pre_vote``, ``term`` is the one it would campaign in (thesis §9.6).

    With ``transfer`` the leader itself has asked for the election, so promises to that leader do not forbid the vote.
    """

    last_index: int
    last_term: int
    pre_vote: bool = False
    transfer: bool = False


class VoteResponse(Message, frozen=True, array_like=True, tag=2):
    """A voter answers a candidate. It adds its last index and term, so that a new leader need not ask for them."""

    granted: bool
    pre_vote: bool = False
    last_index: int = 0
    last_term: int = 0


class AppendEntries(Message, frozen=True, array_like=True, tag=3):
    """The leader replicates entries (§5.3). ``entries`` follow ``prev_index`` without a gap."""

    prev_index: int
    prev_term: int
    commit: int
    entries: tuple[Entry, ...] = ()


class AppendResponse(Message, frozen=True, array_like=True, tag=4):
    """A follower answers AppendEntries. ``index`` is the last index known to match, or the refused ``prev_index``.

    A refusal says where to look next: ``conflict_index`` is the first index of ``conflict_term`` in the follower's log,
    or one past its last index with ``conflict_term`` 0 when the log is too short (§5.3, last paragraph).
    """

    success: bool
    index: int
    conflict_term: int = 0
    conflict_index: int = 0


class Heartbeat(Message, frozen=True, array_like=True, tag=5):
    """The leader shows that it leads, without entries. ``commit`` never exceeds what the receiver is known to hold.

    ``read_id`` asks the receiver to confirm the leader for every linearizable read up to that number (thesis §6.4).
    ``stamp`` is the sender's clock in seconds, ``echo`` the newest stamp it has of the receiver (0: none). If ``age``
    is finite, the sender was certainly the leader ``age`` seconds before this was sent, and nothing above ``newest``
    was committed then; the receiver may not hold ``newest`` yet (see `rayraft.raft.lease`).

    ``silence`` announces for how many seconds more than usual the sender may be silent, because it has nothing to do.
    ``time`` is the log's time (0: none). The algorithm does not use it: it is for whoever leads next.
    """

    commit: int
    read_id: int = 0
    stamp: float = 0.0
    echo: float = 0.0
    age: float = float("inf")
    newest: int = 0
    silence: float = 0.0
    time: int = 0


class HeartbeatResponse(Message, frozen=True, array_like=True, tag=6):
    """A follower answers a heartbeat; it accepts so much ``silence``."""

    read_id: int = 0
    stamp: float = 0.0
    echo: float = 0.0
    silence: float = 0.0


class InstallSnapshot(Message, frozen=True, array_like=True, tag=7):
    """The leader sends a snapshot, because the follower's next entry is gone from its log (§7).

    The core sends one message for a whole snapshot, with ``total`` 0 and ``data`` empty. The replica turns it into a
    series of these messages, each with a chunk at ``offset`` of ``total``.
    """

    snapshot: SnapshotMeta
    offset: int = 0
    total: int = 0
    data: bytes = b""


class InstallSnapshotResponse(Message, frozen=True, array_like=True, tag=8):
    """A follower holds ``offset`` bytes of the snapshot at ``index``: the leader goes on there."""

    index: int
    offset: int


class TimeoutNow(Message, frozen=True, array_like=True, tag=9):
    """The leader hands over: the receiver campaigns at once, without a pre-vote (thesis §3.10)."""


class ReadIndexRequest(Message, frozen=True, array_like=True, tag=10):
    """A follower asks for an index at which its own state may answer the reads that wait there (thesis §6.4)."""

    id: int


class ReadIndexResponse(Message, frozen=True, array_like=True, tag=11):
    """The leader answers the request ``id``, once a quorum has confirmed that it leads."""

    id: int
    index: int


class Removed(Message, frozen=True, array_like=True, tag=12):
    """The receiver was removed by a committed configuration. That is final, because ids are never used again."""


class StateDigest(Message, frozen=True, array_like=True, tag=13):
    """A node reports the digest of its state right after entry ``index``; an empty digest: it has none.

    The algorithm does not use it: replicas compare their states (`rayraft.replica.divergence`).
    """

    index: int
    digest: bytes


class SnapshotRequest(Message, frozen=True, array_like=True, tag=14):
    """A node whose state is wrong asks the leader for a snapshot of ``index`` or later."""

    index: int


class StepsRequest(Message, frozen=True, array_like=True, tag=15):
    """A leader wants to know how long the receiver takes with the entries that come with this message.

    The algorithm uses neither this nor the report: replicas measure their steps (`rayraft.replica.tracing`).
    """


class StepsReport(Message, frozen=True, array_like=True, tag=16):
    """How many seconds the sender took to take the entries, to write them, and to sync them."""

    turn: float
    write: float
    sync: float


AnyMessage: TypeAlias = (
    RequestVote
    | VoteResponse
    | AppendEntries
    | AppendResponse
    | Heartbeat
    | HeartbeatResponse
    | InstallSnapshot
    | InstallSnapshotResponse
    | TimeoutNow
    | ReadIndexRequest
    | ReadIndexResponse
    | Removed
    | StateDigest
    | SnapshotRequest
    | StepsRequest
    | StepsReport
)
