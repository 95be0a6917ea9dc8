"""The pipeline: sends a client's packets as numbered requests, repeats them, and takes the answers."""

from __future__ import annotations

import random
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial

from rayraft.client.backpressure import Backpressure
from rayraft.client.config import ClientConfig
from rayraft.client.endpoints import Endpoints
from rayraft.client.gathering import FOREVER
from rayraft.client.lane import Lane, Sent
from rayraft.client.leader import LeaderTracker
from rayraft.client.reads import Reads
from rayraft.client.results import Packet, Reply
from rayraft.client.trace import CommandTrace
from rayraft.client.trouble import LEADERLESS, Reason, Trouble
from rayraft.errors import ClientClosed, SessionExpired, TooStale
from rayraft.machine.calls import decode_refusal
from rayraft.machine.requests import (
    NEW_SESSION,
    Status,
    decode_hint,
    encode_ending,
    encode_opening,
    encode_queries,
    encode_request,
    pack,
)
from rayraft.raft.types import NO_NODE, NodeId

MAX_LANES = 16  # of queries; above that, idle ones are dropped
UNANSWERED = "no node has answered this query before its deadline"
NOT_AGAIN = "It is not sent again. Does the query take long, or is a majority of the group's nodes away?"
FORGOTTEN = (
    "the group has forgotten this client: no command came for ClientConfig.session_ttl seconds, or this is a new group "
    "of the same name. It is not known whether this command took effect, and it is not sent again, because it might "
    "be applied twice. Read what it would have changed"
)
# Bytes a second: before a request is repeated, it gets the time that it takes at this speed. A large one that is
# repeated too soon keeps the group from answering the first copy.
SLOWEST = 4 << 20
OPENING = -1  # the number in `Lane.sent` of the request that opens the session


class Pipeline:
    """Carries packets to the group and their answers back. Call its methods with ``lock`` held.

    Only `_on_answer` and `_on_watch` are called without it, in any thread.

    1. The requests of a session are numbered 1, 2, 3, … in the order of the calls. Each keeps its bytes and its number
       through every retry, so the machine applies it once.
    2. A request that was sent is repeated until it is answered or `end` is called, even if its callers gave up: the
       group waits for its number before it applies later ones. Queries are repeated only while a caller has time for
       them: one that never ends would block leader after leader.
    3. A session is replaced only when none of its requests is under way, or when the group has forgotten it. In that
       case calls that may have been applied fail with SessionExpired, because a retry might be applied twice. Calls
       that were certainly not applied are sent in the new session.
    4. When the group refuses a request because its keys are elsewhere, it has applied all requests before it, and none
       after it. Those that were not applied wait, in order, for `take_back`.
    """

    def __init__(
        self,
        endpoints: Endpoints,
        config: ClientConfig,
        clock: Callable[[], float],
        wake: Callable[[], None],
        on_closed: Callable[[BaseException], None],
        on_elsewhere: Callable[[], BaseException | None],
    ) -> None:
        """``wake`` makes another thread call `send_due` soon. ``on_closed`` is called when the nodes cannot be called.

        ``on_elsewhere`` is called, with the lock held, when the group refuses keys that another one has. It returns the
        error for their callers, or None if somebody will `take_back` the calls.
        """
        self._endpoints = endpoints
        self._config = config
        self._clock = clock
        self._wake = wake
        self._on_closed = on_closed
        self._on_elsewhere = on_elsewhere
        self.lock = threading.RLock()  # reentrant, because a request may be answered within the call that sends it
        self.room = Backpressure(self.lock, config)
        self.trouble = Trouble()
        self.commands = Lane(self.trouble)
        self.queries: dict[Reads, Lane] = {}
        self.halted = False  # another group has some of the keys: nothing new is sent (invariant 4)
        self.wakes_always = False  # whether every answer wakes the thread that calls `send_due`
        self.tracker = LeaderTracker(endpoints, random.Random())
        self._session = NEW_SESSION
        self._session_used = self._now = clock()  # ``_now`` is when commands were looked through last
        self._renewed = False  # the session replaces a forgotten one, and nothing has been answered in it yet
        self._next_due = FOREVER  # when `send_due` is called next, if nobody wakes its thread before

    def add_lane(self, reads: Reads) -> Lane:
        """Return a new lane for queries. Each distinct ``max_staleness_s`` needs one, so drop idle ones if many."""
        if len(self.queries) >= MAX_LANES:
            self.queries = {reads: lane for reads, lane in self.queries.items() if lane.in_use}
        lane = self.queries[reads] = Lane(self.trouble, reads)
        return lane

    def lanes(self) -> list[Lane]:
        return [self.commands, *self.queries.values()]

    def packets(self) -> list[Packet]:
        """Return all packets without an answer, and those that are being filled."""
        packets = []
        for lane in self.lanes():
            packets += [packet for sent in lane.sent.values() for packet in sent.packets]
            packets += [*lane.waiting, lane.filling]
        return packets

    # --- the way of a request that is answered ------------------------------------------------------------------------

    def pump(self, lane: Lane, awaited: Packet | None = None) -> None:
        """Send every request that `Lane.next_packets` lets go now. The caller will wait for ``awaited`` at once."""
        if self.halted:
            return
        if lane.reads is None:
            self._now = self._clock()
            if not self._has_session():
                if lane.waiting or lane.filling.calls:
                    self._open_session()
                return
        held = lane.gathering.expected > 0 and lane.gathering.goes_on(time.monotonic())
        if len(lane.sent) < self._config.window and not held:
            lane.close_filling()
        while lane.waiting and (packets := lane.next_packets(self._config, held)):
            if lane.reads is None and self._session == NEW_SESSION:
                break  # the last request was answered at once: the group has forgotten this session
            self._number_and_send(lane, packets, awaited)

    def _has_session(self) -> bool:
        lane = self.commands
        idle = 0.0 if self._session == NEW_SESSION or lane.sent else self._now - self._session_used
        if idle > self._config.session_ttl / 2:  # the group may be about to forget it
            self._session, lane.last_number = NEW_SESSION, 0
        return self._session != NEW_SESSION

    def _number_and_send(self, lane: Lane, packets: list[Packet], awaited: Packet | None) -> None:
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
            self.room.free(packets)
            return
        if lane.reads is not None:
            data = encode_queries(pack(calls), lane.reads.consistency, lane.reads.max_age)
        else:
            answered = min(lane.sent, default=number) - 1
            data = encode_request(self._session, number, answered, calls)
        # From this line on it is under way. After Ctrl-C, `repair` works out the rest from it.
        lane.sent[number] = sent = Sent(number, packets, data, self._now, traced=traced)
        lane.last_number = number
        for _ in packets:
            lane.waiting.popleft()
        self._send(lane, sent, awaited)

    def _send(self, lane: Lane, sent: Sent, awaited: Packet | None = None) -> None:
        now = time.monotonic()
        sent.attempt += 1
        patience = self._config.attempt_timeout + len(sent.data) / SLOWEST  # seconds until another node is asked
        if lane.from_any_node:  # do not wait long for one that hangs: asking two nodes does no harm
            sent.node = self._choose_node(sent, now)
            patience = min(patience, self._config.hedge_after * 2 ** min(sent.attempt - 1, 20))
        else:
            sent.node = self.tracker.target(now)
        # If Ctrl-C comes before the end of this function, the client's thread sends the request again.
        attempt, sent.due = sent.attempt, 0.0
        send = self._endpoints.submit if lane.reads is None else self._endpoints.query
        if sent.traced:
            send = partial(self._endpoints.submit_traced, told=sent.told)
            for tracing in sent.traced:
                tracing.sent()
        call = send(sent.node, sent.data, partial(self._on_answer, lane, sent, attempt))
        if call is not None:
            if awaited is not None and sent.packets[-1] is awaited:
                awaited.call = call
            else:
                call.detach()
        if sent.attempt == attempt and sent.node != NO_NODE:  # else an answer has come already
            sent.due = now + patience
        if sent.due < self._next_due:  # the client's thread must wake up in time to repeat the request
            self._next_due = sent.due
            self._wake()

    def _on_answer(self, lane: Lane, sent: Sent, attempt: int, answer: bytes | BaseException) -> None:
        try:
            if isinstance(answer, bytes) and answer[0] == Status.OK:
                self._on_ok(lane, sent, answer)
            elif isinstance(answer, ClientClosed):  # Ray was shut down in this process
                self._on_closed(answer)
            else:
                self._on_refusal(lane, sent, attempt, answer)
        except BaseException:  # Ctrl-C, in a thread that waits for the answer
            self.repair(sent)
            raise

    def _on_ok(self, lane: Lane, sent: Sent, answer: bytes) -> None:
        for tracing in sent.traced:
            tracing.answered()
        given = Reply(answer[1:])
        with self.lock:
            if lane.sent.get(sent.number) is not sent:
                return
            sent.outcome = given
            more = self._settle(lane, sent, answer)
        sent.hand_out()
        if more:
            self._wake()  # the client's thread does it, because this one may be Ray's
        for tracing in sent.traced:
            if not tracing.waits:
                tracing.end()

    def _settle(self, lane: Lane, sent: Sent, answer: bytes) -> bool:
        """Note that a request was served. Return whether there is something to do now for the client's thread."""
        number, gathering = sent.number, lane.gathering
        if number == OPENING:
            self._session = int.from_bytes(answer[1:], "little")
        del lane.sent[number]
        if self.trouble.known:
            self.trouble.served()
        if lane.reads is None:
            self._session_used = sent.born
        else:
            lane.was_answered(len(sent.data), len(answer))
        if number != OPENING:
            if not lane.from_any_node:
                self.tracker.answered(sent.node)
            if lane.reads is None:
                self._renewed = False
            self.room.free(sent.packets)
        calls = 0
        for packet in sent.packets:
            calls += packet.sent_calls
        if calls > 1 or gathering.has_work:
            gathering.begin(sum(packet.awaited for packet in sent.packets), calls, time.monotonic())
        return bool(lane.waiting or lane.filling.calls or self.wakes_always or gathering.expected)

    # --- repeating, and finding the leader ----------------------------------------------------------------------------

    def send_due(self, now: float, latest: float) -> float:
        """Send what is due, and return when to call this again, which is ``latest`` at the latest."""
        due = latest
        for lane in self.lanes():
            for number, sent in sorted(lane.sent.items()):
                if sent.due <= now and lane.sent.get(number) is sent:  # not answered while the others were sent
                    if lane.reads is not None and sent.is_given_up(now):
                        self._fail(lane, sent, self.trouble.timeout(UNANSWERED, NOT_AGAIN, outcome_known=True))
                        continue
                    if sent.node != NO_NODE:  # the node did not answer in time, so another one may lead by now
                        self.trouble.lost(sent.node)
                        self.tracker.failed(sent.node, now)
                    self._send(lane, sent)
            self.pump(lane)
            due = min(due, lane.gathering.until, *(sent.due for sent in lane.sent.values()))
        for node in self.tracker.watches_due(now):
            self.tracker.watch(node, now, self._on_watch)
        self._next_due = min(due, self.tracker.next_watch)
        return self._next_due

    def _choose_node(self, sent: Sent, now: float) -> NodeId:
        """Return the node that is to answer a query which any node can answer."""
        if sent.too_stale:
            leader = self.tracker.target(now)
            if leader == self.tracker.leader and leader not in sent.too_stale:
                return leader
        return self.tracker.anyone(now, but=sent.too_stale)

    def _back_off(self, sent: Sent) -> None:
        sent.node = NO_NODE  # no answer is outstanding
        sent.backoff = min(sent.backoff * 2 or self._config.backoff, self._config.max_backoff)
        sent.due = time.monotonic() + sent.backoff
        self._wake()

    def _resend_all(self) -> None:
        """Have everything that is under way sent to the new leader, in order."""
        now = time.monotonic()
        for lane in self.lanes():
            for sent in lane.sent.values():
                if sent.node != self.tracker.leader and not lane.from_any_node:
                    sent.due = now
        self._wake()

    def _on_watch(self, node: NodeId, answer: bytes | BaseException) -> None:
        if isinstance(answer, ClientClosed):
            self._on_closed(answer)
            return
        with self.lock:
            if self.tracker.watched(node, answer, time.monotonic()):
                self._resend_all()
        self._wake()

    # --- refusals -----------------------------------------------------------------------------------------------------

    def _on_refusal(self, lane: Lane, sent: Sent, attempt: int, answer: bytes | BaseException) -> None:
        with self.lock:
            if lane.sent.get(sent.number) is not sent or sent.attempt != attempt:
                return  # it was answered already, or repeated: then only the last attempt counts
            if isinstance(answer, BaseException):
                self.trouble.lost(sent.node, answer)
                self.tracker.failed(sent.node, time.monotonic())
                self._back_off(sent)
                return
            self.tracker.heard(sent.node)
            if answer[0] == Status.NOT_LEADER:
                self._on_not_leader(lane, sent, answer[1:])
                return
            if answer[0] == Status.SESSION_EXPIRED:
                self._on_expired(sent)
                return
            if answer[0] == Status.ELSEWHERE:
                self._on_other_group(lane, sent)
                return
            if answer[0] == Status.TOO_STALE:
                self._on_too_stale(lane, sent)
                return
            if answer[0] == Status.FAILED:
                self.trouble.refused(sent.node, Reason(*decode_refusal(answer[1:])))
                self.tracker.suspect(sent.node)
            self._back_off(sent)

    def _on_not_leader(self, lane: Lane, sent: Sent, body: bytes) -> None:
        leader, term = decode_hint(body)
        self.tracker.suspect(sent.node)
        if leader == NO_NODE:
            self.trouble.refused(sent.node, LEADERLESS)
        else:
            self.trouble.heard(sent.node)
        sent.node = NO_NODE  # it has answered
        news = self.tracker.learn(term, leader)
        if news:
            self._resend_all()
        if not news or lane.from_any_node:
            self._back_off(sent)

    def _on_too_stale(self, lane: Lane, sent: Sent) -> None:
        """Ask the leader next, whose state is the newest. If there is none, ask each of the other nodes."""
        sent.too_stale |= {sent.node}
        leader_was_asked = sent.node == self.tracker.leader and sent.node == self.tracker.target(time.monotonic())
        if not leader_was_asked and not sent.too_stale.issuperset(self._endpoints.nodes):
            self._send(lane, sent)
            return
        asked = f"max_staleness_s={lane.reads.max_age}" if lane.reads is not None else ""
        error = f"no node certainly has a state as new as {asked} asks: allow more, or is a majority of them away?"
        self._fail(lane, sent, TooStale(error))

    def _on_expired(self, refused: Sent) -> None:
        """Replace the session, which the group has forgotten (invariant 3).

        A request that was sent only once and then refused was not applied. Nor was any request behind it, because the
        group applies numbers without gaps.
        """
        lane = self.commands
        # Requests from here on are repeated.
        first = refused.number if refused.attempt == 1 and not self._renewed else FOREVER
        again = [packet for key, sent in sorted(lane.sent.items()) if key >= first for packet in sent.packets]
        lost = {key: sent for key, sent in lane.sent.items() if key < first}
        waiting = deque([*again, *lane.waiting])
        error = SessionExpired(FORGOTTEN)
        for sent in lost.values():
            sent.outcome = error
        # One statement, so that Ctrl-C comes either before it or after it.
        lane.sent, lane.waiting, lane.last_number, self._session, self._renewed = lost, waiting, 0, NEW_SESSION, True
        self.repair()

    def _on_other_group(self, lane: Lane, refused: Sent) -> None:
        first = refused.number if lane.reads is None else 0  # queries may be answered by anybody, in any order
        again = [packet for key, sent in sorted(lane.sent.items()) if key >= first for packet in sent.packets]
        rest = {key: sent for key, sent in lane.sent.items() if key < first}
        error = self._on_elsewhere()
        if error is not None:
            if lane.reads is None:
                self._on_closed(error)  # no later command of this session would be carried out
            else:
                self._fail(lane, refused, error)
            return
        lane.sent, lane.waiting = rest, deque([*again, *lane.waiting])
        self.halted = True
        self.room.recount(self.packets())  # which wakes whoever waits in `Client.give_back`

    def take_back(self) -> list[tuple[Reads | None, list[Packet]]] | None:
        """Stop sending. Return what the group has not carried out; None as long as it may still answer a command."""
        self.halted = True
        if any(key != OPENING for key in self.commands.sent):
            return None
        taken: list[tuple[Reads | None, list[Packet]]] = []
        for lane in self.lanes():
            lane.close_filling()
            under_way = [packet for _, sent in sorted(lane.sent.items()) for packet in sent.packets]
            taken.append((lane.reads, [*under_way, *lane.waiting]))
            lane.sent, lane.waiting = {}, deque()
        self.room.recount(())
        return taken

    def _fail(self, lane: Lane, sent: Sent, error: BaseException) -> None:
        sent.outcome = error
        del lane.sent[sent.number]
        self.room.free(sent.packets)
        sent.hand_out()

    # --- beginning, interruption and end ------------------------------------------------------------------------------

    def _open_session(self) -> None:
        if OPENING in self.commands.sent:
            return
        nonce = random.SystemRandom().getrandbits(63)
        opening = encode_opening(nonce, int(self._config.session_ttl * 1000))
        sent = self.commands.sent[OPENING] = Sent(OPENING, [], opening, self._clock())
        self._send(self.commands, sent)

    def repair(self, ended: Sent | None = None) -> None:
        """Repair everything after Ctrl-C at any place, so that the thread which calls `send_due` can go on.

        This works everything out anew from what is certain: `Lane.sent` and the outcomes of requests. ``ended`` is a
        request that may be in no lane any more. If Ctrl-C interrupts the repair, it can be repeated.
        """
        with self.lock:
            for lane in self.lanes():
                for sent in lane.sent.values():
                    sent.hand_out()
                under_way = [packet for sent in lane.sent.values() for packet in sent.packets]
                lane.sent = {number: sent for number, sent in lane.sent.items() if sent.outcome is None}
                lane.last_number = max(lane.last_number, *lane.sent, 0)
                lane.waiting = deque(packet for packet in lane.waiting if not packet.done and packet not in under_way)
                if lane.filling in (*lane.waiting, *under_way):
                    lane.filling = Packet(self.trouble)
            if ended is not None:
                ended.hand_out()
            self.room.recount(self.packets())
        self._wake()

    def end_session(self) -> None:
        """Tell the group once that the session has ended. If that fails, the group keeps it for its time to live."""
        if self._session != NEW_SESSION:
            node = self.tracker.target(time.monotonic())
            call = self._endpoints.submit(node, encode_ending(self._session), lambda _: None)
            if call is not None:
                call.detach()
            self._session = NEW_SESSION

    def end(self) -> list[Packet]:
        """Stop sending and repeating. Return the packets that have no answer."""
        packets = self.packets()
        for lane in self.lanes():
            lane.sent.clear()
            lane.waiting.clear()
            lane.filling = Packet()
        self.room.recount(())
        return packets
