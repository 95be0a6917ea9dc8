"""The whole contract between the core and its caller: `RaftConfig` goes in, `Ready` comes out."""

from __future__ import annotations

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
    """The settings of one node of the algorithm. Times are in seconds, sizes in bytes."""

    node_id: NodeId
    # A follower campaigns after it has heard nothing for 1 to 2 times this. A shorter timeout finds a partition sooner;
    # one that is too short takes a pause of the process (garbage collection, a busy machine) for a death. Crashes are
    # found faster, by `report_down`, and do not wait for it.
    election_timeout: float = 1.0
    # How often an idle leader sends heartbeats. A tenth of the election timeout survives the loss of several of them.
    heartbeat_interval: float = 0.1
    # A leader without work for so long sends heartbeats only every `idle_heartbeat_interval`, once every member has
    # agreed to wait for them; None: never. Then a silent death of the leader is noticed later by that much, or when
    # a client asks another node.
    idle_after: float | None = None
    idle_heartbeat_interval: float = 2.0
    # Entries in one AppendEntries. A larger limit costs less per entry; a smaller one keeps the pipeline moving.
    max_append_bytes: int = 1 << 20
    # Unanswered AppendEntries per follower, in messages and bytes: the depth of the pipeline.
    max_inflight_messages: int = 8
    max_inflight_bytes: int = 16 << 20
    # Proposals are refused while this much is neither committed nor rolled back: memory stays bounded without a quorum.
    max_uncommitted_bytes: int = 64 << 20
    # How much of the log is kept in memory; older entries are read from the store.
    cache_bytes: int = 16 << 20
    # Committed entries handed over in one Ready; this bounds the time until the caller can take in new messages.
    max_apply_bytes: int = 1 << 20
    # How long the news of a commit may wait for an AppendEntries that takes it along, before a heartbeat is sent for
    # it; 0 sends it at once.
    commit_notice_delay: float = 0.01
    # How long followers that a quorum does not need wait for their entries, so that many go in one message; 0: nobody
    # waits ("thrifty" in EPaxos, Moraru et al. 2013). One message costs a processor more than a hundred entries. When a
    # follower of the quorum stops answering, the entries that wait for it take longer by this much, once.
    standby_delay: float = 0.0
    # By how much two clocks may differ in rate, as a fraction (0.01: one per cent), for reads by lease; None: clocks
    # are not trusted, and such reads ask a quorum like the others. With a bound every node promises not to vote for an
    # election timeout after it heard the leader, and after a restart. So an election after a crash begins only when
    # that has passed, not within milliseconds of `report_down`. It must be the same on every node.
    max_clock_drift: float | None = None
    # A learner becomes a voter only if it lacks at most this many entries.
    max_promotion_lag: int = 1000
    # After `report_down` the followers campaign one after the other, in the order of their ids, with this much time in
    # between: so they do not split the vote.
    crash_stagger: float = 0.015

    def __post_init__(self) -> None:
        if self.node_id < 1:
            raise BadConfiguration(f"node_id must be at least 1, not {self.node_id}")
        if not 0 < self.heartbeat_interval < self.election_timeout:
            raise BadConfiguration(
                f"heartbeat_interval ({self.heartbeat_interval} s) must be above 0 and below "
                f"election_timeout ({self.election_timeout} s)"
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
        """Return how long, by its own clock, a leader may rely on a quorum's promise; 0 if clocks are not trusted."""
        return 0.0 if self.max_clock_drift is None else self.election_timeout * (1 - self.max_clock_drift)


class LogClock(Protocol):
    """The time that the caller writes into the log. Heartbeats take it along."""

    def read(self, now: float) -> int: ...

    def on_heartbeat(self, time: int) -> None: ...


class Ready(msgspec.Struct):
    """The work for the caller, in this order; after it the caller calls `Raft.advance`.

    1. Send ``messages`` at once: nothing in them depends on what is still to be written.
    2. Install ``snapshot`` if there is one: its bytes become the state and the start of the log.
    3. Write ``hard_state`` and ``entries`` in one atomic write; make it durable if ``must_sync``.
    4. Send ``messages_after``: they admit a term, a vote or entries that step 3 made durable.
    5. Apply ``committed`` in order, then answer ``reads`` from the state. Refuse ``refused_reads`` (their tokens):
       these must be asked of another leader now.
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


class ProposalRefused(Exception):
    """The core refused a proposal or a read; nothing was logged."""


class NotLeader(ProposalRefused):
    """This node does not lead. ``leader`` is the node to ask instead, 0 while none is known."""

    def __init__(self, leader: NodeId) -> None:
        super().__init__(f"this node is not the leader; the leader is {leader or 'not known'}")
        self.leader = leader


class TooMuchUncommitted(ProposalRefused):
    """`RaftConfig.max_uncommitted_bytes` is reached: try again when something has committed."""


class TransferInProgress(ProposalRefused):
    """Leadership is being handed to ``target``: propose again when that has succeeded or failed."""

    def __init__(self, target: NodeId) -> None:
        super().__init__(f"leadership is being handed to node {target}: try again shortly")
        self.target = target
