"""Retry state and exponential backoff, shared by requests and long polls."""

from __future__ import annotations

import time

from msgspec import Struct

from rayraft.backoff import Backoff
from rayraft.client.config import ClientConfig
from rayraft.client.download import Download
from rayraft.machine.pieces import decode_reply_chunk
from rayraft.raft.types import NO_NODE, NodeId


class RetryState(Struct, eq=False, kw_only=True):
    """Retry state for a request that is resent until it gets a reply. Rejections of earlier attempts are ignored."""

    node: NodeId = NO_NODE  # the node whose reply is outstanding
    attempt: int = 0
    next_attempt_at: float = 0.0  # when to send or resend
    backoff: Backoff | None = None  # created at the first retry
    download: Download | None = None  # set once a node defers the reply; attempts then fetch chunks from it

    def on_chunk(self, node: NodeId, reply: bytes) -> list[bytes] | None:
        """Add a chunk of the reply. Return all chunks if it was the last; otherwise schedule the next fetch."""
        download = self.download = self.download or Download(node, decode_reply_chunk(reply).ticket)
        if download.add(reply):
            return download.chunks
        self.node, self.next_attempt_at = NO_NODE, 0.0
        return None

    def back_off(self, config: ClientConfig) -> None:
        """Schedule the next attempt with exponential backoff."""
        self.node = NO_NODE
        self.backoff = self.backoff or Backoff(config.backoff, config.max_backoff)
        self.next_attempt_at = time.monotonic() + self.backoff.next_delay()
