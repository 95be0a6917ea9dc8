"""Simulated clients, which number the requests of a session and retry each request until they get a reply."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, TypeVar

from rayraft.lab.simulation.node import ClientCall, RequestKind
from rayraft.lab.simulation.plan import random_stream
from rayraft.lab.simulation.record import Call, ClientHistory
from rayraft.lab.simulation.world import World
from rayraft.machine.calls import Raised, decode_results
from rayraft.machine.requests import (
    NEW_SESSION,
    Consistency,
    RequestKey,
    Status,
    decode_leader_hint,
    encode_close_session,
    encode_open_session,
    encode_queries,
    encode_request,
    pack_calls,
)
from rayraft.raft.types import NodeId

READ_PLACEHOLDER_SESSION_ID = -1  # takes the place of the session ID in the request key of a read
MAX_STALE_READ_ATTEMPTS = 4  # attempts before the client abandons a stale read
RETRYABLE_STATUSES = (Status.NOT_LEADER, Status.FAILED, Status.BUSY, Status.OUT_OF_ORDER, Status.TOO_STALE)

Purpose = TypeVar("Purpose")


@dataclass(slots=True)
class Request(Generic[Purpose]):
    """A client request awaiting its reply. ``attempt`` identifies the latest retry timer; older timers are ignored."""

    data: bytes
    purpose: Purpose | None = None  # None for a request that opens a session
    consistency: Consistency | None = None  # None for commands
    attempt: int = 0


class SessionClient(ABC, Generic[Purpose]):
    """A client's session with one group. A request keeps its sequence number across all retries.

    ``acknowledged`` and ``read`` count the successful commands and reads.
    """

    def __init__(self, world: World, number: int) -> None:
        self.id = -number
        self.world = world
        self.acknowledged = self.read = 0
        self.stopped = False  # if set, send no new requests, but keep retrying the pending ones
        self._rng = random_stream(world.plan.seed, f"client {number}")
        self._target_node = self._random_node()
        self._last_read_number = 0
        self._pending_requests: dict[RequestKey, Request[Purpose]] = {}
        self._open_session()

    @property
    def idle(self) -> bool:
        return not self._pending_requests

    @abstractmethod
    def _on_results(self, purpose: Purpose, results: list[Any]) -> None:
        """Handle the results of a successful request."""

    def _on_session_opened(self, session: int) -> None:
        self._session = session

    def _on_session_expired(self) -> None:
        raise self.world.fail("liveness", f"the session of client {self.id} has expired")

    def _random_node(self) -> NodeId:
        return self._rng.choice(list(self.world.invariants.configuration.members()))

    # --- sending and retrying -----------------------------------------------------------------------------------------

    def _open_session(self) -> None:
        self._session, self._last_sequence_number = NEW_SESSION, 0
        nonce = self._rng.getrandbits(63) or 1
        self._send((NEW_SESSION, nonce), Request(encode_open_session(nonce, self.world.plan.session_ttl_ms)))

    def _pending_commands(self) -> list[RequestKey]:
        """Return the keys of this session's pending commands."""
        return [key for key in self._pending_requests if key[0] == self._session]

    def _submit(self, calls: list[bytes], purpose: Purpose) -> None:
        """Send ``calls`` under the session's next sequence number.

        The request also acknowledges the replies to all requests older than the oldest pending one.
        """
        self._last_sequence_number += 1
        key = self._session, self._last_sequence_number
        _, first_open = min([key, *self._pending_commands()])
        self._send(key, Request(encode_request(*key, first_open - 1, calls), purpose))

    def _query(self, call: bytes, how: Consistency, purpose: Purpose) -> None:
        self._last_read_number += 1
        data = encode_queries(
            pack_calls([call]), how, self.world.plan.max_read_staleness if how is Consistency.STALE else 0.0
        )
        self._send((READ_PLACEHOLDER_SESSION_ID, self._last_read_number), Request(data, purpose, how))

    def _send(self, key: RequestKey, request: Request[Purpose]) -> None:
        self._pending_requests[key] = request
        how = request.consistency
        kind, node = (
            (RequestKind.COMMAND, self._target_node) if how is None else (RequestKind.READ, self._pick_read_target(how))
        )
        self.world.request(self.id, node, kind, request.data, partial(self._on_reply, key))
        self._schedule_retry(key, request, self._rng.uniform(0.5, 2.0), elsewhere=True)

    def _pick_read_target(self, consistency: Consistency) -> NodeId:
        """Pick a node to read from, favoring the leader with the lowest term, which may have been deposed."""
        dice = self._rng.random()
        if consistency in (Consistency.FOLLOWER, Consistency.STALE) and dice < 0.7:
            return self._random_node()
        if dice < 0.4 and (leaders := self.world.leaders):
            return min(leaders, key=lambda raft: raft.term).id
        return self._random_node() if dice < 0.6 else self._target_node

    def _schedule_retry(
        self, key: RequestKey, request: Request[Purpose], timeouts: float, *, elsewhere: bool = False
    ) -> None:
        """Resend a request after ``timeouts`` election timeouts, unless a reply arrives first."""
        request.attempt += 1
        attempt = request.attempt

        def again() -> None:
            if self._pending_requests.get(key) is request and request.attempt == attempt:
                if elsewhere:
                    self._target_node = self._random_node()
                self._send(key, request)

        self.world.scheduler.after(self.world.plan.election_timeout * timeouts, again)

    # --- replies ------------------------------------------------------------------------------------------------------

    def _on_reply(self, key: RequestKey, data: bytes) -> None:
        request = self._pending_requests.get(key)
        if request is None:
            return
        status, body = Status(data[0]), data[1:]
        if status is Status.OK:
            del self._pending_requests[key]
            self.world.trace.hash_bytes(data)
            self._on_success(request, body)
        elif status is Status.TOO_STALE and request.attempt >= MAX_STALE_READ_ATTEMPTS:
            del self._pending_requests[key]
        elif status in RETRYABLE_STATUSES:
            if status is Status.NOT_LEADER:
                self._target_node = decode_leader_hint(body)[0] or self._random_node()
            elif status is Status.FAILED:  # from a removed node or a witness
                self._target_node = self._random_node()
            self._schedule_retry(key, request, self._rng.uniform(0.02, 0.2))
        elif status is Status.SESSION_EXPIRED and key[0] not in self.world.invariants.model.sessions:
            self._on_session_expired()
        else:
            raise self.world.fail("exactly once", f"request {key} of client {self.id} was lost: {status}")

    def _on_success(self, request: Request[Purpose], body: bytes) -> None:
        if request.purpose is None:
            self._on_session_opened(int.from_bytes(body, "little"))
            return
        if request.consistency is None:
            self.acknowledged += 1
        else:
            self.read += 1
            self.world.trace.event_counts[f"reads: {request.consistency.name.lower()}"] += 1
        self._on_results(request.purpose, decode_results(body))


class Client(SessionClient[list[int]]):
    """A simulated key-value client that sends random commands and reads, and records them in `ClientHistory`.

    At most `Plan.max_requests_in_flight` requests are in flight. A request's ``purpose`` lists the IDs of its recorded
    operations.
    """

    def __init__(self, world: World, record: ClientHistory, number: int) -> None:
        super().__init__(world, number)
        self.history = record
        self._session_end_rng = random_stream(world.plan.seed, f"client {number} leaves")
        self._send_next_and_reschedule()

    def _send_next_and_reschedule(self) -> None:
        if self.stopped:
            return
        if self._session != NEW_SESSION and len(self._pending_requests) < self.world.plan.max_requests_in_flight:
            if self._rng.random() < 0.3:
                self._begin_read()
            else:
                self.send_command()
        self.world.scheduler.after(
            self._rng.expovariate(1 / self.world.plan.think_time), self._send_next_and_reschedule
        )

    def ensure_command_in_flight(self) -> None:
        """Send a command if this client is idle and none of its commands has succeeded yet."""
        if not self.acknowledged and self.idle:
            if self._session == NEW_SESSION:
                self._open_session()
            else:
                self.send_command()

    def send_command(self) -> None:
        """Send one request that contains either one or three random commands."""
        calls = [self._draw_command() for _ in range(self._rng.choice((1, 1, 3)))]
        self._submit([*map(self._encode, calls)], [self.history.begin(self.id, *call) for call in calls])

    def _draw_command(self) -> Call:
        return self.history.draw_command(self._rng)

    def _encode(self, call: Call) -> bytes:
        return call.encode()

    def _begin_read(self) -> None:
        call, how = self.history.draw_read(self._rng), self._rng.choice(self.world.plan.consistencies)
        # The history contains only linearizable operations. `Invariants.on_read_reply` checks stale reads.
        self._query(call.encode(), how, [] if how is Consistency.STALE else [self.history.begin(self.id, *call)])

    def _on_success(self, request: Request[list[int]], body: bytes) -> None:
        """Handle a successful reply, then occasionally replace the session if no command is in flight.

        The request that ends the session is sent once, and its reply is ignored.
        """
        super()._on_success(request, body)
        if request.purpose is None or request.consistency is not None or self.stopped:
            return
        if self._session_end_rng.random() < self.world.plan.session_end_probability and not self._pending_commands():
            ending = ClientCall(encode_close_session(self._session), RequestKind.COMMAND, lambda data, at: None)
            self.world.send(self.id, self._target_node, ending)
            self.world.trace.event_counts["sessions ended"] += 1
            self._open_session()

    def _on_results(self, tickets: list[int], results: list[Any]) -> None:
        """Record the results in the history, omitting commands that were rejected or skipped by an operator."""
        for ticket, result in zip(tickets, results, strict=bool(tickets)):
            if type(result) is Raised:
                self.history.drop(ticket)
            else:
                self.history.end(ticket, result)

    def _on_session_expired(self) -> None:
        """Replace the expired session with a new one.

        Its pending requests were either applied before the expiry or never will be. A real client cannot tell which,
        but the model can, so the history stays exact.
        """
        self.world.trace.event_counts["sessions expired"] += 1
        replies = self.world.invariants.model.first_reply
        for key in self._pending_commands():
            tickets = self._pending_requests.pop(key).purpose or []
            if key in replies:
                self._on_results(tickets, decode_results(replies[key][1:]))
            else:
                for ticket in tickets:
                    self.history.drop(ticket)
        self._session = NEW_SESSION
        if not self.stopped:
            self._open_session()
