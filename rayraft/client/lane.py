"""A lane: the queued and in-flight calls of one kind (commands, or queries at one consistency level)."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf

from rayraft.client.config import ClientConfig
from rayraft.client.gathering import Gathering
from rayraft.client.reads import Reads
from rayraft.client.results import Packet, Reply
from rayraft.client.retry import Retried
from rayraft.client.trace import CommandTrace
from rayraft.client.trouble import Trouble
from rayraft.machine.steps import LeaderSteps
from rayraft.raft.types import NO_NODE, NodeId

LEARNS_FROM = 4  # roughly how many recent replies the reply size estimate averages over


class Sent(Retried):
    """A request that has been sent, and its outcome."""

    number: int
    packets: list[Packet]  # the packets whose calls it carries, in order
    data: bytes
    born: float  # `uptime` when the commands were first sent; the group applied them after that
    too_stale: frozenset[NodeId] = frozenset()  # nodes whose state may be older than the query allows
    outcome: Reply | BaseException | None = None
    traced: Sequence[CommandTrace] = ()  # one per traced command
    running: tuple[tuple[int, NodeId], ...] = ()  # outstanding attempts of a query, and their nodes
    suspect: bool = False  # a node was lost while running this query

    def stop_running(self, attempt: int) -> NodeId:
        """Record that a query attempt got a reply. Return its node, or NO_NODE if it was not running."""
        node = dict(self.running).get(attempt, NO_NODE)
        self.running = tuple(each for each in self.running if each[0] != attempt)
        return node

    def on_steps(self, steps: LeaderSteps) -> None:
        for tracing in self.traced:
            tracing.leader = steps

    def is_given_up(self, now: float) -> bool:
        """Return whether all its calls are past their deadlines and no caller is waiting for them."""
        deadline = max((packet.deadline for packet in self.packets), default=inf)
        return now > deadline and not any(packet.awaited for packet in self.packets)

    def hand_out(self) -> None:
        """Deliver each packet's part of the outcome. This is idempotent."""
        start, outcome = 0, self.outcome
        for packet in self.packets:
            if isinstance(outcome, Reply):
                packet.complete(outcome, start)
                start += packet.sent_calls
            elif outcome is not None:
                packet.fail(outcome)


@dataclass(slots=True)
class Lane:
    """The calls of one kind: a packet being filled, the queued packets, and the requests in flight by number.

    ``reads`` is None for commands.

    1. Each packet is in exactly one place. If Ctrl-C leaves it in several, ``sent`` takes precedence, then ``waiting``.
    """

    trouble: Trouble
    reads: Reads | None = None
    filling: Packet = field(init=False)
    waiting: deque[Packet] = field(default_factory=deque)
    sent: dict[int, Sent] = field(default_factory=dict)
    last_number: int = 0
    gathering: Gathering = field(default_factory=Gathering)
    from_any_node: bool = False
    deferred: int = 0  # requests in ``sent`` that a node has deferred; they do not hold up other queries
    weight: float = 1.0  # request plus reply bytes per request byte, since query replies can be large

    def __post_init__(self) -> None:
        self.filling = Packet(self.trouble)
        self.from_any_node = self.reads is not None and self.reads.from_any_node

    def close_filling(self) -> None:
        """Queue the packet being filled and start a new one."""
        if self.filling.calls:
            self.filling.close()
            self.waiting.append(self.filling)
            self.filling = Packet(self.trouble)

    def next_packets(self, config: ClientConfig, held: bool) -> list[Packet]:
        """Return the queued packets to send in the next request, or an empty list if none should be sent now.

        ``held`` means that more callers are expected shortly (`Coalescer`).

        | requests in flight | what is sent |
        | --- | --- |
        | fewer than ``window`` | anything queued; if ``held``, only enough to justify a request |
        | fewer than ``max_window`` | only enough to justify a request |
        | ``max_window`` | nothing |
        """
        if not self.waiting or len(self.sent) >= config.max_window:
            return []
        if (held or len(self.sent) - self.deferred >= config.window) and not self._is_worth_a_request(config):
            return []
        found: list[Packet] = []
        size = 0
        for packet in self.waiting:
            if found and (size + packet.size) * self.weight > config.request_bytes:
                break
            found.append(packet)
            size += packet.size
        return found

    def _is_worth_a_request(self, config: ClientConfig) -> bool:
        """Return whether enough is queued to justify another request in flight (`ClientConfig.max_window`)."""
        under_way = sum(len(sent.data) for sent in self.sent.values())
        enough = min(max(config.packet_bytes / self.weight, under_way), config.request_bytes / self.weight)
        size = calls = 0
        for packet in self.waiting:
            size, calls = size + packet.size, calls + len(packet.calls)
            if size >= enough or calls >= config.packet_calls:
                return True
        return False

    def was_answered(self, request: int, answer: int) -> None:
        """Update the reply size estimate from the sizes of a query and its reply, in bytes."""
        self.weight += (1.0 + answer / request - self.weight) / LEARNS_FROM

    def under_way(self, first: float = -inf) -> list[Packet]:
        """Return the packets of the requests numbered ``first`` and above, in order."""
        return [packet for number, sent in sorted(self.sent.items()) if number >= first for packet in sent.packets]

    def packets(self) -> list[Packet]:
        """Return all nonempty packets, in order."""
        return [packet for packet in (*self.under_way(), *self.waiting, self.filling) if packet.calls]

    def unsent_from(self, first: float) -> tuple[dict[int, Sent], deque[Packet]]:
        """Return ``sent`` and ``waiting`` as if the requests numbered ``first`` and above had not been sent."""
        before = {number: sent for number, sent in self.sent.items() if number < first}
        return before, deque([*self.under_way(first), *self.waiting])

    def clear(self) -> list[Packet]:
        """Remove and return all packets."""
        self.close_filling()
        packets = self.packets()
        self.sent, self.waiting = {}, deque()
        return packets

    def repair(self) -> None:
        """Rebuild the lane's state from ``sent`` and the outcomes of its requests (invariant 1)."""
        for sent in self.sent.values():
            sent.hand_out()
            sent.running = ()  # the last attempt may not have been sent, or its reply may be lost
        under_way = self.under_way()
        self.sent = {number: sent for number, sent in self.sent.items() if sent.outcome is None}
        self.last_number = max(self.last_number, *self.sent, 0)
        self.waiting = deque(packet for packet in self.waiting if not packet.done and packet not in under_way)
        if self.filling in (*self.waiting, *under_way):
            self.filling = Packet(self.trouble)
