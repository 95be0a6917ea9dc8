"""Sending and receiving snapshots in chunks, which may be lost, late or repeated (§7)."""

from __future__ import annotations

from dataclasses import dataclass

from rayraft.errors import DamagedSnapshot
from rayraft.raft.lease import NEVER
from rayraft.raft.reads import FOREVER
from rayraft.raft.types import InstallSnapshot, InstallSnapshotResponse, NodeId, SnapshotMeta
from rayraft.storage.protocol import SnapshotStore

CHUNK_BYTES = 512 << 10
RESEND_AFTER = 1.0  # seconds without an answer
GIVE_UP_AFTER = 10  # resends without progress
REFUSALS = 2  # of the whole snapshot, by its checksum; the first may be due to an earlier leader's chunks
BURST = 0.05  # seconds that may be made up for, because turns do not come at exact times


@dataclass(slots=True)
class Outgoing:
    order: InstallSnapshot
    total: int
    offset: int = 0
    sent_at: float = 0.0
    resends: int = 0
    refusals: int = 0


class SnapshotSender:
    """The leader's transfers: one per follower, each with one chunk in flight, so that they cannot crowd out the log.

    1. Every chunk is sent by `tick`, at the pace that is set for all followers together.
    2. Followers take turns: after its chunk was sent, a follower waits behind all others whose chunk is ready.
    """

    def __init__(self, store: SnapshotStore, chunk_bytes: int = CHUNK_BYTES, bytes_per_second: int = 0) -> None:
        self._store = store
        self._chunk_bytes = chunk_bytes
        self._bytes_per_second = bytes_per_second  # on average; 0: no limit
        self._free_at = NEVER  # when the pace allows the next chunk
        self.outgoing: dict[NodeId, Outgoing] = {}
        self._ready: dict[NodeId, None] = {}  # followers whose next chunk may be sent, in order

    def start(self, order: InstallSnapshot) -> bool:
        """Begin to send what the core ordered; return False if the snapshot is gone."""
        try:
            total = self._store.size(order.snapshot)
        except KeyError:
            return False
        self.outgoing[order.dst] = Outgoing(order, total)
        self._ready[order.dst] = None
        return True

    def on_response(self, message: InstallSnapshotResponse) -> bool | None:
        """Go on where the follower says.

        Return True when it has the whole snapshot, False when that has arrived damaged too often, else None.
        """
        outgoing = self.outgoing.get(message.src)
        if outgoing is None or outgoing.order.snapshot.index != message.index:
            return None
        if message.offset >= outgoing.total:
            self._end(message.src)
            return True
        outgoing.refusals += not message.offset and outgoing.offset + self._chunk_bytes >= outgoing.total
        if outgoing.refusals >= REFUSALS:
            self._end(message.src)
            return False
        if message.offset != outgoing.offset or not message.offset:  # else the answer is a repeated one
            outgoing.offset, outgoing.resends = message.offset, 0
            self._ready[message.src] = None
        return None

    def tick(self, now: float) -> tuple[list[InstallSnapshot], list[NodeId]]:
        """Return the chunks to send now, and the followers whose transfers are given up because they do not answer."""
        chunks: list[InstallSnapshot] = []
        given_up = [node for node in list(self.outgoing) if not self._still_answers(node, now)]
        while self._ready and self._free_at <= now:
            node = next(iter(self._ready))
            del self._ready[node]
            chunk = self._chunk(self.outgoing[node], now)
            if chunk is None:
                given_up.append(node)
            else:
                chunks.append(chunk)
                self._pace(len(chunk.data), now)
        for node in given_up:
            self._end(node)
        return chunks, given_up

    def stop_all(self) -> None:
        self.outgoing.clear()
        self._ready.clear()

    @property
    def next_chunk(self) -> float:
        """Return when the next chunk that is ready may be sent."""
        return self._free_at if self._ready else FOREVER

    def _pace(self, size: int, now: float) -> None:
        if self._bytes_per_second:
            self._free_at = max(self._free_at, now - BURST) + size / self._bytes_per_second

    def _still_answers(self, node: NodeId, now: float) -> bool:
        """Have a chunk sent again that got no answer in time; return False if that happened too often."""
        outgoing = self.outgoing[node]
        if node in self._ready or now - outgoing.sent_at < RESEND_AFTER:
            return True
        outgoing.resends += 1
        if outgoing.resends > GIVE_UP_AFTER:
            return False
        self._ready[node] = None
        return True

    def _end(self, node: NodeId) -> None:
        del self.outgoing[node]
        self._ready.pop(node, None)

    def _chunk(self, outgoing: Outgoing, now: float) -> InstallSnapshot | None:
        order = outgoing.order
        try:
            data = self._store.read(order.snapshot, outgoing.offset, self._chunk_bytes)
        except KeyError:  # replaced by a newer one, which the core will order
            return None
        outgoing.sent_at = now
        return InstallSnapshot(order.term, order.src, order.dst, order.snapshot, outgoing.offset, outgoing.total, data)


def receive_chunk(store: SnapshotStore, message: InstallSnapshot) -> tuple[int, SnapshotMeta | None]:
    """Store a chunk. Return how many bytes are held now, and the snapshot once it is complete, verified and durable.

    Raise DiskFull if there is no room for it now.
    """
    held = store.receive(message.snapshot, message.offset, message.data, message.total)
    if held < message.total:
        return held, None
    try:
        store.finish(message.snapshot)
    except DamagedSnapshot:  # damaged on its way or at the source: start again
        return 0, None
    return message.total, message.snapshot
