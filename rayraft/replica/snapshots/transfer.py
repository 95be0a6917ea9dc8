"""Sending and receiving snapshots in chunks, which may be lost, delayed or duplicated (§7)."""

from dataclasses import dataclass

from rayraft.errors import DamagedSnapshot
from rayraft.raft.lease import NEVER
from rayraft.raft.reads import FOREVER
from rayraft.raft.types import InstallSnapshot, InstallSnapshotResponse, NodeId, SnapshotMeta
from rayraft.replica.snapshots.transfer_window import MAX_WINDOW_CHUNKS, TransferWindow
from rayraft.storage.protocol import SnapshotStore

CHUNK_BYTES = 512 << 10
MAX_RESENDS = 10  # resends without progress
MAX_CHECKSUM_FAILURES = 2  # checksum failures of the whole snapshot; the first may come from an earlier leader's chunks
RATE_LIMIT_BURST_SECONDS = 0.05  # seconds of unused bandwidth that may be made up, because turns are irregular


@dataclass(slots=True)
class OutgoingSnapshot:
    """One transfer to a follower. ``resends`` counts the timeouts since it last made progress."""

    request: InstallSnapshot
    total_bytes: int
    window: TransferWindow
    resends: int = 0
    checksum_failures: int = 0


class SnapshotSender:
    """The leader's snapshot transfers. Each has a `TransferWindow`, so the log is not crowded out.

    The window limits the unacknowledged chunks. A follower is *ready* while its window allows another chunk and there
    is one left. To *rewind* is to resume from the offset that the follower last reported.

    1. Every chunk is sent by `tick`, within a rate limit shared by all followers.
    2. Followers are served round-robin: after its chunk is sent, a follower queues behind all others that are ready.
    """

    def __init__(self, store: SnapshotStore, chunk_bytes: int = CHUNK_BYTES, bytes_per_second: int = 0) -> None:
        self._store = store
        self._chunk_bytes = chunk_bytes
        self._bytes_per_second = bytes_per_second  # average rate; 0 means no limit
        self._next_send_at = NEVER  # when the rate limit allows the next chunk
        self.transfers_by_follower: dict[NodeId, OutgoingSnapshot] = {}
        self._followers_ready_for_chunk: dict[NodeId, None] = {}  # followers whose next chunk may be sent, in order

    def start(self, request: InstallSnapshot) -> bool:
        """Start the transfer that the core requested. Return False if the snapshot no longer exists."""
        try:
            total = self._store.size(request.snapshot)
        except KeyError:
            return False
        self.transfers_by_follower[request.dst] = OutgoingSnapshot(request, total, TransferWindow(self._chunk_bytes))
        self._followers_ready_for_chunk[request.dst] = None
        return True

    def on_response(self, message: InstallSnapshotResponse) -> bool | None:
        """Continue from the offset that the follower reports.

        Return True if it has the whole snapshot, False if the snapshot arrived corrupted too often, and None otherwise.
        """
        outgoing = self.transfers_by_follower.get(message.src)
        if outgoing is None or outgoing.request.snapshot.index != message.index:  # a late response to an ended transfer
            return None
        if message.offset >= outgoing.total_bytes:
            self._end_transfer(message.src)
            return True
        has_progressed = outgoing.window.on_response(message.offset)
        if has_progressed:
            outgoing.resends = 0
        elif message.offset == 0 and outgoing.window.next_offset >= outgoing.total_bytes:
            # The follower has been sent everything and starts over, so the checksum did not match.
            outgoing.checksum_failures += 1
            if outgoing.checksum_failures >= MAX_CHECKSUM_FAILURES:
                self._end_transfer(message.src)
                return False
            outgoing.window.rewind()
        self._update_readiness(message.src)
        return None

    def tick(self, now: float) -> tuple[list[InstallSnapshot], list[NodeId]]:
        """Return the chunks to send now, and the followers whose transfers were aborted."""
        aborted: list[NodeId] = []
        for node in self.transfers_by_follower:
            may_continue = self._resend_if_timed_out(node, now)
            if not may_continue:
                aborted.append(node)

        chunks: list[InstallSnapshot] = []
        while self._followers_ready_for_chunk and self._next_send_at <= now:
            node = next(iter(self._followers_ready_for_chunk))
            del self._followers_ready_for_chunk[node]
            chunk = self._build_chunk_message(self.transfers_by_follower[node], now)
            if chunk is None:
                aborted.append(node)
            else:
                chunks.append(chunk)
                self._charge_rate_limit(len(chunk.data), now)
                self._update_readiness(node)
        for node in aborted:
            self._end_transfer(node)
        return chunks, aborted

    def stop_all(self) -> None:
        self.transfers_by_follower.clear()
        self._followers_ready_for_chunk.clear()

    @property
    def next_chunk_due_at(self) -> float:
        """Return when the next ready chunk may be sent."""
        return self._next_send_at if self._followers_ready_for_chunk else FOREVER

    def _charge_rate_limit(self, size: int, now: float) -> None:
        """Delay the next chunk by the time that ``size`` bytes take at the allowed rate."""
        if self._bytes_per_second:
            start = max(self._next_send_at, now - RATE_LIMIT_BURST_SECONDS)
            self._next_send_at = start + size / self._bytes_per_second

    def _resend_if_timed_out(self, node: NodeId, now: float) -> bool:
        """Rewind a transfer whose chunks have timed out. Return False if that has happened too often."""
        outgoing = self.transfers_by_follower[node]
        outgoing.window.measure(now)  # first, because responses since the last tick restart the timeout
        if outgoing.window.is_overdue(now):
            outgoing.resends += 1
            if outgoing.resends > MAX_RESENDS:
                self._followers_ready_for_chunk.pop(node, None)  # so that `tick` sends nothing before it aborts
                return False
            outgoing.window.rewind()
        self._update_readiness(node)
        return True

    def _update_readiness(self, node: NodeId) -> None:
        """Queue the follower if its window allows another chunk. A follower that is queued keeps its position."""
        outgoing = self.transfers_by_follower[node]
        if outgoing.window.is_open and outgoing.window.next_offset < outgoing.total_bytes:
            self._followers_ready_for_chunk[node] = None
        else:
            self._followers_ready_for_chunk.pop(node, None)

    def _end_transfer(self, node: NodeId) -> None:
        del self.transfers_by_follower[node]
        self._followers_ready_for_chunk.pop(node, None)

    def _build_chunk_message(self, outgoing: OutgoingSnapshot, now: float) -> InstallSnapshot | None:
        """Read a transfer's next chunk and count it as sent. Return None if the snapshot no longer exists."""
        request = outgoing.request
        offset = outgoing.window.next_offset
        try:
            data = self._store.read(request.snapshot, offset, outgoing.window.chunk_bytes)
        except KeyError:  # replaced by a newer snapshot, which the core will request
            return None
        outgoing.window.on_sent(len(data), now)
        return InstallSnapshot(
            request.term, request.src, request.dst, request.snapshot, offset, outgoing.total_bytes, data
        )


class SnapshotReceiver:
    """Stores a follower's chunks in sequence. It holds one window of early chunks in memory, to avoid their resending.

    A chunk is *early* if it arrives before one that precedes it, so that it cannot be stored yet.

    1. The early chunks come from one leader and one snapshot, because equal states may be saved as different bytes.
    """

    def __init__(self, store: SnapshotStore) -> None:
        self._store = store
        self._source: tuple[int, SnapshotMeta] | None = None  # the term and the snapshot
        self._early_chunks: dict[int, InstallSnapshot] = {}  # by offset

    def receive(self, message: InstallSnapshot) -> tuple[int, SnapshotMeta | None]:
        """Store a chunk and the early chunks that follow it, or hold it back if it is early itself.

        Return the bytes stored so far, and the snapshot once it is verified and durable. Raise DiskFull.
        """
        source = (message.term, message.snapshot)
        early_chunks = self._early_chunks
        if source != self._source:  # invariant 1
            early_chunks = {}
        self._source = source
        self._early_chunks = {}  # until the end of this method, so that an exception drops them

        stored_bytes, complete_snapshot = receive_chunk(self._store, message)
        is_early = stored_bytes < message.offset
        if is_early and len(early_chunks) < MAX_WINDOW_CHUNKS:
            early_chunks[message.offset] = message
        while complete_snapshot is None and stored_bytes in early_chunks:
            next_chunk = early_chunks.pop(stored_bytes)
            stored_bytes, complete_snapshot = receive_chunk(self._store, next_chunk)
        if stored_bytes:  # otherwise the transfer starts over
            self._early_chunks = {offset: chunk for offset, chunk in early_chunks.items() if offset > stored_bytes}
        return stored_bytes, complete_snapshot


def receive_chunk(store: SnapshotStore, message: InstallSnapshot) -> tuple[int, SnapshotMeta | None]:
    """Store a chunk. Return the bytes received so far, and the snapshot once it is verified and durable.

    Raise DiskFull if there is not enough free space.
    """
    stored_bytes = store.receive(message.snapshot, message.offset, message.data, message.total)
    if stored_bytes < message.total:
        return stored_bytes, None
    try:
        store.finish(message.snapshot)
    except DamagedSnapshot:  # corrupted in transit or at the source, so start over
        return 0, None
    return message.total, message.snapshot
