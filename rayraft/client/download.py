"""A reply that a node has deferred, and that the client fetches in pieces (`rayraft.machine.pieces`)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from rayraft.client.results import Reply
from rayraft.machine.pieces import HOLD_SECONDS, decode_piece, encode_fetch
from rayraft.raft.types import NodeId

MAX_UNANSWERED = 2  # fetches in a row; after these the node counts as lost, and the query is sent to another one
FETCH_SECONDS = HOLD_SECONDS + 1.0  # that a fetch may take longer than other requests


@dataclass(slots=True)
class Download:
    """The pieces that have arrived from one node."""

    node: NodeId
    ticket: int
    pieces: list[bytes] = field(default_factory=list)
    _size: int = 0
    _unanswered: int = 0

    @property
    def is_lost(self) -> bool:
        return self._unanswered >= MAX_UNANSWERED

    def fetch(self) -> bytes:
        """Return the request for the next piece."""
        self._unanswered += 1
        return encode_fetch(self.ticket, self._size)

    def add(self, answer: bytes) -> bool:
        """Take in a piece, unless it is a duplicate or of another reply. Return whether the reply is complete."""
        piece = decode_piece(answer)
        if piece.ticket != self.ticket:
            return False
        self._unanswered = 0
        if piece.data and piece.offset == self._size:
            self.pieces, self._size = [*self.pieces, piece.data], self._size + len(piece.data)
        return 0 < piece.total == self._size


class PiecedReply(Reply, eq=False):
    """The first caller who asks for the results joins the pieces, so that the thread that reads links does not."""

    pieces: Sequence[bytes] = ()

    def results(self) -> list[Any]:
        with self._lock:
            if self.pieces:
                self._encoded, self.pieces = b"".join(self.pieces), ()
        return super().results()
