"""Retry state and exponential backoff, shared by requests and long polls."""

import time

from msgspec import Struct

from rayraft.client.config import ClientConfig
from rayraft.client.endpoints import Endpoints, NetworkCall, PendingReply
from rayraft.client.requests.download import Download
from rayraft.machine.wire.chunks import decode_reply_chunk
from rayraft.raft.types import NO_NODE, NodeId
from rayraft.util.backoff import Backoff

TRANSIT_CHECK_SECONDS = 0.25
MAX_FETCH_SECONDS = 7.0  # a fetch is checked by then, because a node drops a reply that is not renewed for 10 s


class RetryState(Struct, eq=False, kw_only=True):
    """Retry state for a request that is resent until it gets a reply. Rejections of earlier attempts are ignored."""

    node: NodeId = NO_NODE  # the node whose reply is outstanding
    attempt: int = 0
    next_attempt_at: float = 0.0  # when to send or resend
    backoff: Backoff | None = None  # created at the first retry
    download: Download | None = None  # set once a node defers the reply; attempts then fetch chunks from it
    call: PendingReply | None = None  # the latest attempt

    def record_fetch(self, call: PendingReply | None, now: float) -> None:
        """Record the fetch of a chunk that was just sent."""
        self.call = call
        if isinstance(call, NetworkCall):
            self.next_attempt_at = min(self.next_attempt_at, now + MAX_FETCH_SECONDS)

    def postpone_if_in_transit(self, endpoints: Endpoints, now: float, timeout_s: float) -> bool:
        """Postpone a retry, and return True, if the attempt is still on the network. A copy would only add delay."""
        if self.node == NO_NODE or not isinstance(self.call, NetworkCall) or not self.call.is_in_transit(timeout_s):
            return False
        self.next_attempt_at = now + min(timeout_s, TRANSIT_CHECK_SECONDS)
        if self.download is not None:
            self.download.renew(endpoints, now)
        return True

    def on_chunk(self, node: NodeId, reply: bytes) -> list[memoryview] | None:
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
