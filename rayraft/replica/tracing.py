"""Measures the latency spans of individual requests, on the leader and on the followers that store them."""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

from rayraft.machine.wire.spans import FollowerSteps, LeaderSteps, average_spans, prepend_spans
from rayraft.raft.reads import FOREVER
from rayraft.raft.ready import Ready
from rayraft.raft.types import AppendEntries, Entry, HardState, NodeId, StepsReport, StepsRequest
from rayraft.replica.admission import ReplyCallback
from rayraft.replica.shared import Shared
from rayraft.storage.protocol import LogStore

MAX_SAMPLES, RECENT_SECONDS = 100, 10.0


class TracedRequest:
    """The timestamps of a traced request.

    All come from one clock and never decrease from one phase to the next, even if a phase is skipped.
    """

    def __init__(self, now: float) -> None:
        self.arrived_at = self.send_started_at = self.sent_at = self.written_at = self.synced_at = self.committed_at = (
            now
        )
        self.has_asked_followers = False
        self.follower_report_count = 0  # reports from followers that have synced the entry
        self.follower_spans: FollowerSteps | None = None

    def latency_spans(self, answered: float) -> LeaderSteps:
        return LeaderSteps(
            turn=self.sent_at - self.arrived_at,
            write=self.written_at - self.sent_at,
            sync=self.synced_at - self.written_at,
            followers=self.committed_at - self.synced_at,
            apply=answered - self.committed_at,
            follower=self.follower_spans,
        )


class Tracing:
    """Traces requests on a leader and reports spans on a follower. It wraps the log store while active.

    1. An untraced request costs nothing here, because the replica checks ``active`` once per turn.
    2. A request is traced until it gets any reply.
    """

    def __init__(self, shared: Shared) -> None:
        self._raft = shared.raft
        self._store = shared.log_store
        self._clock = shared.clock
        self._send = shared.send
        self.sample_interval = self.next_sample_at = FOREVER  # the sampling interval, and the time of the next sample
        self._samples: deque[tuple[float, LeaderSteps]] = deque(maxlen=MAX_SAMPLES)  # with the time of each sample
        self._unsent_requests: list[TracedRequest] = []  # requests whose entries have not been sent yet
        self._in_flight: list[TracedRequest] = []  # requests whose entries have been sent
        # Leaders that requested a report on the next entries, and when.
        self._span_report_requests: dict[NodeId, float] = {}
        self._due_reports: dict[NodeId, float] = {}  # those of them that the current sync answers
        self._syncing_requests: list[TracedRequest] = []
        self.active = False
        self._write_started = self._write_finished_at = 0.0  # on a follower, the start and end of the current write

    def trace(self, answer: ReplyCallback, *, sample: bool = False) -> ReplyCallback:
        """Start tracing a request that has just arrived, and return its wrapped reply callback.

        The spans are prepended to the client's reply. For a ``sample``, the leader keeps them instead.
        """
        traced = TracedRequest(self._clock())
        self._unsent_requests.append(traced)
        self.active = True
        if sample:
            self.next_sample_at = traced.arrived_at + self.sample_interval
        return partial(self._reply_with_spans, traced, sample, answer)

    def _reply_with_spans(self, traced: TracedRequest, sample: bool, answer: ReplyCallback, data: bytes) -> None:
        for requests in (self._unsent_requests, self._in_flight):
            if traced in requests:
                requests.remove(traced)
        self._update_active()
        steps = traced.latency_spans(self._clock())
        if sample and traced.synced_at > traced.arrived_at:  # otherwise it was rejected
            self._samples.append((traced.committed_at, steps))
        answer(data if sample else prepend_spans(steps, data))

    @property
    def recent_spans(self) -> LeaderSteps | None:
        """The mean spans of the recent samples, or None if there are none."""
        since = self._clock() - RECENT_SECONDS
        samples = [steps for at, steps in self._samples if at > since]
        return average_spans(samples) if samples else None

    # --- the phases of a turn, in order -------------------------------------------------------------------------------

    def traced_log_store(self, ready: Ready) -> LogStore | Tracing:
        """Ask the followers to time the next entries, and return the log store to write those entries to."""
        if not ready.entries:
            self._record_commit_time()
        # During a background sync, entries are sent before they are written.
        sends_entries = ready.entries or (self._raft.syncing and AppendEntries in map(type, ready.messages))
        if sends_entries and (new := [traced for traced in self._unsent_requests if not traced.has_asked_followers]):
            raft, now = self._raft, self._clock()
            for traced in new:
                traced.send_started_at, traced.has_asked_followers = now, True
            followers = [node for node in raft.configuration.voters if node != raft.id]
            self._send([StepsRequest(raft.term, raft.id, node) for node in followers])
        return self if ready.entries else self._store

    def write(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        self._write_started = self._clock()
        self._store.write(hard_state, entries)
        self._write_finished_at = self._clock()
        for traced in self._unsent_requests:
            traced.sent_at = self._write_started
            traced.written_at = traced.synced_at = traced.committed_at = self._write_finished_at

    def sync(self, then: Callable[[], None]) -> None:
        def synced() -> None:
            self.on_sync_finished()
            then()

        self.on_sync_started()
        self._store.sync(synced)
        self._record_commit_time()

    def on_sync_started(self) -> None:
        """Set aside the requests that this sync covers, because more may arrive while it runs in the background."""
        self._in_flight += self._unsent_requests
        self._syncing_requests, self._unsent_requests = self._unsent_requests, []
        self._due_reports, self._span_report_requests = self._span_report_requests, {}

    def on_sync_finished(self) -> None:
        """After the log is synced, send this follower's timings to the leader, ahead of the acknowledgment."""
        now, raft, begun, written = self._clock(), self._raft, self._write_started, self._write_finished_at
        for traced in self._syncing_requests:
            traced.synced_at = traced.committed_at = now
        asked, self._syncing_requests, self._due_reports = self._due_reports, [], {}
        self._update_active()
        for node, since in asked.items():
            self._send([StepsReport(raft.term, raft.id, node, begun - since, written - begun, now - written)])

    def _update_active(self) -> None:
        self.active = bool(self._unsent_requests or self._in_flight or self._span_report_requests or self._due_reports)

    def _record_commit_time(self) -> None:
        """Record the commit time of traced requests. Each call overwrites it until the request is applied."""
        now = self._clock()
        for traced in self._in_flight:
            traced.committed_at = now

    # --- messages -----------------------------------------------------------------------------------------------------

    def on_span_request(self, message: StepsRequest) -> None:
        self._span_report_requests[message.src] = self._clock()
        self.active = True

    def on_span_report(self, message: StepsReport) -> None:
        """Record a follower's timings if its write completed the majority that the traced request was waiting for."""
        voters = self._raft.configuration.voters
        if message.src not in voters:
            return
        now, needed = self._clock(), len(voters) // 2
        for traced in (*self._in_flight, *self._unsent_requests):
            traced.follower_report_count += traced.has_asked_followers
            if traced.follower_report_count == needed:
                stay = message.turn + message.write + message.sync
                link = max(0.0, now - traced.send_started_at - stay)
                traced.follower_spans = FollowerSteps(link, message.turn, message.write, message.sync)
