"""A lane: the queued and in-flight calls of one kind (commands, or queries at one consistency level)."""

import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from rayraft.client.config import ClientConfig
from rayraft.client.reads import Reads
from rayraft.client.requests.node_errors import NodeErrors
from rayraft.client.requests.pacing import Pacer
from rayraft.client.requests.retry import RetryState
from rayraft.client.results import Packet, Reply
from rayraft.client.trace import CommandTrace
from rayraft.machine.streamed_queries import STREAMED_QUERY
from rayraft.machine.wire.chunks import with_chunked_reply_flags
from rayraft.machine.wire.requests import MAX_REQUESTS_IN_FLIGHT, encode_queries, pack_calls
from rayraft.machine.wire.spans import LeaderSteps
from rayraft.raft.types import NO_NODE, NodeId

ANY_METHOD = ""  # stands for the methods of queries and of blocking commands, which share one estimate of their results
COMMAND_RESULT_DISCOUNT = 16  # their bytes count this many times less, because commands gain from one shared sync
STREAMED_RESULT_BYTES = 256  # always expected of a streamed query, which bounds their number and so a reply's size
# How long a `Coalescer` waits: a base delay, an increment per caller (callers are woken one at a time), and a cap.
# A call to a node takes a few milliseconds.
BASE_DELAY_SECONDS, DELAY_PER_CALLER_SECONDS, MAX_DELAY_SECONDS = 0.001, 0.0001, 0.008
# Each packet of commands that waits for queries costs two round trips. Without a limit, the last calls of a caller that
# alternates between the two kinds would time out before they are sent.
MAX_HELD_COMMAND_PACKETS = 128
COOLDOWN_ROUNDS = 32  # rounds without coalescing after fewer than half of the callers returned


class SentRequest(RetryState):
    """A request that has been sent, and its outcome."""

    number: int
    packets: list[Packet]  # the packets whose calls it carries, in order
    data: bytes
    first_sent_at: float  # `uptime` when the commands were first sent; the group applied them after that
    last_sent_at: float = 0.0  # `time.monotonic` at the latest attempt
    round_trip_bytes: int = 0  # of its calls and their expected results
    has_streamed_queries: bool = False
    stale_nodes: frozenset[NodeId] = frozenset()  # nodes whose state may be older than the query allows
    outcome: Reply | BaseException | None = None
    traces: Sequence[CommandTrace] = ()  # one per traced command
    running_attempts: tuple[tuple[int, NodeId], ...] = ()  # outstanding attempts of a query, and their nodes
    may_have_crashed_node: bool = False  # a node was lost while running this query

    def finish_attempt(self, attempt: int) -> NodeId:
        """Record that a query attempt got a reply. Return its node, or NO_NODE if it was not running."""
        node = dict(self.running_attempts).get(attempt, NO_NODE)
        self.running_attempts = tuple(each for each in self.running_attempts if each[0] != attempt)
        return node

    def on_latency_spans(self, steps: LeaderSteps) -> None:
        for tracing in self.traces:
            tracing.leader_spans = steps

    def is_abandoned(self, now: float) -> bool:
        """Return whether all its calls are past their deadlines and no caller is waiting for them."""
        deadline = max((packet.deadline for packet in self.packets), default=inf)
        return now > deadline and not any(packet.waiter_count for packet in self.packets)

    def deliver(self) -> None:
        """Pass the reply or the error to each batch of calls in this request. This is idempotent."""
        start, outcome = 0, self.outcome
        for packet in self.packets:
            if isinstance(outcome, Reply):
                packet.complete(outcome, start)
                start += packet.sent_call_count
            elif outcome is not None:
                packet.fail(outcome)


class HeldQueries(NamedTuple):
    """Queries that are sent once their callers' earlier commands have completed."""

    packet: Packet
    commands: list[Packet]


@dataclass(slots=True)
class Coalescer:
    """Delays the next calls of callers that got their replies together, so that one request carries them all.

    1. The delay ends when all of them have called again, or after a time that is short compared with a call to a node.
    2. If fewer than half of them call again, the callers have probably left, so the next few rounds have no delay.
    3. If a round completes more calls than it had waiting callers, some callers are pipelining, and ``pipelined`` is
       set until the next round. More calls are then likely to follow each call, so it should not be sent immediately.
    """

    expected_callers: int = 0  # callers that have not called again yet
    deadline: float = 0.0  # when to stop waiting for them
    initial_expected_callers: int = 0  # the number of callers expected at the start of the round
    cooldown_rounds: int = 0  # the number of upcoming rounds without a delay
    pipelined: bool = False

    def begin_round(self, callers: int, calls: int, now: float) -> None:
        """Begin a round after completing ``calls`` calls that had ``callers`` waiting callers."""
        self.pipelined = calls > max(callers, 1)
        if self.cooldown_rounds:
            self.cooldown_rounds -= 1
        elif callers > 1:
            self.initial_expected_callers = self.expected_callers = callers
            self.deadline = now + min(MAX_DELAY_SECONDS, BASE_DELAY_SECONDS + callers * DELAY_PER_CALLER_SECONDS)

    @property
    def next_check_at(self) -> float:
        """Return the time at which to call `should_wait` again."""
        return self.deadline if self.expected_callers else inf

    def count_call(self) -> bool:
        """Count a call from an expected caller. Return whether it was the last one."""
        self.expected_callers -= 1
        return not self.expected_callers

    def should_wait(self, now: float) -> bool:
        """Return whether to keep waiting for callers."""
        if self.expected_callers and now >= self.deadline:
            if self.expected_callers > self.initial_expected_callers // 2:
                self.cooldown_rounds = COOLDOWN_ROUNDS
            self.expected_callers = 0
        return self.expected_callers > 0


@dataclass(slots=True)
class CallLane:
    """The calls of one kind: a packet being filled, the queued packets, and the requests in flight by number.

    ``reads`` is None for commands.

    1. Each packet is in exactly one place. If Ctrl-C leaves it in several, ``sent`` takes precedence, then
       ``queued_packets``.
    2. At most `MAX_REQUESTS_IN_FLIGHT` requests are in flight, whatever the configured window.
    3. A packet in ``held_commands`` keeps its place in the lane, so it also holds up the later ones.
    4. The limits on packets and requests count each call with the result that its method is expected to return. Every
       node keeps the results of the commands in flight, so they stay within `ClientConfig.max_open_bytes`, unless one
       packet exceeds it. A method counts as filling that limit until it has had a reply.
    5. No request follows one with streamed queries until that has its reply, because the group may apply only a part.
    """

    node_errors: NodeErrors
    reads: Reads | None = None
    current_packet: Packet = field(init=False)
    queued_packets: deque[Packet] = field(default_factory=deque)
    sent_requests: dict[int, SentRequest] = field(default_factory=dict)
    held_queries: list[HeldQueries] = field(default_factory=list)
    may_extend_held_packet: bool = False
    held_commands: dict[Packet, list[Packet]] = field(default_factory=dict)  # and the queries that each waits for
    split_packets: list[Packet] = field(default_factory=list)  # their callers wait for them, but only parts are sent
    last_request_number: int = 0
    coalescer: Coalescer = field(default_factory=Coalescer)
    pacer: Pacer = field(default_factory=Pacer)
    from_any_node: bool = False
    direct_prefix: bytes = b""  # what precedes a lone query in a request, if the direct path may send it
    deferred_request_count: int = 0  # requests in ``sent`` that a node has deferred; they do not hold up other queries
    result_bytes: dict[str, int] = field(default_factory=lambda: {ANY_METHOD: 0})  # expected of a call, discounted

    def __post_init__(self) -> None:
        self.current_packet = Packet(self.node_errors)
        self.result_bytes[STREAMED_QUERY] = STREAMED_RESULT_BYTES
        self.from_any_node = self.reads is not None and self.reads.from_any_node
        if self.reads is not None and not self.from_any_node and not self.reads.max_age:
            self.direct_prefix = with_chunked_reply_flags(encode_queries(pack_calls([b""]), self.reads.consistency))

    def close_current_packet(self) -> None:
        """Queue the packet being filled and start a new one."""
        if self.current_packet.calls:
            self.current_packet.close()
            self.queued_packets.append(self.current_packet)
            self.current_packet = Packet(self.node_errors)

    def packet_behind(self, commands: list[Packet], config: ClientConfig) -> Packet:
        """Return a packet with room for a query that must wait for ``commands``."""
        if self.held_queries and self.held_queries[-1].commands == commands:
            last = self.held_queries[-1].packet
            is_small = self.round_trip_bytes(last, config) < config.packet_bytes
            if is_small and len(last.calls) < config.packet_calls and self.may_extend_held_packet and not last.sealed:
                return last
        self.held_queries.append(held := HeldQueries(Packet(self.node_errors), commands))
        self.may_extend_held_packet = True
        return held.packet

    def release_queries(self, now: float) -> None:
        """Queue the held queries whose commands have completed, and those that have all been withdrawn."""
        held, self.held_queries = self.held_queries, []
        for each in held:
            packet = each.packet
            if now > packet.deadline and not packet.waiter_count:
                packet.withdraw(range(len(packet.calls)))
            if packet.sent_call_count and not all(command.done for command in each.commands):
                self.held_queries.append(each)
            else:
                self.queued_packets.append(packet)

    def hold_next_command(self, queries: list[Packet]) -> bool:
        """Start a packet that waits for ``queries``, unless earlier packets do. Return whether one was started."""
        if queries and self.held_commands:
            awaited = set[Packet]().union(*self.held_commands.values())
            queries = [query for query in queries if query not in awaited]
        if not queries:
            return False
        self.close_current_packet()  # the queries may be waiting for it
        self.held_commands.setdefault(self.current_packet, []).extend(queries)
        return True

    def queue_packet(self, packet: Packet) -> None:
        """Queue a finished packet in the place of the current one, which must be empty."""
        if self.current_packet in self.held_commands:
            self.held_commands[packet] = self.held_commands.pop(self.current_packet)
        self.queued_packets.append(packet)

    def release_commands(self) -> None:
        """Stop holding the commands whose queries have completed."""
        self.held_commands = {
            packet: queries
            for packet, queries in self.held_commands.items()
            if not all(query.done for query in queries)
        }

    def has_free_slot(self, config: ClientConfig) -> bool:
        """Return whether a request may be sent now, however few calls it has."""
        in_flight = len(self.sent_requests) - self.deferred_request_count
        if in_flight < config.window:
            return True
        pacer = self.pacer
        return pacer.interval > 0 and in_flight < MAX_REQUESTS_IN_FLIGHT and time.monotonic() >= pacer.next_send_at

    @property
    def next_paced_send_at(self) -> float:
        """When the calls that the `Pacer` holds back may be sent."""
        is_held = self.pacer.interval and (self.current_packet.calls or self.queued_packets)
        return self.pacer.next_send_at if is_held else inf

    def next_packets(self, config: ClientConfig, has_slot: bool) -> list[Packet]:
        """Return the queued packets to send in the next request, or an empty list if none should be sent now.

        With a free slot, anything queued is sent. Otherwise there must be enough to justify another request. Nothing
        is sent while the window is full.
        """
        held = self.held_commands
        if has_slot and not held and not self.sent_requests and len(self.queued_packets) == 1:  # a lone caller
            return [self.queued_packets[0]]
        if not self.queued_packets or self._is_window_full(config):
            return []
        if not has_slot and not self._has_enough_queued(config):
            return []
        packets: list[Packet] = []
        size = 0
        results = self._discount * sum(sent.round_trip_bytes - len(sent.data) for sent in self.sent_requests.values())
        for packet in self.queued_packets:
            if packet in held:
                break
            round_trip_bytes = self.round_trip_bytes(packet, config)
            size += round_trip_bytes
            if packets and size > config.request_bytes:
                break
            if self.reads is None:  # invariant 4; queries may pass the limit by one request
                results += (round_trip_bytes - packet.size) * self._discount
            if results > config.max_open_bytes and (packets or self.sent_requests):
                break
            packets.append(packet)
        return packets

    def _is_window_full(self, config: ClientConfig) -> bool:
        if any(sent.has_streamed_queries for sent in self.sent_requests.values()):  # invariant 5
            return True
        if len(self.sent_requests) >= MAX_REQUESTS_IN_FLIGHT:
            return True
        if len(self.sent_requests) < config.max_window:
            return False
        if not self.pacer.interval:
            return True
        return self._bytes_in_flight() >= config.max_window * config.request_bytes + self.pacer.bandwidth_delay_bytes

    def _has_enough_queued(self, config: ClientConfig) -> bool:
        """Return whether enough calls are queued to justify another concurrent request."""
        enough = min(max(config.packet_bytes, self._bytes_in_flight()), config.request_bytes)
        size = calls = 0
        for packet in self.queued_packets:
            size += self.round_trip_bytes(packet, config)
            calls += len(packet.calls)
            if size >= enough or calls >= config.packet_calls:
                return True
        return False

    @property
    def _discount(self) -> int:
        return COMMAND_RESULT_DISCOUNT if self.reads is None else 1

    def _bytes_in_flight(self) -> int:
        return sum(sent.round_trip_bytes for sent in self.sent_requests.values())

    def round_trip_bytes(self, packet: Packet, config: ClientConfig) -> int:
        """Return the size of a packet's calls and of their expected results."""
        size = packet.size
        for method, count in packet.call_counts.items():
            size += count * self.result_bytes.get(method, config.max_open_bytes // self._discount)
        return size

    def record_reply_size(self, packets: list[Packet], size: int) -> None:
        """Expect the worst of each method: that its calls made the whole reply. An estimate falls only gradually."""
        counts: dict[str, int] = {}
        for packet in packets:
            for method, count in packet.call_counts.items():
                counts[method] = counts.get(method, 0) + count
        counts.pop(STREAMED_QUERY, None)
        for method, count in counts.items():
            self.result_bytes[method] = max(size // (count * self._discount), self.result_bytes.get(method, 0) // 2)

    def in_flight(self, first: float = -inf) -> list[Packet]:
        """Return the packets of the requests numbered ``first`` and above, in order."""
        return [
            packet for number, sent in sorted(self.sent_requests.items()) if number >= first for packet in sent.packets
        ]

    def packets(self) -> list[Packet]:
        """Return all nonempty packets, in order."""
        held = (each.packet for each in self.held_queries)
        return [
            packet for packet in (*self.in_flight(), *self.queued_packets, self.current_packet, *held) if packet.calls
        ]

    def streamed_packets(self) -> list[Packet]:
        """Return the packets that have streamed queries."""
        return [packet for packet in self.packets() if STREAMED_QUERY in packet.call_counts]

    def requeued_from(self, first: float) -> tuple[dict[int, SentRequest], deque[Packet]]:
        """Return the in-flight requests and queued packets after requeuing the requests from number ``first`` on."""
        before = {number: sent for number, sent in self.sent_requests.items() if number < first}
        return before, deque([*self.in_flight(first), *self.queued_packets])

    def clear(self) -> list[Packet]:
        """Remove and return all packets."""
        self.close_current_packet()
        packets = self.packets()
        self.sent_requests, self.queued_packets, self.held_queries, self.held_commands = {}, deque(), [], {}
        return packets

    def repair_after_interrupt(self, defer: Callable[[Callable[[], None]], None]) -> None:
        """Rebuild the queues after Ctrl-C interrupted an update, so that no call is lost or sent twice."""
        for sent in self.sent_requests.values():
            if sent.outcome is not None:
                defer(sent.deliver)
            sent.running_attempts = ()  # the last attempt may not have been sent, or its reply may be lost
        in_flight = self.in_flight()
        self.sent_requests = {number: sent for number, sent in self.sent_requests.items() if sent.outcome is None}
        self.last_request_number = max(self.last_request_number, *self.sent_requests, 0)
        self.queued_packets = deque(
            packet for packet in self.queued_packets if not packet.done and packet not in in_flight
        )
        if self.current_packet in (*self.queued_packets, *in_flight):
            self.current_packet = Packet(self.node_errors)
