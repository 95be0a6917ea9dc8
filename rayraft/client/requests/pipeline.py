"""The pipeline: batches calls into numbered requests, retries them, and delivers the replies."""

from __future__ import annotations

import contextlib
import logging
import queue
import random
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf

from rayraft.client.config import ClientConfig
from rayraft.client.endpoints import Endpoints, MeasuredEndpoints
from rayraft.client.hints import call_too_large_error, is_in_finalizer, reject_in_signal_handler
from rayraft.client.other_python import COMMAND_RESULT, QUERY_RESULT, OtherPython, other_python
from rayraft.client.process.interrupts import SafeCondition, wait_for
from rayraft.client.process.owner import CallOwner
from rayraft.client.reads import LINEARIZABLE, Reads
from rayraft.client.requests.download import FETCH_TIMEOUT_MARGIN_SECONDS, ChunkedReply
from rayraft.client.requests.lane import CallLane, HeldQueries, SentRequest
from rayraft.client.requests.leader_discovery import LeaderTracker
from rayraft.client.requests.node_errors import NodeErrors, copy_error, refusal_error
from rayraft.client.requests.ordering import earlier_commands, track_command, tracked_commands
from rayraft.client.requests.pacing import MEASURE_EVERY_SECONDS, network_delay
from rayraft.client.results import Packet, Reply, Result
from rayraft.client.trace import CommandTrace
from rayraft.errors import BadCall, ClientClosed, CommandTimeout, Overloaded, SessionExpired, TooStale
from rayraft.machine.pickling.portable import THIS_PYTHON, may_depend_on_version
from rayraft.machine.wire.chunks import chunk_has_data, with_chunked_reply_flags
from rayraft.machine.wire.requests import (
    NEW_SESSION,
    SHARDED_ONLINE_REPLY,
    Consistency,
    Status,
    encode_close_session,
    encode_open_session,
    encode_queries,
    encode_request,
    is_monitoring_read,
    pack_calls,
    query_packet,
    request_packet,
)
from rayraft.raft.types import NO_NODE, NodeId
from rayraft.util.buffers import LARGE_BYTES, join
from rayraft.util.per_process import current_process

log = logging.getLogger("rayraft")
_OK = int(Status.OK)
MAX_LANES = 16  # query lanes; beyond this, idle ones are dropped
QUERY_TIMEOUT_MESSAGE = "no node replied to this query before its deadline"
QUERY_TIMEOUT_ADVICE = "It will not be retried. Is the query slow, or is a majority of the group's nodes down?"
SESSION_EXPIRED_MESSAGE = (
    "this client's session has expired: the group received no command for ClientConfig.session_ttl seconds, or was "
    "replaced by a new group with the same name. This command may or may not have taken effect, and it will not be "
    "retried because it could be applied twice. Read the state to check whether it took effect"
)
# A request's retry timeout is extended by its transfer time at this rate. Retrying a large request too soon would keep
# the group from replying to the first attempt.
MIN_TRANSFER_BYTES_PER_SECOND = 4 << 20
OPEN_SESSION_REQUEST_NUMBER = -1  # the key in `CallLane.sent_requests` of the request that opens the session


class Pipeline(ABC):
    """Sends calls to the group and delivers the replies. `rayraft.client.client.Client` adds the lifecycle.

    ``_lock`` protects all state. It is acquired at each entry point: a call, a reply, or `_run_due_work`.

    1. A session's requests are numbered 1, 2, 3, … in call order. Each keeps its bytes and its number across retries,
       so the state machine applies it once.
    2. A sent request is retried until it gets a reply or the client closes, even if its callers have timed out, because
       the group applies later numbers only after it. A query is retried only until its callers time out, and never on a
       node that may still be running it. A query that one node failed to answer is flagged so that it cannot stall the
       next node (`rayraft.replica.queries.query_runner`).
    3. A session is replaced only when it has no requests in flight, was refused, or has expired. On expiry, calls that
       may have been applied fail with SessionExpired, because a retry could apply them twice. Calls that were
       definitely not applied are sent in the new session.
    4. `ClientConfig.max_open_bytes` and `max_open_calls` limit the pending calls.
    5. If the cluster runs another Python version, no bytecode is sent to it or loaded from its replies.
    6. No callback runs under the lock. Whatever completes a packet or a poll, or notifies another object, goes through
       `_call_unlocked`.
    7. A query, unless stale, is sent only after its caller's earlier commands (`rayraft.client.requests.ordering`)
       complete.
    """

    def __init__(
        self, endpoints: Endpoints, config: ClientConfig, clock: Callable[[], float], lock: threading.RLock
    ) -> None:
        self.config = config
        self.process = current_process()
        self.node_errors = NodeErrors()
        self.halted = False  # another shard owns some of the keys, so nothing new is sent
        self._endpoints = endpoints
        self.gateway = endpoints.gateway
        self._clock = clock
        self._leader_tracker = LeaderTracker(endpoints, random.Random())
        self._lock = lock  # reentrant, because a reply may arrive within the call that sends the request
        self._commands = CallLane(self.node_errors)
        self._queries: dict[Reads, CallLane] = {}
        self._new_call_error: BaseException | None = None  # why new calls are rejected
        self._pending_calls = self._pending_bytes = 0  # calls without a reply
        self._capacity_freed = SafeCondition(self._lock)  # notified when pending calls complete
        self._blocked_callers = 0  # callers waiting for capacity
        self._session = NEW_SESSION
        self._session_used_at = clock()
        self._session_renewed = False  # the session replaces an expired one and has had no reply yet
        self._thread: threading.Thread | None = None
        # Reentrant: the garbage collector may call `_wake_thread` at any time.
        self._wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()  # gevent may replace the class
        # Makes the thread call `_run_due_work`.
        self._wake_thread: Callable[[], None] = partial(self._wakeups.put, None)
        self._callbacks: deque[Callable[[], object]] = deque()  # for the thread to run without the lock
        self._has_thread_exited = False
        self._query_scopes: tuple[object, ...] = (object(),)  # clients whose commands precede queries, this one first
        self._query_wakeups: set[Callable[[], None]] = set()  # `_wake_thread` of each of these that holds queries
        self._rerouted_commands: list[Packet] = []  # from other shards; all queries wait for them
        self._wake_on_every_reply = False  # whether every reply wakes the thread
        self._round_trips = endpoints.round_trips if isinstance(endpoints, MeasuredEndpoints) else dict
        self._next_measurement_at = 0.0
        self._next_wakeup_at = inf  # when the thread next runs without a wakeup

    @abstractmethod
    def _run_due_work(self) -> float | None:
        """Call `_send_due_requests` and return when to run again, or None to stop the thread. Called without the
        lock.
        """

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

    @property
    def other_python(self) -> OtherPython | None:
        """The cluster's current Python version, or None if it is the same as this process's."""
        return None if self.gateway is None else other_python(self.gateway.python)

    # --- the fast path ------------------------------------------------------------------------------------------------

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
        size, config = len(call), self.config
        if size > config.max_call_bytes:
            raise call_too_large_error(size, config.max_call_bytes)
        if self.gateway is not None and self.gateway.python != THIS_PYTHON:
            self.check_calls([call])
        if self._lock._is_owned():  # type: ignore[attr-defined]
            reject_in_signal_handler()
            if is_in_finalizer():
                return self._send_from_finalizer(call, timeout_s, reads, waits=waits)
        with self._lock:  # this runs for every call, so per-packet work is done elsewhere
            is_full = self._pending_bytes + size > config.max_open_bytes or self._pending_calls >= config.max_open_calls
            if is_full or self._new_call_error is not None or self._thread is None or (owner and owner.error):
                self._admit(size, timeout_s, owner)
            lane = self._commands if reads is None else self._queries.get(reads) or self._lane(reads)
            try:
                self._pending_bytes += size
                self._pending_calls += 1
                packet, coalescer = lane.current_packet, lane.coalescer
                if reads is None:
                    if not waits:
                        track_command(packet, self._query_scopes[0], timeout_s)
                elif (tracked_commands() or self._rerouted_commands) and (commands := self._commands_before(reads)):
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
                    self._send_queued(lane, packet if waits else None)
                elif lane.pacer.interval:
                    if lane.has_free_slot(config):
                        self._send_queued(lane, packet if waits else None)
                    elif len(packet.calls) == 1:
                        self._wake_thread()
                elif (
                    len(lane.sent_requests) - lane.deferred_request_count < config.window
                    and not coalescer.expected_callers
                ):
                    if at_once:
                        self._send_queued(lane, packet if waits else None)
                    elif len(packet.calls) == 1:  # the client thread runs once this one blocks, or after 5 ms
                        self._wake_thread()
            except BaseException:
                self._repair_after_interrupt()
                raise
        return result

    def _send_queued(self, lane: CallLane, awaited: Packet | None = None) -> None:
        """Send every request that `CallLane.next_packets` allows. The caller will block on ``awaited`` immediately."""
        held = lane.coalescer.expected_callers > 0 and lane.coalescer.should_wait(time.monotonic())
        if self.halted:
            return
        now = 0.0
        if lane.reads is None:
            now = self._clock()
            if now - self._session_used_at > self.config.session_ttl / 2:  # the session may be about to expire
                self._drop_idle_session()
            if self._session == NEW_SESSION:
                self._open_session()
                return
        if has_slot := not held and lane.has_free_slot(self.config):
            lane.close_current_packet()
        while lane.queued_packets and (packets := lane.next_packets(self.config, has_slot)):
            if lane.reads is None and self._session == NEW_SESSION:
                break  # the last request failed immediately because the session expired
            self._number_and_send(lane, packets, now, awaited)
            if lane.queued_packets:
                has_slot = not held and lane.has_free_slot(self.config)

    def _number_and_send(self, lane: CallLane, packets: list[Packet], sent_at: float, awaited: Packet | None) -> None:
        calls: list[bytes] = []
        traced: tuple[CommandTrace, ...] = ()
        for packet in packets:
            calls += packet.seal()
            if packet.traces and packet.sent_call_count:
                traced += packet.traces
        number = lane.last_request_number + 1
        if not calls:  # all were withdrawn
            for packet in packets:
                lane.queued_packets.popleft()
                self._call_unlocked(packet.fail, packet.withdrawn_error())
            self._release_capacity(packets)
            return
        if lane.reads is not None:
            data = encode_queries(pack_calls(calls), lane.reads.consistency, lane.reads.max_age)
        else:
            answered = (min(lane.sent_requests) if lane.sent_requests else number) - 1
            data = encode_request(self._session, number, answered, calls)
        # The request is in flight from this line on. After Ctrl-C, `_repair_after_interrupt` derives the remaining
        # state from it.
        lane.sent_requests[number] = sent = SentRequest(number, packets, data, sent_at, traces=traced)
        lane.last_request_number = number
        for _ in packets:
            lane.queued_packets.popleft()
        self._send_attempt(lane, sent, awaited)

    def _send_attempt(self, lane: CallLane, sent: SentRequest, awaited: Packet | None = None) -> None:
        """Send or resend a request to a node."""
        if self.gateway is not None and self.gateway.python != THIS_PYTHON:
            self._adapt_request(lane, sent)
        now, data = time.monotonic(), sent.data
        # Seconds until another node is tried.
        timeout = self.config.attempt_timeout + len(data) / MIN_TRANSFER_BYTES_PER_SECOND
        if lane.reads is None:
            sent.node = self._leader_tracker.target_node(now)
        else:
            data, timeout = self._route_query(lane, sent, now, timeout)
            if not data:
                sent.next_attempt_at = now + timeout
                self._wake_thread()
                return
        sent.attempt += 1
        sent.last_sent_at, lane.pacer.next_send_at = now, now + lane.pacer.interval
        # If Ctrl-C interrupts the rest of this function, the client thread resends the request.
        attempt, sent.next_attempt_at, sent.call = sent.attempt, 0.0, None
        send = self._endpoints.submit if lane.reads is None else self._endpoints.query
        if sent.traces:
            send = partial(self._endpoints.submit_traced, on_steps=sent.on_latency_spans)
            for tracing in sent.traces:
                tracing.record_sent()
        call = send(sent.node, data, partial(self._on_reply, lane, sent, attempt))
        if call is not None:
            if awaited is not None and sent.packets[-1] is awaited:
                awaited.pending_reply = call
            else:
                call.detach()
        if sent.attempt == attempt and sent.node != NO_NODE:  # otherwise a reply has already arrived
            sent.next_attempt_at, sent.call = now + timeout, call
            if sent.download is not None:
                sent.record_fetch(call, now)
        if sent.next_attempt_at < self._next_wakeup_at:  # the client thread must wake up in time to retry
            self._next_wakeup_at = sent.next_attempt_at
            self._wake_thread()

    def _route_query(self, lane: CallLane, sent: SentRequest, now: float, timeout: float) -> tuple[bytes, float]:
        """Pick the node for a query. Return the data to send (empty if it is still running there) and a timeout."""
        if sent.download is not None:
            if not sent.download.is_lost:
                sent.node = sent.download.node
                return sent.download.next_request(), timeout + FETCH_TIMEOUT_MARGIN_SECONDS
            sent.download, sent.may_have_crashed_node = None, True
        if lane.from_any_node:  # hedge early: querying two nodes is harmless
            sent.node = self._leader_tracker.read_target_node(now, sent.stale_nodes)
            timeout = min(timeout, self.config.hedge_after * 2 ** min(sent.attempt, 20))
        else:
            sent.node = self._leader_tracker.target_node(now)
        if sent.running_attempts and any(node == sent.node for _, node in sent.running_attempts):
            return b"", timeout
        resent = sent.may_have_crashed_node or bool(sent.running_attempts)
        sent.running_attempts += ((sent.attempt + 1, sent.node),)
        return sent.data if is_monitoring_read(sent.data) else with_chunked_reply_flags(
            sent.data, resent=resent
        ), timeout

    def _on_reply(self, lane: CallLane, sent: SentRequest, attempt: int, answer: bytes | BaseException) -> None:
        try:
            if not isinstance(answer, bytes) or answer[0] != _OK:
                self._on_rejection(lane, sent, attempt, answer)
                return
            for tracing in sent.traces:
                tracing.record_reply()
            reply = Reply(answer[1:] if len(answer) <= LARGE_BYTES else join([memoryview(answer)[1:]]))
            if self.gateway is not None and self.gateway.python != THIS_PYTHON:
                self._guard_reply(lane, reply)
            with self._lock:
                if lane.sent_requests.get(sent.number) is not sent:
                    return
                sent.outcome, sent.call = reply, None
                self._record_success(lane, sent, answer)
                has_more = bool(
                    lane.queued_packets
                    or lane.current_packet.calls
                    or lane.coalescer.expected_callers
                    or self._wake_on_every_reply
                )
            if self._lock._is_owned():  # type: ignore[attr-defined]
                self._call_unlocked(sent.deliver)
            else:  # the same, without the cost of a call
                sent.deliver()
            if self._query_wakeups:
                self._wake_held_queries()
            if has_more:
                self._wake_thread()  # leave sending to the client thread, because this thread may belong to Ray
            for tracing in sent.traces:
                if not tracing.caller_waits:
                    self._call_unlocked(tracing.end_in_background)
        except BaseException:  # Ctrl-C in a thread waiting for the reply
            self._repair_after_interrupt(sent)
            raise

    def _record_success(self, lane: CallLane, sent: SentRequest, answer: bytes) -> None:
        """Record that a request succeeded."""
        if sent.number == OPEN_SESSION_REQUEST_NUMBER:
            self._session = int.from_bytes(answer[1:], "little")
        elif not lane.from_any_node:
            self._leader_tracker.record_success(sent.node)
        del lane.sent_requests[sent.number]
        if self.node_errors.reasons:
            self.node_errors.clear()
        if lane.reads is None:
            self._session_used_at = sent.first_sent_at
            self._session_renewed &= sent.number == OPEN_SESSION_REQUEST_NUMBER
        else:
            lane.record_reply_size(len(sent.data), len(answer))
        calls, coalescer = self._release_capacity(sent.packets), lane.coalescer
        now = time.monotonic()
        if now >= self._next_measurement_at:
            self._measure_network(now)
        if lane.pacer.interval:  # pacing spaces the requests, so there is no need to wait for returning callers
            if sent.attempt == 1:
                lane.pacer.record_latency(now - sent.last_sent_at)
        elif calls > 1 or coalescer.pipelined or coalescer.cooldown_rounds:
            coalescer.begin_round(sum(packet.waiter_count for packet in sent.packets), calls, now)

    def _measure_network(self, now: float) -> None:
        self._next_measurement_at = now + MEASURE_EVERY_SECONDS
        delay = network_delay(self._round_trips(), self._leader_tracker.leader)
        for lane in self._lanes():
            lane.pacer.set_network_delay(delay)

    def _release_capacity(self, packets: list[Packet]) -> int:
        """Release the capacity of completed packets. Return the number of calls they sent."""
        calls = 0
        for packet in packets:
            self._pending_bytes -= packet.size
            self._pending_calls -= len(packet.calls)
            calls += packet.sent_call_count
        if self._blocked_callers:
            self._capacity_freed.notify_all()
        return calls

    # --- queries behind commands --------------------------------------------------------------------------------------

    def _commands_before(self, reads: Reads) -> list[Packet]:
        """Return the commands that the caller's next query must see (invariant 7)."""
        if reads.consistency is Consistency.STALE:
            return []
        self._rerouted_commands = [packet for packet in self._rerouted_commands if not packet.done]
        return earlier_commands(self._query_scopes) + self._rerouted_commands

    def _hold_query(self, packet: Packet, call: bytes, timeout_s: float, owner: CallOwner | None) -> Result:
        result = packet.add(call, timeout_s, owner)
        packet.deadline = time.monotonic() + packet.max_timeout
        if len(packet.calls) == 1:
            self._wake_thread()
        return result

    def _release_queries(self, now: float) -> None:
        if self._rerouted_commands and all(packet.done for packet in reversed(self._rerouted_commands)):
            self._rerouted_commands = []
        if lanes := [lane for lane in self._queries.values() if lane.held_queries]:
            self._query_wakeups.add(self._wake_thread)  # first, because commands complete without the lock
        else:
            self._query_wakeups.discard(self._wake_thread)
        for lane in lanes:
            lane.release_queries(now)

    def _wake_held_queries(self) -> None:
        for wake in self._query_wakeups.copy():
            wake()

    # --- callbacks ----------------------------------------------------------------------------------------------------

    def _call_unlocked(self, callback: Callable[..., object], *args: object) -> None:
        """Call ``callback`` now or, if this thread holds the lock, soon on the client thread (invariant 6)."""
        if not self._lock._is_owned():  # type: ignore[attr-defined]
            callback(*args)
            return
        self._callbacks.append(partial(callback, *args))
        self._wake_thread()
        with contextlib.suppress(RuntimeError):  # the interpreter is exiting
            self._start_thread()

    def _run_callbacks(self) -> None:
        while self._callbacks and self.process.flag[0]:
            try:
                self._callbacks.popleft()()
            except Exception:  # other calls depend on this thread
                log.exception("a callback of the client failed")
            self._wake_held_queries()

    def _send_from_finalizer(self, call: bytes, timeout_s: float, reads: Reads | None, *, waits: bool) -> Result:
        """Send a call later, because the garbage collector has interrupted an update of this client's state."""
        packet = Packet(self.node_errors)
        result = packet.add(call, timeout_s)
        self._call_unlocked(self.resend, packet, reads)
        if waits:
            raise CommandTimeout(
                "a finalizer interrupted a call on this handle and cannot wait for a reply, so its call is sent in the "
                "background. Use .remote(...) in finalizers",
                outcome_known=False,
            )
        return result

    # --- a cluster with another Python version ------------------------------------------------------------------------

    def check_calls(self, calls: list[bytes]) -> None:
        """Raise BadCall if any of the encoded calls contains code that the cluster's Python cannot load."""
        if (other := self.other_python) is not None:
            for call in calls:
                other.check_call(call)

    def _adapt_request(self, lane: CallLane, sent: SentRequest) -> None:
        """Rewrite the calls of a request for the cluster's Python. It keeps its number, so it is still applied once."""
        if (other := self.other_python) is not None and may_depend_on_version(sent.data):
            packet = request_packet(sent.data) if lane.reads is None else query_packet(sent.data)
            sent.data = sent.data[: -len(packet)] + other.adapt_packet(packet)

    def _guard_reply(self, lane: CallLane, reply: Reply) -> Reply:
        if (other := self.other_python) is not None:
            reply.make_safe = partial(other.safe_result, COMMAND_RESULT if lane.reads is None else QUERY_RESULT)
        return reply

    # --- other entry points and admission control ---------------------------------------------------------------------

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
        with self._lock:
            self._admit(packet.size, timeout_s, owner)
            if self._commands.coalescer.expected_callers:
                self._commands.coalescer.count_call()
            self._send_packet(self._commands, packet, awaited=packet)

    def _send_packet(self, lane: CallLane, packet: Packet, awaited: Packet | None = None) -> None:
        try:
            lane.close_current_packet()  # earlier calls must be sent first
            self._pending_bytes += packet.size
            self._pending_calls += len(packet.calls)
            packet.node_errors = self.node_errors
            packet.close()
            if lane.reads is not None and (commands := self._commands_before(lane.reads)):
                lane.held_queries.append(HeldQueries(packet, commands))
            else:
                lane.queued_packets.append(packet)
            self._send_queued(lane, awaited)
        except BaseException:
            self._repair_after_interrupt()
            raise

    def _admit(self, size: int, timeout_s: float, owner: CallOwner | None = None) -> None:
        """Wait for ``size`` bytes of capacity and start the thread. Raise Overloaded or the rejection error."""
        config, deadline = self.config, time.monotonic() + timeout_s
        # A very large call counts as just under the limit, so that it and small calls do not starve each other.
        most = config.max_open_bytes - config.max_open_bytes // 64
        while (error := self._new_call_error or (owner.error if owner else None)) is None and self._pending_calls:
            pending = self._pending_bytes
            if pending > config.max_open_bytes:
                pending = sum(min(packet.size, most) for packet in self._packets())
            if pending + min(size, most) <= config.max_open_bytes and self._pending_calls < config.max_open_calls:
                break
            if not self._wait_for_capacity(deadline - time.monotonic()):
                why = (
                    str(self.node_errors) or "make fewer concurrent calls, or check that a majority of the nodes is up"
                )
                raise Overloaded(
                    f"{self._pending_calls} calls ({self._pending_bytes} bytes) are pending and no capacity became "
                    f"available within {timeout_s} s, so this call was not sent: {why}"
                ) from self.node_errors.cause
        if error is not None:
            raise copy_error(error)
        if self._thread is None:
            self._start_thread()

    def _wait_for_capacity(self, timeout_s: float) -> bool:
        """Release the lock until capacity is freed. Return False if none is freed within ``timeout_s`` seconds."""
        self._blocked_callers += 1
        try:
            return wait_for(self._capacity_freed.wait, timeout_s)
        finally:
            self._blocked_callers -= 1

    def _recount_pending_calls(self) -> None:
        """Recount the pending calls and wake all callers waiting for capacity."""
        packets = self._packets()
        self._pending_bytes = sum(packet.size for packet in packets)
        self._pending_calls = sum(len(packet.calls) for packet in packets)
        self._capacity_freed.notify_all()

    def _lane(self, reads: Reads | None) -> CallLane:
        """Return the call queue for a read consistency level, creating it if necessary.

        Each ``max_staleness_s`` value needs its own queue, so excess idle queues are dropped.
        """
        if reads is None:
            return self._commands
        if reads not in self._queries and len(self._queries) >= MAX_LANES:
            self._queries = {reads: lane for reads, lane in self._queries.items() if lane.packets()}
        return self._queries.setdefault(reads, CallLane(self.node_errors, reads))

    def _lanes(self) -> list[CallLane]:
        return [self._commands, *self._queries.values()]

    def _packets(self) -> list[Packet]:
        return [packet for lane in self._lanes() for packet in lane.packets()]

    # --- the client thread: retries and leader discovery --------------------------------------------------------------

    def _start_thread(self) -> None:
        """Start the thread if it is not running. This can be retried after a RuntimeError or Ctrl-C."""
        if self._thread is None or self._has_thread_exited:
            thread = threading.Thread(target=self._run, name="rayraft-client", daemon=True)
            thread.start()
            self._thread, self._has_thread_exited = thread, False

    def _run(self) -> None:
        with self._lock:
            if self._thread is not threading.current_thread():  # `_start_thread` was interrupted
                return
        while self.process.flag[0] and (due := self._run_due_work()) is not None:
            with contextlib.suppress(queue.Empty):
                self._wakeups.get(timeout=None if due == inf else max(0.0, due - time.monotonic()))
                while True:
                    self._wakeups.get_nowait()
            self._run_callbacks()
        self.process.park_if_inherited()
        while True:
            self._run_callbacks()
            with self._lock:
                if not self._callbacks:
                    self._has_thread_exited = True
                    return

    def _send_due_requests(self, now: float, latest: float) -> float:
        """Send everything that is due and return when to run again, no later than ``latest``."""
        due = latest
        self._release_queries(now)
        for lane in self._lanes():
            for number, sent in sorted(lane.sent_requests.items()):
                # It may have completed during this loop.
                if sent.next_attempt_at <= now and lane.sent_requests.get(number) is sent:
                    if lane.reads is not None and sent.is_abandoned(now):
                        self._fail(
                            lane,
                            sent,
                            self.node_errors.timeout_error(
                                QUERY_TIMEOUT_MESSAGE, QUERY_TIMEOUT_ADVICE, outcome_known=True
                            ),
                        )
                        continue
                    is_hedged = lane.from_any_node and sent.download is None
                    timeout = self.config.hedge_after if is_hedged else self.config.attempt_timeout
                    if sent.postpone_if_in_transit(self._endpoints, now, timeout):
                        continue
                    if sent.node != NO_NODE:  # the node timed out, so the leader may have changed
                        self.node_errors.record_unreachable(sent.node)
                        self._leader_tracker.record_failure(sent.node, now)
                    self._send_attempt(lane, sent)
            if lane.reads is not None:
                lane.deferred_request_count = sum(sent.download is not None for sent in lane.sent_requests.values())
            self._send_queued(lane)
            if now < (paced_at := lane.next_paced_send_at):  # if it has passed, the lane is waiting for a reply instead
                due = min(due, paced_at)
            due = min(
                due, lane.coalescer.next_check_at, *(sent.next_attempt_at for sent in lane.sent_requests.values())
            )
        self._next_wakeup_at = min(due, self._leader_tracker.send_watches(now, self._on_leader_watch_response))
        return self._next_wakeup_at

    def _on_leader_watch_response(self, node: NodeId, answer: bytes | BaseException) -> None:
        if isinstance(answer, ClientClosed):
            self._on_ray_shutdown(answer)
            return
        with self._lock:
            if self._leader_tracker.on_watch_response(node, answer, time.monotonic()):
                self._resend_all()
        self._wake_thread()

    def _resend_all(self) -> None:
        """Schedule all requests in flight to be resent to the new leader, in order."""
        now = time.monotonic()
        for lane in self._lanes():
            for sent in lane.sent_requests.values():
                if sent.node != self._leader_tracker.leader and not lane.from_any_node and sent.download is None:
                    sent.next_attempt_at, sent.call = now, None
        self._wake_thread()

    # --- rejections ---------------------------------------------------------------------------------------------------

    def _on_rejection(self, lane: CallLane, sent: SentRequest, attempt: int, answer: bytes | BaseException) -> None:
        if isinstance(answer, ClientClosed):  # Ray was shut down in this process
            self._on_ray_shutdown(answer)
            return
        with self._lock:
            if lane.sent_requests.get(sent.number) is not sent:
                return  # already completed
            if not (
                sent.attempt == attempt if lane.reads is None else self._is_query_rejected(lane, sent, attempt, answer)
            ):
                return  # after a retry, only the latest attempt counts
            self.node_errors.record_reply(sent.node, answer)
            new_leader = self._leader_tracker.record_rejection(sent.node, answer, time.monotonic())
            match answer[0] if isinstance(answer, bytes) else None:
                case Status.SESSION_EXPIRED:
                    self._on_session_expired(sent)
                case Status.WRONG_SHARD:
                    self._on_wrong_shard(lane, sent)
                case Status.REFUSED if answer == SHARDED_ONLINE_REPLY:
                    self._on_wrong_shard(lane, sent)
                case Status.TOO_STALE:
                    self._on_too_stale(lane, sent)
                case Status.REFUSED:
                    assert isinstance(answer, bytes)
                    self._on_refused(lane, sent, refusal_error(answer))
                case Status.FAILED:
                    self._leader_tracker.suspect_node(sent.node)
                    self._back_off(sent)
                case _:
                    sent.node = NO_NODE  # the node has replied
                    if new_leader:
                        self._resend_all()
                    if not new_leader or lane.from_any_node:
                        self._back_off(sent)

    def _is_query_rejected(
        self, lane: CallLane, sent: SentRequest, attempt: int, answer: bytes | BaseException
    ) -> bool:
        """Return whether the query's current node rejected it. If the reply is a chunk, add it to the download."""
        node, download = sent.finish_attempt(attempt), sent.download
        is_fetch = download is not None and node == NO_NODE and attempt == sent.attempt
        if isinstance(answer, BaseException):
            sent.may_have_crashed_node = True
        elif answer[0] == Status.PIECE:
            if download is None and node != NO_NODE:
                self._on_chunk(lane, sent, node, answer)
            elif download is not None and (is_fetch or chunk_has_data(answer)):  # data may be late on a slow network
                self._on_chunk(lane, sent, download.node, answer)
            return False
        elif is_fetch:  # the node has dropped the query
            sent.download = None
            sent.may_have_crashed_node |= answer[0] == Status.FAILED
        return is_fetch or (download is None and node == sent.node != NO_NODE)

    def _on_chunk(self, lane: CallLane, sent: SentRequest, node: NodeId, answer: bytes) -> None:
        if (pieces := sent.on_chunk(node, answer)) is not None:
            sent.outcome = self._guard_reply(lane, ChunkedReply(chunks=pieces))
            self._record_success(lane, sent, answer)
            self._call_unlocked(sent.deliver)
        self._wake_thread()

    def _back_off(self, sent: SentRequest) -> None:
        sent.back_off(self.config)
        self._wake_thread()

    def _on_too_stale(self, lane: CallLane, sent: SentRequest) -> None:
        """Try the leader next, since it has the latest state. If there is no leader, try each remaining node."""
        sent.stale_nodes |= {sent.node}
        leader_was_asked = sent.node == self._leader_tracker.leader and sent.node == self._leader_tracker.target_node(
            time.monotonic()
        )
        if not leader_was_asked and not sent.stale_nodes.issuperset(self._endpoints.nodes):
            self._send_attempt(lane, sent)
            return
        asked = f"max_staleness_s={lane.reads.max_age}" if lane.reads is not None else ""
        error = (
            f"no node can guarantee state recent enough for {asked}: increase the limit, or check whether a majority "
            "of the nodes is down"
        )
        self._fail(lane, sent, TooStale(error))

    def _on_refused(self, lane: CallLane, sent: SentRequest, error: BaseException) -> None:
        """Fail a request that the group refuses to serve. Later calls are still sent, because the reason may pass."""
        if lane.reads is not None:
            self._fail(lane, sent, error)
            return
        # The group applies no later request of this session, so all pending commands fail and the session is replaced.
        packets = lane.clear()
        self._session, lane.last_request_number = NEW_SESSION, 0
        self._recount_pending_calls()
        for packet in packets:
            self._call_unlocked(packet.fail, error)

    def _fail(self, lane: CallLane, sent: SentRequest, error: BaseException) -> None:
        sent.outcome = error
        del lane.sent_requests[sent.number]
        self._release_capacity(sent.packets)
        self._call_unlocked(sent.deliver)

    # --- sessions -----------------------------------------------------------------------------------------------------

    def _open_session(self) -> None:
        """Request a session if commands are waiting for one."""
        lane = self._commands
        if OPEN_SESSION_REQUEST_NUMBER not in lane.sent_requests and (lane.queued_packets or lane.current_packet.calls):
            nonce = random.SystemRandom().getrandbits(63)
            opening = encode_open_session(nonce, int(self.config.session_ttl * 1000))
            sent = lane.sent_requests[OPEN_SESSION_REQUEST_NUMBER] = SentRequest(
                OPEN_SESSION_REQUEST_NUMBER, [], opening, self._clock()
            )
            self._send_attempt(lane, sent)

    def _drop_idle_session(self) -> None:
        if not self._commands.sent_requests:  # invariant 3
            self._session, self._commands.last_request_number = NEW_SESSION, 0

    def _on_session_expired(self, refused: SentRequest) -> None:
        """Replace the expired session (invariant 3).

        A request rejected on its first attempt was not applied. Neither was any later request, because the group
        applies request numbers without gaps.
        """
        lane, error = self._commands, SessionExpired(SESSION_EXPIRED_MESSAGE)
        lost, waiting = lane.requeued_from(
            refused.number if refused.attempt == 1 and not self._session_renewed else inf
        )
        for sent in lost.values():
            sent.outcome = error
        # A single statement, so that Ctrl-C arrives either before or after it.
        lane.sent_requests, lane.queued_packets, lane.last_request_number, self._session, self._session_renewed = (
            lost,
            waiting,
            0,
            NEW_SESSION,
            True,
        )
        self._repair_after_interrupt()

    def _end_session(self) -> None:
        """Send one notification that the session has ended. If it is lost, the session expires after its TTL."""
        if self._session != NEW_SESSION:
            node = self._leader_tracker.target_node(time.monotonic())
            call = self._endpoints.submit(node, encode_close_session(self._session), lambda _: None)
            if call is not None:
                call.detach()
            self._session = NEW_SESSION

    # --- Ctrl-C -------------------------------------------------------------------------------------------------------

    def _repair_after_interrupt(self, ended: SentRequest | None = None) -> None:
        """Restore the invariants after Ctrl-C at any point, so that the client thread can continue.

        ``ended`` is a request that may no longer be in any lane. The repair can be retried if it is interrupted.
        """
        with self._lock:
            for lane in self._lanes():
                lane.repair_after_interrupt(self._call_unlocked)
            if ended is not None:
                self._call_unlocked(ended.deliver)
            self._recount_pending_calls()
        self._wake_thread()
