"""The values that the components of a replica have in common."""

from collections.abc import Callable
from dataclasses import dataclass

from rayraft.machine.protocol import StateMachine
from rayraft.raft.raft import Raft
from rayraft.raft.types import AnyMessage
from rayraft.replica.admission import ReplyCallback
from rayraft.replica.clock import TurnClock
from rayraft.replica.config import ReplicaConfig
from rayraft.replica.disk_state import DiskState
from rayraft.replica.faults.health import HaltReason, StateHealth
from rayraft.replica.histograms import ReplicaLatencies
from rayraft.replica.memory.pausing import ApplyPause
from rayraft.replica.status import Counters
from rayraft.storage.crash_marker import CrashMarker
from rayraft.storage.protocol import LogStore, SnapshotStore


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class Shared:
    """A component's first argument. It keeps the values that it uses, which saves a lookup at each use."""

    config: ReplicaConfig
    cluster_id: str
    may_fork: bool  # whether work may run in forked children and beside a standby thread
    raft: Raft
    machine: StateMachine
    log_store: LogStore
    snapshot_store: SnapshotStore
    crash_marker: CrashMarker
    disk: DiskState | None  # None if the rows of DiskDicts stay in memory
    clock: Callable[[], float]  # monotonic, in seconds
    wall_clock: Callable[[], float]
    turn_clock: TurnClock
    health: StateHealth
    apply_pause: ApplyPause
    counters: Counters
    latencies: ReplicaLatencies
    send: Callable[[list[AnyMessage]], None]
    halt: Callable[[HaltReason, int], None]  # `Replica.halt`
    submit: Callable[[bytes, ReplyCallback], None]  # `Replica.submit`
