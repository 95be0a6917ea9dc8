"""Snapshot exchange between nodes (§7): when the leader sends one, and how a follower handles it."""

from rayraft.errors import DiskFull
from rayraft.raft.ready import Ready
from rayraft.raft.types import AnyMessage, InstallSnapshot, InstallSnapshotResponse, SnapshotMeta, SnapshotRequest
from rayraft.replica.faults.health import Halt, HaltReason
from rayraft.replica.shared import Shared
from rayraft.replica.snapshots.compaction import Compaction
from rayraft.replica.snapshots.transfer import SnapshotReceiver, SnapshotSender


class SnapshotExchange:
    """Connects the chunked transfers of `rayraft.replica.snapshots.transfer` to the core, the log and the state."""

    def __init__(self, shared: Shared, sender: SnapshotSender, compaction: Compaction) -> None:
        self._raft = shared.raft
        self._sender = sender
        self._compaction = compaction
        self._store = shared.log_store
        self._snapshots = shared.snapshot_store
        self._health = shared.health
        self._counters = shared.counters
        self._send = shared.send
        self._receiver = SnapshotReceiver(self._snapshots)
        self._last_witness_snapshot: SnapshotMeta | None = None  # the last snapshot received without data

    # --- leader -------------------------------------------------------------------------------------------------------

    def start_requested_transfers(self, messages: list[AnyMessage]) -> list[AnyMessage]:
        """Start a transfer for each InstallSnapshot from the core, and return the remaining messages."""
        for message in messages:
            if type(message) is InstallSnapshot:
                self._start_transfer(message)
        return [message for message in messages if type(message) is not InstallSnapshot]

    def _start_transfer(self, request: InstallSnapshot) -> None:
        """Start sending the snapshot that the core requested. Its chunks are sent at the end of the turn."""
        progress = self._raft.progress.get(request.dst)
        if progress is None:  # this node has lost leadership since the request
            return
        if progress.witness:  # a witness only needs to know where the log starts
            self._send([request])
            self._raft.report_snapshot(request.dst, delivered=True)
        elif not self._sender.start(request):
            self._raft.report_snapshot(request.dst, delivered=False)

    def on_snapshot_request(self, message: SnapshotRequest) -> None:
        """Send a halted node a snapshot that is recent enough, or request one if there is none."""
        raft, halted = self._raft, self._health.halted
        if halted is not None:
            halted.snapshot_requesters[message.src] = raft.now
            # A stuck state is correct, so its snapshot can take another node past an earlier poison entry.
            if halted.reason is not HaltReason.STUCK or self._store.snapshot().index < message.index:
                return
        if message.src not in raft.progress or message.src in self._sender.transfers_by_follower:
            return
        self._compaction.record_snapshot_for_halted_peer(message.index)
        snapshot = self._store.snapshot()
        if snapshot.index >= message.index:
            self._sender.start(InstallSnapshot(raft.term, raft.id, message.src, snapshot))
        elif raft.log.applied >= message.index > self._compaction.unverified_snapshot_index:
            # A pending snapshot may be too old.
            self._compaction.request_snapshot()

    def send_chunks(self, now: float) -> None:
        chunks, aborted = self._sender.tick(now)
        self._send(list(chunks))
        for node in aborted:
            self._raft.report_snapshot(node, delivered=False)

    def on_response(self, message: InstallSnapshotResponse) -> None:
        self._raft.step(message)
        if not self._raft.is_leader:
            return
        delivered = self._sender.on_response(message)
        if delivered is not None:
            self._counters.snapshots_refused += not delivered
            self._raft.report_snapshot(message.src, delivered=delivered)

    # --- follower -----------------------------------------------------------------------------------------------------

    def request_snapshot(self, index: int) -> None:
        """Ask the leader for a snapshot at ``index`` or later."""
        raft = self._raft
        self._send([SnapshotRequest(raft.term, raft.id, raft.leader, index)])

    def on_chunk(self, message: InstallSnapshot) -> None:
        """Store a chunk and acknowledge it. Once the snapshot is whole, pass it on to whatever waits for it."""
        halted = self._health.halted
        is_needed = halted is not None and halted.can_rebuild_from(message.snapshot)
        is_wanted = halted is None and 0 < self._health.wanted_snapshot <= message.snapshot.index
        held_bytes = message.total
        whole: SnapshotMeta | None = None
        if message.snapshot.index <= self._raft.log.commit and not (is_needed or is_wanted):
            whole = message.snapshot  # the log covers it, so the leader need not send the rest
        elif message.total == 0:  # sent only to witnesses, which may not know their role yet
            self._last_witness_snapshot = whole = message.snapshot
        elif message.term >= self._raft.term:
            try:
                held_bytes, whole = self._receiver.receive(message)
            except DiskFull as error:  # the log has priority; the leader resends an unacknowledged chunk later
                self._compaction.last_snapshot_error = (
                    f"the snapshot at index {message.snapshot.index} cannot be received: {error}"
                )
                return
        self._raft.snapshot_chunk_received(message, held_bytes)
        if whole is not None:
            if is_needed and halted is not None:
                halted.rebuild_snapshot = whole
            elif is_wanted:  # the state is replaced as that of a diverged node is, normally within this turn
                index = whole.index
                halt = Halt(HaltReason.OUTDATED, index, self._raft.now, index, whole, is_for_results=True)
                self._health.halted = halt
            self._raft.step(message)

    def install(self, ready: Ready) -> None:
        snapshot, hard_state = ready.snapshot, ready.hard_state
        assert snapshot is not None
        assert hard_state is not None
        self._compaction.install(snapshot, hard_state, bare=snapshot == self._last_witness_snapshot)
