"""Fetch a reply that a node has deferred, in chunks (`rayraft.machine.wire.chunks`)."""

import pickle
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, cast

from rayraft.client.endpoints import Endpoints
from rayraft.client.results import Reply
from rayraft.machine.calls import warn_once
from rayraft.machine.wire.chunks import (
    FETCH_LONG_POLL_SECONDS,
    decode_reply_chunk,
    encode_chunk_request,
    renewal_ticket,
)
from rayraft.machine.wire.large_results import read_results
from rayraft.raft.types import NodeId

MAX_UNANSWERED_FETCHES = 2  # consecutive fetches before the node counts as lost and the query goes to another node
# Extra time allowed for a fetch, compared with other requests.
FETCH_TIMEOUT_MARGIN_SECONDS = FETCH_LONG_POLL_SECONDS + 1.0
RENEW_EVERY_SECONDS = 2.0  # well below `rayraft.replica.queries.query_runner.FETCH_TIMEOUT_SECONDS`


@dataclass(slots=True)
class Download:
    """The chunks of a reply received so far from one node."""

    node: NodeId
    ticket: int
    chunks: list[memoryview] = field(default_factory=list)
    _renew_at: float = 0.0
    _size: int = 0
    _unanswered_fetches: int = 0

    @property
    def is_lost(self) -> bool:
        return self._unanswered_fetches >= MAX_UNANSWERED_FETCHES

    def next_request(self) -> bytes:
        """Return the request for the next chunk."""
        self._unanswered_fetches += 1
        return encode_chunk_request(self.ticket, self._size)

    def renew(self, endpoints: Endpoints, now: float) -> None:
        """Keep the node from dropping the rest of the reply while a chunk crosses a slow network."""
        if now >= self._renew_at:
            self._renew_at = now + RENEW_EVERY_SECONDS
            request = encode_chunk_request(renewal_ticket(self.ticket), 0)
            if (call := endpoints.query(self.node, request, lambda _: None)) is not None:
                call.detach()

    def add(self, answer: bytes) -> bool:
        """Add a chunk, unless it is a duplicate or belongs to another reply. Return whether the reply is complete."""
        piece = decode_reply_chunk(answer)
        if piece.ticket != self.ticket:
            return False
        self._unanswered_fetches = 0
        if piece.data and piece.offset == self._size:
            self.chunks, self._size = [*self.chunks, piece.data], self._size + len(piece.data)
        return 0 < piece.total_bytes == self._size


class ChunkedReply(Reply, eq=False):
    """A large reply. The first caller to read the results decodes the chunks, which spares the link thread."""

    chunks: Sequence[memoryview] = ()

    def results(self) -> list[Any]:
        with self._lock:
            if self.chunks:
                self.decoded, self.chunks = read_results(self.chunks, warn_once), ()
        return super().results()


def large_reply(body: memoryview) -> Reply:
    """Return the reply for the ``body`` of a single large frame, without copying it."""
    is_pickled = body[0] == pickle.PROTO[0]
    return ChunkedReply(chunks=[body]) if is_pickled else Reply(cast(bytes, body))
