"""Online backup: one node takes a snapshot, and the caller downloads it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import ray

from rayraft.errors import BadConfiguration, DiskFailed, NoQuorum
from rayraft.raft.types import NodeId
from rayraft.ray.operate.actors import error_message, format_node_reasons, result_of
from rayraft.ray.operate.deadlines import deadline_expired, deadline_from_timeout_argument
from rayraft.ray.operate.group import GroupActors
from rayraft.ray.process.backup_source import BACKUP_ABANDONED_AFTER_SECONDS
from rayraft.storage.backup import BackupHeader, BackupWriter

LEADER_TIMEOUT_SECONDS = 30.0  # a group without a leader for this long has lost its quorum


class _BackupUnavailable(Exception):
    """This node cannot provide a backup, but another node may."""


@deadline_from_timeout_argument
def take_backup(cluster: GroupActors, path: str | Path, *, timeout_s: float) -> BackupHeader:
    """Write a backup to ``path``. Implements `Cluster.backup`."""
    path = Path(path).expanduser()
    if path.is_dir():
        raise BadConfiguration(f"{str(path)!r} is a directory: pass the path of the file to write the backup to")
    if not path.parent.is_dir():
        raise DiskFailed(f"cannot write {path} because the directory {path.parent} does not exist: create it first")
    failed: dict[NodeId, object] = {}
    leader = cluster.leader(min(timeout_s, LEADER_TIMEOUT_SECONDS))
    # Try the leader last to keep load off it.
    for node in sorted(cluster.nodes, key=lambda node: (node == leader, node)):
        try:
            return _download_backup(cluster.actor(node), path)
        except _BackupUnavailable as error:
            failed[node] = error
    reasons = format_node_reasons(failed)
    raise NoQuorum(
        f"no node of {cluster.name!r} could provide a backup ({reasons}): see `rayraft status {cluster.name}`"
    )


def _download_backup(actor: Any, path: Path) -> BackupHeader:
    def ask(method: Any, *arguments: Any) -> Any:
        if deadline_expired():
            raise _BackupUnavailable("timed out: pass a larger timeout_s")
        answer = result_of(method.remote(*arguments), 2 * BACKUP_ABANDONED_AFTER_SECONDS)
        if isinstance(answer, Exception):
            raise _BackupUnavailable(" ".join(error_message(answer).split()))
        return answer

    ticket = ask(actor.backup_begin)
    try:
        while (header := ask(actor.backup_header, ticket)) is None:
            pass  # each call is a long poll
        with BackupWriter(path) as writer:
            writer.write_header(header)
            received = 0
            while received < header.snapshot_bytes:
                data = ask(actor.backup_read, ticket, received)
                if not data:
                    raise _BackupUnavailable(
                        f"its snapshot is truncated after {received} of {header.snapshot_bytes} bytes"
                    )
                writer.write(data)
                received += len(data)
            return writer.commit()
    finally:
        if ray.is_initialized():
            actor.backup_end.remote(ticket)
