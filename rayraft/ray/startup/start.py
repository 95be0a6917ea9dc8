"""Start an object: bootstrap it, resume it from its disks, or connect to it if it is already running."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, NamedTuple, cast

import msgspec

from rayraft.archive.options import Archive
from rayraft.client.handle import DEFAULT_TIMEOUT_S, Handle
from rayraft.client.interception import not_in_workflows
from rayraft.errors import LostDisk, WrongArchive
from rayraft.machine.sharding.routing_table import Table
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.admin.deadlines import deadline
from rayraft.ray.constructor_arguments import resolve_references
from rayraft.ray.discovery.names import list_groups, shard_numbers_in
from rayraft.ray.discovery.registry import is_destroying
from rayraft.ray.machines.disk_survey import DiskSurvey
from rayraft.ray.machines.placement import PlacementLike, placement_of
from rayraft.ray.session import ensure_ray, job_owns_ray_cluster
from rayraft.ray.settings import Settings
from rayraft.ray.sharding.cluster import check_routes
from rayraft.ray.sharding.starting import Conversion, ObjectStarter, table_on_nodes
from rayraft.ray.startup.archived import is_sharded_archive
from rayraft.ray.startup.attempt import StartAttempt, retry_start
from rayraft.ray.startup.options import StartOptions, check_arguments
from rayraft.ray.startup.plan import directory_in_use_error, survey_when_ready
from rayraft.ray.startup.resume_marker import clear_resuming
from rayraft.ray.typed import ClassOf
from rayraft.sharding.layout import ShardLayout
from rayraft.sharding.startup import StartRequest, not_sharded_error
from rayraft.util.parameters import Duration, normalize_arguments, to_seconds


@normalize_arguments
@not_in_workflows
def start[Instance](
    machine: ClassOf[Instance],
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
    allow_changed_args: bool = False,
    supervise: bool = True,
    settings: Settings | None = None,
    timeout: Duration = DEFAULT_TIMEOUT_S,
    start_timeout: Duration = 120.0,
    upgrade: bool | None = None,
    create: bool = True,
    archive: str | Path | Archive | Literal[False] | None = None,
    takeover: bool = False,
) -> Instance:
    """Start a Raft group that replicates one instance of your class, and return a handle to it.

    Bootstrap the group if it is new, resume it if its data exists, restore it if only its archive exists, or connect
    to it if it is already running. ``handle.cluster.found`` reports which case applied. The call returns once the
    group is serving.

    Args:
        machine: Your class. Clients call its public methods; see `command` and `query`. Type checkers treat the
            handle as an instance of it; see `Replicated`. ``@ray.remote`` may stay on the class.
        name: The name of the group in the Ray cluster.
        shards: The number of shards, each a group with its own nodes, for higher throughput. The methods must then
            declare which shard a call goes to; see `command`. With None, an existing object keeps its shards, and a new
            object is a single group, which can be sharded later.
        nodes: The number of voting nodes: 1, 3, 5, 7 or 9.
        witnesses: How many of the nodes vote without storing a replica.
        data_dir: Where the nodes store their data, each in a directory ``node-i`` on its own machine. The path is the
            same on every machine, except that ``{machine}`` is replaced by the machine's name.
        args: Positional arguments for ``__init__``, which runs when the group is bootstrapped. An `ObjectRef` is
            replaced by its value. An existing group refuses arguments whose content differs from those that it was
            created with, whatever their type. It does not compare locks, handles, iterators and random generators.
        kwargs: Keyword arguments for ``__init__``.
        placement: The machines to use, as a list, ``["m1", "m2"]``, or as required labels, ``{"disk": "ssd"}``.
        ray_actor_options: Ray options for each node: ``num_cpus``, ``num_gpus``, ``memory``, ``resources``,
            ``accelerator_type``, ``label_selector`` and ``runtime_env``. They replace those of ``@ray.remote`` on the
            class, whose ``num_cpus`` is ignored. With None, an existing group keeps the options that it has stored.
        allow_colocated: Whether nodes may share a machine if there are too few. This is always allowed in a local Ray
            cluster that this program started, also in its tasks and actors.
        allow_ephemeral: Whether a new group without an archive may use storage that will be deleted, such as an
            ``emptyDir`` volume or the disk of an autoscaled worker.
        allow_changed_args: Whether an existing group may ignore ``args`` and ``kwargs`` that have changed.
        supervise: Whether to run a supervisor actor that replaces lost nodes.
        settings: See `Settings`.
        timeout: The timeout for calls on the handle, in seconds.
        start_timeout: How long to wait until the group is serving, including the wait for machines.
        upgrade: What to do if the class was edited since bootstrap. True always upgrades to the new code, and False
            never does. None upgrades if the group was not running, and otherwise raises `GroupExists`.
        create: Whether to bootstrap the group if it has never existed. Pass False in production, so that an unmounted
            volume causes an error instead of an empty object.
        archive: Where to archive the log continuously, so that the object outlives its cluster: an ``s3://``, ``gs://``
            or ``az://`` URL, a shared directory, or an `Archive`. None keeps the group's current archive, if any, and
            False switches it off.
        takeover: Whether to restore from the archive even if a group in another cluster is still writing to it. That
            group then rejects all calls, and the commands that it has not archived are lost. By default, this call
            waits for it. It also lets a copy of the group's disks continue the original's archive.

    Raises:
        BadConfiguration: An argument is invalid, ``args`` have changed, or a new group's storage is not permanent.
        ClassNotLoadable: A machine lacks a module that the class needs.
        NotEnoughMachines: Machines or their resources are missing, and the autoscaler did not add enough in time.
        NoSuchGroup: The group has no data, and ``create`` is False.
        WrongDirectory: ``data_dir`` belongs to another group, or other users can write to a node's directory.
        LostDisk: A majority of the disks are missing, or the group existed before and no disk was found.
        DamagedLog: A majority of the disks are missing or damaged.
        GroupExists: Another group has this name, or the group runs other code.
        NoQuorum: A majority of the nodes did not start in time.
        UpgradeFailed: The object cannot be migrated to the edited class.
        ArchiveUnavailable: The archive is unreachable, so the newest state cannot be determined.
        ArchiveInUse: A group in another cluster kept writing to the archive for ``start_timeout``.
        WrongArchive: The archive belongs to another group or to the original of copied disks, or its shards are from
            different moments of a reshard.
        DamagedArchive: An object that the restore needs is missing or damaged.
    """
    timeout, start_timeout = to_seconds(timeout), to_seconds(start_timeout)
    rules = placement_of(placement, allow_colocated=allow_colocated)
    args, kwargs = resolve_references(args, kwargs, start_timeout)
    options = check_arguments(
        machine, name, nodes, witnesses, data_dir, args, kwargs, rules, settings, timeout, ray_actor_options
    )
    options = replace(options, supervise=supervise, start_timeout_s=start_timeout, upgrade=upgrade, create=create)
    options = replace(options, allow_ephemeral=allow_ephemeral)
    options = replace(options, args=args, kwargs=kwargs, allow_changed_args=allow_changed_args)
    return cast("Instance", start_object(replace(options.with_archive(archive), takeover=takeover), shards))


class BackupToRestore(NamedTuple):
    """The backup that `restore` seeds an object from."""

    path: Path
    name: str  # of the object that it was taken of
    shards: int
    is_sharded: bool  # whether the new object is
    convert: Conversion | None


def start_object(options: StartOptions, shards: int | None, backup: BackupToRestore | None = None) -> Handle:
    """Implement `start` and `restore` for validated options."""
    ensure_ray()
    check_not_destroyed(options.name, options.data_dir)
    rules = options.spec_template.placement
    if not (rules.allow_colocated or rules.where or rules.machines) and job_owns_ray_cluster():  # it has one machine
        options = options.with_template(placement=msgspec.structs.replace(rules, allow_colocated=True))
    if shards is not None and not options.restore_from:  # an archive names its initial class, not its current one
        check_routes(options.cls, shards)

    def start_once(attempt: StartAttempt) -> Handle:
        try:
            return _start_object(options, shards, backup, attempt)
        finally:
            if attempt.is_resuming:
                clear_resuming(options.name)

    return retry_start(start_once)


def check_not_destroyed(name: str, data_dir: str) -> None:
    """Keep the remains of an object from resuming, and a new object from mixing with them."""
    if is_destroying(name, data_dir):
        raise LostDisk(
            f"{name!r} is partly destroyed. Finish that with `rayraft destroy {name} --data-dir {data_dir}`, or run "
            f"`rayraft forget {name}` if its remaining disks are gone for good"
        )


def _start_object(
    options: StartOptions, shards: int | None, backup: BackupToRestore | None, attempt: StartAttempt
) -> Handle:
    with deadline(options.start_timeout_s):
        layout, expected, disks = _find_layout(options, shards, backup)
        has_directories = any(each.shard_count for each in disks)
        request = StartRequest(layout, shards, options.restore_from or "", has_shard_directories=has_directories)
        if backup is not None:
            request = replace(
                request, restore_from=str(backup.path), backup_shards=backup.shards, backup_name=backup.name
            )
        starter = ObjectStarter(options, request, attempt, backup.convert if backup else None)
        if expected:
            # Other shards cannot be running unless the first one has existed.
            running = list_groups()
            has_existed = layout.group(0) not in running and bool(shard_numbers_in(running, options.name))
            starter.create_actors(range(expected), disks, is_listed=has_existed)
    return starter.start()


def _find_layout(
    options: StartOptions, shards: int | None, backup: BackupToRestore | None
) -> tuple[ShardLayout, int, list[DiskSurvey]]:
    """Find out where shard 0 is, or will be.

    Also return for how many shards to create actors in advance, which only saves time, and any survey of their disks.
    """
    name, running = options.name, list_groups()
    root, nested = ShardLayout(name, is_root=True), ShardLayout(name)
    needs_shards = shards not in (None, 1) and not (backup or options.restore_from)
    if name in running:
        if needs_shards and table_on_nodes(Cluster(name)) == Table.first(1):
            raise not_sharded_error(name, shards)
        return root, 0, []
    if nested.group(0) in running:
        return nested, 0, []
    if backup is not None and backup.is_sharded:
        return nested, backup.shards, []
    url = options.restore_from or (options.archive and options.archive.url)
    if url and (is_nested := is_sharded_archive(url)) is not None:
        if not is_nested and needs_shards and is_sharded_archive(root.location(url, 1)) is None:
            raise WrongArchive(
                f"{url} is the archive of an object without shards. Start it without shards=, or choose another archive"
            )
        return nested if is_nested else root, 1, []
    disks = survey_when_ready(options)
    if backup is not None and disks.shard_count:
        raise directory_in_use_error(options.data_dir)
    if disks.has_first_shard_directory or (shards is not None and not disks.disks):
        return nested, shards or disks.shard_count, []
    return root, 1, [disks]
