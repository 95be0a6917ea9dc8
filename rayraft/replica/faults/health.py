"""Whether a node can serve from its state, and if not, why it is halted."""

import enum
from dataclasses import dataclass, field

from rayraft.errors import CommandFailed, ReplayRefused, StateDiverged
from rayraft.machine.calls import encode_node_error
from rayraft.machine.wire.requests import Status, reply
from rayraft.raft.lease import NEVER
from rayraft.raft.quorum import UNBOUNDED_INDEX
from rayraft.raft.types import NodeId, SnapshotMeta
from rayraft.replica.faults.divergence import Divergence
from rayraft.replica.status import Stuck


class HaltReason(enum.Enum):
    """Why a node cannot serve from its state."""

    DIVERGED = "its state differs from that of the majority"
    STUCK = "the next entry crashes its process or is held"  # the state is correct, so the node can resume
    OVERRULED = "it has applied a command that an operator has skipped"
    REFUSED = "its replay of the log may differ from the first execution"
    OUTDATED = "it is loading the leader's state, because their results have differed"
    BEHIND = "its new state has not caught up with the log yet"


@dataclass(slots=True, eq=False)
class Halt:
    """A period in which a node does not serve clients, from log ``index`` until its state has caught up again."""

    reason: HaltReason
    index: int
    halted_since: float  # when the node halted or became leader, whichever is later
    next_index_to_apply: int  # the next entry to apply while the reason is BEHIND
    # The snapshot to rebuild from, once it is complete and durable on this node.
    rebuild_snapshot: SnapshotMeta | None = None
    keeps_existing_state: bool = False  # whether the node continues with its existing state
    is_for_results: bool = False  # whether it only adopts the leader's state, because their results have differed
    first_term_as_leader: int = 0  # the first term of the halt in which this node led
    snapshot_requested_at: float = NEVER  # when this node last requested a snapshot
    # The nodes that have requested a snapshot from this node during the halt, and when.
    snapshot_requesters: dict[NodeId, float] = field(default_factory=dict)

    def can_rebuild_from(self, snapshot: SnapshotMeta) -> bool:
        return self.rebuild_snapshot is None and self.reason is not HaltReason.BEHIND and snapshot.index >= self.index


@dataclass(slots=True)
class StateHealth:
    """The condition of one node's state. Any part of a replica may read it, but each field has a single writer."""

    node: NodeId
    halted: Halt | None = None  # set by `Replica` or `SnapshotExchange` while the node must not serve
    stuck: Stuck | None = None  # set by `EntryApplier`
    replay_refusal: str = ""  # the `ReplayCheck`'s; set by whoever halts for it, until the state is replaced
    divergence: Divergence | None = None  # the most recent one; set by `DivergenceCheck`
    # The rest is set by `rayraft.replica.agreement`.
    matched_results: int = UNBOUNDED_INDEX  # the state has a leader's results up to this index
    wanted_snapshot: int = 0  # while the results differ, the lowest index of a snapshot that can replace the state
    is_taking_over: bool = False  # whether this leader has yet to learn which results callers have heard

    def rejection_reply(self) -> bytes:
        """Return the reply with which a halted node rejects a request."""
        assert self.halted is not None
        reason = self.halted.reason
        if reason is HaltReason.STUCK:
            return reply(Status.FAILED, encode_node_error(CommandFailed(str(self.stuck))))
        if reason is HaltReason.REFUSED:
            return reply(Status.FAILED, encode_node_error(ReplayRefused(self.replay_refusal)))
        why = self.divergence if reason is HaltReason.DIVERGED else reason.value
        return reply(Status.FAILED, encode_node_error(StateDiverged(f"node {self.node} is being rebuilt: {why}")))
