"""The six parts of a replica, in the order in which they are built. A part may use only those above it.

A new component goes into one part, which builds it, routes messages to it, and passes on `reject_all`, `check` and
`close`. Only work that is due in a turn also needs a test in `Replica._housekeeping` and `Replica.next_deadline`.
"""

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any

from rayraft.machine.checks.determinism import Evidence
from rayraft.raft.types import (
    InstallSnapshot,
    InstallSnapshotResponse,
    SnapshotRequest,
    StateDigest,
    StepsReport,
    StepsRequest,
)
from rayraft.replica.administration import AdminRequestHandler
from rayraft.replica.admission import Admission
from rayraft.replica.agreement.agreement import ResultAgreement
from rayraft.replica.applying import EntryApplier
from rayraft.replica.archiving import Archiving
from rayraft.replica.client_liveness import Liveness
from rayraft.replica.due_timers import ScheduledCallProposer
from rayraft.replica.faults.divergence_check import DivergenceCheck
from rayraft.replica.faults.halting import HaltedNodeRecovery
from rayraft.replica.faults.replay_check import ReplayCheck
from rayraft.replica.faults.watchdog import SlowLeaderWatchdog, StallMonitor
from rayraft.replica.fragmenting import Fragmenter
from rayraft.replica.group_commit import Collector
from rayraft.replica.keepalive import Keepalive
from rayraft.replica.log_sync import BackgroundSync, SyncPolicy
from rayraft.replica.log_time import LogTime
from rayraft.replica.memory.state_reader import InlineReader, StateReader
from rayraft.replica.proposing import Proposer
from rayraft.replica.queries.query_runner import QueryRunner
from rayraft.replica.queries.read_path import ReadHandler
from rayraft.replica.queries.stalls import STALL_EXTENSION, QueryStalls
from rayraft.replica.queries.turn_order import TurnOrder
from rayraft.replica.queries.waiters import WaiterHandler
from rayraft.replica.queries.watches import WatchHandler
from rayraft.replica.queries.writers import WRITERS_EXTENSION, WriterRecorder
from rayraft.replica.rebuilding import StateRebuilder
from rayraft.replica.reverting import StrayReverter
from rayraft.replica.shared import Shared
from rayraft.replica.snapshots.compaction import Compaction
from rayraft.replica.snapshots.exchange import SnapshotExchange
from rayraft.replica.snapshots.planned_snapshots import PlannedSnapshots
from rayraft.replica.snapshots.snapshotter import Snapshotter
from rayraft.replica.snapshots.transfer import SnapshotSender
from rayraft.replica.tracing import Tracing
from rayraft.storage.protocol import BackgroundSyncStore

WATCHDOG_WINDOW_ELECTION_TIMEOUTS = 10  # the period over which a leader counts its slow turns

type Handlers = Mapping[type | str, Callable[[Any], None]]  # by the type of a message, or the kind of an `Extension`


class Part:
    """A group of components. Each method does nothing unless one of them needs it."""

    handlers: Handlers = MappingProxyType({})

    def reject_all(self, data: bytes) -> None:
        """Reply with ``data`` to every caller that waits in this part."""

    def check(self) -> None:
        """Raise AssertionError if a component's invariants are violated."""

    def close(self) -> None:
        """Stop this part's background work."""


class Checks(Part):
    """Compares a replay with the first execution, and this node's state and results with those of the others."""

    def __init__(
        self, shared: Shared, digester: StateReader | None, on_divergence: Callable[[Evidence], None] | None
    ) -> None:
        self.replay_check = ReplayCheck(shared)
        self.divergence_check = DivergenceCheck(shared, digester or InlineReader(), self.replay_check, on_divergence)
        self.agreement: ResultAgreement | None = None  # see `Replica.enable_agreement`
        self.handlers = {StateDigest: self.divergence_check.on_digest_report}

    def reject_all(self, data: bytes) -> None:
        if self.agreement is not None:
            self.agreement.reject_all(data)

    def check(self) -> None:
        self.replay_check.check()

    def close(self) -> None:
        self.divergence_check.digester.cancel()


class Applying(Part):
    """Applies committed entries, and keeps the callers that wait for one."""

    def __init__(self, shared: Shared, checks: Checks) -> None:
        self.keepalive = Keepalive(shared)
        self.applier = EntryApplier(shared, checks.divergence_check, checks.replay_check, self.keepalive)
        self.admission = Admission(shared.machine.sessions)
        self.admin_handler = AdminRequestHandler(shared, self.applier)

    def reject_all(self, data: bytes) -> None:
        self.admission.reject_all(data)
        self.admin_handler.reject_all(data)


class Snapshots(Part):
    """Takes, sends and installs snapshots, and rebuilds the state from them."""

    def __init__(self, shared: Shared, checks: Checks, applying: Applying, snapshotter: Snapshotter) -> None:
        applier = applying.applier
        self.sender = SnapshotSender(shared.snapshot_store, bytes_per_second=shared.config.snapshot_bytes_per_second)
        self.compaction = Compaction(
            shared, snapshotter, applier, checks.divergence_check, self.sender, applying.admission
        )
        self.planned = PlannedSnapshots(shared, self.compaction, checks.divergence_check, checks.replay_check)
        self.exchange = SnapshotExchange(shared, self.sender, self.compaction)
        self.recovery = HaltedNodeRecovery(shared, applier, self.compaction)
        self.rebuilder = StateRebuilder(shared, applier, self.compaction, applying.keepalive)
        self.reverter = StrayReverter(shared, self.rebuilder, applying.keepalive)
        applier.revert = self.reverter.revert  # reverting applies entries, so each needs the other
        self.handlers = {
            InstallSnapshot: self.exchange.on_chunk,
            InstallSnapshotResponse: self.exchange.on_response,
            SnapshotRequest: self.exchange.on_snapshot_request,
        }

    def close(self) -> None:
        self.compaction.close()


class Timing(Part):
    """Keeps log time, and proposes the calls that are due after a time or after a client's exit."""

    def __init__(self, shared: Shared, checks: Checks) -> None:
        self.log_time = LogTime(shared)
        self.liveness = Liveness(shared.config.silence)
        self.scheduled_calls = ScheduledCallProposer(shared, self.log_time, self.liveness, checks.replay_check)


class Reads(Part):
    """Serves queries, and the polls that wait for events or for a guard."""

    def __init__(self, shared: Shared, timing: Timing) -> None:
        self.stalls = QueryStalls(shared)
        self.query_runner = QueryRunner(shared, self.stalls)
        self.collector = Collector()
        self.read_handler = ReadHandler(shared, self.query_runner, self.collector)
        self.watch_handler = WatchHandler(shared, self.query_runner, timing.scheduled_calls, timing.liveness)
        self.waiters = WaiterHandler(shared)
        self.handlers = {STALL_EXTENSION: self.stalls.on_report}

    def reject_all(self, data: bytes) -> None:
        self.read_handler.reject_all(data)
        self.watch_handler.reject_all(data)
        self.waiters.reject_all(data)
        self.query_runner.reject_all(data)

    def check(self) -> None:
        self.query_runner.check()
        self.waiters.check()
        self.watch_handler.check()
        self.collector.check()

    def close(self) -> None:
        self.query_runner.close()


class Writes(Part):
    """Turns requests into entries, syncs and archives them, and notices when this node is too slow to lead."""

    def __init__(
        self,
        shared: Shared,
        checks: Checks,
        applying: Applying,
        snapshots: Snapshots,
        timing: Timing,
        reads: Reads,
        background_store: BackgroundSyncStore | None,
    ) -> None:
        self.fragmenter = Fragmenter(shared, applying.keepalive)
        self.archiving = Archiving(shared, snapshots.compaction, snapshots.planned, timing.log_time)
        self.turn_order = TurnOrder(reads.waiters, shared.machine.guarded_calls, applying.admission)
        self.collector = Collector(sibling=reads.collector)
        self.proposer = Proposer(
            shared,
            collector=self.collector,
            admission=applying.admission,
            fragmenter=self.fragmenter,
            log_time=timing.log_time,
            replay_check=checks.replay_check,
            archiving=self.archiving,
            planned_snapshots=snapshots.planned,
            waiters=reads.waiters,
            turn_order=self.turn_order,
        )
        self.writer_recorder = WriterRecorder(shared, self.proposer)

        self.tracing = Tracing(shared)
        self.sync_policy = SyncPolicy()
        self.background_sync: BackgroundSync | None = None
        if background_store is not None:
            self.background_sync = BackgroundSync(shared, background_store, self.tracing, self.sync_policy)
        timeout = shared.config.raft.election_timeout
        self.watchdog = SlowLeaderWatchdog(
            slow=shared.config.slow_turn * timeout, window=WATCHDOG_WINDOW_ELECTION_TIMEOUTS * timeout
        )
        self.stall_monitor = StallMonitor(
            shared, self.watchdog, self.background_sync, self.fragmenter, applying.keepalive, snapshots.sender
        )
        self.handlers = {
            WRITERS_EXTENSION: self.writer_recorder.on_report,
            StepsRequest: self.tracing.on_span_request,
            StepsReport: self.tracing.on_span_report,
        }

    def reject_all(self, data: bytes) -> None:
        self.fragmenter.clear()
        self.archiving.reject_all(data)
        self.proposer.reject_all(data)  # last of all, because a rejected caller may have submitted again

    def check(self) -> None:
        self.fragmenter.check()
        self.archiving.check()
        self.turn_order.check()
        self.collector.check()
        self.proposer.check()
