"""Reads on their way through a replica: first to the core, which confirms them, then to the object (thesis §6.4)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from rayraft.machine.pieces import is_resent, takes_pieces
from rayraft.machine.requests import (
    Consistency,
    Status,
    consistency_of,
    is_of_screen,
    not_leader,
    query_header,
    query_packet,
    reply,
)
from rayraft.raft.raft import Raft
from rayraft.raft.reads import ReadState
from rayraft.raft.ready import NotLeader
from rayraft.replica.admission import Answer
from rayraft.replica.health import StateHealth
from rayraft.replica.pausing import ApplyPause
from rayraft.replica.querying import Querying, Question
from rayraft.replica.status import Counters


@dataclass(slots=True, eq=False)
class PendingRead:
    queries: bytes
    answer: Answer


class Reading:
    """The reads that wait for an answer.

    1. Each is answered exactly once.
    2. A read is answered from a state at or after the index at which the core confirmed it; a stale read from a state
       that is no older than its caller allows.
    3. A node that is halted refuses them all.
    4. None runs while the node is paused.
    """

    def __init__(
        self, raft: Raft, querying: Querying, health: StateHealth, pause: ApplyPause, counters: Counters
    ) -> None:
        self._raft, self._querying, self._health = raft, querying, health
        self._pause, self._counters = pause, counters
        self.arrived: list[PendingRead] = []  # `begin` has not passed them on yet
        self.confirmed: list[ReadState] = []  # by the core, at an index that may not be applied yet
        self._open: dict[PendingRead, None] = {}  # all that wait, here or in the core, in order

    def is_ready(self, queries: bytes, now: float) -> bool:
        """Return whether there is nothing to wait for: then `run` the queries, else `submit` them."""
        if self._health.halted is not None or self._pause.readers:
            return False
        kind = consistency_of(queries)
        if kind == Consistency.LEASE:
            return self._raft.may_read(now)
        return kind == Consistency.STALE and now - self._raft.fresh_as_of <= query_header(queries).max_age

    def submit(self, queries: bytes, answer: Answer) -> None:
        pending = PendingRead(queries, answer)
        self._open[pending] = None
        self.arrived.append(pending)

    def begin(self) -> None:
        """Pass the reads that have arrived to the core; stale reads are answered at once."""
        if self._health.halted is not None:
            self.refuse_all(self._health.refusal())
        arrived, self.arrived = self.arrived, []
        ways: dict[Consistency, Callable[[PendingRead], None]] = {
            Consistency.LINEARIZABLE: self._raft.read_index,
            Consistency.LEASE: self._raft.lease_read,
            Consistency.FOLLOWER: self._raft.follower_read,
        }
        for pending in arrived:
            try:
                header = query_header(pending.queries)
                if header.consistency is Consistency.STALE:
                    self._answer_stale(pending)
                else:
                    ways[header.consistency](pending)
            except NotLeader as error:
                self._answer(pending, not_leader(error.leader, self._raft.term))
            except ValueError as error:
                self._answer(pending, reply(Status.FAILED, f"malformed queries: {error}".encode()))

    def _answer_stale(self, pending: PendingRead) -> None:
        if self._pause.readers and self._raft.is_leader:  # no other node is fresher, so wait
            self._raft.read_index(pending)
            return
        if self.is_ready(pending.queries, self._raft.now):
            self._run_pending(pending)
        else:
            self._raft.wake()  # heartbeats make the state fresher
            self._answer(pending, reply(Status.TOO_STALE))

    def refused(self, tokens: list[PendingRead]) -> None:
        for pending in tokens:
            self._answer(pending, not_leader(self._raft.leader, self._raft.term))

    def answer_ready(self) -> None:
        """Answer the reads whose index is applied."""
        if self._pause.readers:
            return
        applied = self._raft.log.applied
        waiting = self.confirmed
        self.confirmed = [state for state in waiting if state.index > applied]
        for state in waiting:
            if state.index <= applied:
                for pending in state.tokens:
                    self._run_pending(pending)

    def _run_pending(self, pending: PendingRead) -> None:
        if pending in self._open:  # else it was refused while the core was confirming it
            del self._open[pending]
            self.run(pending.queries, pending.answer)

    def run(self, queries: bytes, answer: Answer) -> None:
        """Answer from the present state, or from a later one if the queries are deferred."""
        self._counters.reads += not is_of_screen(queries)  # without those that are only shown
        ask = partial(self._question, queries)
        self._querying.run(ask, answer, pieces=takes_pieces(queries), resent=is_resent(queries))

    def _question(self, queries: bytes) -> Question | bytes:
        raft = self._raft
        if raft.is_witness or (raft.removed and not raft.is_leader):  # a witness may learn late that it is a witness
            return reply(Status.FAILED, b"this node stores no data: ask another one")
        # A follower with an older state may not have got the keys yet.
        is_old = queries[0] == Consistency.STALE and not raft.is_leader
        return Question(query_packet(queries), Status.TOO_STALE if is_old else Status.ELSEWHERE)

    def _answer(self, pending: PendingRead, data: bytes) -> None:
        if pending in self._open:  # else it was refused while the core was confirming it
            del self._open[pending]
            pending.answer(data)

    def refuse_all(self, data: bytes) -> None:
        self.arrived, self.confirmed = [], []
        for pending in list(self._open):
            self._answer(pending, data)
