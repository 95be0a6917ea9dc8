"""Describe a node for `rayraft status`, the supervisor and `start`."""

import contextlib
import os
from typing import Any

from rayraft.errors import (
    DiskFailed,
    LostDisk,
    RayraftError,
    ReplayRefused,
    StateDiverged,
    StorageError,
)
from rayraft.raft.types import NodeId
from rayraft.ray.actor_options import without_secrets
from rayraft.ray.process.lifecycle import NodeLifecycle
from rayraft.ray.process.metrics import resident_bytes
from rayraft.ray.reports import is_slow_command_error
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.replica import Replica, ReplicaStatus
from rayraft.replica.faults.divergence import Divergence
from rayraft.sharding.layout import known_shard_count
from rayraft.storage.guards.provenance import (
    Provenance,
    read_provenance,
)
from rayraft.versions import __version__


def report_or_slow_command(node: NodeLifecycle) -> Any:
    """Return the `node_report`, or a `slow_command_error` while a command occupies the node.

    That error is not raised, because Ray would log it in every caller that has stopped waiting for this node.
    """
    try:
        return node_report(node, gives_up=True)
    except RayraftError as error:
        if not is_slow_command_error(error):
            raise
        return error.with_traceback(None)


def node_report(node: NodeLifecycle, *, gives_up: bool = False) -> NodeReport:
    """Return the node's status, even if it is not serving. With ``gives_up``, do not wait for a slow command."""
    refused = node.guard_error() is not None
    running = node.loop is not None and node.state is NodeState.RUNNING and not refused
    replica = _replica_status(node, gives_up) if running else None
    archiving = node.loop.archiving if node.loop is not None and running else None
    held_points = archiving.branch_points if archiving is not None and archiving.is_held else None
    provenance = _provenance(node) if running else Provenance()
    state = NodeState.DIVERGED if replica is not None and replica.diverged else node.state
    return NodeReport(
        node_id=node.disk.spec.node_id,
        state=NodeState.FAILED if refused else state,
        error=node.error
        or _lost_directory_error(node)
        or _divergence_error(node.disk.spec.node_id, replica)
        or node.warning(),
        identity=node.disk.identity,
        pid=os.getpid(),
        directory=node.disk.spec.directory,
        methods=node.machine.methods if node.machine is not None else node.initial_methods,
        sealed=node.machine.sealed if node.machine is not None else {},
        host=os.uname().nodename,
        rss_bytes=resident_bytes(),
        disk_bytes=_directory_bytes(node.disk.spec.directory),
        replica=replica,
        home=node.disk.spec.home,
        places=dict(node.disk.locations),
        replaces=node.disk.spec.replaces,
        machine=node.machine.cls.__name__ if node.machine is not None else "",
        version=node.machine.version if node.machine is not None else 0,
        recovery=node.loop.recovery_seconds if node.loop is not None else None,
        niceness=os.getpriority(os.PRIO_PROCESS, 0),
        callers=node.loop.link_count if node.loop is not None else 0,
        memory_warning=node.size_monitor.warning if running and node.size_monitor is not None else "",
        launch=node.disk.spec.launch,
        is_held=held_points is not None,
        branch_points=held_points or (),
        own_archives=provenance.own_archives,
        copied_from=provenance.source,
        may_have_twin=provenance.may_have_twin,
        shard_count=known_shard_count(node.machine.services.shard) if node.machine is not None else 1,
        class_module=node.machine.cls.__module__ if node.machine is not None else "",
        release=__version__,
        actor_options=without_secrets(node.disk.spec.actor_options),
    )


def _replica_status(node: NodeLifecycle, gives_up: bool) -> ReplicaStatus | None:
    """Return the replica's status, or None if the node stops or fails before it can answer."""
    try:
        loop = node.running_loop()
        status: ReplicaStatus = loop.status(node.state_machine().methods) if gives_up else loop.run(Replica.status)
    except RayraftError:
        if node.loop is not None and not node.loop.stopped.is_set():
            raise
        return None
    return status


def _lost_directory_error(node: NodeLifecycle) -> LostDisk | None:
    """Check the directory now, because the monitor's last check may predate its deletion."""
    if node.disk_monitor is not None and node.state is NodeState.RUNNING:
        try:
            node.disk_monitor.check_files_exist()
        except LostDisk as error:
            return error.with_traceback(None)
        except OSError, DiskFailed:  # the next write reports a failing disk
            pass
    return None


def _provenance(node: NodeLifecycle) -> Provenance:
    """Return where the node's data came from. If its disk has just failed, assume that a copy may be running."""
    try:
        return read_provenance(node.disk.spec.directory)
    except StorageError:
        return Provenance(own_archives=(), may_have_twin=True)


def _divergence_error(node: NodeId, replica: ReplicaStatus | None) -> StateDiverged | None:
    """Return the error to report if the replicas diverged and this node may be wrong, or else None."""
    if replica is not None and replica.replay_refusal:
        return ReplayRefused(replica.replay_refusal)
    divergence: Divergence | None = replica.divergence if replica is not None else None
    if (
        replica is None
        or divergence is None
        or (divergence.over and not replica.diverged)
        or node not in divergence.nodes
    ):
        return None
    now = "not serving, and being rebuilt from another node's snapshot" if replica.diverged else "still serving"
    return StateDiverged(f"{divergence}; node {node}: {now}")


def _directory_bytes(directory: str) -> int:
    total = 0
    for folder, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(OSError):  # a running database creates and deletes files
                info = os.stat(os.path.join(folder, name))
                total += min(info.st_size, 512 * info.st_blocks)  # the tail of a write-ahead log is sparse
    return total
