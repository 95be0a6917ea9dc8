"""The pipeline: the entry points for calls, which batch them into packets."""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Any

from rayraft.client.config import ClientConfig
from rayraft.client.endpoints import Endpoints, PendingReply
from rayraft.client.hints import call_too_large_error, is_in_finalizer, reject_in_signal_handler
from rayraft.client.other_python import OtherPython, other_python
from rayraft.client.process.owner import CallOwner
from rayraft.client.reads import LINEARIZABLE, Reads
from rayraft.client.requests.backlog import Backlog
from rayraft.client.requests.lane import CallLane, HeldQueries, SentRequest
from rayraft.client.requests.node_errors import NodeErrors
from rayraft.client.requests.ordering import QueryOrder, track_command, tracked_commands
from rayraft.client.requests.sender import RequestSender
from rayraft.client.requests.session import ClientSession
from rayraft.client.requests.thread import ClientThread
from rayraft.client.results import Packet, Reply, Result
from rayraft.client.trace import CommandTrace
from rayraft.errors import BadCall, CommandTimeout
from rayraft.machine.calls import decode_calls
from rayraft.machine.pickling.portable import THIS_PYTHON
from rayraft.machine.wire.requests import (
    NEW_SESSION,
    Status,
    encode_request,
)
from rayraft.raft.types import NO_NODE
from rayraft.util.per_process import current_process

MAX_DIRECT_BYTES = 32 << 10  # for a call or a reply; the cost of a larger one is in its bytes
_PLAIN_REPLY = bytes([Status.OK, 0x91])  # success, and a MessagePack list of one result
_UNUSED_LOCK: Any = None  # a decoded `Reply` needs none


class Pipeline(ABC):
    """Accepts calls, and connects the parts that carry them out. `rayraft.client.client.Client` adds the lifecycle.

    All state is in the parts. A call waits in the `Backlog`, and a query also for the `QueryOrder`. The `RequestSender`
    sends it in the `ClientSession`, and retries it on the `ClientThread`.

    1. ``lock`` protects all parts. It is acquired at each entry point: a call, a reply, or `_run_due_work`.
    2. The direct path leaves the same state as `send`: one sealed packet in one `SentRequest`. Retries, timeouts,
       closing and the repair after Ctrl-C therefore need no special case.
    """

    def __init__(
        self, endpoints: Endpoints, config: ClientConfig, clock: Callable[[], float], lock: threading.RLock
    ) -> None:
        self.endpoints, self.gateway, self.config = endpoints, endpoints.gateway, config
        self.process = current_process()
        self.lock = lock  # reentrant, because a reply may arrive within the call that sends the request
        self.node_errors = errors = NodeErrors()
        self.backlog = backlog = Backlog(config, errors, lock)
        self.session = session = ClientSession(backlog.commands, clock)
        self.query_order = order = QueryOrder()
        self.thread = thread = ClientThread(lock, self._run_due_work, after_callback=order.wake_clients)
        self.sender = RequestSender(
            endpoints, config, errors, backlog, session, order, thread, self._on_wrong_shard, self._on_ray_shutdown
        )

    @abstractmethod
    def _run_due_work(self) -> float | None:
        """Call `RequestSender.send_due`, and return when to run again, or None to stop the thread."""

    @abstractmethod
    def _replacement(self, timeout_s: float, owner: CallOwner | None) -> Pipeline:
        """Return the client that takes this one's calls in a forked child, or raise ClientClosed."""

    @abstractmethod
    def _on_ray_shutdown(self, error: BaseException) -> None:
        """Close because no more replies can arrive."""

    @abstractmethod
    def _on_wrong_shard(self, lane: CallLane, refused: SentRequest) -> None:
        """Handle a request whose keys belong to another shard."""

    @abstractmethod
    def resend(self, packet: Packet, reads: Reads | None) -> None:
        """Send a packet, ignoring the limits on pending calls."""

    def check_invariants(self) -> None:
        with self.lock:
            self.backlog.check_invariants()
            self.session.check_invariants()
            self.thread.check_invariants()

    @property
    def other_python(self) -> OtherPython | None:
        """The cluster's current Python version, or None if it is the same as this process's."""
        return None if self.gateway is None else other_python(self.gateway.python)

    def check_calls(self, calls: list[bytes]) -> None:
        """Raise BadCall if any of the encoded calls contains code that the cluster's Python cannot load."""
        if (other := self.other_python) is not None:
            for call in calls:
                other.check_call(call)

    # --- the general path ---------------------------------------------------------------------------------------------

    def send(
        self,
        call: bytes,
        timeout_s: float,
        reads: Reads | None = None,
        owner: CallOwner | None = None,
        *,
        waits: bool = False,
        tracing: CommandTrace | None = None,
    ) -> Result:
        """Send one encoded command, or a query if ``reads`` is given, in a packet shared with concurrent calls.

        ``waits`` means that the caller will block on the result immediately, so its thread can receive the reply
        itself. Raise BadCall if the call is too large or has code for another Python, Overloaded or ClientClosed.
        """
        if not self.process.flag[0]:
            return self._replacement(timeout_s, owner).send(call, timeout_s, reads, owner, waits=waits, tracing=tracing)
        size, config, backlog = len(call), self.config, self.backlog
        if size > config.max_call_bytes:
            raise call_too_large_error(size, config.max_call_bytes)
        if self.gateway is not None and self.gateway.python != THIS_PYTHON:
            self.check_calls([call])
        if self.lock._is_owned():  # type: ignore[attr-defined]
            reject_in_signal_handler()
            if is_in_finalizer():
                return self._send_from_finalizer(call, timeout_s, reads, waits=waits)
        with self.lock:  # this runs for every call, so per-packet work is done elsewhere
            is_full = backlog.size + size > config.max_open_bytes or backlog.calls >= config.max_open_calls
            if is_full or backlog.new_call_error is not None or self.thread.started is None or (owner and owner.error):
                backlog.admit(size, timeout_s, owner)
                if self.thread.started is None:
                    self.thread.start()
            lane = backlog.commands if reads is None else backlog.queries.get(reads) or backlog.lane(reads)
            try:
                backlog.size += size
                backlog.calls += 1
                packet, coalescer = lane.current_packet, lane.coalescer
                if reads is None:
                    backlog.command_count += 1
                    if not waits:
                        track_command(packet, self.query_order.scopes[0], timeout_s)
                else:
                    backlog.query_count += 1
                    if (tracked_commands() or self.query_order.rerouted_commands) and (
                        commands := self.query_order.commands_before(reads)
                    ):
                        return self._hold_query(lane.packet_behind(commands, config), call, timeout_s, owner)
                result = packet.add(call, timeout_s, owner)
                if tracing is not None:
                    packet.traces += (tracing,)
                if (
                    coalescer.expected_callers > 1
                    and packet.size * lane.round_trip_size_ratio < config.packet_bytes
                    and packet.sent_call_count < config.packet_calls
                ):  # the last expected caller sends the packet
                    coalescer.expected_callers -= 1
                    return result
                at_once = coalescer.count_call() if coalescer.expected_callers else not coalescer.pipelined
                if (
                    packet.size * lane.round_trip_size_ratio >= config.packet_bytes
                    or len(packet.calls) >= config.packet_calls
                ):
                    lane.close_current_packet()
                    self.sender.send_queued(lane, packet if waits else None)
                elif lane.pacer.interval:
                    if lane.has_free_slot(config):
                        self.sender.send_queued(lane, packet if waits else None)
                    elif len(packet.calls) == 1:
                        self.thread.wake()
                elif (
                    len(lane.sent_requests) - lane.deferred_request_count < config.window
                    and not coalescer.expected_callers
                ):
                    if at_once:
                        self.sender.send_queued(lane, packet if waits else None)
                    elif len(packet.calls) == 1:  # the client thread runs once this one blocks, or after 5 ms
                        self.thread.wake()
            except BaseException:
                self.sender.repair_after_interrupt()
                raise
        return result

    command = send  # without ``reads``

    def query(self, call: bytes, timeout_s: float, reads: Reads = LINEARIZABLE, *, waits: bool = False) -> Result:
        """Send a query with `send`."""
        return self.send(call, timeout_s, reads, waits=waits)

    def batch(self, packet: Packet, timeout_s: float, owner: CallOwner | None = None) -> None:
        """Send a packet of commands as one request. The caller must block on it immediately."""
        if not self.process.flag[0]:
            self._replacement(timeout_s, owner).batch(packet, timeout_s, owner)
            return
        if self.gateway is not None and self.gateway.python != THIS_PYTHON:
            try:
                self.check_calls(packet.calls)
            except BadCall as error:
                packet.mark_retrieved()
                packet.fail(error)
                raise
        with self.lock:
            self.backlog.admit(packet.size, timeout_s, owner)
            if self.thread.started is None:
                self.thread.start()
            if self.backlog.commands.coalescer.expected_callers:
                self.backlog.commands.coalescer.count_call()
            self.backlog.command_count += 1
            self._send_packet(self.backlog.commands, packet, awaited=packet)

    def _send_packet(self, lane: CallLane, packet: Packet, awaited: Packet | None = None) -> None:
        try:
            lane.close_current_packet()  # earlier calls must be sent first
            self.backlog.size += packet.size
            self.backlog.calls += len(packet.calls)
            packet.node_errors = self.node_errors
            packet.close()
            if lane.reads is not None and (commands := self.query_order.commands_before(lane.reads)):
                lane.held_queries.append(HeldQueries(packet, commands))
            else:
                lane.queued_packets.append(packet)
            self.sender.send_queued(lane, awaited)
        except BaseException:
            self.sender.repair_after_interrupt()
            raise

    def _hold_query(self, packet: Packet, call: bytes, timeout_s: float, owner: CallOwner | None) -> Result:
        result = packet.add(call, timeout_s, owner)
        packet.deadline = monotonic() + packet.max_timeout
        if len(packet.calls) == 1:
            self.thread.wake()
        return result

    def _send_from_finalizer(self, call: bytes, timeout_s: float, reads: Reads | None, *, waits: bool) -> Result:
        """Send a call later, because the garbage collector has interrupted an update of this client's state."""
        packet = Packet(self.node_errors)
        result = packet.add(call, timeout_s)
        self.thread.call_unlocked(self.resend, packet, reads)
        if waits:
            raise CommandTimeout(
                "a finalizer interrupted a call on this handle and cannot wait for a reply, so its call is sent in the "
                "background. Use .remote(...) in finalizers",
                outcome_known=False,
            )
        return result

    # --- the direct path ----------------------------------------------------------------------------------------------

    def call(self, call: bytes, timeout_s: float, reads: Reads | None = None, owner: CallOwner | None = None) -> Any:
        """Do the same as ``send(..., waits=True).result()``, but skip the queues if no other call is pending.

        Such a caller sleeps between calls, so its code runs with cold CPU caches and every step counts.
        """
        if self.backlog.calls or not self.process.flag[0] or self.lock._is_owned():  # type: ignore[attr-defined]
            return self.send(call, timeout_s, reads, owner, waits=True).result()
        now, size = monotonic(), len(call)
        packet = Packet(self.node_errors, [call], 1, size, True, timeout_s, now + timeout_s, {0: owner}, {0})
        try:
            with self.lock:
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
        config, backlog, session = self.config, self.backlog, self.session
        lane = backlog.commands if reads is None else backlog.queries.get(reads)
        if (
            lane is None
            or backlog.calls
            or backlog.new_call_error is not None
            or size > MAX_DIRECT_BYTES
            or size > config.max_call_bytes
            or lane.coalescer.expected_callers
            or lane.coalescer.pipelined
            or lane.coalescer.cooldown_rounds
            or lane.pacer.interval
            or (self.gateway is not None and self.gateway.python != THIS_PYTHON)
        ):
            return None
        number, node = lane.last_request_number + 1, self.sender.leader_tracker.target_node(now)
        send: Callable[..., PendingReply | None]
        if reads is None:
            sent_at = session.clock()
            if session.id == NEW_SESSION or sent_at - session.used_at > config.session_ttl / 2:
                return None
            send, data = self.endpoints.submit, encode_request(session.id, number, number - 1, packet.calls)
            sent = SentRequest(number, [packet], data, sent_at, now)
            backlog.command_count += 1
        elif not lane.direct_prefix or tracked_commands():
            return None
        else:
            send, data = self.endpoints.query, lane.direct_prefix + call
            sent = SentRequest(number, [packet], data, 0.0, now)
            sent.running_attempts = ((1, node),)
            backlog.query_count += 1
        sent.node, sent.attempt = node, 1
        try:
            lane.sent_requests[number] = sent
            lane.last_request_number, backlog.calls, backlog.size = number, 1, size
            packet.reader = reader = send(node, data, partial(self._on_direct_reply, lane, sent))
            if sent.attempt == 1 and sent.node != NO_NODE:  # otherwise a rejection has already arrived
                sent.next_attempt_at, sent.call = now + config.attempt_timeout, reader
            if sent.next_attempt_at < self.thread.next_wakeup_at:
                self.thread.next_wakeup_at = sent.next_attempt_at
                self.thread.wake()
        except BaseException:
            self.sender.repair_after_interrupt()
            raise
        return sent

    def _on_direct_reply(self, lane: CallLane, sent: SentRequest, answer: bytes | BaseException) -> None:
        """Handle a plain, successful reply that leaves the client idle. Pass any other to the sender."""
        try:
            if type(answer) is bytes and answer[:2] == _PLAIN_REPLY and len(answer) <= MAX_DIRECT_BYTES:
                results = decode_calls(answer[1:])
                with self.lock:
                    if (
                        self.backlog.calls == 1
                        and sent.attempt == 1
                        and lane.sent_requests.get(sent.number) is sent
                        and not (
                            self.backlog.blocked_callers or self.sender.wake_on_every_reply or self.node_errors.reasons
                        )
                    ):
                        sent.outcome, sent.call = Reply(b"", results, _UNUSED_LOCK), None
                        del lane.sent_requests[sent.number]
                        self.backlog.calls = self.backlog.size = 0
                        self.sender.leader_tracker.record_success(sent.node)
                        if lane.reads is None:
                            self.session.used_at, self.session.is_renewed = sent.first_sent_at, False
                        else:
                            lane.record_reply_size(len(sent.data), len(answer))
                        sent.packets[0].complete_plain(results)  # it runs no callback
                        return
            self.sender.on_reply(lane, sent, 1, answer)
        except BaseException:
            self.sender.repair_after_interrupt(sent)
            raise
