"""Fault-tolerant Python objects: replicate a plain class across Ray actors with Raft, durable on a majority.

Start with `ray/starting.py` (`start`), `machine/marks.py` (`command` and `query`) and `client/handle.py`. This module
only lists the public names, which load on first use. `docs/contributing/how-it-works.md` describes the layers.
"""

from typing import TYPE_CHECKING

from rayraft.legacy.importer import install_old_names as _install_old_names

_install_old_names()

from rayraft import lazy  # noqa: E402

if TYPE_CHECKING:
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
    from rayraft.connecting import connect
    from rayraft.coordination.flow import Flow, continue_as_new
    from rayraft.coordination.flows import Flows
    from rayraft.coordination.gathering import get, wait_ready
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
        AccessDenied,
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
        GatewayError,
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
        ReplayRefused,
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
    from rayraft.ray.placement import Placement
    from rayraft.ray.restore import restore
    from rayraft.ray.settings import Settings
    from rayraft.ray.starting import start
    from rayraft.storage.backup import BackupHeader
    from rayraft.versions import __version__ as __version__

_MODULE_BY_NAME = {
    "Archive": "rayraft.archive.options",
    "ArchiveStatus": "rayraft.archive.source",
    "ClientConfig": "rayraft.client.config",
    "Batch": "rayraft.client.handle",
    "Handle": "rayraft.client.handle",
    "this_process": "rayraft.client.identity",
    "iterate": "rayraft.client.paging",
    "Result": "rayraft.client.results",
    "Trace": "rayraft.client.trace",
    "transaction": "rayraft.client.transactions",
    "Change": "rayraft.client.watch",
    "Watch": "rayraft.client.watch",
    "watch": "rayraft.client.watch",
    "Flow": "rayraft.coordination.flow",
    "continue_as_new": "rayraft.coordination.flow",
    "Flows": "rayraft.coordination.flows",
    "get": "rayraft.coordination.gathering",
    "wait_ready": "rayraft.coordination.gathering",
    "Part": "rayraft.coordination.ledger",
    "Progress": "rayraft.coordination.ledger",
    "Election": "rayraft.coordination.locks",
    "Held": "rayraft.coordination.locks",
    "Leader": "rayraft.coordination.locks",
    "Lock": "rayraft.coordination.locks",
    "Semaphore": "rayraft.coordination.locks",
    "Barrier": "rayraft.coordination.meetings",
    "Latch": "rayraft.coordination.meetings",
    "patched": "rayraft.coordination.patches",
    "receive": "rayraft.coordination.pauses",
    "sleep": "rayraft.coordination.pauses",
    "Job": "rayraft.coordination.queues",
    "Queue": "rayraft.coordination.queues",
    "Schedule": "rayraft.coordination.schedules",
    "as_completed": "rayraft.coordination.steps",
    "step": "rayraft.coordination.steps",
    "this_step": "rayraft.coordination.steps",
    "wait": "rayraft.coordination.steps",
    "wait_first": "rayraft.coordination.steps",
    "Failure": "rayraft.coordination.tasks",
    "AccessDenied": "rayraft.errors",
    "ArchiveError": "rayraft.errors",
    "ArchiveFenced": "rayraft.errors",
    "ArchiveInUse": "rayraft.errors",
    "ArchiveUnavailable": "rayraft.errors",
    "BadCall": "rayraft.errors",
    "BadConfiguration": "rayraft.errors",
    "BadHistory": "rayraft.errors",
    "ClassNotLoadable": "rayraft.errors",
    "ClientClosed": "rayraft.errors",
    "CommandFailed": "rayraft.errors",
    "CommandTimeout": "rayraft.errors",
    "DamagedArchive": "rayraft.errors",
    "DamagedBackup": "rayraft.errors",
    "DamagedLog": "rayraft.errors",
    "DamagedSnapshot": "rayraft.errors",
    "DirectoryInUse": "rayraft.errors",
    "DiskFailed": "rayraft.errors",
    "DiskFull": "rayraft.errors",
    "FlowStopped": "rayraft.errors",
    "FlowTimeout": "rayraft.errors",
    "GatewayError": "rayraft.errors",
    "GroupExists": "rayraft.errors",
    "LockLost": "rayraft.errors",
    "LostDisk": "rayraft.errors",
    "MembershipRefused": "rayraft.errors",
    "NodeRemoved": "rayraft.errors",
    "NonRetryableError": "rayraft.errors",
    "NoQuorum": "rayraft.errors",
    "NoSuchGroup": "rayraft.errors",
    "NotEnoughMachines": "rayraft.errors",
    "Overloaded": "rayraft.errors",
    "QueryAborted": "rayraft.errors",
    "RayraftError": "rayraft.errors",
    "ReplayRefused": "rayraft.errors",
    "SessionExpired": "rayraft.errors",
    "StaleFence": "rayraft.errors",
    "StateDiverged": "rayraft.errors",
    "StepTimeout": "rayraft.errors",
    "StorageError": "rayraft.errors",
    "TooStale": "rayraft.errors",
    "Unreadable": "rayraft.errors",
    "UpgradeFailed": "rayraft.errors",
    "WrongArchive": "rayraft.errors",
    "WrongDirectory": "rayraft.errors",
    "WrongGroup": "rayraft.errors",
    "WrongVersion": "rayraft.errors",
    "benchmark": "rayraft.lab.bench.benchmark",
    "formerly": "rayraft.machine.code.former_names",
    "renamed_from": "rayraft.machine.code.former_names",
    "Coordinator": "rayraft.machine.coordination.coordinator",
    "check_determinism": "rayraft.machine.determinism",
    "DiskDict": "rayraft.machine.disk.disk_dict",
    "KeyValue": "rayraft.machine.keyvalue",
    "DiskKeyValue": "rayraft.machine.keyvalue_disk",
    "command": "rayraft.machine.marks",
    "query": "rayraft.machine.marks",
    "after": "rayraft.machine.moment",
    "after_end": "rayraft.machine.moment",
    "cancel": "rayraft.machine.moment",
    "emit": "rayraft.machine.moment",
    "new_token": "rayraft.machine.moment",
    "now": "rayraft.machine.moment",
    "on_process_exit": "rayraft.machine.moment",
    "by_key": "rayraft.machine.parting",
    "Replicated": "rayraft.machine.typed",
    "Cluster": "rayraft.ray.cluster",
    "forget": "rayraft.ray.cluster",
    "connect": "rayraft.connecting",
    "Placement": "rayraft.ray.placement",
    "restore": "rayraft.ray.restore",
    "Settings": "rayraft.ray.settings",
    "start": "rayraft.ray.starting",
    "BackupHeader": "rayraft.storage.backup",
    "__version__": "rayraft.versions",
}

__all__ = [
    "AccessDenied",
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
    "GatewayError",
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
    "ReplayRefused",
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
    "get",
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
    "wait_ready",
    "watch",
]

if not TYPE_CHECKING:  # or type checkers would accept any name
    __getattr__, __dir__ = lazy.lazy_attributes(__name__, _MODULE_BY_NAME)
lazy.load_if_ray_is_imported()
