"""Fault-tolerant Python objects: replicate a plain class across Ray actors with Raft, durable on a majority."""

from rayraft.archive.options import Archive
from rayraft.archive.source import ArchiveStatus
from rayraft.client.config import ClientConfig
from rayraft.client.handle import Batch, Handle
from rayraft.client.identity import this_process
from rayraft.client.paging import iterate
from rayraft.client.results import Result
from rayraft.client.trace import Trace
from rayraft.client.transactions import transaction
from rayraft.client.watch import Change, Watch, watch
from rayraft.coordination.flow import Flow, continue_as_new
from rayraft.coordination.flows import Flows
from rayraft.coordination.ledger import Part, Progress
from rayraft.coordination.locks import Election, Held, Leader, Lock, Semaphore
from rayraft.coordination.meetings import Barrier, Latch
from rayraft.coordination.patches import patched
from rayraft.coordination.pauses import receive, sleep
from rayraft.coordination.queues import Job, Queue
from rayraft.coordination.schedules import Schedule
from rayraft.coordination.steps import as_completed, step, this_step, wait, wait_first
from rayraft.coordination.tasks import Failure
from rayraft.errors import (
    ArchiveError,
    ArchiveFenced,
    ArchiveInUse,
    ArchiveUnavailable,
    BadCall,
    BadConfiguration,
    BadHistory,
    ClassNotLoadable,
    ClientClosed,
    CommandFailed,
    CommandTimeout,
    DamagedArchive,
    DamagedBackup,
    DamagedLog,
    DamagedSnapshot,
    DirectoryInUse,
    DiskFailed,
    DiskFull,
    FlowStopped,
    FlowTimeout,
    GroupExists,
    LockLost,
    LostDisk,
    MembershipRefused,
    NodeRemoved,
    NonRetryableError,
    NoQuorum,
    NoSuchGroup,
    NotEnoughMachines,
    Overloaded,
    QueryAborted,
    RayraftError,
    SessionExpired,
    StaleFence,
    StateDiverged,
    StepTimeout,
    StorageError,
    TooStale,
    Unreadable,
    UpgradeFailed,
    WrongArchive,
    WrongDirectory,
    WrongGroup,
    WrongVersion,
)
from rayraft.lab.bench.benchmark import benchmark
from rayraft.machine.code.former_names import formerly, renamed_from
from rayraft.machine.coordination.coordinator import Coordinator
from rayraft.machine.determinism import check_determinism
from rayraft.machine.disk.disk_dict import DiskDict
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.keyvalue_disk import DiskKeyValue
from rayraft.machine.marks import command, query
from rayraft.machine.moment import after, after_end, cancel, emit, new_token, now, on_process_exit
from rayraft.machine.parting import by_key
from rayraft.machine.typed import Replicated
from rayraft.ray.cluster import Cluster, forget
from rayraft.ray.connecting import connect
from rayraft.ray.placement import Placement
from rayraft.ray.restore import restore
from rayraft.ray.settings import Settings
from rayraft.ray.starting import start
from rayraft.storage.backup import BackupHeader
from rayraft.versions import __version__ as __version__

__all__ = [
    "Archive",
    "ArchiveError",
    "ArchiveFenced",
    "ArchiveInUse",
    "ArchiveStatus",
    "ArchiveUnavailable",
    "BackupHeader",
    "BadCall",
    "BadConfiguration",
    "BadHistory",
    "Barrier",
    "Batch",
    "Change",
    "ClassNotLoadable",
    "ClientClosed",
    "ClientConfig",
    "Cluster",
    "CommandFailed",
    "CommandTimeout",
    "Coordinator",
    "DamagedArchive",
    "DamagedBackup",
    "DamagedLog",
    "DamagedSnapshot",
    "DirectoryInUse",
    "DiskDict",
    "DiskFailed",
    "DiskFull",
    "DiskKeyValue",
    "Election",
    "Failure",
    "Flow",
    "FlowStopped",
    "FlowTimeout",
    "Flows",
    "GroupExists",
    "Handle",
    "Held",
    "Job",
    "KeyValue",
    "Latch",
    "Leader",
    "Lock",
    "LockLost",
    "LostDisk",
    "MembershipRefused",
    "NoQuorum",
    "NoSuchGroup",
    "NodeRemoved",
    "NonRetryableError",
    "NotEnoughMachines",
    "Overloaded",
    "Part",
    "Placement",
    "Progress",
    "QueryAborted",
    "Queue",
    "RayraftError",
    "Replicated",
    "Result",
    "Schedule",
    "Semaphore",
    "SessionExpired",
    "Settings",
    "StaleFence",
    "StateDiverged",
    "StepTimeout",
    "StorageError",
    "TooStale",
    "Trace",
    "Unreadable",
    "UpgradeFailed",
    "Watch",
    "WrongArchive",
    "WrongDirectory",
    "WrongGroup",
    "WrongVersion",
    "after",
    "after_end",
    "as_completed",
    "benchmark",
    "by_key",
    "cancel",
    "check_determinism",
    "command",
    "connect",
    "continue_as_new",
    "emit",
    "forget",
    "formerly",
    "iterate",
    "new_token",
    "now",
    "on_process_exit",
    "patched",
    "query",
    "receive",
    "renamed_from",
    "restore",
    "sleep",
    "start",
    "step",
    "this_process",
    "this_step",
    "transaction",
    "wait",
    "wait_first",
    "watch",
]
