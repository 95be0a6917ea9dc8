"""What a node does when its state is wrong or stuck: it halts, makes way as a leader, and rebuilds the state.

The new state is that of another node's snapshot and the entries after it from this node's log. The log is as good as
any: the node goes on to vote, to acknowledge entries and, if it must, to lead. But it does not serve.
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING

from rayraft.errors import CommandFailed, StateDiverged
from rayraft.machine.calls import encode_refusal
from rayraft.machine.requests import Status, reply
from rayraft.raft.lease import NEVER
from rayraft.raft.types import NO_NODE, NodeId, SnapshotMeta, SnapshotRequest

if TYPE_CHECKING:
    from rayraft.replica.replica import Replica

HEAR_TIMEOUTS = 3  # election timeouts in which a stuck leader learns who else is stuck


class HaltReason(enum.Enum):
    """Why a node has no state from which it could answer."""

    DIVERGED = "its state differs from that of the majority"
    STUCK = "the next entry ends its process"  # the state is right, and goes on when that has changed
    OVERRULED = "it has applied a command that an operator has skipped"
    BEHIND = "its new state is not as new as the log yet"


class Halt:
    """The time from the entry at ``index``, which has halted the node, until its state is as new as the log again.

    1. Nothing is applied to the wrong state, and no snapshot is taken of it. A state that is right but stuck at
       ``index`` may resume there.
    2. The snapshot is not older than ``index``. So it is not one of this node's own, which could have the same name,
       nor one from before the states were compared.
    3. The snapshot is durable and recorded before the state is replaced: a restart begins from it too.
    """

    def __init__(self, replica: Replica, reason: HaltReason, index: int) -> None:
        self._replica, self._raft = replica, replica.raft
        self.reason = reason
        self.index = index
        self.since = replica.raft.now  # or when the node began to lead, if that was later
        self.source: SnapshotMeta | None = None  # the snapshot, once it is complete and durable here
        self.resumed = False  # it goes on with the state that it had
        self.asked_by: dict[NodeId, float] = {}  # who has asked this node for a state meanwhile, and when
        self._asked_at = NEVER
        self._next = index  # while it is BEHIND: the next entry for the state

    def refusal(self) -> bytes:
        replica = self._replica
        if self.reason is HaltReason.STUCK:
            return reply(Status.FAILED, encode_refusal(CommandFailed(str(replica.stuck))))
        why = replica.state_check.found if self.reason is HaltReason.DIVERGED else self.reason.value
        return reply(Status.FAILED, encode_refusal(StateDiverged(f"node {self._raft.id} is being rebuilt: {why}")))

    def wants(self, snapshot: SnapshotMeta) -> bool:
        return self.source is None and self.reason is not HaltReason.BEHIND and snapshot.index >= self.index

    def advance(self) -> None:
        """Do the next step towards a state."""
        replica = self._replica
        if self._raft.is_leader:
            self._make_way()
        if self.reason is HaltReason.STUCK and replica.applying.try_resume():  # not if found wrong since
            self.reason, self.resumed = HaltReason.BEHIND, True
        if self.reason is not HaltReason.BEHIND:
            if self.source is None:
                self._request_snapshot()
                return
            if self._raft.log.applied < self.source.index:
                return
            replica.compaction.adopt(self.source)
            self.reason, self._next = HaltReason.BEHIND, self.source.index + 1
        if self._catch_up():
            replica.state_replaced(replica.state_check.checked if self.source is None else self.source.index)

    def _request_snapshot(self) -> None:
        """Ask the leader for a snapshot, once per election timeout."""
        raft = self._raft
        if raft.now - self._asked_at >= raft.config.election_timeout and raft.leader not in (NO_NODE, raft.id):
            self._asked_at = raft.now
            self._replica.transport.send([SnapshotRequest(raft.term, raft.id, raft.leader, self.index)])

    def _catch_up(self) -> bool:
        """Apply some entries of the log; return whether the state is as new as the log now."""
        log = self._raft.log
        for entry in log.entries(self._next, self._raft.config.max_apply_bytes, log.applied + 1):
            self._replica.applying.execute(entry)  # nobody waits for the replies: all were refused when this began
            if self._replica.halted is not self:  # the entry has halted the node anew
                return False
            self._next = entry.index + 1
        return self._next == log.applied + 1

    def _make_way(self) -> None:
        """Hand over to a healthy node, because this leader has no state. Its log is right: until then it may lead.

        A stuck leader first learns whether only some nodes are stuck: a stuck node keeps asking it for a state.
        """
        raft, found = self._raft, self._replica.state_check.found
        unfit = set(found.nodes if found is not None else ())
        if self.reason is HaltReason.STUCK:
            patience = HEAR_TIMEOUTS * raft.config.election_timeout
            if raft.now - self.since < patience:
                return
            unfit |= {node for node, at in self.asked_by.items() if raft.now - at < patience}
        raft.hand_over(avoid=unfit)
