"""Snapshots between nodes (§7): when the leader sends one, and what a follower does with it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from rayraft.errors import DiskFull
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.raft import Raft
from rayraft.raft.ready import Ready
from rayraft.raft.types import (
    AnyMessage,
    HardState,
    InstallSnapshot,
    InstallSnapshotResponse,
    SnapshotMeta,
    SnapshotRequest,
)
from rayraft.replica.applying import Applying
from rayraft.replica.compaction import Compaction
from rayraft.replica.halting import Halting
from rayraft.replica.status import Counters
from rayraft.replica.transfer import SnapshotSender, receive_chunk
from rayraft.storage.protocol import LogStore, SnapshotStore


@dataclass(eq=False, repr=False)
class SnapshotExchange:
    """Connects the chunks of `rayraft.replica.transfer` with the core, the log and the state."""

    _raft: Raft
    _machine: ReplicatedMachine
    _store: LogStore
    _snapshots: SnapshotStore
    _applying: Applying
    _compaction: Compaction
    _halting: Halting
    _sender: SnapshotSender
    _counters: Counters
    _send: Callable[[list[AnyMessage]], None]
    _on_log_cut: Callable[[], None]
    _bare_snapshot: SnapshotMeta | None = None  # the last snapshot that came without data

    # --- the leader ---------------------------------------------------------------------------------------------------

    def begin_ordered(self, messages: list[AnyMessage]) -> list[AnyMessage]:
        """Begin the transfers that the core has ordered among ``messages``, and return the other messages."""
        for message in messages:
            if type(message) is InstallSnapshot:
                self._begin(message)
        return [message for message in messages if type(message) is not InstallSnapshot]

    def _begin(self, order: InstallSnapshot) -> None:
        """Begin to send the snapshot that the core has ordered; its chunks leave at the end of the turn."""
        progress = self._raft.progress.get(order.dst)
        if progress is None:  # this node has lost its leadership since the order was given
            return
        if progress.witness:  # it only needs to know where the log begins
            self._send([order])
            self._raft.report_snapshot(order.dst, delivered=True)
        elif not self._sender.start(order):
            self._raft.report_snapshot(order.dst, delivered=False)

    def on_request(self, message: SnapshotRequest) -> None:
        """Send a snapshot to a node whose state is wrong, if there is one that is new enough; else have one taken."""
        raft = self._raft
        self._halting.asked_for_state[message.src] = raft.now
        if self._halting.halted is not None or message.src not in raft.progress or self._sender.sends_to(message.src):
            return
        if self._compaction.record_for(message.index):
            self._on_log_cut()
        snapshot = self._store.snapshot()
        if snapshot.index >= message.index:
            self._sender.start(InstallSnapshot(raft.term, raft.id, message.src, snapshot))
        elif raft.log.applied >= message.index > self._compaction.unchecked:  # one that waits may be too old for it
            self._compaction.order()

    def send_chunks(self, now: float) -> None:
        chunks, given_up = self._sender.tick(now)
        self._send(list(chunks))
        for node in given_up:
            self._raft.report_snapshot(node, delivered=False)

    def on_response(self, message: InstallSnapshotResponse) -> None:
        self._raft.step(message)
        if not self._raft.is_leader:
            return
        delivered = self._sender.on_response(message)
        if delivered is not None:
            self._counters.snapshots_refused += not delivered
            self._raft.report_snapshot(message.src, delivered=delivered)

    # --- the follower -------------------------------------------------------------------------------------------------

    def on_chunk(self, message: InstallSnapshot) -> None:
        rebuild = self._halting.rebuild
        wanted = rebuild is not None and rebuild.wants(message.snapshot)
        known = message.snapshot.index <= self._raft.log.commit and not wanted
        held, whole = message.total, message.snapshot if known else None
        if whole is None and message.total == 0:  # only witnesses get this, perhaps before they know what they are
            self._bare_snapshot = whole = message.snapshot
        if message.term >= self._raft.term and whole is None:
            try:
                held, whole = receive_chunk(self._snapshots, message)
            except DiskFull as error:  # the snapshot can wait, the log cannot: without an answer it is sent again later
                self._compaction.error = f"the snapshot at index {message.snapshot.index} cannot be received: {error}"
                return
        self._raft.snapshot_chunk_received(message, held)
        if whole is not None:
            if wanted and rebuild is not None:
                rebuild.source = whole
            self._raft.step(message)

    def install(self, ready: Ready) -> None:
        snapshot, hard_state = ready.snapshot, ready.hard_state
        assert snapshot is not None
        assert hard_state is not None
        bare = snapshot == self._bare_snapshot
        if bare:
            self._snapshots.save(snapshot, self._machine.save)  # an empty state, because a restart loads the snapshot
        # Entries after the snapshot may be committed already, but they are written later: until then the stored commit
        # index must not include them.
        self._store.install(snapshot, HardState(hard_state.term, hard_state.vote, snapshot.index))
        if not bare:
            self._applying.restore(self._snapshots.load(snapshot), snapshot.index)
        self._snapshots.discard_except(snapshot)
        self._compaction.installed()
        self._halting.rebuilt(snapshot.index)
        self._counters.snapshots_installed += 1
