"""Containing a stall: a slow query that runs in a node's own process, which applies no entries until it ends."""

from dataclasses import dataclass
from typing import NamedTuple

from rayraft.raft.types import Extension, NodeId
from rayraft.replica.shared import Shared

STALL_EXTENSION = "stall"  # its payload has the names of the methods, or nothing once the stall is over
REPORT_INTERVAL_FRACTION = 0.1  # of the election timeout
REPORT_LIFETIME_SECONDS = 10.0  # long enough for a node that has exited to restart


@dataclass(slots=True)
class Stall:
    methods: frozenset[str]
    next_report_at: float
    next_transfer_at: float
    is_reported: bool = False


class StallReport(NamedTuple):
    methods: frozenset[str]
    expires_at: float


class QueryStalls:
    """Keeps one node's stall from spreading to the group.

    1. A leader that is stalled for an election timeout transfers leadership, to a node that has not reported a stall.
    2. A stalled node keeps reporting the query's methods, so that no other node starts them in its own process.
    """

    def __init__(self, shared: Shared) -> None:
        self._raft = shared.raft
        self._clock = shared.turn_clock
        self._send = shared.send
        self._stall: Stall | None = None
        self.reports: dict[NodeId, StallReport] = {}  # from other nodes; may include expired ones

    def begin(self, methods: frozenset[str], slow_after: float) -> None:
        """Record that a query is running in this process, and counts as slow after ``slow_after`` more seconds."""
        slow_at = self._clock.read() + slow_after
        self._stall = Stall(methods, slow_at, slow_at + self._raft.config.election_timeout)

    def advance(self) -> None:
        """Call this in every turn between `begin` and `end`."""
        stall, now, timeout = self._stall, self._clock.read(), self._raft.config.election_timeout
        assert stall is not None
        if now >= stall.next_report_at:
            stall.next_report_at, stall.is_reported = now + REPORT_INTERVAL_FRACTION * timeout, True
            self._report(stall.methods)
        if now >= stall.next_transfer_at and self._raft.transfer_to_best_follower(avoid=self._current_reports()):
            stall.next_transfer_at = now + 2 * timeout  # if this transfer fails

    def postpone(self) -> None:
        """Call this instead of `advance` to count the stall from now."""
        assert self._stall is not None
        self._stall.next_transfer_at = self._clock.read() + self._raft.config.election_timeout

    def end(self) -> None:
        stall, self._stall = self._stall, None
        if stall is not None and stall.is_reported:
            self._report(frozenset())

    def _report(self, methods: frozenset[str]) -> None:
        raft, names = self._raft, " ".join(sorted(methods)).encode()
        peers = sorted(set(raft.configuration.members()) - {raft.id})
        self._send([Extension(raft.term, raft.id, peer, STALL_EXTENSION, names) for peer in peers])

    def on_report(self, message: Extension) -> None:
        if methods := frozenset(message.payload.decode().split()):
            self.reports[message.src] = StallReport(methods, self._clock.read() + REPORT_LIFETIME_SECONDS)
        else:
            self.reports.pop(message.src, None)

    def has_stalled_a_peer(self, methods: frozenset[str]) -> bool:
        return any(not methods.isdisjoint(report.methods) for report in self._current_reports().values())

    def _current_reports(self) -> dict[NodeId, StallReport]:
        now = self._clock.read()
        self.reports = {node: report for node, report in self.reports.items() if report.expires_at > now}
        return self.reports
