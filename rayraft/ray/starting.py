"""Start an object: bootstrap it, resume it from its disks, or connect to it if it is already running."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, cast

import msgspec

from rayraft.archive.options import Archive
from rayraft.client.handle import DEFAULT_TIMEOUT_S, Handle, client_of
from rayraft.errors import BadConfiguration, WrongArchive
from rayraft.machine.calls import encode_call
from rayraft.machine.code.class_state import class_state_warning
from rayraft.machine.code.lint import determinism_warning
from rayraft.machine.routing_table import Table
from rayraft.machine.sharding.commands import ASSIGN_SHARD, ROUTING_TABLE
from rayraft.parameters import Duration, normalize_arguments, to_seconds
from rayraft.ray.cluster import Origin, stop_supervisor
from rayraft.ray.names import list_groups, shard_numbers_in
from rayraft.ray.operate.actors import map_concurrently
from rayraft.ray.operate.deadlines import deadline
from rayraft.ray.operate.notices import warn_once
from rayraft.ray.placement import PlacementLike, placement_of
from rayraft.ray.session import ensure_ray, owns_ray_cluster
from rayraft.ray.settings import Settings
from rayraft.ray.sharding.alignment import check_shards_line_up
from rayraft.ray.sharding.cluster import check_routes, distribute_leaders, make_sharded_handle
from rayraft.ray.startup.archived import is_sharded_archive
from rayraft.ray.startup.attempt import StartAttempt, retry_start
from rayraft.ray.startup.group import start_group
from rayraft.ray.startup.launch import Launch, abort_launches, launch
from rayraft.ray.startup.options import StartOptions, check_arguments
from rayraft.ray.startup.plan import directory_in_use_error, not_sharded_error, survey_when_ready
from rayraft.sharding.handle import ShardedHandle
from rayraft.sharding.resharding import decode_stored_table

if TYPE_CHECKING:
    from rayraft.machine.typed import Instance
    from rayraft.ray.typed import ClassOf


@normalize_arguments
def start(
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
    allow_colocated: bool = False,
    supervise: bool = True,
    settings: Settings | None = None,
    timeout_s: Duration = DEFAULT_TIMEOUT_S,
    start_timeout_s: Duration = 120.0,
    upgrade: bool | None = None,
    create: bool = True,
    archive: str | Path | Archive | Literal[False] | None = None,
    takeover: bool = False,
    timeout: Duration = DEFAULT_TIMEOUT_S,
    start_timeout: Duration = 120.0,
) -> Instance:
    """Start a Raft group that replicates one instance of your class, and return a handle to it.

    Bootstrap the group if it is new, resume it if its data exists, restore it if only its archive exists, or connect
    to it if it is already running. ``handle.cluster.found`` reports which case applied. The call returns once the
    group is serving.

    Args:
        machine: Your class, with methods decorated by `rayraft.command` and `rayraft.query`. Type checkers treat the
            handle as an instance of it; see `Replicated`. ``@ray.remote`` on the class is ignored.
        name: The name of the group in the Ray cluster.
        shards: The number of shards, each a group with its own nodes, for higher throughput. The methods must then
            declare which shard a call goes to; see `command`. With None, an existing object keeps its shards, and a new
            object is a single group that cannot be resharded online.
        nodes: The number of voting nodes: 1, 3, 5, 7 or 9.
        witnesses: How many of the nodes vote without storing a replica.
        data_dir: Where the nodes store their data, each in a directory ``node-i`` on its own machine. The path is the
            same on every machine, except that ``{machine}`` is replaced by the machine's name.
        args: Positional arguments for ``__init__``, which runs when the group is bootstrapped.
        kwargs: Keyword arguments for ``__init__``.
        placement: The machines to use, as a list, ``["m1", "m2"]``, or as required labels, ``{"disk": "ssd"}``.
        allow_colocated: Whether nodes may share a machine if there are too few. This is always allowed in a local Ray
            cluster that this process started.
        supervise: Whether to run a supervisor actor that replaces lost nodes.
        settings: See `Settings`.
        timeout_s: The timeout for calls on the handle, in seconds.
        start_timeout_s: How long to wait until the group is serving, including the wait for machines.
        upgrade: What to do if the class was edited since bootstrap. True always upgrades to the new code, and False
            never does. None upgrades if the group was not running, and otherwise keeps the old code and logs a warning.
        create: Whether to bootstrap the group if it has never existed. Pass False in production, so that an unmounted
            volume causes an error instead of an empty object.
        archive: Where to archive the log continuously, so that the object outlives its cluster: an ``s3://``, ``gs://``
            or ``az://`` URL, a shared directory, or an `Archive`. None keeps the group's current archive, if any, and
            False switches it off.
        takeover: Whether to restore from the archive even if a group in another cluster is still writing to it. That
            group is fenced, and the commands that it has not archived are lost. By default, this call waits for it.
            It also lets a copy of the group's disks continue the original's archive.
        timeout: Another name for ``timeout_s``.
        start_timeout: Another name for ``start_timeout_s``.

    Raises:
        BadConfiguration: An argument is invalid.
        ClassNotLoadable: A machine lacks a module that the class needs.
        NotEnoughMachines: There are fewer machines than nodes, and the autoscaler did not add enough in time.
        NoSuchGroup: The group has no data, and ``create`` is False.
        WrongDirectory: ``data_dir`` belongs to another group.
        LostDisk: A majority of the disks are missing, or the group existed before and no disk was found.
        DamagedLog: A majority of the disks are missing or damaged.
        GroupExists: Another group has this name.
        NoQuorum: A majority of the nodes did not start in time.
        UpgradeFailed: The object cannot be migrated to the edited class.
        ArchiveUnavailable: The archive is unreachable, so the newest state cannot be determined.
        ArchiveInUse: A group in another cluster kept writing to the archive for ``start_timeout_s``.
        WrongArchive: The archive belongs to another group or to the original of copied disks, or its shards are from
            different moments of a reshard.
        DamagedArchive: An object that the restore needs is missing or damaged.
    """
    timeout_s, start_timeout_s = to_seconds(timeout_s), to_seconds(start_timeout_s)
    rules = placement_of(placement, allow_colocated=allow_colocated)
    options = check_arguments(machine, name, nodes, witnesses, data_dir, args, kwargs, rules, settings, timeout_s)
    options = replace(options, supervise=supervise, start_timeout_s=start_timeout_s, upgrade=upgrade, create=create)
    return cast("Instance", start_object(replace(options.with_archive(archive), takeover=takeover), shards))


def start_object(options: StartOptions, shards: int | None) -> Handle:
    """Implement `start` for validated options."""
    for warning in (class_state_warning(options.cls), determinism_warning(options.cls)):
        if warning:
            warn_once(warning, warning)
    ensure_ray()
    rules = options.spec_template.placement
    if not (rules.allow_colocated or rules.where or rules.machines) and owns_ray_cluster():  # there is only one machine
        options = options.with_template(placement=msgspec.structs.replace(rules, allow_colocated=True))
    return retry_start(lambda attempt: _start_object(options, shards, attempt))


def _start_object(options: StartOptions, shards: int | None, attempt: StartAttempt) -> Handle:
    running = list_groups()
    existing = 1 + max(shard_numbers_in(running, options.name), default=-1)
    if options.name in running:
        if shards is not None:
            raise not_sharded_error(options.name)
        return start_group(options, attempt=attempt)
    if not existing and (url := options.restore_from or (options.archive and options.archive.url)):
        is_sharded = is_sharded_archive(url)
        if is_sharded:
            return _start_sharded(options, shards, 1, attempt, is_archived=True)
        if is_sharded is False and shards is not None:
            raise WrongArchive(
                f"{url} is the archive of an object without shards. Start it without shards=, or choose another archive"
            )
    if shards is None and not existing:
        with deadline(options.start_timeout_s):
            disks = survey_when_ready(options)
            if not disks.shard_count:
                return start_group(
                    options, launch([options], [disks], attempt=attempt).get(options.name), attempt=attempt
                )
        if options.seed_disks is not None:
            raise directory_in_use_error(options.data_dir)
        existing = disks.shard_count
    return _start_sharded(options, shards, existing, attempt)


def _start_sharded(
    options: StartOptions, shards: int | None, existing: int, attempt: StartAttempt, *, is_archived: bool = False
) -> ShardedHandle:
    """Start the shards of an object, and return a handle to the whole object.

    If ``shards`` is None, keep the existing number, for which ``existing`` is the best estimate. The first shard stores
    the actual number, so it starts before the others. If any shard fails, the shards that were not already running are
    shut down again. With ``is_archived``, the object exists in an archive, so no shard may start empty.
    """
    name, existing = options.name, existing if shards is None else shards
    routes = check_routes(options.cls, existing)
    launches: dict[str, Launch] = {}
    started: dict[int, Handle] = {}

    def create_actors(numbers: Iterable[int]) -> None:
        running = list_groups()
        parts = [part for number in numbers if (part := options.for_shard(number)).name not in running]
        if parts:
            with deadline(options.start_timeout_s):
                launches.update(launch(parts, attempt=attempt))

    def start_shard(number: int, of: int) -> int:
        """Start a shard, and return the number of shards at bootstrap."""
        part = options.for_shard(number)
        binding = started[0].cluster._binding if number else None
        handle = started[number] = start_group(part, launches.pop(part.name, None), binding, attempt=attempt)
        client = client_of(handle, options.timeout_s)
        call = encode_call(ASSIGN_SHARD, (number, of, number >= of), {})
        assignment: dict[str, Any] = client.command(call, options.timeout_s).result()
        return int(assignment["of"])

    def fetch_table(of: int) -> Table:
        client = client_of(started[0], options.timeout_s)
        return decode_stored_table(client.query(encode_call(ROUTING_TABLE, (), {}), options.timeout_s).result(), of)

    try:
        create_actors(range(1 if is_archived else existing))
        of = start_shard(0, existing)
        table = fetch_table(of)
        if shards not in (None, table.groups):
            raise BadConfiguration(
                f"{name!r} has {table.groups} shards, not {shards}. Start it with shards={table.groups}, then call "
                f"handle.cluster.reshard({shards})"
            )
        first = started[0].cluster
        if (identity := first.leader_report(options.start_timeout_s)[0].identity) is not None:
            options = options.with_template(object_id=identity.object_id)
        is_restored = first.found.origin is Origin.RESTORED
        if is_restored or (first.found.origin is not Origin.NEW and (table.version or first.configuration().preferred)):
            # Leaders are assigned once all shards exist, so a shard without disks has lost them and must not start
            # empty.
            options = replace(options, is_listed=True)
            abort_launches([launches.pop(part) for part in [*launches] if launches[part].plan.needs_bootstrap])
        create_actors(range(1, len(table.joined)))
        if wrong := {*map_concurrently(lambda number: start_shard(number, of), range(1, len(table.joined)))} - {of}:
            raise BadConfiguration(
                f"{name!r} includes shards of another object, which was bootstrapped with {wrong.pop()} shards"
            )
        groups = {number: handle.cluster for number, handle in sorted(started.items())}
        check_shards_line_up(options, started, of)
        new = {
            number: group.found.places
            for number, group in groups.items()
            if group.found.origin in (Origin.NEW, Origin.RESTORED)
        }
        distribute_leaders(groups, new)
    except BaseException:
        for handle in started.values():
            if handle.cluster.found.origin is not Origin.RUNNING:
                handle.cluster._terminate()
        if not shard_numbers_in(list_groups(), name):
            stop_supervisor(name)
        raise
    finally:
        abort_launches(launches.values())
    handle = make_sharded_handle(name, [started[number] for number in range(len(table.joined))], routes, table)
    handle.cluster.found = {number: group.found for number, group in groups.items()}
    return handle
