"""Start a new group from a backup or an archive."""

import importlib.util
import logging
import os
import sys
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, cast

from rayraft.archive.options import Archive
from rayraft.archive.restore_time import parse_restore_time
from rayraft.archive.restoring import chosen_point, closing_entry_after, format_time
from rayraft.archive.urls import is_url, normalize_url
from rayraft.client.handle import DEFAULT_TIMEOUT_S, Handle
from rayraft.client.interception import not_in_workflows
from rayraft.errors import BadConfiguration, NoQuorum, StorageError, WrongArchive
from rayraft.machine.code.canonical import qualified_class_name
from rayraft.machine.code.classes import read_attached_sources
from rayraft.machine.code.modules import MAIN_MODULE, restoring_overlay
from rayraft.machine.keyvalue_disk import DiskKeyValue
from rayraft.machine.paused_runs import is_coordinator
from rayraft.machine.pickling.bytecode import guarded_loads
from rayraft.machine.pickling.state import has_store_state
from rayraft.machine.sharding.by_key import check_reshardable
from rayraft.raft.types import NodeId, SnapshotMeta
from rayraft.ray import typed_handles
from rayraft.ray.admin.actors import errors_by_node, format_node_reasons, gather
from rayraft.ray.admin.archive import open_chain
from rayraft.ray.admin.backup_urls import local_backup
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.admin.upgrades import non_witness_members
from rayraft.ray.discovery.names import SHARD_DIRECTORY_PREFIX, object_name_of, shard_number_of
from rayraft.ray.discovery.registry import find_record
from rayraft.ray.machines.placement import PlacementLike, placement_of
from rayraft.ray.process.backup_source import CHUNK_BYTES
from rayraft.ray.session import ensure_ray
from rayraft.ray.settings import Settings
from rayraft.ray.sharding.backups import backup_files, verify_complete
from rayraft.ray.sharding.cluster import check_routes, check_shard_count
from rayraft.ray.sharding.object_cluster import find_object
from rayraft.ray.spec import NodeReport
from rayraft.ray.startup.archived import is_sharded_archive, offer_class
from rayraft.ray.startup.initial_class import is_built_in, open_initial_class
from rayraft.ray.startup.options import StartOptions, check_arguments
from rayraft.ray.startup.predecessors import newest_predecessor_time, record_restore
from rayraft.ray.startup.start import BackupToRestore, start_object
from rayraft.ray.startup.stored_arguments import check_restored_arguments
from rayraft.ray.typed import ClassOf
from rayraft.storage.backup import BackupHeader, open_backup
from rayraft.storage.guards.identity import cluster_creation_time, new_cluster_id, successor_time
from rayraft.util.parameters import Duration, normalize_arguments, to_seconds

log = logging.getLogger("rayraft")
OptionsFor = Callable[[Any, Sequence[Any], Mapping[str, Any] | None], StartOptions]
_RETRY_ADVICE = "restore the backup again"


@normalize_arguments
@not_in_workflows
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
    ray_actor_options: Mapping[str, Any] | None = None,
    allow_colocated: bool = False,
    allow_ephemeral: bool = False,
    supervise: bool = True,
    settings: Settings | None = None,
    timeout: Duration = DEFAULT_TIMEOUT_S,
    start_timeout: Duration = 120.0,
    at: str | datetime | float | None = None,
    archive: str | Path | Archive | None = None,
) -> typed_handles.Handle:
    """Start a new object from the backup or archive at ``path``, and return a handle once it is serving.

    ``path`` is a local path or an ``s3://``, ``gs://`` or ``az://`` URL. An archive is restored to its latest state, or
    to the time ``at``: a datetime, a Unix time or a string such as ``"2026-12-24 09:00"``, in local time unless it
    names a zone. The archive and its group are not affected. To archive the new object too, pass an unused ``archive``.
    ``handle.cluster.found.restored_until`` is the time that was reached, which is before ``at`` if the group had shut
    down by then.

    A restored `Coordinator` has its runs and schedules paused, because they would repeat whatever the original has done
    since. `Flows.resume` resumes them.

    The backup of a sharded object is a directory. It is restored to the same number of shards, or to ``shards``. An
    unsharded backup can also be restored to ``shards`` if its methods declare their routing (see `command`).

    The other arguments mean the same as in `start`.

    The object runs its stored code, and is upgraded to ``machine`` if given.
    A built-in class is always upgraded to the installed version.
    **Unpickling runs code, so restore only files that you trust.** The group gets a new ID. Sessions of the old group's
    clients are not restored, so none of their commands is applied twice. The directories ``data_dir/node-i`` must be
    missing or empty.

    Raises DamagedBackup if the backup is damaged or lacks a shard, DamagedArchive, WrongArchive if the archive does not
    cover ``at``, ArchiveUnavailable, GroupExists, WrongDirectory, BadConfiguration or NoQuorum.
    """
    timeout, start_timeout = to_seconds(timeout), to_seconds(start_timeout)

    def options_for(cls: Any, args: Sequence[Any], kwargs: Mapping[str, Any] | None) -> StartOptions:
        rules = placement_of(placement, allow_colocated=allow_colocated)
        options = check_arguments(
            cls, name, nodes, witnesses, data_dir, args, kwargs, rules, settings, timeout, ray_actor_options
        )
        options = replace(options, allow_ephemeral=allow_ephemeral)
        return replace(options.with_archive(archive), supervise=supervise, start_timeout_s=start_timeout)

    url, restore_at = normalize_url(path), None if at is None else parse_restore_time(at)
    if (is_sharded := is_sharded_archive(url) if is_url(url) or os.path.isdir(url) else None) is not None:
        if shards is not None:
            check_shard_count(shards)
        first_url = f"{url}/{SHARD_DIRECTORY_PREFIX}0" if is_sharded else url
        if machine is None:
            options = options_for_stored_class(_archived_class(first_url, restore_at), options_for)
        else:
            options = options_for(machine, (), None)
        if args or kwargs:
            check_restored_arguments(_archived_class(first_url, restore_at), options.cls, args, kwargs or {})
        ensure_ray()
        head = open_chain(first_url).head()
        if head and (record := find_record(head.group)) and record.cluster_id == head.cluster_id:
            options = _inheriting_actor_options(options, record.template.actor_options)
        upgrade = machine is not None
        handle = _restore_archive(replace(options, restore_from=url, restore_at=restore_at, upgrade=upgrade), shards)
        return cast("typed_handles.Handle", handle)
    if at is not None:
        raise WrongArchive(f"{url} is not an archive, so it cannot be restored to a point in time. Check the location")
    with local_backup(path) as local:
        handle = _restore_backup(Path(local).expanduser(), machine, args, kwargs, shards, options_for)
    return cast("typed_handles.Handle", handle)


def _inheriting_actor_options(options: StartOptions, original: Mapping[str, Any]) -> StartOptions:
    """A restored group gets the actor options of its ``original``, unless the caller or the given class has any."""
    if options.replaces_actor_options or options.spec_template.actor_options or not original:
        return options
    return options.with_actor_options(original, 1)


def _archived_class(url: str, time: float | None) -> bytes:
    chain = open_chain(url)
    _, point = chosen_point(chain, time)
    return chain.content(point.base.class_name)


def options_for_stored_class(stored: bytes, options_for: OptionsFor) -> StartOptions:
    """Return options for the class of a backup or an archive, without replacing the caller's own modules."""
    with restoring_overlay():
        cls, _, _, names = open_initial_class(stored)
        options = options_for(cls, (), None)
    if names.overlay is not None:
        packages = {name.partition(".")[0] for name in names.overlay.sources} - {MAIN_MODULE}
        if not any(name in sys.modules or importlib.util.find_spec(name) for name in packages):
            names.overlay.install()  # results may contain instances of its classes
    return options


def _options_for_backup(
    header: BackupHeader, path: Path, given: StartOptions | None, options_for: OptionsFor
) -> StartOptions:
    """Return options that run the backup's own code, and then upgrade to the ``given`` class."""
    stored = header.machine
    # The built-in classes read the states of all their earlier versions, and the oldest backups have no source.
    is_plain_disk_store = given is not None and issubclass(given.cls, DiskKeyValue) and has_store_state(given.cls)
    reads_state = is_built_in(header.machine_name) and (given is None or is_plain_disk_store)
    if reads_state or read_attached_sources(stored) is None:
        return given or options_for(*_class_from_backup(header, path))
    options = given or options_for_stored_class(stored, options_for)
    return replace(options, backup_class=stored, upgrade=given is not None)


def _restore_archive(options: StartOptions, shards: int | None) -> Handle:
    handle = start_object(options, shards)
    found = handle.cluster.found
    for number, each in found.items() if isinstance(found, Mapping) else [(None, found)]:
        if options.restore_at is not None and each.restored_until < options.restore_at:
            shard = "" if number is None else f"shard {number} of "
            log.warning(
                f"{shard}{options.name!r} was restored as of {format_time(each.restored_until)}, where its archive "
                f"ends, and not as of {format_time(options.restore_at)}"
            )
    return handle


def _restore_backup(
    path: Path,
    machine: Any,
    args: Sequence[Any],
    kwargs: Mapping[str, Any] | None,
    shards: int | None,
    options_for: OptionsFor,
) -> Handle:
    headers = verify_complete(path)
    files, (header, *_) = list(headers), headers.values()
    sharded = path.is_dir() or shards is not None or path == backup_files(path.parent, 1)[0]
    given = None if machine is None else options_for(machine, args, kwargs)
    options = _options_for_backup(header, path, given, options_for)
    options = _inheriting_actor_options(options, header.actor_options)
    machine = options.cls
    check_restored_arguments(header.machine, machine, args, kwargs or {})

    def plant(cluster: Cluster) -> None:
        if given is not None:
            offer_class(cluster, given.spec_template.machine)
        _seed_nodes(cluster, files[shard_number_of(cluster.name)], options)

    if sharded:
        check_routes(machine, len(files) if shards is None else shards)
    if shards not in (None, len(files)):
        check_reshardable(machine)
    options = replace(options, ancestors=tuple(each.cluster_id for each in headers.values()))
    options = replace(options, seed_disks=plant, cluster_id=_successor_id(options, headers.values()))
    is_converted = issubclass(machine, DiskKeyValue) and not options.backup_class
    convert = partial(_convert_to_disk, options, header) if is_converted else None
    source = BackupToRestore(path, object_name_of(header.group), len(files), sharded, convert)
    return start_object(options, shards, source)


def _successor_id(options: StartOptions, headers: Collection[BackupHeader]) -> str:
    """Return an ID whose fencing tokens exceed those of all the old shards, because keys move between shards."""
    ensure_ray()
    now, names = time.time(), [options.name, *(header.group for header in headers)]
    bootstrap_time = successor_time(
        now,
        max(cluster_creation_time(header.cluster_id) for header in headers),
        entries=max(header.index for header in headers),
        elapsed=now - min(header.taken_at for header in headers),
        others=newest_predecessor_time(names, options.data_dir),
    )
    record_restore(cluster_id := new_cluster_id(bootstrap_time))
    return cluster_id


def _convert_to_disk(options: StartOptions, header: BackupHeader, groups: Sequence[Cluster]) -> None:
    """Finish restoring the backup of a `KeyValue` as a `DiskKeyValue`."""
    cls, timeout_s = options.cls, options.start_timeout_s
    if header.machine_name == qualified_class_name(cls):
        return
    # The backup of an upgraded group has its class.
    if any(group.leader_report(timeout_s)[0].machine != cls.__name__ for group in groups):
        find_object(options.name).upgrade(cls, timeout=timeout_s)
    for group in groups:
        group.take_snapshot()  # or every restart would load the whole backup into memory again


def _class_from_backup(header: BackupHeader, path: Path) -> tuple[type, Sequence[Any], Mapping[str, Any]]:
    try:
        cls, args, kwargs = guarded_loads(header.machine)
    except Exception as error:
        raise BadConfiguration(
            f"the class {header.machine_name} in {path} cannot be loaded here ({type(error).__name__}: {error}). Run "
            "the restore where its module can be imported, or pass the class with rayraft.restore(path, Class, ...) "
            "or `rayraft restore --class MODULE:CLASS`"
        ) from error
    return cls, args, kwargs


def _seed_nodes(cluster: Cluster, path: Path, options: StartOptions) -> None:
    """Stream the backup to all nodes in parallel, chunk by chunk."""
    configuration = options.initial_configuration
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
    # The pause is in the log before any node runs, so no timer or worker can come first.
    closing = closing_entry_after(meta.index, meta.term) if is_coordinator(options.cls) else None
    calls = {node: cluster.actor(node).planted.remote(meta, closing) for node in cluster.nodes}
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
