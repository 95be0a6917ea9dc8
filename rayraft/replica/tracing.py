"""Measures the steps of single requests, in the leader and in the followers that store them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from rayraft.machine.steps import FollowerSteps, LeaderSteps, average, put_before
from rayraft.raft.raft import Raft
from rayraft.raft.types import AnyMessage, Entry, HardState, NodeId, StepsReport, StepsRequest
from rayraft.replica.admission import Answer
from rayraft.storage.protocol import LogStore

SAMPLES, RECENT_SECONDS = 100, 10.0
FOREVER = float("inf")


class Traced:
    """A request whose steps are measured. Calling it gives the answer, behind the steps that led to it.

    The times are readings of one clock. Each is at least as late as the one before it, also if its step was left out.
    """

    __slots__ = (
        "_answer",
        "_arrived",
        "_tracing",
        "committed",
        "follower",
        "left",
        "reports",
        "sending",
        "synced",
        "written",
    )

    def __init__(self, tracing: Tracing, answer: Answer, now: float) -> None:
        self._tracing, self._answer = tracing, answer
        self._arrived = self.sending = self.left = self.written = self.synced = self.committed = now
        self.reports = 0  # of followers that have synced the entry
        self.follower: FollowerSteps | None = None

    def __call__(self, answer: bytes) -> None:
        self._answer(put_before(self._steps(), answer))

    def _steps(self) -> LeaderSteps:
        return LeaderSteps(
            turn=self.left - self._arrived,
            write=self.written - self.left,
            sync=self.synced - self.written,
            followers=self.committed - self.synced,
            apply=self._tracing.ended(self) - self.committed,
            follower=self.follower,
        )


class Sampled(Traced):
    """A request whose steps the leader keeps for itself. The client gets the plain answer."""

    __slots__ = ()

    def __call__(self, answer: bytes) -> None:
        steps = self._steps()
        if self.synced > self._arrived:  # else it was refused
            self._tracing.samples.append((self.committed, steps))
        self._answer(answer)


class Tracing:
    """The traced requests of a leader, and what a follower is to report to it.

    1. A request that is not traced costs nothing here: the replica looks at ``active`` once a turn.
    2. A request is open until it is answered, by whatever.
    """

    def __init__(self, raft: Raft, clock: Callable[[], float], send: Callable[[list[AnyMessage]], None]) -> None:
        self._raft, self.clock, self._send = raft, clock, send
        self.sample_every = self.next_sample = FOREVER  # seconds, and when the next request is sampled
        self.samples: deque[tuple[float, LeaderSteps]] = deque(maxlen=SAMPLES)  # and when each was taken
        self._fresh: list[Traced] = []  # their entries have not left yet
        self._open: list[Traced] = []  # their entries have
        self._asked: dict[NodeId, float] = {}  # the leaders that want a report of the next entries, and since when
        self._begun = self._written = 0.0  # in a follower: when the writing of the present entries began and ended
        self.active = False

    def begin(self, answer: Answer) -> Traced:
        """Return what to answer a request with that has just arrived."""
        return self._begin(Traced(self, answer, self.clock()))

    def sample(self, answer: Answer) -> Traced:
        """Do as `begin`, for a request that its client does not trace."""
        now = self.clock()
        self.next_sample = now + self.sample_every
        return self._begin(Sampled(self, answer, now))

    def _begin(self, traced: Traced) -> Traced:
        self._fresh.append(traced)
        self.active = True
        return traced

    @property
    def recent(self) -> LeaderSteps | None:
        """The average steps of the last samples; None if they are old."""
        since = self.clock() - RECENT_SECONDS
        found = [steps for at, steps in self.samples if at > since]
        return average(found) if found else None

    def ended(self, traced: Traced) -> float:
        """Forget a request, and return when."""
        for requests in (self._fresh, self._open):
            if traced in requests:
                requests.remove(traced)
        self._rest()
        return self.clock()

    def _rest(self) -> None:
        self.active = bool(self._fresh or self._open or self._asked)

    # --- the steps of a turn, in order --------------------------------------------------------------------------------

    def begin_turn(self, store: LogStore) -> TracedStore:
        """Ask the followers for a report of the entries that they get next. Return where to write these here."""
        if self._fresh:
            raft, now = self._raft, self.clock()
            for traced in self._fresh:
                traced.sending = now
            self._send(
                [StepsRequest(raft.term, raft.id, node) for node in raft.configuration.voters if node != raft.id]
            )
        return TracedStore(store, self)

    def entries_sent(self) -> None:
        """Note that the entries of this turn have left, and that their writing begins."""
        self._begun = now = self.clock()
        for traced in self._fresh:
            traced.left = traced.written = traced.synced = traced.committed = now

    def written(self) -> None:
        self._written = now = self.clock()
        for traced in self._fresh:
            traced.written = traced.synced = traced.committed = now

    def synced(self) -> None:
        """Send the reports that the leaders want."""
        now, raft = self.clock(), self._raft
        for traced in self._fresh:
            traced.synced = traced.committed = now
        self._open += self._fresh
        self._fresh = []
        asked, self._asked = self._asked, {}
        begun, written = self._begun, self._written
        self._rest()
        if asked:
            self._send(
                [
                    StepsReport(raft.term, raft.id, node, begun - since, written - begun, now - written)
                    for node, since in asked.items()
                ]
            )

    def committed(self, now: float) -> None:
        """Note that entries are committed, and that applying them begins."""
        for traced in self._open:
            traced.committed = now

    # --- messages -----------------------------------------------------------------------------------------------------

    def asked(self, message: StepsRequest) -> None:
        self._asked[message.src] = self.clock()
        self.active = True

    def reported(self, message: StepsReport) -> None:
        """Take the report of a follower. The one that completes a majority counts, for the request waits for it."""
        voters = self._raft.configuration.voters
        if message.src not in voters:
            return
        now, needed = self.clock(), len(voters) // 2
        for traced in self._open:
            traced.reports += 1
            if traced.reports == needed:
                stay = message.turn + message.write + message.sync
                link = max(0.0, now - traced.sending - stay)
                traced.follower = FollowerSteps(link, message.turn, message.write, message.sync)


class TracedStore:
    """The log's store for a turn whose steps are measured."""

    def __init__(self, store: LogStore, tracing: Tracing) -> None:
        self._store, self._tracing = store, tracing

    def write(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        self._tracing.entries_sent()
        self._store.write(hard_state, entries)
        self._tracing.written()

    def sync(self, then: Callable[[], None]) -> None:
        def synced() -> None:
            self._tracing.synced()
            then()

        self._store.sync(synced)
