"""Start a new group from a backup."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import cloudpickle

from rayraft.client.handle import DEFAULT_TIMEOUT_S, Handle
from rayraft.errors import BadConfiguration, DamagedBackup, NoQuorum, StorageError
from rayraft.machine.parting import check_reshardable
from rayraft.machine.user_class import unwrap_user_class
from rayraft.raft.types import Configuration, NodeId, SnapshotMeta
from rayraft.ray.cluster import Cluster
from rayraft.ray.names import is_shard, shard_number_of
from rayraft.ray.operate.actors import errors_by_node, format_node_reasons, gather
from rayraft.ray.operate.deadlines import deadline
from rayraft.ray.operate.upgrades import non_witness_members
from rayraft.ray.placement import PlacementLike, placement_of
from rayraft.ray.process.backup_source import CHUNK_BYTES
from rayraft.ray.settings import Settings
from rayraft.ray.spec import NodeReport
from rayraft.ray.spread.backups import backup_files, single_shard_error, verify_complete
from rayraft.ray.spread.cluster import check_routes
from rayraft.ray.starting import start_object
from rayraft.ray.startup.options import check_arguments
from rayraft.spread.resharding import decode_stored_table
from rayraft.storage.backup import BackupHeader, open_backup

if TYPE_CHECKING:
    from rayraft.ray.typed import ClassOf

_RETRY_ADVICE = "empty the new group's directories on every machine, and restore the backup again"


def restore(
    path: str | Path,
    machine: ClassOf[Any] | None = None,
    *,
    name: str,
    shards: int | None = None,
    nodes: int = 3,
    witnesses: int = 0,
    data_dir: str | Path,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    placement: PlacementLike = None,
    allow_colocated: bool = False,
    supervise: bool = True,
    settings: Settings | None = None,
    timeout_s: float = DEFAULT_TIMEOUT_S,
    start_timeout_s: float = 120.0,
) -> Handle:
    """Start a new object from the backup at ``path``, and return a handle once it is serving.

    The backup of a sharded object is a directory. It is restored to the same number of shards, or to ``shards``. An
    unsharded backup can also be restored to ``shards`` if its methods declare their routing (see `command`). With
    ``shards=1``, the new object has one shard and can be resharded later.

    The arguments are the same as for `start`. Without ``machine``, the class and its arguments are read from the file.
    **Unpickling runs code, so restore only files that you trust.** The group gets a new ID. Sessions of the old group's
    clients are not restored, so none of their commands is applied twice. The directories ``data_dir/node-i`` must be
    missing or empty.

    Raises DamagedBackup if the backup is damaged or lacks a shard, GroupExists, WrongDirectory, BadConfiguration or
    NoQuorum.
    """
    path = Path(path).expanduser()
    headers = verify_complete(path)
    files, (header, *_) = list(headers), headers.values()
    sharded = path.is_dir() or shards is not None or path == backup_files(path.parent, 1)[0]
    if machine is None:
        machine, args, kwargs = _class_from_backup(header, path)
    machine = unwrap_user_class(machine)
    voters = tuple(range(1, nodes + 1))
    configuration = Configuration(voters=voters, witnesses=voters[nodes - witnesses :])

    def plant(cluster: Cluster) -> None:
        _seed_nodes(cluster, files[shard_number_of(cluster.name)], configuration)

    if sharded:
        check_routes(machine, len(files) if shards is None else shards)
    if shards not in (None, len(files)):
        check_reshardable(machine)
    rules = placement_of(placement, allow_colocated=allow_colocated)
    options = check_arguments(machine, name, nodes, witnesses, data_dir, args, kwargs, rules, settings, timeout_s)
    options = replace(options, supervise=supervise, start_timeout_s=start_timeout_s, seed_disks=plant)
    handle = start_object(options, len(files) if sharded else None)
    if not sharded and is_shard(header.group):
        with deadline(start_timeout_s):
            _reject_partial_shard_backup(handle.cluster, path, header)
    if shards not in (None, len(files)):
        handle.cluster.reshard(shards)
    return handle


def _reject_partial_shard_backup(cluster: Cluster, path: Path, header: BackupHeader) -> None:
    """Shut down the restored group and raise DamagedBackup if the backup was only one shard of several.

    If the file of the first shard was renamed, only the restored state reveals this.
    """
    leader = cluster.leader()
    part, _ = _gather_or_raise(cluster, {leader: cluster.actor(leader).sharding.remote()})[leader]
    if part and len(decode_stored_table(part.get("table", b""), part["of"]).joined) > 1:
        cluster.shutdown()
        raise DamagedBackup(f"{single_shard_error(path, header)}, after emptying the new group's directories")


def _class_from_backup(header: BackupHeader, path: Path) -> tuple[type, Sequence[Any], Mapping[str, Any]]:
    try:
        cls, args, kwargs = cloudpickle.loads(header.machine)
    except Exception as error:
        raise BadConfiguration(
            f"the class {header.machine_name} in {path} cannot be loaded here ({type(error).__name__}: {error}). Run "
            "the restore where its module can be imported, or pass the class with rayraft.restore(path, Class, ...) "
            "or `rayraft restore --class MODULE:CLASS`"
        ) from error
    return cls, args, kwargs


def _seed_nodes(cluster: Cluster, path: Path, configuration: Configuration) -> None:
    """Stream the backup to all nodes in parallel, chunk by chunk."""
    with open_backup(path) as (header, file):
        meta, offset = SnapshotMeta(header.index, header.term, configuration), 0
        while data := file.read(CHUNK_BYTES):
            calls = {
                node: cluster.actor(node).plant.remote(meta, offset, data)
                for node in non_witness_members(configuration)
            }
            offset += len(data)
            for node, held in _gather_or_raise(cluster, calls).items():
                if held != offset:
                    raise StorageError(
                        f"node {node} stored {held} bytes of the backup, but {offset} were sent: {_RETRY_ADVICE}"
                    )
    calls = {node: cluster.actor(node).planted.remote(meta) for node in cluster.nodes}
    for node, report in _gather_or_raise(cluster, calls).items():
        if not isinstance(report, NodeReport):
            raise StorageError(f"node {node} could not store the backup ({report}): {_RETRY_ADVICE}")
        if report.error is not None:
            raise report.error


def _gather_or_raise(cluster: Cluster, calls: Mapping[NodeId, Any]) -> dict[NodeId, Any]:
    answers = gather(calls)
    if failed := errors_by_node(answers):
        raise NoQuorum(f"{cluster.name!r} could not be restored ({format_node_reasons(failed)}): {_RETRY_ADVICE}")
    return answers
