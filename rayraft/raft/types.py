"""Raft data types: entries, hard state, configurations and the messages between nodes.

Every record is an immutable, slotted ``msgspec.Struct``. With ``array_like``, field names are neither sent nor stored,
and an integer tag identifies a message's type on the wire. Indexes and terms start at 1, and 0 means "none".
"""

import enum
from collections.abc import Sequence
from operator import attrgetter

import msgspec

NodeId = int
NO_NODE: NodeId = 0
NO_INDEX = 0
NO_TERM = 0
NO_SILENCE = 0.0  # the `Heartbeat.silence` that does not request quiescence
NO_LOG_TIME = 0  # the `Heartbeat.time` of a leader that does not know the log time


class EntryKind(enum.IntEnum):
    NOOP = 0  # a leader's first entry (Raft §8), or a hold or its release (`raft.repairs`)
    COMMAND = 1
    CONFIGURATION = 2
    # A state comparison. The data is empty for a digest point, or holds the compared digests (`replica.divergence`).
    DIGEST = 3
    REPAIR = 4  # an operator's decision on an earlier poison entry (`raft.repairs`)


ENTRY_OVERHEAD_BYTES = 16


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One log entry. ``data`` is opaque to the algorithm and may hold a whole batch of commands."""

    index: int
    term: int
    kind: EntryKind
    data: bytes = b""

    @property
    def size(self) -> int:
        """Return the size that counts against limits: the data plus a small fixed overhead."""
        return len(self.data) + ENTRY_OVERHEAD_BYTES

    @property
    def is_digest_point(self) -> bool:
        """Return whether replicas compute a state digest right after this entry."""
        return self.kind is EntryKind.DIGEST and not self.data


_get_entry_data = attrgetter("data")


def total_entry_size(entries: Sequence[Entry]) -> int:
    """Return the total `Entry.size` of ``entries``."""
    return sum(map(len, map(_get_entry_data, entries))) + ENTRY_OVERHEAD_BYTES * len(entries)


class HardState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A node's persistent state (Raft figure 2), plus ``commit``, which must not decrease on restart."""

    term: int = 0
    vote: NodeId = NO_NODE
    commit: int = 0


class Configuration(msgspec.Struct, frozen=True, array_like=True):
    """The members of a group. ``outgoing`` is empty outside joint consensus, and learners never vote.

    `membership` implements the transitions between configurations and lists the invariants.
    """

    voters: tuple[NodeId, ...] = ()
    outgoing: tuple[NodeId, ...] = ()
    learners: tuple[NodeId, ...] = ()
    learners_next: tuple[NodeId, ...] = ()  # voters in ``outgoing`` that become learners after joint consensus
    auto_leave: bool = False
    witnesses: tuple[NodeId, ...] = ()  # voters that vote and acknowledge entries, but store no data and never lead
    highest_id: NodeId = 0  # the highest ID of any past or present member; 0 until the first change
    preferred: tuple[NodeId, ...] = ()  # preferred leaders, most preferred first

    @property
    def is_joint(self) -> bool:
        return bool(self.outgoing)

    def all_voters(self) -> frozenset[NodeId]:
        """Return the voters of both halves of a joint configuration, or simply the voters."""
        return frozenset(self.voters) | frozenset(self.outgoing)

    def voters_with_state(self) -> frozenset[NodeId]:
        return self.all_voters() - frozenset(self.witnesses)

    def has_member(self, node: NodeId) -> bool:
        return node in self.voters or node in self.learners or node in self.outgoing or node in self.learners_next

    def members(self) -> list[NodeId]:
        """Return every node that receives the log, in ascending order."""
        return sorted({*self.voters, *self.outgoing, *self.learners, *self.learners_next})


class SnapshotMeta(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a snapshot of the state after ``index``, with the configuration in effect at that index."""

    index: int = 0
    term: int = 0
    configuration: Configuration = Configuration()


INITIAL_SNAPSHOT = SnapshotMeta(1, 1)  # a new group's log starts from the state that the constructor has created


class Message(msgspec.Struct, frozen=True, array_like=True):
    """The fields common to all messages: the sender's term, the sender and the receiver."""

    term: int
    src: NodeId
    dst: NodeId


class RequestVote(Message, frozen=True, array_like=True, tag=1):
    """A candidate's vote request (§5.2). In a pre-vote, ``term`` is the proposed next term (thesis §9.6).

    ``transfer`` means that the leader requested this election, so promises to that leader do not block the vote.
    """

    last_index: int
    last_term: int
    pre_vote: bool = False
    transfer: bool = False


class VoteResponse(Message, frozen=True, array_like=True, tag=2):
    """The response to a vote request. It includes the voter's last index and term, which saves a probe."""

    granted: bool
    pre_vote: bool = False
    last_index: int = 0
    last_term: int = 0


class AppendEntries(Message, frozen=True, array_like=True, tag=3):
    """The leader's request to replicate ``entries``, which directly follow ``prev_index`` (§5.3)."""

    prev_index: int
    prev_term: int
    commit: int
    entries: tuple[Entry, ...] = ()


class AppendResponse(Message, frozen=True, array_like=True, tag=4):
    """The response to AppendEntries. ``index`` is the last matching index, or the rejected ``prev_index``.

    A rejection carries a hint. ``conflict_index`` is the first index of ``conflict_term`` in the follower's log. If the
    log is too short, it is one past the last index and ``conflict_term`` is 0 (§5.3, last paragraph).
    """

    success: bool
    index: int
    conflict_term: int = 0
    conflict_index: int = 0


class Heartbeat(Message, frozen=True, array_like=True, tag=5):
    """The leader's heartbeat. ``commit`` never exceeds the receiver's match index.

    ``read_id`` asks the receiver to confirm the leader for all read rounds up to that ID (thesis §6.4).

    ``stamp`` is the sender's clock in seconds, and ``echo`` is the newest stamp it has from the receiver, or 0. If
    ``age`` is finite, then ``age`` seconds before sending, the sender was the leader and nothing above ``newest`` was
    committed. The receiver may not have ``newest`` yet (see `rayraft.raft.lease`).

    ``silence`` requests quiescence: the idle sender may be silent for this many seconds longer than usual.

    ``time`` is the log time, or 0. The algorithm does not use it; it is passed on for the next leader.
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
    """The response to a heartbeat. ``silence`` is the extra delay between heartbeats that the follower accepts."""

    read_id: int = 0
    stamp: float = 0.0
    echo: float = 0.0
    silence: float = 0.0
    rules: int = 0  # the follower's `Raft.rules`
    syncing: bool = False  # an acknowledgment is waiting for the follower's disk


class InstallSnapshot(Message, frozen=True, array_like=True, tag=7):
    """A snapshot for a follower whose next entry has been compacted from the leader's log (§7).

    The core emits one message per snapshot, with ``total`` 0 and empty ``data``. The replica expands it into a series
    of messages, each carrying the chunk at ``offset`` out of ``total`` bytes.
    """

    snapshot: SnapshotMeta
    offset: int = 0
    total: int = 0
    data: bytes = b""


class InstallSnapshotResponse(Message, frozen=True, array_like=True, tag=8):
    """Reports that the follower has ``offset`` bytes of the snapshot at ``index``. The leader resumes there."""

    index: int
    offset: int


class TimeoutNow(Message, frozen=True, array_like=True, tag=9):
    """Tells the target of a leadership transfer to campaign immediately, without a pre-vote (thesis §3.10)."""


class ReadIndexRequest(Message, frozen=True, array_like=True, tag=10):
    """A follower's request for an index at which it may serve its pending reads (thesis §6.4)."""

    id: int


class ReadIndexResponse(Message, frozen=True, array_like=True, tag=11):
    """The response to request ``id``, sent once a quorum has confirmed the leader."""

    id: int
    index: int


class Removed(Message, frozen=True, array_like=True, tag=12):
    """Tells the receiver that a committed configuration removed it. This is permanent: IDs are never reused."""


class StateDigest(Message, frozen=True, array_like=True, repr_omit_defaults=True, tag=13):
    """A node's state digest right after entry ``index``. The digest is empty if the node has none.

    The Raft core ignores this message. Replicas use it to compare states (`rayraft.replica.faults.divergence_check`).
    """

    index: int
    digest: bytes
    # A tag and the digest to use with it.
    tagged: tuple[str, bytes] | None = None


class SnapshotRequest(Message, frozen=True, array_like=True, tag=14):
    """A request for a snapshot at ``index`` or later, from a node that must replace its unusable state."""

    index: int


class StepsRequest(Message, frozen=True, array_like=True, tag=15):
    """Asks a follower to report its latency spans for the entries that accompany this message.

    The Raft core ignores this message and the report. Replicas use them for tracing (`rayraft.replica.tracing`).
    """


class StepsReport(Message, frozen=True, array_like=True, tag=16):
    """A follower's latency spans, in seconds: waiting to process the entries, writing them and syncing them."""

    turn: float
    write: float
    sync: float


class Extension(Message, frozen=True, array_like=True, tag=17):
    """The envelope for every further kind of message between replicas. The Raft core never sees it.

    A receiver ignores an unknown ``kind``, so the sender must cope with a peer that never gets it.
    """

    kind: str
    payload: bytes = b""


AnyMessage = (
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
    | Extension
)
