"""Fault-tolerant Python objects: replicate a plain class across Ray actors with Raft, durable on a majority.

Start with `ray/startup/start.py` (`start`), `machine/api/decorators.py` (`command` and `query`) and `client/handle.py`.
This module only lists the public names, which load on first use. `docs/contributing/how-it-works.md` describes the
layers.
"""

from typing import TYPE_CHECKING

from rayraft.legacy.importer import install_old_names as _install_old_names

_install_old_names()

from rayraft.util import lazy  # noqa: E402

if TYPE_CHECKING:
    from rayraft.archive.options import Archive
    from rayraft.archive.upload.source import ArchiveStatus
    from rayraft.bench.benchmark import benchmark
    from rayraft.client.config import ClientConfig
    from rayraft.client.handle import Batch, Handle
    from rayraft.client.paging import iterate
    from rayraft.client.process.identity import this_process
    from rayraft.client.results import Result
    from rayraft.client.trace import Trace
    from rayraft.client.transactions import transaction
    from rayraft.client.watches.watch import Change, Watch, watch
    from rayraft.connecting import connect
    from rayraft.coordination.barriers import Barrier, Latch
    from rayraft.coordination.locks import Election, Held, Leader, Lock, Semaphore
    from rayraft.coordination.progress import Part, Progress
    from rayraft.coordination.queues import Job, Queue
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
    from rayraft.machine.api.context import after, after_end, cancel, emit, new_token, now, on_process_exit
    from rayraft.machine.api.decorators import command, query
    from rayraft.machine.checks.determinism import check_determinism
    from rayraft.machine.code.former_names import formerly, renamed_from
    from rayraft.machine.coordination.coordinator import Coordinator
    from rayraft.machine.disk.disk_dict import DiskDict
    from rayraft.machine.keyvalue import KeyValue
    from rayraft.machine.keyvalue_disk import DiskKeyValue
    from rayraft.machine.sharding.by_key import by_key
    from rayraft.machine.typed import Replicated
    from rayraft.ray.admin.cluster import Cluster, forget
    from rayraft.ray.machines.placement import Placement
    from rayraft.ray.settings import Settings
    from rayraft.ray.startup.restore import restore
    from rayraft.ray.startup.start import start
    from rayraft.storage.backup import BackupHeader
    from rayraft.versions import __version__ as __version__
    from rayraft.workflows.flow import Flow, continue_as_new
    from rayraft.workflows.flows import Flows
    from rayraft.workflows.gathering import get, wait_ready
    from rayraft.workflows.patches import patched
    from rayraft.workflows.schedules import Schedule
    from rayraft.workflows.steps import as_completed, step, this_step, wait, wait_first
    from rayraft.workflows.waits import receive, sleep

_MODULE_BY_NAME = {
    "Archive": "rayraft.archive.options",
    "ArchiveStatus": "rayraft.archive.upload.source",
    "ClientConfig": "rayraft.client.config",
    "Batch": "rayraft.client.handle",
    "Handle": "rayraft.client.handle",
    "this_process": "rayraft.client.process.identity",
    "iterate": "rayraft.client.paging",
    "Result": "rayraft.client.results",
    "Trace": "rayraft.client.trace",
    "transaction": "rayraft.client.transactions",
    "Change": "rayraft.client.watches.watch",
    "Watch": "rayraft.client.watches.watch",
    "watch": "rayraft.client.watches.watch",
    "Flow": "rayraft.workflows.flow",
    "continue_as_new": "rayraft.workflows.flow",
    "Flows": "rayraft.workflows.flows",
    "get": "rayraft.workflows.gathering",
    "wait_ready": "rayraft.workflows.gathering",
    "Part": "rayraft.coordination.progress",
    "Progress": "rayraft.coordination.progress",
    "Election": "rayraft.coordination.locks",
    "Held": "rayraft.coordination.locks",
    "Leader": "rayraft.coordination.locks",
    "Lock": "rayraft.coordination.locks",
    "Semaphore": "rayraft.coordination.locks",
    "Barrier": "rayraft.coordination.barriers",
    "Latch": "rayraft.coordination.barriers",
    "patched": "rayraft.workflows.patches",
    "receive": "rayraft.workflows.waits",
    "sleep": "rayraft.workflows.waits",
    "Job": "rayraft.coordination.queues",
    "Queue": "rayraft.coordination.queues",
    "Schedule": "rayraft.workflows.schedules",
    "as_completed": "rayraft.workflows.steps",
    "step": "rayraft.workflows.steps",
    "this_step": "rayraft.workflows.steps",
    "wait": "rayraft.workflows.steps",
    "wait_first": "rayraft.workflows.steps",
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
    "benchmark": "rayraft.bench.benchmark",
    "formerly": "rayraft.machine.code.former_names",
    "renamed_from": "rayraft.machine.code.former_names",
    "Coordinator": "rayraft.machine.coordination.coordinator",
    "check_determinism": "rayraft.machine.checks.determinism",
    "DiskDict": "rayraft.machine.disk.disk_dict",
    "KeyValue": "rayraft.machine.keyvalue",
    "DiskKeyValue": "rayraft.machine.keyvalue_disk",
    "command": "rayraft.machine.api.decorators",
    "query": "rayraft.machine.api.decorators",
    "after": "rayraft.machine.api.context",
    "after_end": "rayraft.machine.api.context",
    "cancel": "rayraft.machine.api.context",
    "emit": "rayraft.machine.api.context",
    "new_token": "rayraft.machine.api.context",
    "now": "rayraft.machine.api.context",
    "on_process_exit": "rayraft.machine.api.context",
    "by_key": "rayraft.machine.sharding.by_key",
    "Replicated": "rayraft.machine.typed",
    "Cluster": "rayraft.ray.admin.cluster",
    "forget": "rayraft.ray.admin.cluster",
    "connect": "rayraft.connecting",
    "Placement": "rayraft.ray.machines.placement",
    "restore": "rayraft.ray.startup.restore",
    "Settings": "rayraft.ray.settings",
    "start": "rayraft.ray.startup.start",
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

lazy.add_lazy_attributes(__name__, _MODULE_BY_NAME)
lazy.load_if_ray_is_imported()
