"""Measures the steps of single requests, in the leader and in the followers that store them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

from rayraft.machine.steps import FollowerSteps, LeaderSteps, average, put_before
from rayraft.raft.raft import Raft
from rayraft.raft.reads import FOREVER
from rayraft.raft.ready import Ready
from rayraft.raft.types import AnyMessage, Entry, HardState, NodeId, StepsReport, StepsRequest
from rayraft.replica.admission import Answer
from rayraft.storage.protocol import LogStore

SAMPLES, RECENT_SECONDS = 100, 10.0


class Traced:
    """The times of a request whose steps are measured.

    They are readings of one clock. Each is at least as late as the one before it, also if its step was left out.
    """

    def __init__(self, now: float) -> None:
        self.arrived = self.sending = self.sent = self.written = self.synced = self.committed = now
        self.reports = 0  # of followers that have synced the entry
        self.follower: FollowerSteps | None = None

    def steps(self, answered: float) -> LeaderSteps:
        return LeaderSteps(
            turn=self.sent - self.arrived,
            write=self.written - self.sent,
            sync=self.synced - self.written,
            followers=self.committed - self.synced,
            apply=answered - self.committed,
            follower=self.follower,
        )


class Tracing:
    """The traced requests of a leader, and what a follower is to report to it. It stands in for the log's store.

    1. A request that is not traced costs nothing here: the replica looks at ``active`` once a turn.
    2. A request is open until it is answered, by whatever.
    """

    def __init__(
        self, raft: Raft, store: LogStore, clock: Callable[[], float], send: Callable[[list[AnyMessage]], None]
    ) -> None:
        self._raft, self._store, self._clock, self._send = raft, store, clock, send
        self.sample_every = self.next_sample = FOREVER  # seconds, and when the next request is sampled
        self._samples: deque[tuple[float, LeaderSteps]] = deque(maxlen=SAMPLES)  # and when each was taken
        self._fresh: list[Traced] = []  # their entries have not left yet
        self._open: list[Traced] = []  # their entries have
        self._asked: dict[NodeId, float] = {}  # the leaders that want a report of the next entries, and since when
        self.active = False
        self._begun = self._written = 0.0  # in a follower: when the writing of the present entries began and ended

    def trace(self, answer: Answer, *, sample: bool = False) -> Answer:
        """Return what to answer a request with that has just arrived.

        The client gets the steps in front of its answer. Those of a ``sample`` the leader keeps for itself.
        """
        traced = Traced(self._clock())
        self._fresh.append(traced)
        self.active = True
        if sample:
            self.next_sample = traced.arrived + self.sample_every
        return partial(self._answer, traced, sample, answer)

    def _answer(self, traced: Traced, sample: bool, answer: Answer, data: bytes) -> None:
        for requests in (self._fresh, self._open):
            if traced in requests:
                requests.remove(traced)
        self.active = bool(self._fresh or self._open or self._asked)
        steps = traced.steps(self._clock())
        if sample and traced.synced > traced.arrived:  # else it was refused
            self._samples.append((traced.committed, steps))
        answer(data if sample else put_before(steps, data))

    @property
    def recent(self) -> LeaderSteps | None:
        """The average steps of the last samples; None if they are old."""
        since = self._clock() - RECENT_SECONDS
        found = [steps for at, steps in self._samples if at > since]
        return average(found) if found else None

    # --- the steps of a turn, in order --------------------------------------------------------------------------------

    def store_for(self, ready: Ready) -> LogStore | Tracing:
        """Ask the followers for a report of the entries that they get next. Return where to write these here."""
        if not ready.entries:
            self._before_applying()
            return self._store
        if self._fresh:
            raft, now = self._raft, self._clock()
            for traced in self._fresh:
                traced.sending = now
            followers = [node for node in raft.configuration.voters if node != raft.id]
            self._send([StepsRequest(raft.term, raft.id, node) for node in followers])
        return self

    def write(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        self._begun = self._clock()
        self._store.write(hard_state, entries)
        self._written = self._clock()
        for traced in self._fresh:
            traced.sent = self._begun
            traced.written = traced.synced = traced.committed = self._written

    def sync(self, then: Callable[[], None]) -> None:
        self._store.sync(partial(self._synced, then))
        self._before_applying()

    def _synced(self, then: Callable[[], None]) -> None:
        """Send the reports that the leaders want, ahead of the acknowledgement."""
        now, raft, begun, written = self._clock(), self._raft, self._begun, self._written
        for traced in self._fresh:
            traced.synced = traced.committed = now
        self._open += self._fresh
        asked, self._fresh, self._asked = self._asked, [], {}
        self.active = bool(self._open)
        for node, since in asked.items():
            self._send([StepsReport(raft.term, raft.id, node, begun - since, written - begun, now - written)])
        then()

    def _before_applying(self) -> None:
        """Note the time. For each request the last one counts, which is that of the turn in which it is applied."""
        now = self._clock()
        for traced in self._open:
            traced.committed = now

    # --- messages -----------------------------------------------------------------------------------------------------

    def on_request(self, message: StepsRequest) -> None:
        self._asked[message.src] = self._clock()
        self.active = True

    def on_report(self, message: StepsReport) -> None:
        """Take the report of a follower. The one that completes a majority counts, for the request waits for it."""
        voters = self._raft.configuration.voters
        if message.src not in voters:
            return
        now, needed = self._clock(), len(voters) // 2
        for traced in self._open:
            traced.reports += 1
            if traced.reports == needed:
                stay = message.turn + message.write + message.sync
                link = max(0.0, now - traced.sending - stay)
                traced.follower = FollowerSteps(link, message.turn, message.write, message.sync)
