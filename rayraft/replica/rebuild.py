"""Replacing a wrong or stuck state by that of another node's snapshot and the entries after it from this node's log.

The log is as good as any: the node goes on to vote, to acknowledge entries and, if it must, to lead. But it does not
serve.
"""

from __future__ import annotations

from rayraft.raft.raft import Raft
from rayraft.raft.types import NO_NODE, SnapshotMeta, SnapshotRequest
from rayraft.replica.applying import Applying, Halted
from rayraft.storage.protocol import LogStore, SnapshotStore


class Rebuild:
    """The replacement of a state, from the verdict at index ``verdict`` until the new state is as new as the log.

    1. Nothing is applied to the wrong state, and no snapshot is taken of it. A state that is right but stuck at
       ``verdict`` may `resume` there.
    2. The snapshot is not older than the verdict. So it is not one of this node's own, which could have the same name,
       nor one from before the states were compared.
    3. The snapshot is durable and recorded before the state is replaced: a restart begins from it too.
    """

    def __init__(self, raft: Raft, store: LogStore, snapshots: SnapshotStore, verdict: int) -> None:
        self._raft = raft
        self._store = store
        self._snapshots = snapshots
        self._asked_at = float("-inf")
        self._machine_at = 0  # the last entry in the new state; 0 before there is one
        self.since = raft.now
        self.resumed = False  # it goes on with the state that it had
        self.verdict = verdict
        self.source: SnapshotMeta | None = None  # the snapshot, once it is complete and durable here

    @property
    def catching_up(self) -> bool:
        return self._machine_at > 0

    @property
    def next(self) -> int:
        """The next entry for the new state."""
        return self._machine_at + 1

    def wants(self, snapshot: SnapshotMeta) -> bool:
        return self.source is None and not self.catching_up and snapshot.index >= self.verdict

    def resume(self) -> None:
        """Go on with the state as it is, from the entry at ``verdict`` on."""
        self._machine_at, self.resumed = self.verdict - 1, True

    def request(self) -> SnapshotRequest | None:
        """Return a request to the leader for a snapshot, once per election timeout until there is one; else None."""
        raft = self._raft
        due = raft.now - self._asked_at >= raft.config.election_timeout
        if self.source is not None or self.catching_up or not due or raft.leader in (NO_NODE, raft.id):
            return None
        self._asked_at = raft.now
        return SnapshotRequest(raft.term, raft.id, raft.leader, self.verdict)

    def advance(self, machine: Applying, trailing: int, max_bytes: int) -> bool | Halted:
        """Do one step; return whether the state is complete and as new as the log, or why it gets no further."""
        applied = self._raft.log.applied
        if not self.catching_up:
            if self.source is None or applied < self.source.index:
                return False
            keep_from = max(self._store.first_index(), self.source.index + 1 - trailing)
            self._store.compact(self.source, keep_from)
            machine.restore(self._snapshots.load(self.source), self.source.index)
            self._snapshots.discard_except(self.source)
            self._machine_at = self.source.index
        for entry in self._raft.log.entries(self._machine_at + 1, max_bytes, applied + 1):
            replies = machine.apply(entry)
            if isinstance(replies, Halted):
                return replies
            self._machine_at = entry.index  # nobody waits for the replies: all were refused when this began
        return self._machine_at == applied
