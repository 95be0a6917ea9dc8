"""The pipeline: batches calls into numbered requests, retries them, and delivers the replies."""

from __future__ import annotations

import contextlib
import random
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from math import inf
from queue import Empty, SimpleQueue

from rayraft.client.config import ClientConfig
from rayraft.client.download import FETCH_SECONDS, PiecedReply
from rayraft.client.endpoints import Endpoints
from rayraft.client.hints import refuse_in_signal_handler, too_large
from rayraft.client.interrupts import wait_for
from rayraft.client.lane import Lane, Sent
from rayraft.client.leader import LeaderTracker
from rayraft.client.reads import LINEARIZABLE, Reads
from rayraft.client.results import Packet, Reply, Result
from rayraft.client.trace import CommandTrace
from rayraft.client.trouble import Trouble, own
from rayraft.errors import ClientClosed, Overloaded, SessionExpired, TooStale
from rayraft.machine.pieces import has_data, with_flags
from rayraft.machine.requests import (
    NEW_SESSION,
    Status,
    encode_ending,
    encode_opening,
    encode_queries,
    encode_request,
    is_of_screen,
    pack,
)
from rayraft.raft.types import NO_NODE, NodeId

MAX_LANES = 16  # query lanes; beyond this, idle ones are dropped
UNANSWERED = "no node replied to this query before its deadline"
NOT_AGAIN = "It will not be retried. Is the query slow, or is a majority of the group's nodes down?"
FORGOTTEN = (
    "this client's session has expired: the group received no command for ClientConfig.session_ttl seconds, or was "
    "replaced by a new group with the same name. This command may or may not have taken effect, and it will not be "
    "retried because it could be applied twice. Read the state to check whether it took effect"
)
# A request's retry timeout is extended by its transfer time at this rate. Retrying a large request too soon would keep
# the group from replying to the first attempt.
SLOWEST = 4 << 20
OPENING = -1  # the key in `Lane.sent` of the request that opens the session


class Pipeline(ABC):
    """Sends calls to the group and delivers the replies. `rayraft.client.client.Client` adds the lifecycle.

    ``_lock`` protects all state. It is acquired at each entry point: a call, a reply, or `_run_due`.

    1. A session's requests are numbered 1, 2, 3, … in call order. Each keeps its bytes and its number across retries,
       so the state machine applies it once.
    2. A sent request is retried until it gets a reply or the client closes, even if its callers have timed out, because
       the group applies later numbers only after it. A query is retried only until its callers time out, and never on a
       node that may still be running it. A query that one node failed to answer is flagged so that it cannot stall the
       next node (`rayraft.replica.querying`).
    3. A session is replaced only when it has no requests in flight or has expired. On expiry, calls that may have been
       applied fail with SessionExpired, because a retry could apply them twice. Calls that were definitely not applied
       are sent in the new session.
    4. `ClientConfig.max_open_bytes` and `max_open_calls` limit the pending calls.
    """

    def __init__(self, endpoints: Endpoints, config: ClientConfig, clock: Callable[[], float]) -> None:
        self.config = config
        self.trouble = Trouble()
        self.halted = False  # another shard owns some of the keys, so nothing new is sent
        self._endpoints = endpoints
        self._clock = clock
        self._tracker = LeaderTracker(endpoints, random.Random())
        self._lock = threading.RLock()  # reentrant, because a reply may arrive within the call that sends the request
        self._commands = Lane(self.trouble)
        self._queries: dict[Reads, Lane] = {}
        self._refusal: BaseException | None = None  # why new calls are rejected
        self._open_calls = self._open_bytes = 0  # calls without a reply
        self._room = threading.Condition(self._lock)  # notified when pending calls complete
        self._blocked = 0  # callers waiting for capacity
        self._session = NEW_SESSION
        self._session_used = clock()
        self._renewed = False  # the session replaces an expired one and has had no reply yet
        self._thread: threading.Thread | None = None
        self._wakes: SimpleQueue[None] = SimpleQueue()  # reentrant: the garbage collector may call `_wake` at any time
        self._wake: Callable[[], None] = partial(self._wakes.put, None)  # makes the thread call `_run_due`
        self._wakes_always = False  # whether every reply wakes the thread
        self._next_due = inf  # when the thread next runs without a wakeup

    @abstractmethod
    def _run_due(self) -> float | None:
        """Call `_send_due` and return when to run again, or None to stop the thread. Called without the lock."""

    @abstractmethod
    def _cut_off(self, error: BaseException) -> None:
        """Close because no more replies can arrive."""

    @abstractmethod
    def _on_other_group(self, lane: Lane, refused: Sent) -> None:
        """Handle a request whose keys belong to another shard."""

    # --- the fast path ------------------------------------------------------------------------------------------------

    def send(
        self,
        call: bytes,
        timeout_s: float,
        reads: Reads | None = None,
        *,
        waits: bool = False,
        tracing: CommandTrace | None = None,
    ) -> Result:
        """Send one encoded command, or a query if ``reads`` is given, in a packet shared with concurrent calls.

        ``waits`` means that the caller will block on the result immediately, so its thread can receive the reply
        itself. Raise BadCall if the call is too large, Overloaded or ClientClosed.
        """
        size, config = len(call), self.config
        if size > config.max_call_bytes:
            raise too_large(size, config.max_call_bytes)
        if self._lock._is_owned():  # type: ignore[attr-defined]
            refuse_in_signal_handler()
        with self._lock:  # this runs for every call, so per-packet work is done elsewhere
            is_full = self._open_bytes + size > config.max_open_bytes or self._open_calls >= config.max_open_calls
            if is_full or self._refusal is not None or self._thread is None:
                self._admit(size, timeout_s)
            lane = self._commands if reads is None else self._queries.get(reads) or self._lane(reads)
            try:
                self._open_bytes += size
                self._open_calls += 1
                packet, gathering = lane.filling, lane.gathering
                result = packet.add(call, timeout_s)
                if tracing is not None:
                    packet.traced += (tracing,)
                at_once = gathering.arrived() if gathering.expected else not gathering.in_series
                if packet.size * lane.weight >= config.packet_bytes or len(packet.calls) >= config.packet_calls:
                    lane.close_filling()
                    self._pump(lane, packet if waits else None)
                elif len(lane.sent) - lane.deferred < config.window and not gathering.expected:
                    if at_once:
                        self._pump(lane, packet if waits else None)
                    elif len(packet.calls) == 1:  # the client thread runs once this one blocks, or after 5 ms
                        self._wake()
            except BaseException:
                self._repair()
                raise
        return result

    def _pump(self, lane: Lane, awaited: Packet | None = None) -> None:
        """Send every request that `Lane.next_packets` allows. The caller will block on ``awaited`` immediately."""
        held = lane.gathering.expected > 0 and lane.gathering.goes_on(time.monotonic())
        if self.halted:
            return
        born = 0.0
        if lane.reads is None:
            born = self._clock()
            if born - self._session_used > self.config.session_ttl / 2:  # the session may be about to expire
                self._drop_idle_session()
            if self._session == NEW_SESSION:
                self._open_session()
                return
        if len(lane.sent) - lane.deferred < self.config.window and not held:
            lane.close_filling()
        while lane.waiting and (packets := lane.next_packets(self.config, held)):
            if lane.reads is None and self._session == NEW_SESSION:
                break  # the last request failed immediately because the session expired
            self._number_and_send(lane, packets, born, awaited)

    def _number_and_send(self, lane: Lane, packets: list[Packet], born: float, awaited: Packet | None) -> None:
        calls: list[bytes] = []
        traced: tuple[CommandTrace, ...] = ()
        for packet in packets:
            calls += packet.seal()
            if packet.traced and packet.sent_calls:
                traced += packet.traced
        number = lane.last_number + 1
        if not calls:  # all were withdrawn
            for packet in packets:
                lane.waiting.popleft()
                packet.fail(packet.withdrawn())
            self._free(packets)
            return
        if lane.reads is not None:
            data = encode_queries(pack(calls), lane.reads.consistency, lane.reads.max_age)
        else:
            answered = min(lane.sent, default=number) - 1
            data = encode_request(self._session, number, answered, calls)
        # The request is in flight from this line on. After Ctrl-C, `_repair` derives the remaining state from it.
        lane.sent[number] = sent = Sent(number, packets, data, born, traced=traced)
        lane.last_number = number
        for _ in packets:
            lane.waiting.popleft()
        self._attempt(lane, sent, awaited)

    def _attempt(self, lane: Lane, sent: Sent, awaited: Packet | None = None) -> None:
        """Send or resend a request to a node."""
        now, data = time.monotonic(), sent.data
        patience = self.config.attempt_timeout + len(data) / SLOWEST  # seconds until another node is tried
        if lane.reads is None:
            sent.node = self._tracker.target(now)
        else:
            data, patience = self._aim_query(lane, sent, now, patience)
            if not data:
                sent.due = now + patience
                self._wake()
                return
        sent.attempt += 1
        # If Ctrl-C interrupts the rest of this function, the client thread resends the request.
        attempt, sent.due = sent.attempt, 0.0
        send = self._endpoints.submit if lane.reads is None else self._endpoints.query
        if sent.traced:
            send = partial(self._endpoints.submit_traced, on_steps=sent.on_steps)
            for tracing in sent.traced:
                tracing.sent()
        call = send(sent.node, data, partial(self._on_answer, lane, sent, attempt))
        if call is not None:
            if awaited is not None and sent.packets[-1] is awaited:
                awaited.call = call
            else:
                call.detach()
        if sent.attempt == attempt and sent.node != NO_NODE:  # otherwise a reply has already arrived
            sent.due = now + patience
        if sent.due < self._next_due:  # the client thread must wake up in time to retry
            self._next_due = sent.due
            self._wake()

    def _aim_query(self, lane: Lane, sent: Sent, now: float, patience: float) -> tuple[bytes, float]:
        """Pick the node for a query. Return the data to send (empty if it is still running there) and a timeout."""
        if sent.download is not None:
            if not sent.download.is_lost:
                sent.node = sent.download.node
                return sent.download.fetch(), patience + FETCH_SECONDS
            sent.download, sent.suspect = None, True
        if lane.from_any_node:  # hedge early: querying two nodes is harmless
            sent.node = self._tracker.reader(now, sent.too_stale)
            patience = min(patience, self.config.hedge_after * 2 ** min(sent.attempt, 20))
        else:
            sent.node = self._tracker.target(now)
        if sent.running and any(node == sent.node for _, node in sent.running):
            return b"", patience
        resent = sent.suspect or bool(sent.running)
        sent.running += ((sent.attempt + 1, sent.node),)
        return sent.data if is_of_screen(sent.data) else with_flags(sent.data, resent=resent), patience

    def _on_answer(self, lane: Lane, sent: Sent, attempt: int, answer: bytes | BaseException) -> None:
        try:
            if not isinstance(answer, bytes) or answer[0] != Status.OK:
                self._on_refusal(lane, sent, attempt, answer)
                return
            for tracing in sent.traced:
                tracing.answered()
            reply = Reply(answer[1:])
            with self._lock:
                if lane.sent.get(sent.number) is not sent:
                    return
                sent.outcome = reply
                self._settle(lane, sent, answer)
                has_more = bool(lane.waiting or lane.filling.calls or lane.gathering.expected or self._wakes_always)
            sent.hand_out()
            if has_more:
                self._wake()  # leave sending to the client thread, because this thread may belong to Ray
            for tracing in sent.traced:
                if not tracing.waits:
                    tracing.end()
        except BaseException:  # Ctrl-C in a thread waiting for the reply
            self._repair(sent)
            raise

    def _settle(self, lane: Lane, sent: Sent, answer: bytes) -> None:
        """Record that a request succeeded."""
        if sent.number == OPENING:
            self._session = int.from_bytes(answer[1:], "little")
        elif not lane.from_any_node:
            self._tracker.answered(sent.node)
        del lane.sent[sent.number]
        if self.trouble.known:
            self.trouble.served()
        if lane.reads is None:
            self._session_used = sent.born
            self._renewed &= sent.number == OPENING
        else:
            lane.was_answered(len(sent.data), len(answer))
        calls, gathering = self._free(sent.packets), lane.gathering
        if calls > 1 or gathering.in_series or gathering.rounds_off:
            gathering.begin(sum(packet.awaited for packet in sent.packets), calls, time.monotonic())

    def _free(self, packets: list[Packet]) -> int:
        """Release the capacity of completed packets. Return the number of calls they sent."""
        calls = 0
        for packet in packets:
            self._open_bytes -= packet.size
            self._open_calls -= len(packet.calls)
            calls += packet.sent_calls
        if self._blocked:
            self._room.notify_all()
        return calls

    # --- other entry points and admission control ---------------------------------------------------------------------

    command = send  # without ``reads``

    def query(self, call: bytes, timeout_s: float, reads: Reads = LINEARIZABLE, *, waits: bool = False) -> Result:
        """Send a query with `send`."""
        return self.send(call, timeout_s, reads, waits=waits)

    def batch(self, packet: Packet, timeout_s: float) -> None:
        """Send a packet of commands as one request. The caller must block on it immediately."""
        with self._lock:
            self._admit(packet.size, timeout_s)
            if self._commands.gathering.expected:
                self._commands.gathering.arrived()
            self._send_packet(self._commands, packet, awaited=packet)

    def _send_packet(self, lane: Lane, packet: Packet, awaited: Packet | None = None) -> None:
        try:
            lane.close_filling()  # earlier calls must be sent first
            self._open_bytes += packet.size
            self._open_calls += len(packet.calls)
            packet.trouble = self.trouble
            packet.close()
            lane.waiting.append(packet)
            self._pump(lane, awaited)
        except BaseException:
            self._repair()
            raise

    def _admit(self, size: int, timeout_s: float) -> None:
        """Wait for ``size`` bytes of capacity and start the thread. Raise Overloaded or the rejection error."""
        config, deadline = self.config, time.monotonic() + timeout_s
        while self._refusal is None and self._open_calls:  # a call above the limit is sent alone
            if self._open_bytes + size <= config.max_open_bytes and self._open_calls < config.max_open_calls:
                break
            if not self._wait_for_room(deadline - time.monotonic()):
                why = str(self.trouble) or "make fewer concurrent calls, or check that a majority of the nodes is up"
                raise Overloaded(
                    f"{self._open_calls} calls ({self._open_bytes} bytes) are pending and no capacity became "
                    f"available within {timeout_s} s, so this call was not sent: {why}"
                ) from self.trouble.cause
        if self._refusal is not None:
            raise own(self._refusal)
        if self._thread is None:
            self._start_thread()

    def _wait_for_room(self, timeout_s: float) -> bool:
        """Release the lock until capacity is freed. Return False if none is freed within ``timeout_s`` seconds."""
        self._blocked += 1
        try:
            return wait_for(self._room.wait, timeout_s)
        finally:
            self._blocked -= 1

    def _recount(self) -> None:
        """Recount the pending calls and wake all callers waiting for capacity."""
        packets = self._packets()
        self._open_bytes = sum(packet.size for packet in packets)
        self._open_calls = sum(len(packet.calls) for packet in packets)
        self._room.notify_all()

    def _lane(self, reads: Reads | None) -> Lane:
        """Return the lane for ``reads``. Each ``max_staleness_s`` needs its own, so excess idle lanes are dropped."""
        if reads is None:
            return self._commands
        if reads not in self._queries and len(self._queries) >= MAX_LANES:
            self._queries = {reads: lane for reads, lane in self._queries.items() if lane.packets()}
        return self._queries.setdefault(reads, Lane(self.trouble, reads))

    def _lanes(self) -> list[Lane]:
        return [self._commands, *self._queries.values()]

    def _packets(self) -> list[Packet]:
        return [packet for lane in self._lanes() for packet in lane.packets()]

    # --- the client thread: retries and leader discovery --------------------------------------------------------------

    def _start_thread(self) -> None:
        """Start the thread if it is not running. This can be retried after a RuntimeError or Ctrl-C."""
        if self._thread is None:
            thread = threading.Thread(target=self._run, name="rayraft-client", daemon=True)
            thread.start()
            self._thread = thread

    def _run(self) -> None:
        with self._lock:
            if self._thread is not threading.current_thread():  # `_start_thread` was interrupted
                return
        while (due := self._run_due()) is not None:
            with contextlib.suppress(Empty):
                self._wakes.get(timeout=None if due == inf else max(0.0, due - time.monotonic()))
                while True:
                    self._wakes.get_nowait()

    def _send_due(self, now: float, latest: float) -> float:
        """Send everything that is due and return when to run again, no later than ``latest``."""
        due = latest
        for lane in self._lanes():
            for number, sent in sorted(lane.sent.items()):
                if sent.due <= now and lane.sent.get(number) is sent:  # it may have completed during this loop
                    if lane.reads is not None and sent.is_given_up(now):
                        self._fail(lane, sent, self.trouble.timeout(UNANSWERED, NOT_AGAIN, outcome_known=True))
                        continue
                    if sent.node != NO_NODE:  # the node timed out, so the leader may have changed
                        self.trouble.lost(sent.node)
                        self._tracker.failed(sent.node, now)
                    self._attempt(lane, sent)
            if lane.reads is not None:
                lane.deferred = sum(sent.download is not None for sent in lane.sent.values())
            self._pump(lane)
            due = min(due, lane.gathering.due, *(sent.due for sent in lane.sent.values()))
        self._next_due = min(due, self._tracker.send_watches(now, self._on_watch))
        return self._next_due

    def _on_watch(self, node: NodeId, answer: bytes | BaseException) -> None:
        if isinstance(answer, ClientClosed):
            self._cut_off(answer)
            return
        with self._lock:
            if self._tracker.watched(node, answer, time.monotonic()):
                self._resend_all()
        self._wake()

    def _resend_all(self) -> None:
        """Schedule all requests in flight to be resent to the new leader, in order."""
        now = time.monotonic()
        for lane in self._lanes():
            for sent in lane.sent.values():
                if sent.node != self._tracker.leader and not lane.from_any_node and sent.download is None:
                    sent.due = now
        self._wake()

    # --- rejections ---------------------------------------------------------------------------------------------------

    def _on_refusal(self, lane: Lane, sent: Sent, attempt: int, answer: bytes | BaseException) -> None:
        if isinstance(answer, ClientClosed):  # Ray was shut down in this process
            self._cut_off(answer)
            return
        with self._lock:
            if lane.sent.get(sent.number) is not sent:
                return  # already completed
            if not (sent.attempt == attempt if lane.reads is None else self._is_refused(lane, sent, attempt, answer)):
                return  # after a retry, only the latest attempt counts
            self.trouble.note(sent.node, answer)
            new_leader = self._tracker.refused(sent.node, answer, time.monotonic())
            match answer[0] if isinstance(answer, bytes) else None:
                case Status.SESSION_EXPIRED:
                    self._on_expired(sent)
                case Status.ELSEWHERE:
                    self._on_other_group(lane, sent)
                case Status.TOO_STALE:
                    self._on_too_stale(lane, sent)
                case Status.FAILED:
                    self._tracker.suspect(sent.node)
                    self._back_off(sent)
                case _:
                    sent.node = NO_NODE  # the node has replied
                    if new_leader:
                        self._resend_all()
                    if not new_leader or lane.from_any_node:
                        self._back_off(sent)

    def _is_refused(self, lane: Lane, sent: Sent, attempt: int, answer: bytes | BaseException) -> bool:
        """Return whether the query's current node rejected it. If the reply is a chunk, add it to the download."""
        node, download = sent.stop_running(attempt), sent.download
        is_fetch = download is not None and node == NO_NODE and attempt == sent.attempt
        if isinstance(answer, BaseException):
            sent.suspect = True
        elif answer[0] == Status.PIECE:
            if download is None and node != NO_NODE:
                self._on_piece(lane, sent, node, answer)
            elif download is not None and (is_fetch or has_data(answer)):  # data may be late on a slow network
                self._on_piece(lane, sent, download.node, answer)
            return False
        elif is_fetch:  # the node has dropped the query
            sent.download = None
        return is_fetch or (download is None and node == sent.node != NO_NODE)

    def _on_piece(self, lane: Lane, sent: Sent, node: NodeId, answer: bytes) -> None:
        if (pieces := sent.on_piece(node, answer)) is not None:
            sent.outcome = PiecedReply(pieces=pieces)
            self._settle(lane, sent, answer)
            sent.hand_out()
        self._wake()

    def _back_off(self, sent: Sent) -> None:
        sent.back_off(self.config)
        self._wake()

    def _on_too_stale(self, lane: Lane, sent: Sent) -> None:
        """Try the leader next, since it has the latest state. If there is no leader, try each remaining node."""
        sent.too_stale |= {sent.node}
        leader_was_asked = sent.node == self._tracker.leader and sent.node == self._tracker.target(time.monotonic())
        if not leader_was_asked and not sent.too_stale.issuperset(self._endpoints.nodes):
            self._attempt(lane, sent)
            return
        asked = f"max_staleness_s={lane.reads.max_age}" if lane.reads is not None else ""
        error = (
            f"no node can guarantee state recent enough for {asked}: increase the limit, or check whether a majority "
            "of the nodes is down"
        )
        self._fail(lane, sent, TooStale(error))

    def _fail(self, lane: Lane, sent: Sent, error: BaseException) -> None:
        sent.outcome = error
        del lane.sent[sent.number]
        self._free(sent.packets)
        sent.hand_out()

    # --- sessions -----------------------------------------------------------------------------------------------------

    def _open_session(self) -> None:
        """Request a session if commands are waiting for one."""
        lane = self._commands
        if OPENING not in lane.sent and (lane.waiting or lane.filling.calls):
            nonce = random.SystemRandom().getrandbits(63)
            opening = encode_opening(nonce, int(self.config.session_ttl * 1000))
            sent = lane.sent[OPENING] = Sent(OPENING, [], opening, self._clock())
            self._attempt(lane, sent)

    def _drop_idle_session(self) -> None:
        if not self._commands.sent:  # invariant 3
            self._session, self._commands.last_number = NEW_SESSION, 0

    def _on_expired(self, refused: Sent) -> None:
        """Replace the expired session (invariant 3).

        A request rejected on its first attempt was not applied. Neither was any later request, because the group
        applies request numbers without gaps.
        """
        lane, error = self._commands, SessionExpired(FORGOTTEN)
        lost, waiting = lane.unsent_from(refused.number if refused.attempt == 1 and not self._renewed else inf)
        for sent in lost.values():
            sent.outcome = error
        # A single statement, so that Ctrl-C arrives either before or after it.
        lane.sent, lane.waiting, lane.last_number, self._session, self._renewed = lost, waiting, 0, NEW_SESSION, True
        self._repair()

    def _end_session(self) -> None:
        """Send one notification that the session has ended. If it is lost, the session expires after its TTL."""
        if self._session != NEW_SESSION:
            node = self._tracker.target(time.monotonic())
            call = self._endpoints.submit(node, encode_ending(self._session), lambda _: None)
            if call is not None:
                call.detach()
            self._session = NEW_SESSION

    # --- Ctrl-C -------------------------------------------------------------------------------------------------------

    def _repair(self, ended: Sent | None = None) -> None:
        """Restore the invariants after Ctrl-C at any point, so that the client thread can continue.

        ``ended`` is a request that may no longer be in any lane. The repair can be retried if it is interrupted.
        """
        with self._lock:
            for lane in self._lanes():
                lane.repair()
            if ended is not None:
                ended.hand_out()
            self._recount()
        self._wake()
