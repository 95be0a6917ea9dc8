"""The read path of a replica: the Raft core confirms a read, and then the object serves it (thesis §6.4)."""

from collections.abc import Hashable
from dataclasses import dataclass
from functools import partial

from rayraft.errors import BadConfiguration
from rayraft.machine.calls import encode_node_error, view_if_large
from rayraft.machine.wire.chunks import accepts_chunked_reply, is_resent_query
from rayraft.machine.wire.requests import (
    Consistency,
    Status,
    consistency_of,
    is_monitoring_read,
    not_leader_reply,
    query_header,
    query_packet,
    reply,
)
from rayraft.raft.reads import ReadState
from rayraft.raft.ready import NotLeader
from rayraft.replica.admission import ReplyCallback
from rayraft.replica.group_commit import MAX_HELD_BYTES, Collector
from rayraft.replica.queries.query_runner import PreparedQuery, QueryRunner
from rayraft.replica.shared import Shared

_LINEARIZABLE = int(Consistency.LINEARIZABLE)
NO_LEASES_MESSAGE = (
    "read='lease' needs a bound on clock drift, and this group has none: start it with "
    "settings=rayraft.Settings(max_clock_drift=0.01), or use the default, read='linearizable'"
)


@dataclass(slots=True, eq=False)
class PendingRead:
    queries: bytes
    reply_callback: ReplyCallback


class ReadHandler:
    """The reads that are waiting for a reply.

    1. Each read gets exactly one reply.
    2. A read is served from a state at or after the index at which the core confirmed it. A stale read is served from a
       state no older than its caller allows.
    3. A halted node rejects all reads.
    4. No read runs while the node is paused, or before it knows that it is not a witness.
    """

    def __init__(self, shared: Shared, querying: QueryRunner, collector: Collector) -> None:
        self._raft = shared.raft
        self._query_runner = querying
        self._health = shared.health
        self._apply_pause = shared.apply_pause
        self._counters = shared.counters
        self._clock = shared.clock
        self.new_reads: list[PendingRead] = []  # not yet passed to the core
        self._collector = collector
        self.joined_reads: list[PendingRead] = []  # waiting for the next batch of commands instead
        self.last_joined_read: PendingRead | None = None  # of the batch in flight, until it has its reply
        self.confirmed_reads: list[ReadState] = []  # confirmed at an index that may not be applied yet
        self._pending: dict[PendingRead, None] = {}  # all pending reads, here or in the core, in arrival order

    def can_serve_now(self, queries: bytes, now: float) -> bool:
        """Return whether the queries can be served now. If so, `run` them; otherwise `submit` them."""
        kind = consistency_of(queries)
        if kind == _LINEARIZABLE or self._health.halted is not None or self._apply_pause.readers:
            return False
        if kind == Consistency.LEASE:
            return self._raft.can_serve_lease_read(now)
        return kind == Consistency.STALE and now - self._raft.fresh_as_of <= query_header(queries).max_age

    def submit(self, queries: bytes, answer: ReplyCallback, link: Hashable = None) -> None:
        pending = PendingRead(queries, answer)
        self._pending[pending] = None
        self.new_reads.append(pending)
        self._collector.callers.add(link)
        # Other reads may need no round, so they fill the batch instead of waiting for it.
        self._collector.size += len(queries) if consistency_of(queries) == _LINEARIZABLE else MAX_HELD_BYTES

    def join(self, queries: bytes, answer: ReplyCallback, link: Hashable, commands: Collector) -> None:
        """Like `submit`, but a linearizable read waits for the next batch of ``commands``, and counts toward it."""
        if consistency_of(queries) != _LINEARIZABLE:
            self.submit(queries, answer, link)
            return
        pending = PendingRead(queries, answer)
        self._pending[pending] = None
        self.joined_reads.append(pending)
        commands.callers.add(link)
        commands.size += len(queries)

    def start_joined_reads(self) -> None:
        arrived, self.joined_reads = self.joined_reads, []
        self.last_joined_read = arrived[-1]
        if self._health.halted is not None:
            self.reject_all(self._health.rejection_reply())
        else:
            self._start(arrived)

    def start_new_reads(self) -> None:
        """Pass the new reads to the core, unless they wait for more."""
        if self._health.halted is not None:
            self.reject_all(self._health.rejection_reply())
        is_in_flight = len(self._pending) > len(self.new_reads) + len(self.joined_reads)
        if self._collector.holds(self._clock(), is_in_flight):
            return
        arrived, self.new_reads = self.new_reads, []
        self._start(arrived)

    def _start(self, arrived: list[PendingRead]) -> None:
        raft = self._raft
        for pending in arrived:
            try:
                if consistency_of(pending.queries) == _LINEARIZABLE:
                    raft.read_index(pending)
                elif (consistency := query_header(pending.queries).consistency) is Consistency.LEASE:
                    self._start_lease_read(pending)
                elif consistency is Consistency.FOLLOWER:
                    raft.follower_read(pending)
                else:
                    self._serve_stale_read(pending)
            except NotLeader as error:
                self._reply(pending, not_leader_reply(error.leader, raft.term))
            except ValueError as error:
                self._reply(pending, reply(Status.FAILED, f"malformed queries: {error}".encode()))

    def _start_lease_read(self, pending: PendingRead) -> None:
        if self._raft.is_leader and self._raft.config.max_clock_drift is None:
            self._reply(pending, reply(Status.REFUSED, encode_node_error(BadConfiguration(NO_LEASES_MESSAGE))))
        else:
            self._raft.lease_read(pending)

    def _serve_stale_read(self, pending: PendingRead) -> None:
        if self.can_serve_now(pending.queries, self._raft.now):
            self._run_pending(pending)
        elif self._raft.is_leader:  # no other node is fresher, and a linearizable read meets every bound
            self._raft.read_index(pending)
        else:
            self._raft.wake()  # heartbeats tighten the staleness bound
            self._reply(pending, reply(Status.TOO_STALE))

    def reject_reads(self, tokens: list[PendingRead]) -> None:
        for pending in tokens:
            self._reply(pending, not_leader_reply(self._raft.leader, self._raft.term))

    def serve_confirmed(self) -> None:
        """Serve the reads whose index has been applied."""
        if self._apply_pause.readers:
            return
        applied = self._raft.log.applied
        waiting = self.confirmed_reads
        self.confirmed_reads = [state for state in waiting if state.index > applied]
        for state in waiting:
            if state.index <= applied:
                for pending in state.tokens:
                    self._run_pending(pending)

    def _run_pending(self, pending: PendingRead) -> None:
        if pending in self._pending:  # otherwise it was rejected while the core was confirming it
            self._forget(pending)
            self.run(pending.queries, pending.reply_callback)

    def run(self, queries: bytes, answer: ReplyCallback) -> None:
        """Serve the queries from the current state, or from a later one if they are deferred."""
        self._counters.reads += not is_monitoring_read(queries)  # monitoring queries are not counted
        ask = partial(self._prepare_query, queries)
        self._query_runner.run(ask, answer, pieces=accepts_chunked_reply(queries), resent=is_resent_query(queries))

    def _prepare_query(self, queries: bytes) -> PreparedQuery | bytes:
        raft = self._raft
        if not raft.is_leader and (raft.removed or not raft.stores_data):
            return reply(Status.FAILED, b"this node stores no data. Query another node")
        # A follower with a stale state may not have received the keys yet.
        is_old = consistency_of(queries) == Consistency.STALE and not raft.is_leader
        status = Status.TOO_STALE if is_old else Status.WRONG_SHARD
        return PreparedQuery(query_packet(view_if_large(queries)), status, is_counted=not is_monitoring_read(queries))

    def _reply(self, pending: PendingRead, data: bytes) -> None:
        if pending in self._pending:  # otherwise it was rejected while the core was confirming it
            self._forget(pending)
            pending.reply_callback(data)

    def _forget(self, pending: PendingRead) -> None:
        del self._pending[pending]
        if pending is self.last_joined_read:
            self.last_joined_read = None

    def reject_all(self, data: bytes) -> None:
        self.new_reads, self.joined_reads, self.confirmed_reads = [], [], []
        self._collector.clear()
        for pending in list(self._pending):
            self._reply(pending, data)
