"""Going back to an earlier state of this node, by loading its snapshot and replaying its log."""

from rayraft.raft.types import NO_NODE
from rayraft.replica.applying import EntryApplier
from rayraft.replica.keepalive import Keepalive
from rayraft.replica.shared import Shared
from rayraft.replica.snapshots.compaction import Compaction


class StateRebuilder:
    """Discards whatever has happened to the state outside the log. The node serves nothing meanwhile.

    A replay may give other results, as it may after a restart. The node then does what it would do after one, so the
    agreement on results either finds a node that has the acknowledged state, or refuses the replay.
    """

    def __init__(self, shared: Shared, applier: EntryApplier, compaction: Compaction, keepalive: Keepalive) -> None:
        self._raft = shared.raft
        self._chain = shared.machine.observer.results
        self._store = shared.log_store
        self._applier = applier
        self._compaction = compaction
        self._keepalive = keepalive
        self._disk = shared.disk

    def rebuild(self, last_index: int, *, needs_snapshot: bool = True) -> None:
        """Replace the state with that after the entry at ``last_index``, which is the last one that was applied."""
        chain = self._chain
        results = chain.latest
        restart_count = chain.restart_count
        must_salt = chain.must_salt
        is_reproducible = chain.salted_at <= self._store.snapshot().index
        self._keepalive.run(self._replay, last_index)
        if needs_snapshot:  # in place of the abandoned one; it also shortens the next replay
            self._compaction.request_snapshot()
        if is_reproducible and chain.latest == results:
            chain.restart_count = restart_count
            chain.must_salt = must_salt
        elif self._raft.is_leader:  # the checksums that it has proposed in this term no longer hold
            self._raft.become_follower(self._raft.term, NO_NODE)

    def _replay(self, last_index: int) -> None:
        self._compaction.reload()
        next_index = self._store.snapshot().index + 1
        while next_index <= last_index:
            for entry in self._raft.log.entries(next_index, self._raft.config.max_apply_bytes, last_index + 1):
                self._applier.repeat(entry)
                next_index += 1
            if self._disk is not None:
                self._disk.make_room()
