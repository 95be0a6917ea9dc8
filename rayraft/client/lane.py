"""The calls of one kind: those that wait, and those that were sent and have no answer yet."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf

from msgspec import Struct

from rayraft.client.config import ClientConfig
from rayraft.client.download import Download
from rayraft.client.gathering import Gathering
from rayraft.client.reads import Reads
from rayraft.client.results import Packet, Reply
from rayraft.client.trace import CommandTrace
from rayraft.client.trouble import Trouble
from rayraft.machine.pieces import decode_piece
from rayraft.machine.steps import LeaderSteps
from rayraft.raft.types import NO_NODE, NodeId

LEARNS_FROM = 4  # about how many of the last answers count for the size that is expected of the next one


class Retried(Struct, eq=False, kw_only=True):
    """Something that is sent until it is answered. A refusal of an earlier ``attempt`` does not count."""

    node: NodeId = NO_NODE  # whose answer is outstanding
    attempt: int = 0
    due: float = 0.0  # when to send it (again)
    backoff: float = 0.0
    download: Download | None = None  # once a node has deferred it: then attempts fetch pieces from that node

    def on_piece(self, node: NodeId, answer: bytes) -> list[bytes] | None:
        """Take in a piece of the reply. Return all of them if it is the last one, else make the next fetch due."""
        download = self.download = self.download or Download(node, decode_piece(answer).ticket)
        if download.add(answer):
            return download.pieces
        self.node, self.due = NO_NODE, 0.0
        return None

    def back_off(self, config: ClientConfig) -> None:
        """Make it due after a pause, which doubles each time."""
        self.node = NO_NODE
        self.backoff = min(self.backoff * 2 or config.backoff, config.max_backoff)
        self.due = time.monotonic() + self.backoff


class Sent(Retried):
    """A request that was sent, and its outcome."""

    number: int
    packets: list[Packet]  # whose calls it carries, in order
    data: bytes
    born: float  # when commands were sent first, by `uptime`: the group applied them later
    too_stale: frozenset[NodeId] = frozenset()  # nodes whose state may be older than the query allows
    outcome: Reply | BaseException | None = None
    traced: Sequence[CommandTrace] = ()  # of those of its commands that are traced
    running: tuple[tuple[int, NodeId], ...] = ()  # attempts of a query that have no answer, and their nodes
    suspect: bool = False  # a node was lost while it had this query

    def stop_running(self, attempt: int) -> NodeId:
        """Note that an attempt of a query was answered. Return its node, or NO_NODE if it was not running."""
        node = dict(self.running).get(attempt, NO_NODE)
        self.running = tuple(each for each in self.running if each[0] != attempt)
        return node

    def on_steps(self, steps: LeaderSteps) -> None:
        for tracing in self.traced:
            tracing.leader = steps

    def is_given_up(self, now: float) -> bool:
        """Return whether the deadlines of all its calls have passed and nobody waits for them."""
        deadline = max((packet.deadline for packet in self.packets), default=inf)
        return now > deadline and not any(packet.awaited for packet in self.packets)

    def hand_out(self) -> None:
        """Give each packet its part of the outcome. It does no harm to do this twice."""
        start, outcome = 0, self.outcome
        for packet in self.packets:
            if isinstance(outcome, Reply):
                packet.complete(outcome, start)
                start += packet.sent_calls
            elif outcome is not None:
                packet.fail(outcome)


@dataclass(slots=True)
class Lane:
    """The calls of one kind: a packet that is being filled, packets that wait, and the requests under way by number.

    ``reads`` is None for commands.

    1. Each packet is in one place. Where Ctrl-C has left it in two or more, ``sent`` counts, then ``waiting``.
    """

    trouble: Trouble
    reads: Reads | None = None
    filling: Packet = field(init=False)
    waiting: deque[Packet] = field(default_factory=deque)
    sent: dict[int, Sent] = field(default_factory=dict)
    last_number: int = 0
    gathering: Gathering = field(default_factory=Gathering)
    from_any_node: bool = False
    deferred: int = 0  # of ``sent``: a node has deferred them, so they hold up no other query
    weight: float = 1.0  # bytes of request and answer for each byte of request: answers to queries may be large

    def __post_init__(self) -> None:
        self.filling = Packet(self.trouble)
        self.from_any_node = self.reads is not None and self.reads.from_any_node

    def close_filling(self) -> None:
        """Let the packet that is being filled wait to be sent, and begin another one."""
        if self.filling.calls:
            self.filling.close()
            self.waiting.append(self.filling)
            self.filling = Packet(self.trouble)

    def next_packets(self, config: ClientConfig, held: bool) -> list[Packet]:
        """Decide whether to send another request now. Return the waiting packets that it carries, or none.

        ``held`` means that more callers are expected to call together (`Gathering`).

        | requests under way | what is sent |
        | --- | --- |
        | fewer than ``window`` | whatever waits; while it is held, only what is worth a request |
        | fewer than ``max_window`` | only what is worth a request |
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
        """Return whether enough waits to be sent beside the requests under way (`ClientConfig.max_window`)."""
        under_way = sum(len(sent.data) for sent in self.sent.values())
        enough = min(max(config.packet_bytes / self.weight, under_way), config.request_bytes / self.weight)
        size = calls = 0
        for packet in self.waiting:
            size, calls = size + packet.size, calls + len(packet.calls)
            if size >= enough or calls >= config.packet_calls:
                return True
        return False

    def was_answered(self, request: int, answer: int) -> None:
        """Learn from the sizes of a query and its answer, in bytes, how large the next answers will be."""
        self.weight += (1.0 + answer / request - self.weight) / LEARNS_FROM

    def under_way(self, first: float = -inf) -> list[Packet]:
        """Return the packets of the requests from number ``first`` on, in order."""
        return [packet for number, sent in sorted(self.sent.items()) if number >= first for packet in sent.packets]

    def packets(self) -> list[Packet]:
        """Return all packets that have calls, in order."""
        return [packet for packet in (*self.under_way(), *self.waiting, self.filling) if packet.calls]

    def unsent_from(self, first: float) -> tuple[dict[int, Sent], deque[Packet]]:
        """Return ``sent`` and ``waiting`` as if the requests from number ``first`` on had not been sent."""
        before = {number: sent for number, sent in self.sent.items() if number < first}
        return before, deque([*self.under_way(first), *self.waiting])

    def clear(self) -> list[Packet]:
        """Remove and return all packets."""
        self.close_filling()
        packets = self.packets()
        self.sent, self.waiting = {}, deque()
        return packets

    def repair(self) -> None:
        """Work everything out anew from what is certain: ``sent``, and the outcomes of its requests (invariant 1)."""
        for sent in self.sent.values():
            sent.hand_out()
            sent.running = ()  # its last attempt may not have been sent, or the answer may be lost
        under_way = self.under_way()
        self.sent = {number: sent for number, sent in self.sent.items() if sent.outcome is None}
        self.last_number = max(self.last_number, *self.sent, 0)
        self.waiting = deque(packet for packet in self.waiting if not packet.done and packet not in under_way)
        if self.filling in (*self.waiting, *under_way):
            self.filling = Packet(self.trouble)
