"""Simulated clients. They number the requests of a session, and repeat each one until it is answered."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, TypeVar

from rayraft.lab.simulation.node import Ask, ClientCall
from rayraft.lab.simulation.plan import stream
from rayraft.lab.simulation.record import Call, Record
from rayraft.lab.simulation.world import World
from rayraft.machine.calls import Raised, decode_results
from rayraft.machine.requests import (
    NEW_SESSION,
    Consistency,
    RequestKey,
    Status,
    decode_hint,
    encode_ending,
    encode_opening,
    encode_queries,
    encode_request,
    pack,
)
from rayraft.raft.types import NodeId

READS = -1  # in place of the session, in the keys of reads
PATIENCE = 4  # how often a stale read is sent before the client gives up
REPEATED = (Status.NOT_LEADER, Status.FAILED, Status.BUSY, Status.OUT_OF_ORDER, Status.TOO_STALE)

Purpose = TypeVar("Purpose")


@dataclass(slots=True)
class Request(Generic[Purpose]):
    """A request without an answer. A timer of an earlier ``attempt`` does nothing."""

    data: bytes
    purpose: Purpose | None = None  # None: it opens a session
    consistency: Consistency | None = None  # None for commands
    attempt: int = 0


class Caller(ABC, Generic[Purpose]):
    """The session of a client with one group. A request keeps its number, however often and wherever it is sent.

    ``acknowledged`` and ``read`` count the commands and reads that were answered with success.
    """

    def __init__(self, world: World, number: int) -> None:
        self.id = -number
        self.world = world
        self.acknowledged = self.read = 0
        self.stopped = False  # it makes no new requests; those under way are repeated until they are answered
        self._rng = stream(world.plan.seed, f"client {number}")
        self._target = self._any_node()
        self._reads = 0
        self._open: dict[RequestKey, Request[Purpose]] = {}
        self._open_session()

    @property
    def idle(self) -> bool:
        return not self._open

    @abstractmethod
    def _on_results(self, purpose: Purpose, results: list[Any]) -> None:
        """Deal with the results of a request that has succeeded."""

    def _on_session(self, session: int) -> None:
        self._session = session

    def _on_expiry(self) -> None:
        raise self.world.fail("liveness", f"the session of client {self.id} has expired")

    def _any_node(self) -> NodeId:
        return self._rng.choice(list(self.world.invariants.configuration.members()))

    # --- sending and repeating ----------------------------------------------------------------------------------------

    def _open_session(self) -> None:
        self._session, self._last_number = NEW_SESSION, 0
        nonce = self._rng.getrandbits(63) or 1
        self._send((NEW_SESSION, nonce), Request(encode_opening(nonce, self.world.plan.session_ttl_ms)))

    def _unanswered(self) -> list[RequestKey]:
        """Return the keys of the commands of this session that are under way."""
        return [key for key in self._open if key[0] == self._session]

    def _submit(self, calls: list[bytes], purpose: Purpose) -> None:
        """Send the next numbered request. It confirms the answers to all before the first one that has none."""
        self._last_number += 1
        key = self._session, self._last_number
        _, first_open = min([key, *self._unanswered()])
        self._send(key, Request(encode_request(*key, first_open - 1, calls), purpose))

    def _query(self, call: bytes, how: Consistency, purpose: Purpose) -> None:
        self._reads += 1
        data = encode_queries(pack([call]), how, self.world.plan.max_age if how is Consistency.STALE else 0.0)
        self._send((READS, self._reads), Request(data, purpose, how))

    def _send(self, key: RequestKey, request: Request[Purpose]) -> None:
        self._open[key] = request
        how = request.consistency
        kind, node = (Ask.COMMAND, self._target) if how is None else (Ask.READ, self._whom_to_read_from(how))
        self.world.ask(self.id, node, kind, request.data, partial(self._on_answer, key))
        self._repeat(key, request, self._rng.uniform(0.5, 2.0), elsewhere=True)

    def _whom_to_read_from(self, consistency: Consistency) -> NodeId:
        """Often choose the leader of the oldest term: it may have been replaced without knowing it."""
        dice = self._rng.random()
        if consistency in (Consistency.FOLLOWER, Consistency.STALE) and dice < 0.7:
            return self._any_node()
        if dice < 0.4 and (leaders := self.world.leaders):
            return min(leaders, key=lambda raft: raft.term).id
        return self._any_node() if dice < 0.6 else self._target

    def _repeat(self, key: RequestKey, request: Request[Purpose], timeouts: float, *, elsewhere: bool = False) -> None:
        """Send a request again after so many election timeouts, unless an answer comes first."""
        request.attempt += 1
        attempt = request.attempt

        def again() -> None:
            if self._open.get(key) is request and request.attempt == attempt:
                if elsewhere:
                    self._target = self._any_node()
                self._send(key, request)

        self.world.scheduler.after(self.world.plan.election_timeout * timeouts, again)

    # --- answers ------------------------------------------------------------------------------------------------------

    def _on_answer(self, key: RequestKey, data: bytes) -> None:
        request = self._open.get(key)
        if request is None:
            return
        status, body = Status(data[0]), data[1:]
        if status is Status.OK:
            del self._open[key]
            self.world.story.trace_bytes(data)
            self._on_success(request, body)
        elif status is Status.TOO_STALE and request.attempt >= PATIENCE:
            del self._open[key]
        elif status in REPEATED:
            if status is Status.NOT_LEADER:
                self._target = decode_hint(body)[0] or self._any_node()
            elif status is Status.FAILED:  # from a node that was removed, or from a witness
                self._target = self._any_node()
            self._repeat(key, request, self._rng.uniform(0.02, 0.2))
        elif status is Status.SESSION_EXPIRED and key[0] not in self.world.invariants.model.sessions:
            self._on_expiry()
        else:
            raise self.world.fail("exactly once", f"client {self.id} has lost request {key}: {status}")

    def _on_success(self, request: Request[Purpose], body: bytes) -> None:
        if request.purpose is None:
            self._on_session(int.from_bytes(body, "little"))
            return
        if request.consistency is None:
            self.acknowledged += 1
        else:
            self.read += 1
            self.world.story.counts[f"reads: {request.consistency.name.lower()}"] += 1
        self._on_results(request.purpose, decode_results(body))


class Client(Caller[list[int]]):
    """Keeps up to ``window`` random requests under way. The purpose of each is its tickets in the `Record`."""

    def __init__(self, world: World, record: Record, number: int) -> None:
        super().__init__(world, number)
        self.record = record
        self._endings = stream(world.plan.seed, f"client {number} leaves")
        self._think()

    def _think(self) -> None:
        if self.stopped:
            return
        if self._session != NEW_SESSION and len(self._open) < self.world.plan.window:
            if self._rng.random() < 0.3:
                self._begin_read()
            else:
                self.command()
        self.world.scheduler.after(self._rng.expovariate(1 / self.world.plan.think_time), self._think)

    def nudge(self) -> None:
        """Make sure that a command is under way, unless one has been acknowledged."""
        if not self.acknowledged and self.idle:
            if self._session == NEW_SESSION:
                self._open_session()
            else:
                self.command()

    def command(self) -> None:
        """Send a request of one or three commands."""
        calls = [self._draw_command() for _ in range(self._rng.choice((1, 1, 3)))]
        self._submit([*map(self._encode, calls)], [self.record.begin(self.id, *call) for call in calls])

    def _draw_command(self) -> Call:
        return self.record.draw_command(self._rng)

    def _encode(self, call: Call) -> bytes:
        return call.encode()

    def _begin_read(self) -> None:
        call, how = self.record.draw_read(self._rng), self._rng.choice(self.world.plan.consistencies)
        # The history has only linearizable operations. `Invariants.read_answered` checks what a stale read returns.
        self._query(call.encode(), how, [] if how is Consistency.STALE else [self.record.begin(self.id, *call)])

    def _on_success(self, request: Request[list[int]], body: bytes) -> None:
        """Now and then, when no command is under way, end the session and open another one.

        That request is sent once, and its answer is ignored.
        """
        super()._on_success(request, body)
        if request.purpose is None or request.consistency is not None or self.stopped:
            return
        if self._endings.random() < self.world.plan.leaving and not self._unanswered():
            ending = ClientCall(encode_ending(self._session), Ask.COMMAND, lambda data, at: None)
            self.world.send(self.id, self._target, ending)
            self.world.story.counts["sessions ended"] += 1
            self._open_session()

    def _on_results(self, tickets: list[int], results: list[Any]) -> None:
        """Record the results. A command that was refused, or that an operator has skipped, did not take place."""
        for ticket, result in zip(tickets, results, strict=bool(tickets)):
            if type(result) is Raised:
                self.record.drop(ticket)
            else:
                self.record.end(ticket, result)

    def _on_expiry(self) -> None:
        """Open a new session, because the old one has expired.

        Its requests under way were applied before that, or never will be. A client cannot know which, but the model
        does, so the history stays exact.
        """
        self.world.story.counts["sessions expired"] += 1
        replies = self.world.invariants.model.first_reply
        for key in self._unanswered():
            tickets = self._open.pop(key).purpose or []
            if key in replies:
                self._on_results(tickets, decode_results(replies[key][1:]))
            else:
                for ticket in tickets:
                    self.record.drop(ticket)
        self._session = NEW_SESSION
        if not self.stopped:
            self._open_session()
