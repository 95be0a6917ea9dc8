"""The contract between the Raft core and its caller: `RaftConfig` goes in, and `Ready` comes out.

The design of the ready/advance loop, which leaves all I/O to the caller, comes from etcd-io/raft.
"""

import enum
from dataclasses import dataclass
from typing import Any, Protocol

import msgspec

from rayraft.errors import BadConfiguration
from rayraft.raft.reads import ReadState
from rayraft.raft.types import AnyMessage, Entry, HardState, NodeId, SnapshotMeta
from rayraft.versions import between_versions


class Role(enum.Enum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


@between_versions
@dataclass(frozen=True, slots=True)
class RaftConfig:
    """The Raft settings of one node. Times are in seconds and sizes in bytes."""

    node_id: NodeId
    # A follower campaigns after 1 to 2 times this long without contact from a leader. A shorter timeout detects a
    # partition sooner, but may mistake a pause (garbage collection, a busy machine) for a failure. Crashes are detected
    # faster, through `report_down`.
    election_timeout: float = 1.0
    # How often an idle leader sends heartbeats. A tenth of the election timeout tolerates several lost heartbeats.
    heartbeat_interval: float = 0.1
    # After this long without work, and once every member has agreed, the leader sends heartbeats only every
    # `idle_heartbeat_interval`. None disables quiescence. A silent leader failure is then detected that much later, or
    # when a client contacts another node.
    idle_after: float | None = None
    idle_heartbeat_interval: float = 2.0
    # The size limit for one AppendEntries. A larger limit costs less per entry; a smaller one keeps the pipeline
    # moving.
    max_append_bytes: int = 1 << 20
    # The pipeline depth: unacknowledged AppendEntries per follower, in messages and in bytes. The leader adds
    # messages to cover each follower's measured round trip.
    max_inflight_messages: int = 8
    max_inflight_bytes: int = 16 << 20
    # Proposals are rejected while this much is uncommitted, which bounds memory use when there is no quorum.
    max_uncommitted_bytes: int = 64 << 20
    # How much of the log is cached in memory. Older entries are read from the store.
    cache_bytes: int = 16 << 20
    # The size limit for the committed entries in one Ready. It bounds the time until new messages are processed.
    max_apply_bytes: int = 1 << 20
    # How long a new commit index waits to piggyback on an AppendEntries before a heartbeat is sent for it. 0 sends it
    # immediately.
    commit_notice_delay: float = 0.01
    # How long entries are delayed for followers that the quorum does not need, so that more fit in one message
    # ("thrifty" in EPaxos, Moraru et al. 2013). 0 disables the delay. One message costs more CPU time than a hundred
    # entries. If a follower in the quorum stops responding, pending commits are delayed once by this much.
    standby_delay: float = 0.0
    # The maximum difference between two clock rates for lease reads, as a fraction (0.01 is 1%). With None, clocks are
    # not trusted and lease reads use a quorum round. With a bound, every node promises not to vote for one election
    # timeout after contact with the leader and after a restart, so an election after a crash waits for that timeout
    # instead of starting within milliseconds of `report_down`. The value must be the same on every node.
    max_clock_drift: float | None = None
    # A learner can be promoted to voter only if it is at most this many entries behind.
    max_promotion_lag: int = 1000
    # After `report_down`, followers campaign in order of node ID at this interval, which avoids split votes.
    crash_stagger: float = 0.015

    def __post_init__(self) -> None:
        """Raise BadConfiguration if a setting is out of range."""
        if self.node_id < 1:
            raise BadConfiguration(f"node_id must be at least 1, not {self.node_id}")
        if not 0 < self.heartbeat_interval < self.election_timeout:
            raise BadConfiguration(
                f"heartbeat_interval ({self.heartbeat_interval} s) must be above 0 and below election_timeout "
                f"({self.election_timeout} s)"
            )
        if self.idle_after is not None and not (self.idle_after >= 0 and self.idle_heartbeat_interval > 0):
            raise BadConfiguration(
                f"idle_after must be 0 or more, not {self.idle_after}, and idle_heartbeat_interval above 0, not "
                f"{self.idle_heartbeat_interval}"
            )
        if self.max_clock_drift is not None and not 0 <= self.max_clock_drift < 1:
            raise BadConfiguration(f"max_clock_drift must be at least 0 and below 1, not {self.max_clock_drift}")
        if self.standby_delay < 0:
            raise BadConfiguration(f"standby_delay must be 0 or more, not {self.standby_delay}")
        for name in ("max_append_bytes", "max_inflight_messages", "max_inflight_bytes", "max_uncommitted_bytes"):
            if getattr(self, name) < 1:
                raise BadConfiguration(f"{name} must be at least 1")

    @property
    def lease_duration(self) -> float:
        """Return how long a leader may rely on a quorum's promise, on its own clock. It is 0 without leases."""
        if self.max_clock_drift is None:
            return 0.0
        return self.election_timeout * (1 - self.max_clock_drift)


class LogClock(Protocol):
    """The source of log time: the leader's timestamps in entries and heartbeats, which drive TTLs and timers."""

    def read(self, now: float) -> int:
        """Return the log time at the local time ``now``."""

    def on_heartbeat(self, time: int) -> None:
        """Record the log time that the leader's heartbeat carried."""


class Ready(msgspec.Struct):
    """A batch of work that the caller must do in this order, before it calls `Raft.advance`.

    1. Send ``messages`` immediately. They do not depend on anything that is not yet persisted.
    2. Install ``snapshot``, if any. It replaces the state and becomes the start of the log.
    3. Write ``hard_state`` and ``entries`` atomically, and sync them if ``must_sync`` is set. With
       ``may_defer_sync``, the caller may instead start the sync, call `Raft.defer_sync` and continue.
    4. Send ``messages_after``, which depend on the term, vote or entries persisted in step 3.
    5. Apply ``committed`` in order, then serve ``reads``. Reject the tokens in ``refused_reads``, which must be retried
       with another leader.
    """

    hard_state: HardState | None = None
    entries: list[Entry] = []
    must_sync: bool = False
    snapshot: SnapshotMeta | None = None
    messages: list[AnyMessage] = []
    messages_after: list[AnyMessage] = []
    committed: list[Entry] = []
    reads: list[ReadState] = []
    refused_reads: list[Any] = []
    may_defer_sync: bool = False  # false for a new term, a vote or a snapshot


class ProposalRefused(Exception):
    """The core rejected a proposal or a read. Nothing was appended to the log."""


class NotLeader(ProposalRefused):
    """This node is not the leader. ``leader`` is the node to contact instead, or 0 if none is known."""

    def __init__(self, leader: NodeId) -> None:
        super().__init__(f"this node is not the leader; the leader is {leader or 'unknown'}")
        self.leader = leader


class TooMuchUncommitted(ProposalRefused):
    """`RaftConfig.max_uncommitted_bytes` has been reached. Try again after some entries have committed."""


class TransferInProgress(ProposalRefused):
    """Leadership is being transferred to ``target``. Try again once the transfer has succeeded or failed."""

    def __init__(self, target: NodeId) -> None:
        super().__init__(f"leadership is being transferred to node {target}. Try again shortly")
        self.target = target
