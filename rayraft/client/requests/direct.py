"""The direct path, for a blocking call while the client has no other.

Such a caller sleeps between calls, so its code runs with cold CPU caches and every step counts.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Any

from rayraft.client.endpoints import PendingReply
from rayraft.client.process.owner import CallOwner
from rayraft.client.reads import Reads
from rayraft.client.requests.lane import CallLane, SentRequest
from rayraft.client.requests.ordering import tracked_commands
from rayraft.client.requests.pipeline import Pipeline
from rayraft.client.results import Packet, Reply
from rayraft.machine.calls import decode_calls
from rayraft.machine.pickling.portable import THIS_PYTHON
from rayraft.machine.wire.requests import NEW_SESSION, Status, encode_request
from rayraft.raft.types import NO_NODE

MAX_DIRECT_BYTES = 32 << 10  # for a call or a reply; the cost of a larger one is in its bytes
_PLAIN_REPLY = bytes([Status.OK, 0x91])  # success, and a MessagePack list of one result
_UNUSED_LOCK: Any = None  # a decoded `Reply` needs none


class DirectPipeline(Pipeline):
    """Skips the queues for a lone call.

    1. It leaves the same state as `Pipeline.send`: one sealed packet in one `SentRequest`. Retries, timeouts, closing
       and the repair after Ctrl-C therefore need no special case.
    2. Only a plain, successful reply that leaves the client idle is handled here.
    """

    def call(self, call: bytes, timeout_s: float, reads: Reads | None = None, owner: CallOwner | None = None) -> Any:
        """Do the same as ``send(..., waits=True).result()``."""
        if self._pending_calls or not self.process.flag[0] or self._lock._is_owned():  # type: ignore[attr-defined]
            return self.send(call, timeout_s, reads, owner, waits=True).result()
        now, size = monotonic(), len(call)
        packet = Packet(self.node_errors, [call], 1, size, True, timeout_s, now + timeout_s, {0: owner}, {0})
        try:
            with self._lock:
                sent = self._send_directly(packet, call, size, reads, now) if not (owner and owner.error) else None
            if (reader := packet.reader) is not None:
                if not packet.done:
                    reader.wait(timeout_s)
                packet.reader = None
        except BaseException:  # Ctrl-C
            if (reader := packet.reader) is not None:
                packet.reader = None
                reader.detach()
            raise
        if sent is None:
            return self.send(call, timeout_s, reads, owner, waits=True).result()
        if not packet.done and not packet.wait(max(0.0, now + timeout_s - monotonic())):
            packet.time_out((0,), timeout_s)
        return packet.outcome(0)

    def _send_directly(
        self, packet: Packet, call: bytes, size: int, reads: Reads | None, now: float
    ) -> SentRequest | None:
        """Send the packet to the leader. Return None, and change nothing, if it needs the general path."""
        config, lane = self.config, self._commands if reads is None else self._queries.get(reads)
        if (
            lane is None
            or self._pending_calls
            or self._new_call_error is not None
            or size > MAX_DIRECT_BYTES
            or size > config.max_call_bytes
            or lane.coalescer.expected_callers
            or lane.coalescer.pipelined
            or lane.coalescer.cooldown_rounds
            or lane.pacer.interval
            or (self.gateway is not None and self.gateway.python != THIS_PYTHON)
        ):
            return None
        number, node = lane.last_request_number + 1, self._leader_tracker.target_node(now)
        send: Callable[..., PendingReply | None]
        if reads is None:
            sent_at = self._clock()
            if self._session == NEW_SESSION or sent_at - self._session_used_at > config.session_ttl / 2:
                return None
            send, data = self._endpoints.submit, encode_request(self._session, number, number - 1, packet.calls)
            sent = SentRequest(number, [packet], data, sent_at, now)
        elif not lane.direct_prefix or tracked_commands():
            return None
        else:
            send, data = self._endpoints.query, lane.direct_prefix + call
            sent = SentRequest(number, [packet], data, 0.0, now)
            sent.running_attempts = ((1, node),)
        sent.node, sent.attempt = node, 1
        try:
            lane.sent_requests[number] = sent
            lane.last_request_number, self._pending_calls, self._pending_bytes = number, 1, size
            packet.reader = reader = send(node, data, partial(self._on_direct_reply, lane, sent))
            if sent.attempt == 1 and sent.node != NO_NODE:  # otherwise a rejection has already arrived
                sent.next_attempt_at, sent.call = now + config.attempt_timeout, reader
            if sent.next_attempt_at < self._next_wakeup_at:
                self._next_wakeup_at = sent.next_attempt_at
                self._wake_thread()
        except BaseException:
            self._repair_after_interrupt()
            raise
        return sent

    def _on_direct_reply(self, lane: CallLane, sent: SentRequest, answer: bytes | BaseException) -> None:
        try:
            if type(answer) is bytes and answer[:2] == _PLAIN_REPLY and len(answer) <= MAX_DIRECT_BYTES:
                results = decode_calls(answer[1:])
                with self._lock:
                    if (
                        self._pending_calls == 1
                        and sent.attempt == 1
                        and lane.sent_requests.get(sent.number) is sent
                        and not (self._blocked_callers or self._wake_on_every_reply or self.node_errors.reasons)
                    ):
                        sent.outcome, sent.call = Reply(b"", results, _UNUSED_LOCK), None
                        del lane.sent_requests[sent.number]
                        self._pending_calls = self._pending_bytes = 0
                        self._leader_tracker.record_success(sent.node)
                        if lane.reads is None:
                            self._session_used_at, self._session_renewed = sent.first_sent_at, False
                        else:
                            lane.record_reply_size(len(sent.data), len(answer))
                        sent.packets[0].complete_plain(results)  # it runs no callback
                        return
            self._on_reply(lane, sent, 1, answer)
        except BaseException:
            self._repair_after_interrupt(sent)
            raise
