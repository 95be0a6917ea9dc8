"""Fault-tolerant Python objects: replicate a plain class across Ray actors with Raft, durable on a majority.

Start with `ray/startup/start.py` (`start`), `machine/api/decorators.py` (`command` and `query`) and `client/handle.py`.
This module only lists the public names, which load on first use. `docs/contributing/design.md` describes the layers.
"""

import sys as _sys
from typing import TYPE_CHECKING

from rayraft.formats.importer import install_stored_names as _install_stored_names
from rayraft.util import lazy
from rayraft.util.version_guard import VersionGuard as _VersionGuard

# Type checkers read these imports, and the program reads the table below. A test keeps the two equal.
if TYPE_CHECKING:
    from rayraft.archive.options import Archive as Archive
    from rayraft.archive.upload.source import ArchiveStatus as ArchiveStatus
    from rayraft.bench.benchmark import benchmark as benchmark
    from rayraft.client.config import ClientConfig as ClientConfig
    from rayraft.client.handle import Batch as Batch
    from rayraft.client.method_names import get_method as get_method
    from rayraft.client.modifying import modify as modify
    from rayraft.client.paging import iterate as iterate
    from rayraft.client.peeking import peek as peek
    from rayraft.client.process.identity import this_process as this_process
    from rayraft.client.trace import Trace as Trace
    from rayraft.client.transactions import transaction as transaction
    from rayraft.client.watches.watch import Change as Change
    from rayraft.client.watches.watch import Watch as Watch
    from rayraft.client.watches.watch import watch as watch
    from rayraft.connecting import connect as connect
    from rayraft.coordination.barriers import Barrier as Barrier
    from rayraft.coordination.barriers import Latch as Latch
    from rayraft.coordination.locks import Election as Election
    from rayraft.coordination.locks import Held as Held
    from rayraft.coordination.locks import Leader as Leader
    from rayraft.coordination.locks import Lock as Lock
    from rayraft.coordination.locks import Semaphore as Semaphore
    from rayraft.coordination.progress import Part as Part
    from rayraft.coordination.progress import Progress as Progress
    from rayraft.coordination.queues import Job as Job
    from rayraft.coordination.queues import JobBatch as JobBatch
    from rayraft.coordination.queues import Queue as Queue
    from rayraft.coordination.tasks import Failure as Failure
    from rayraft.durable_actors.decorator import durable as durable
    from rayraft.durable_actors.decorator import save as save
    from rayraft.errors import AccessDenied as AccessDenied
    from rayraft.errors import AlreadyApplied as AlreadyApplied
    from rayraft.errors import ArchiveError as ArchiveError
    from rayraft.errors import ArchiveFenced as ArchiveFenced
    from rayraft.errors import ArchiveInUse as ArchiveInUse
    from rayraft.errors import ArchiveUnavailable as ArchiveUnavailable
    from rayraft.errors import BadCall as BadCall
    from rayraft.errors import BadConfiguration as BadConfiguration
    from rayraft.errors import BadHistory as BadHistory
    from rayraft.errors import ClassNotLoadable as ClassNotLoadable
    from rayraft.errors import ClientClosed as ClientClosed
    from rayraft.errors import CommandFailed as CommandFailed
    from rayraft.errors import CommandTimeout as CommandTimeout
    from rayraft.errors import DamagedArchive as DamagedArchive
    from rayraft.errors import DamagedBackup as DamagedBackup
    from rayraft.errors import DamagedLog as DamagedLog
    from rayraft.errors import DamagedSnapshot as DamagedSnapshot
    from rayraft.errors import DirectoryInUse as DirectoryInUse
    from rayraft.errors import DiskFailed as DiskFailed
    from rayraft.errors import DiskFull as DiskFull
    from rayraft.errors import FlowStopped as FlowStopped
    from rayraft.errors import FlowTimeout as FlowTimeout
    from rayraft.errors import GatewayError as GatewayError
    from rayraft.errors import GroupExists as GroupExists
    from rayraft.errors import LockLost as LockLost
    from rayraft.errors import LostDisk as LostDisk
    from rayraft.errors import MembershipRefused as MembershipRefused
    from rayraft.errors import NodeRemoved as NodeRemoved
    from rayraft.errors import NonRetryableError as NonRetryableError
    from rayraft.errors import NoQuorum as NoQuorum
    from rayraft.errors import NoSuchGroup as NoSuchGroup
    from rayraft.errors import NotEnoughMachines as NotEnoughMachines
    from rayraft.errors import Overloaded as Overloaded
    from rayraft.errors import PartsFailed as PartsFailed
    from rayraft.errors import QueryAborted as QueryAborted
    from rayraft.errors import RayraftError as RayraftError
    from rayraft.errors import ReplayRefused as ReplayRefused
    from rayraft.errors import SessionExpired as SessionExpired
    from rayraft.errors import StaleFence as StaleFence
    from rayraft.errors import StateDiverged as StateDiverged
    from rayraft.errors import StepTimeout as StepTimeout
    from rayraft.errors import StorageError as StorageError
    from rayraft.errors import TooStale as TooStale
    from rayraft.errors import Unreadable as Unreadable
    from rayraft.errors import UpgradeFailed as UpgradeFailed
    from rayraft.errors import WrongArchive as WrongArchive
    from rayraft.errors import WrongDirectory as WrongDirectory
    from rayraft.errors import WrongGroup as WrongGroup
    from rayraft.errors import WrongVersion as WrongVersion
    from rayraft.front_actor.actor import as_actor as as_actor
    from rayraft.machine.api.context import after as after
    from rayraft.machine.api.context import cancel as cancel
    from rayraft.machine.api.context import emit as emit
    from rayraft.machine.api.context import new_token as new_token
    from rayraft.machine.api.context import now as now
    from rayraft.machine.api.context import on_process_exit as on_process_exit
    from rayraft.machine.api.context import uuid4 as uuid4
    from rayraft.machine.api.context import wall_time as wall_time
    from rayraft.machine.api.decorators import command as command
    from rayraft.machine.api.decorators import query as query
    from rayraft.machine.checks.determinism import check_determinism as check_determinism
    from rayraft.machine.code.former_names import renamed_from as renamed_from
    from rayraft.machine.disk.disk_dict import DiskDict as DiskDict
    from rayraft.machine.sharding.by_key import by_key as by_key
    from rayraft.ray.admin.cluster import Cluster as Cluster
    from rayraft.ray.admin.cluster import forget as forget
    from rayraft.ray.machines.placement import Placement as Placement
    from rayraft.ray.settings import Settings as Settings
    from rayraft.ray.startup.restore import restore as restore
    from rayraft.ray.startup.start import start as start
    from rayraft.ray.task_keys import task_key as task_key
    from rayraft.ray.typed_handles import Coordinator as Coordinator
    from rayraft.ray.typed_handles import DiskKeyValue as DiskKeyValue
    from rayraft.ray.typed_handles import Handle as Handle
    from rayraft.ray.typed_handles import KeyValue as KeyValue
    from rayraft.ray.typed_handles import Replicated as Replicated
    from rayraft.ray.typed_handles import Result as Result
    from rayraft.storage.backup import BackupHeader as BackupHeader
    from rayraft.versions import __version__ as __version__
    from rayraft.workflows.flow import Flow as Flow
    from rayraft.workflows.flow import continue_as_new as continue_as_new
    from rayraft.workflows.flows import Flows as Flows
    from rayraft.workflows.gathering import get as get
    from rayraft.workflows.gathering import wait_ready as wait_ready
    from rayraft.workflows.patches import patched as patched
    from rayraft.workflows.schedules import Schedule as Schedule
    from rayraft.workflows.steps import as_completed as as_completed
    from rayraft.workflows.steps import step as step
    from rayraft.workflows.steps import this_step as this_step
    from rayraft.workflows.steps import wait as wait
    from rayraft.workflows.steps import wait_first as wait_first
    from rayraft.workflows.waits import receive as receive
    from rayraft.workflows.waits import sleep as sleep

_MODULE_BY_NAME = {
    "Archive": "rayraft.archive.options",
    "as_actor": "rayraft.front_actor.actor",
    "ArchiveStatus": "rayraft.archive.upload.source",
    "ClientConfig": "rayraft.client.config",
    "Batch": "rayraft.client.handle",
    "Handle": "rayraft.client.handle",
    "this_process": "rayraft.client.process.identity",
    "get_method": "rayraft.client.method_names",
    "iterate": "rayraft.client.paging",
    "modify": "rayraft.client.modifying",
    "peek": "rayraft.client.peeking",
    "Result": "rayraft.client.results",
    "Trace": "rayraft.client.trace",
    "transaction": "rayraft.client.transactions",
    "Change": "rayraft.client.watches.watch",
    "Watch": "rayraft.client.watches.watch",
    "uuid4": "rayraft.machine.api.context",
    "wall_time": "rayraft.machine.api.context",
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
    "JobBatch": "rayraft.coordination.queues",
    "Queue": "rayraft.coordination.queues",
    "Schedule": "rayraft.workflows.schedules",
    "as_completed": "rayraft.workflows.steps",
    "step": "rayraft.workflows.steps",
    "this_step": "rayraft.workflows.steps",
    "wait": "rayraft.workflows.steps",
    "wait_first": "rayraft.workflows.steps",
    "Failure": "rayraft.coordination.tasks",
    "AccessDenied": "rayraft.errors",
    "AlreadyApplied": "rayraft.errors",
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
    "PartsFailed": "rayraft.errors",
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
    "renamed_from": "rayraft.machine.code.former_names",
    "Coordinator": "rayraft.machine.coordination.coordinator",
    "check_determinism": "rayraft.machine.checks.determinism",
    "DiskDict": "rayraft.machine.disk.disk_dict",
    "KeyValue": "rayraft.machine.keyvalue",
    "DiskKeyValue": "rayraft.machine.keyvalue_disk",
    "command": "rayraft.machine.api.decorators",
    "query": "rayraft.machine.api.decorators",
    "after": "rayraft.machine.api.context",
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
    "task_key": "rayraft.ray.task_keys",
    "durable": "rayraft.durable_actors.decorator",
    "save": "rayraft.durable_actors.decorator",
    "BackupHeader": "rayraft.storage.backup",
    "__version__": "rayraft.versions",
}

if not TYPE_CHECKING:  # to a type checker, a computed list would export nothing
    __all__ = sorted(_MODULE_BY_NAME.keys() - {"__version__"})

_sys.meta_path.insert(0, _VersionGuard())
_install_stored_names()
if "uwsgi" in _sys.modules:  # it reads its hooks before an application may have connected
    from rayraft.util import uwsgi as _uwsgi

    _uwsgi.wait_for_commands_after_requests()
lazy.add_lazy_attributes(__name__, _MODULE_BY_NAME)
lazy.load_if_ray_is_imported()
