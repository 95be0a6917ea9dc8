"""Running queries without stalling the node. A slow or large query is deferred and runs in the background."""

from __future__ import annotations

import pickletools
import secrets
import struct
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, BinaryIO, TypeAlias

import msgspec

from rayraft.errors import QueryAborted
from rayraft.machine.calls import Raised, decode_msgpack_call, encode_results
from rayraft.machine.interrupter import QueryTimeLimitExceeded
from rayraft.machine.oversized import PAGINATION_ADVICE, ResultSizeBudget, ResultsTooLarge, write_results
from rayraft.machine.pieces import FETCH_LONG_POLL_SECONDS, REPLY_CHUNK_BYTES, decode_chunk_request, encode_reply_chunk
from rayraft.machine.protocol import StateMachine
from rayraft.machine.requests import Status, reply, unpack_calls
from rayraft.machine.shards import BROADCAST_CALL, Elsewhere
from rayraft.raft.raft import Raft
from rayraft.replica.admission import ReplyCallback
from rayraft.replica.clock import TurnClock
from rayraft.replica.forked import ChildFailed, has_memory_to_fork
from rayraft.replica.health import StateHealth
from rayraft.replica.pausing import ApplyPause
from rayraft.replica.spool import Spool

INLINE_QUERY_TIME_FRACTION = 0.2  # fraction of the election timeout per packet; below the watchdog's threshold
MAX_ACTIVE_DEFERRED_QUERIES = 4  # deferred queries that may be running or being fetched at once
FETCH_TIMEOUT_SECONDS = 10.0  # time without a fetch after which a query is dropped
UNCHUNKED_REPLY_TIMEOUT_SECONDS = 60.0  # the same limit for a client that does not fetch in pieces
MAX_APPLY_PAUSE_SECONDS = 10.0  # how long a query that cannot be forked may block commands
TRUST_FAST_METHOD_SECONDS = 10.0  # how long a method that was fast in a forked child is not suspected again
POLL_SECONDS = 0.005
FORK_UNSAFE_MODULES = ("polars", "torch", "duckdb", "jax", "tensorflow")  # their thread pools hang after a fork
_SLOW, _QUICK, _NOT_RUN = b"slow", b"quick", b""
_OK_REPLY = reply(Status.OK)
_LENGTH_PREFIX = struct.Struct(">I")


class PreparedQuery(msgspec.Struct):
    """An encoded batch (packet) of read-only calls, and the format of the reply."""

    packet: bytes
    wrong_shard_status: Status = Status.WRONG_SHARD  # the status to return if another shard owns the keys
    reply_prefix_and_suffix: tuple[bytes, bytes] | None = (
        None  # the bytes before the size of the results, and after the results
    )

    def reply(self, results: bytes) -> bytes:
        if self.reply_prefix_and_suffix is None:
            return _OK_REPLY + results
        return b"".join(
            (
                _OK_REPLY,
                self.reply_prefix_and_suffix[0],
                _LENGTH_PREFIX.pack(len(results)),
                results,
                self.reply_prefix_and_suffix[1],
            )
        )


# Builds the query for the current state, or returns the reply.
QueryFactory: TypeAlias = Callable[[], PreparedQuery | bytes]


@dataclass(slots=True, eq=False)
class DeferredQuery:
    query_factory: QueryFactory
    fetched_in_chunks: bool  # whether the client fetches the reply in pieces
    resent_by_client: bool
    reply_callback: ReplyCallback | None = None  # callback of the call or fetch that is being held
    last_request_at: float = 0.0  # when that call or fetch arrived
    ticket: int = 0
    has_oversized_reply: bool = False
    slow: bool = False
    method_names: frozenset[str] = frozenset()
    query: PreparedQuery | None = None  # set together with ``spool`` when the query starts
    reply_spool: Spool | None = None
    reply: bytes | None = None  # set if the reply needs no pieces after all


class QueryRunner:
    """Runs the queries that are ready to be served.

    1. A packet runs on the node's thread until it exceeds its time limit or `ResultSizeBudget`, then is deferred. Once
       a turn has used up its time for queries, the remaining packets are deferred too.
    2. All results of a packet come from one state, because a forked child has its own copy and a thread pauses the
       node.
    3. A method that was slow does not run on the node's thread again until it has been fast. Neither does a query of a
       user class that another node failed to answer, because it may have stalled or crashed that node.
    4. A query that has started survives a leader change. It is dropped when its client stops fetching.
    """

    def __init__(
        self,
        raft: Raft,
        machine: StateMachine,
        clock: TurnClock,
        health: StateHealth,
        pause: ApplyPause,
        *,
        forks: bool,
    ) -> None:
        """Without ``forks``, queries are never interrupted, and a large reply is written while the node pauses."""
        self._raft, self._machine, self._clock = raft, machine, clock
        self._health, self._apply_pause, self._may_fork = health, pause, forks
        self._inline_time_limit = INLINE_QUERY_TIME_FRACTION * raft.config.election_timeout
        self._turn_start = self._query_seconds_this_turn = (
            0.0  # the start of the last turn, and the time spent on queries in it
        )
        self._slow_methods: set[str] = set()
        self._trusted_fast_until: dict[str, float] = {}  # method -> time until which it is not suspected
        self.deferred_queries: dict[int, DeferredQuery] = {}  # by ticket, oldest first; call `advance` while not empty

    @property
    def next_due(self) -> float:
        return self._clock.turn_start + POLL_SECONDS

    def run(self, prepare: QueryFactory, answer: ReplyCallback, *, pieces: bool, resent: bool = False) -> None:
        """Run a query, and reply immediately if it is cheap."""
        job = DeferredQuery(prepare, pieces, resent)
        if (response := self._try_inline_if_time_left(job, may_pause=False)) is not None:
            answer(response)
            return
        job.ticket, job.last_request_at = secrets.randbits(64), self._clock.read()  # unique across restarts
        self.deferred_queries[job.ticket] = job
        if pieces:
            answer(encode_reply_chunk(job.ticket))
        else:
            job.reply_callback = answer

    def _try_inline_if_time_left(self, job: DeferredQuery, *, may_pause: bool) -> bytes | None:
        """Try to run a query inline, unless the node is paused or this event-loop iteration has no query time left."""
        if self._turn_start != self._clock.turn_start:
            self._turn_start, self._query_seconds_this_turn = self._clock.turn_start, 0.0
        if self._apply_pause.readers or (self._may_fork and self._query_seconds_this_turn > self._inline_time_limit):
            return None
        began = self._clock.read()
        response = self._try_inline(job, may_pause=may_pause)
        self._query_seconds_this_turn += self._clock.read() - began
        return response

    def _try_inline(self, job: DeferredQuery, *, may_pause: bool) -> bytes | None:
        """Run a query inline and return its reply, or None if it was moved to the background or must wait."""
        question = job.query_factory()
        if isinstance(question, bytes):
            return question
        queries, results = self._machine.queries, None
        try:
            # Searching the bytes is far cheaper than decoding each call.
            if job.resent_by_client or (
                self._slow_methods and any(name.encode() in question.packet for name in self._slow_methods)
            ):
                job.method_names = job.method_names or _method_names_in_packet(question.packet)
            if job.method_names and self._may_be_slow(job):
                queries.decode_packet_calls(question.packet)
            elif self._may_fork:
                return question.reply(
                    queries.interrupter.run_with_time_limit(
                        self._inline_time_limit, queries.query, question.packet, ResultSizeBudget()
                    )
                )
            else:
                return question.reply(queries.query(question.packet, ResultSizeBudget()))
        except Elsewhere:
            return reply(question.wrong_shard_status)
        except msgspec.DecodeError as error:
            return reply(Status.FAILED, f"malformed queries: {error}".encode())
        except ResultsTooLarge as oversized:
            job.has_oversized_reply, results = True, oversized.results
        except QueryTimeLimitExceeded:
            job.slow, job.method_names = True, _method_names_in_packet(question.packet)
            self._record_method_speed(job.method_names, _SLOW)
        try:
            self._start_in_background(job, question, results, may_pause=may_pause)
        except OSError as error:
            self._close_spool(job)
            return _aborted_query_reply(question, str(error))
        return None

    def _may_be_slow(self, job: DeferredQuery) -> bool:
        if job.slow or not self._slow_methods.isdisjoint(job.method_names):
            return True
        if not (job.resent_by_client and self._may_fork) or self._machine.queries.guard is None:
            return False
        now = self._clock.read()
        methods = job.method_names.intersection(self._machine.description.methods)
        return any(self._trusted_fast_until.get(method, now) <= now for method in methods)

    def _has_free_background_slot(self) -> bool:
        return sum(job.reply_spool is not None for job in self.deferred_queries.values()) < MAX_ACTIVE_DEFERRED_QUERIES

    def _start_in_background(
        self, job: DeferredQuery, question: PreparedQuery, results: list[Any] | None, *, may_pause: bool
    ) -> None:
        """Start writing a query's reply in the background if a slot is free. Run the query if ``results`` is None."""
        if not self._has_free_background_slot():
            return
        is_safe = (
            results is not None
            or self._machine.queries.guard is None
            or sys.modules.keys().isdisjoint(FORK_UNSAFE_MODULES)
        )
        forks = self._may_fork and is_safe and self._machine.is_in_memory and has_memory_to_fork()
        if not (forks or may_pause):  # in the middle of a turn, the applied index lags behind the state
            return
        job.query, job.reply_spool = question, Spool()
        if forks:
            job.reply_spool.write_in_child(partial(self._write_reply, question, results, None))
        else:
            reader = job.reply_spool.write_in_thread(
                partial(self._write_reply, question, results, MAX_APPLY_PAUSE_SECONDS)
            )
            self._apply_pause.pause_for_reader(reader, self._raft.log.applied)

    def _write_reply(
        self, question: PreparedQuery, results: list[Any] | None, seconds: float | None, stream: BinaryIO
    ) -> bytes:
        """Write the reply body and report whether the queries were slow. This runs off the node's thread."""
        queries, report = self._machine.queries, _NOT_RUN
        if results is None:
            began = time.monotonic()
            run = partial(queries.query_results, question.packet)
            try:
                results = run() if seconds is None else queries.interrupter.run_with_time_limit(seconds, run)
            except QueryTimeLimitExceeded:
                raise TimeoutError(
                    f"it blocked commands for {seconds} s and could not run in a forked process"
                ) from None
            report = _SLOW if time.monotonic() - began > self._inline_time_limit else _QUICK
        if question.reply_prefix_and_suffix is None:
            write_results(results, queries.tracebacks, stream)
            return report
        head, tail = question.reply_prefix_and_suffix
        start = stream.write(head + _LENGTH_PREFIX.pack(0))
        write_results(results, queries.tracebacks, stream)
        size = stream.tell() - start
        stream.write(tail)
        stream.seek(len(head))
        stream.write(_LENGTH_PREFIX.pack(size))
        return report

    # --- deferred queries ---------------------------------------------------------------------------------------------

    def fetch(self, request: bytes, answer: ReplyCallback) -> None:
        """Send the client the next chunk of a deferred query's reply, once that chunk is ready."""
        ticket, offset = decode_chunk_request(request)
        job = self.deferred_queries.get(ticket)
        if job is None:
            answer(reply(Status.BUSY))
            return
        self._reply_to_waiting_call(job, encode_reply_chunk(ticket))
        job.reply_callback, job.last_request_at = answer, self._clock.read()
        self._deliver_reply(job, offset)

    def advance(self) -> None:
        """Start, deliver or drop deferred queries as needed. Call this at the end of each event-loop iteration."""
        now = self._clock.read()
        for job in list(self.deferred_queries.values()):
            if now - job.last_request_at > (
                FETCH_TIMEOUT_SECONDS if job.fetched_in_chunks else UNCHUNKED_REPLY_TIMEOUT_SECONDS
            ):
                self._drop_deferred_query(job, reply(Status.BUSY))
                continue
            if job.reply_spool is not None:
                self._poll_deferred_query(job, job.reply_spool)
            elif job.reply is None and self._may_start(job):
                halted = self._health.halted is not None
                job.reply = (
                    self._health.rejection_reply() if halted else self._try_inline_if_time_left(job, may_pause=True)
                )
            self._deliver_reply(job, 0)
            if job.fetched_in_chunks and now - job.last_request_at >= FETCH_LONG_POLL_SECONDS:
                self._reply_to_waiting_call(job, encode_reply_chunk(job.ticket))

    def _may_start(self, job: DeferredQuery) -> bool:
        return not (job.has_oversized_reply or self._may_be_slow(job)) or self._has_free_background_slot()

    def _poll_deferred_query(self, job: DeferredQuery, spool: Spool) -> None:
        assert job.query is not None
        try:
            if spool.size:
                job.reply = None if job.fetched_in_chunks else spool.poll()
            elif (report := spool.poll()) is not None:
                self._record_method_speed(job.method_names, report)
                if not job.fetched_in_chunks:
                    spool.read_in_thread(_OK_REPLY)
        except ChildFailed as error:
            self._machine.raise_fault()
            self._record_method_speed(job.method_names, _SLOW)
            job.reply = _aborted_query_reply(job.query, str(error))
            self._close_spool(job)

    def _record_method_speed(self, methods: frozenset[str], report: bytes) -> None:
        methods = methods.intersection(self._machine.description.methods)
        if report == _SLOW and len(methods) == 1:  # with several methods, a fast one might be blamed
            self._slow_methods |= methods
        elif report == _QUICK:
            self._slow_methods -= methods
            self._trusted_fast_until |= dict.fromkeys(methods, self._clock.read() + TRUST_FAST_METHOD_SECONDS)

    def _deliver_reply(self, job: DeferredQuery, offset: int) -> None:
        if job.reply_callback is None:
            return
        if job.reply is not None:
            self._drop_deferred_query(job, job.reply)
        elif job.fetched_in_chunks and job.reply_spool is not None and (size := job.reply_spool.size):
            piece = encode_reply_chunk(job.ticket, size, offset, job.reply_spool.read(offset, REPLY_CHUNK_BYTES))
            (self._drop_deferred_query if offset + REPLY_CHUNK_BYTES >= size else self._reply_to_waiting_call)(
                job, piece
            )

    def _reply_to_waiting_call(self, job: DeferredQuery, data: bytes) -> None:
        """Reply to the client request that is waiting on this deferred query, if any."""
        answer, job.reply_callback = job.reply_callback, None
        if answer is not None:
            answer(data)

    def _close_spool(self, job: DeferredQuery) -> None:
        spool, job.reply_spool = job.reply_spool, None
        if spool is not None:
            spool.close()

    def _drop_deferred_query(self, job: DeferredQuery, data: bytes) -> None:
        del self.deferred_queries[job.ticket]
        self._close_spool(job)
        self._reply_to_waiting_call(job, data)

    def reject_all(self, data: bytes) -> None:
        """Reject the deferred queries. If the node has only lost leadership, those that have started continue."""
        for job in list(self.deferred_queries.values()):
            if job.reply_spool is None or data[0] != Status.NOT_LEADER:
                self._drop_deferred_query(job, data)

    def close(self) -> None:
        self.reject_all(reply(Status.BUSY))


def _aborted_query_reply(question: PreparedQuery, why: str) -> bytes:
    error = Raised.of(
        QueryAborted(f"the node aborted this query, which is slow or has a large reply: {why}. {PAGINATION_ADVICE}")
    )
    return question.reply(encode_results([error] * len(unpack_calls(question.packet))))


def _method_names_in_packet(packet: bytes) -> frozenset[str]:
    """Return the names of the methods that a packet calls, without unpickling any argument."""
    names = set()
    for call in unpack_calls(packet):
        name = ""
        with suppress(Exception):  # a malformed call is reported when it runs
            item = decode_msgpack_call(call)
            item = decode_msgpack_call(item[2]) if type(item) is list and item[0] == BROADCAST_CALL else item
            strings = (value for _, value, _ in pickletools.genops(item)) if type(item) is bytes else item
            name = next(value for value in strings if type(value) is str)
        names.add(name)
    return frozenset(names)
