"""Back up a group while it serves: one node saves its state, and the caller fetches the file."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import ray

from rayraft.errors import BadConfiguration, DiskFailed, NoQuorum
from rayraft.raft.types import NodeId
from rayraft.ray.operate.actors import cause_of, listed, result_of
from rayraft.ray.operate.deadlines import expired, sets_deadline
from rayraft.ray.operate.group import GroupActors
from rayraft.ray.process.backup_source import IDLE_SECONDS
from rayraft.storage.backup import BackupHeader, BackupWriter

LEADER_SECONDS = 30.0  # a group that has no leader for longer has lost its majority


class _Unable(Exception):
    """This node cannot give a backup, but another one may."""


@sets_deadline
def take_backup(cluster: GroupActors, path: str | Path, *, timeout_s: float) -> BackupHeader:
    """Write a backup to ``path``, as `Cluster.backup` does."""
    path = Path(path).expanduser()
    if path.is_dir():
        raise BadConfiguration(f"{str(path)!r} is a directory: pass the path of the file to write the backup to")
    if not path.parent.is_dir():
        raise DiskFailed(f"{path} cannot be written, because there is no directory {path.parent}: create it first")
    failed: dict[NodeId, object] = {}
    leader = cluster.leader(min(timeout_s, LEADER_SECONDS))
    for node in sorted(cluster.nodes, key=lambda node: (node == leader, node)):  # ask the leader last, to spare it
        try:
            return _fetch(cluster.actor(node), path)
        except _Unable as error:
            failed[node] = error
    reasons = listed(failed)
    raise NoQuorum(f"no node of {cluster.name!r} could give a backup ({reasons}): see `rayraft status {cluster.name}`")


def _fetch(actor: Any, path: Path) -> BackupHeader:
    def ask(method: Any, *arguments: Any) -> Any:
        if expired():
            raise _Unable("the time is over: pass a larger timeout_s")
        answer = result_of(method.remote(*arguments), 2 * IDLE_SECONDS)
        if isinstance(answer, Exception):
            raise _Unable(" ".join(cause_of(answer).split()))
        return answer

    ticket = ask(actor.backup_begin)
    try:
        while (header := ask(actor.backup_header, ticket)) is None:
            pass  # each call waits for a while
        with BackupWriter(path) as writer:
            writer.write_header(header)
            held = 0
            while held < header.snapshot_bytes:
                data = ask(actor.backup_read, ticket, held)
                if not data:
                    raise _Unable(f"its file ends after {held} of {header.snapshot_bytes} bytes")
                writer.write(data)
                held += len(data)
            return writer.commit()
    finally:
        if ray.is_initialized():
            actor.backup_end.remote(ticket)
