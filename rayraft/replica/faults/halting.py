"""Recovery of a node whose state is incorrect or stuck: it halts, gives up leadership and rebuilds its state.

The new state comes from another node's snapshot plus the later entries in this node's log. The log itself is sound, so
the node still votes, acknowledges entries and, if necessary, leads. It does not serve clients.
"""

from rayraft.raft.types import NO_NODE, SnapshotRequest
from rayraft.replica.applying import EntryApplier
from rayraft.replica.faults.health import Halt, HaltReason
from rayraft.replica.shared import Shared
from rayraft.replica.snapshots.compaction import Compaction

# Election timeouts that a stuck leader waits to learn which other nodes are stuck.
STUCK_LEADER_WAIT_ELECTION_TIMEOUTS = 3


class HaltedNodeRecovery:
    """Rebuilds the state of a halted node, which stopped serving because its state is incorrect or stuck.

    1. Nothing is applied to an incorrect state, and no snapshot is taken of it. A state that is correct but stuck at
       ``Halt.index`` may resume there.
    2. The snapshot to rebuild from is at least as new as ``Halt.index``. This rules out the node's own snapshots, which
       could have the same name, and snapshots from before the states were compared.
    3. The snapshot is durable and recorded before the state is replaced, so a restart begins from it too.
    """

    def __init__(self, shared: Shared, applier: EntryApplier, compaction: Compaction) -> None:
        self._raft = shared.raft
        self._health = shared.health
        self._applier = applier
        self._compaction = compaction
        self._send = shared.send

    def advance(self, halt: Halt) -> bool:
        """Make progress on the recovery. Return whether the state has caught up with the log."""
        if self._raft.is_leader:
            self._transfer_to_healthy_node(halt)
        if halt.reason is HaltReason.STUCK and self._applier.try_resume():  # unless it has since diverged
            halt.reason, halt.keeps_existing_state = HaltReason.BEHIND, True
        if halt.reason is not HaltReason.BEHIND:
            if halt.rebuild_snapshot is None:
                self._request_snapshot(halt)
                return False
            if self._raft.log.applied < halt.rebuild_snapshot.index:
                return False
            self._compaction.restore_from_peer_snapshot(halt.rebuild_snapshot)
            halt.reason, halt.next_index_to_apply = HaltReason.BEHIND, halt.rebuild_snapshot.index + 1
        return self._catch_up(halt)

    def _request_snapshot(self, halt: Halt) -> None:
        """Request a snapshot from the leader, at most once per election timeout."""
        raft = self._raft
        is_due = raft.now - halt.snapshot_requested_at >= raft.config.election_timeout
        if is_due and raft.leader not in (NO_NODE, raft.id):
            halt.snapshot_requested_at = raft.now
            self._send([SnapshotRequest(raft.term, raft.id, raft.leader, halt.index)])

    def _catch_up(self, halt: Halt) -> bool:
        """Apply the next batch of entries. Return whether the state has caught up with the log."""
        log = self._raft.log
        for entry in log.entries(halt.next_index_to_apply, self._raft.config.max_apply_bytes, log.applied + 1):
            self._applier.execute(entry)  # the replies are unused, since the halt rejected all callers
            if self._health.halted is not halt:  # the entry has halted the node again
                return False
            halt.next_index_to_apply = entry.index + 1
        return halt.next_index_to_apply == log.applied + 1

    def _transfer_to_healthy_node(self, halt: Halt) -> None:
        """Transfer leadership to a healthy node. The log is sound, so this node may lead until then.

        A stuck leader first waits to learn which other nodes are stuck, since those keep requesting a snapshot from it.
        So does a leader that got the leadership back, because halted nodes would otherwise pass it around forever.
        """
        raft, divergence = self._raft, self._health.divergence
        unfit = set(divergence.nodes if divergence is not None else ())
        halt.first_term_as_leader = halt.first_term_as_leader or raft.term
        if halt.reason is HaltReason.STUCK or raft.term > halt.first_term_as_leader:
            grace_period = STUCK_LEADER_WAIT_ELECTION_TIMEOUTS * raft.config.election_timeout
            if raft.now - halt.halted_since < grace_period:
                return
            unfit |= {node for node, at in halt.snapshot_requesters.items() if raft.now - at < grace_period}
        raft.transfer_to_best_follower(avoid=unfit)
