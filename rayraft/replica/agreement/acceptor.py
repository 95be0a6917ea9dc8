"""What one node has vouched for, across terms and restarts."""

from rayraft.machine.checks.results import NO_CHECKSUM, Checksum, ResultChain
from rayraft.raft.log import RaftLog
from rayraft.replica.faults.health import StateHealth
from rayraft.storage.crash_marker import CrashMarker


class Acceptor:
    """Holds ``accepted``, the latest checksum whose results a caller may have heard on the word of this node.

    A leader proposes only checksums from its own no-op on, so a higher index also means the same or a later leader.

    1. ``accepted`` never goes back. It outlives the process in the `CrashMarker`, and a power loss as far as the log or
       the snapshot has it.
    2. This node's state has the results of some leader up to `StateHealth.matched_results`.
    3. This node's state has the results of a majority up to ``agreed``.
    """

    def __init__(self, log: RaftLog, chain: ResultChain, health: StateHealth, marker: CrashMarker) -> None:
        self._log = log
        self._chain = chain
        self._health = health
        self._marker = marker
        self._logged = NO_CHECKSUM
        self.accepted = NO_CHECKSUM
        self.agreed = 0
        term, stored = marker.accepted_results()
        if term and log.term(stored[0]) == term:  # otherwise it is of another log, or the snapshot is newer
            self.accepted = Checksum(*stored)
        chain.keep_from = self.accepted.entry
        self.on_restored()

    def on_restored(self) -> None:
        """Continue from a snapshot that has just been loaded. A recorded snapshot has a leader's results."""
        self.agreed = 0
        self._health.matched_results = 0
        self.match(self._chain.history[0])

    def accept(self, checksum: Checksum) -> None:
        if checksum.entry > self.accepted.entry:
            self.accepted = checksum
            self._chain.keep_from = checksum.entry
            self._marker.record_accepted_results(self._log.term(checksum.entry) or 0, checksum)

    def match(self, checksum: Checksum) -> None:
        """Accept a checksum that this node's state has."""
        self.accept(checksum)
        if checksum.entry > self._health.matched_results:
            self._health.matched_results = checksum.entry

    def learn_from_log(self) -> None:
        """Accept the latest agreement that the applied log records, which is how a replay is checked."""
        logged = self._chain.logged
        if logged is self._logged or logged.entry <= self.agreed:
            return
        self._logged = logged
        if self._chain.has(logged):
            self.match(logged)
            self.agreed = logged.entry
        else:
            self.accept(logged)
