"""Start an object: found it, resume it from its disks, or connect to it if it runs."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import msgspec

from rayraft.client.handle import DEFAULT_TIMEOUT_S, Handle
from rayraft.errors import BadConfiguration, NoQuorum
from rayraft.machine.calls import encode_call
from rayraft.machine.code.class_state import class_state_warning
from rayraft.machine.code.lint import faults_warning
from rayraft.machine.moving import SHARD, TABLE
from rayraft.ray.cluster import Origin, end_supervisor
from rayraft.ray.flows import resume_workers
from rayraft.ray.names import list_groups, shards_in
from rayraft.ray.operate.actors import side_by_side
from rayraft.ray.operate.attaching import attach, reconcile_code
from rayraft.ray.operate.deadlines import deadline, expired, own_deadline, seconds_left
from rayraft.ray.operate.launching import Launch, abort, finish, launch
from rayraft.ray.operate.notices import warn_once
from rayraft.ray.operate.start_options import StartOptions, check_arguments
from rayraft.ray.operate.start_plan import in_use, is_whole, survey_when_ready
from rayraft.ray.placement import PlacementLike, placement_of
from rayraft.ray.session import ensure_ray, is_own_ray
from rayraft.ray.settings import Settings
from rayraft.ray.spread.cluster import check_routes, handle_of_all, lead_apart
from rayraft.ray.supervisor import ensure_supervisor
from rayraft.spread.handle import ShardedHandle
from rayraft.spread.resharding import stored

if TYPE_CHECKING:
    from rayraft.machine.typed import Instance
    from rayraft.ray.typed import ClassOf

log = logging.getLogger("rayraft")
GRACE_SECONDS = 10.0  # for what follows when a group is up: one that is stuck may have taken all the time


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
    timeout_s: float = DEFAULT_TIMEOUT_S,
    start_timeout_s: float = 120.0,
    upgrade: bool | None = None,
    create: bool = True,
) -> Instance:
    """Start a group that keeps one object of your class, and return a handle to call it through.

    Founds the group if it is new, resumes it if its data is there, and connects to it if it runs already.
    ``handle.cluster.found`` says which of these it was. Returns when the group serves.

    Args:
        machine: Your class, with methods marked by `rayraft.command` and `rayraft.query`. Type checkers take the
            handle for an instance of it; see `Replicated`. ``@ray.remote`` on the class is ignored.
        name: The name of the group in the Ray cluster.
        shards: Spread the object over so many groups, each with nodes of its own, for more commands a second. Then the
            methods must say which group a call goes to, see `command`. None: as many as there are, and a new object is
            one group that cannot be spread while it serves.
        nodes: How many copies there are: 1, 3, 5, 7 or 9.
        witnesses: How many of these vote without keeping a copy.
        data_dir: Where the nodes keep their data, each in a directory ``node-i`` on its own machine. The same path on
            every machine; ``{machine}`` in it stands for the machine's name.
        args: Arguments for ``__init__``, which runs when the group is founded.
        kwargs: Named arguments for ``__init__``.
        placement: Which machines may be used: ``["m1", "m2"]``, or labels that they must have, ``{"disk": "ssd"}``.
        allow_colocated: Whether nodes may share a machine where there are too few. In a Ray cluster of this program's
            own, which ends with it, they may in any case.
        supervise: Whether an actor replaces nodes that are gone.
        settings: See `Settings`.
        timeout_s: How long calls of the handle wait at most.
        start_timeout_s: How long to wait until the group serves, including the wait for machines.
        upgrade: What to do if the class was edited since the group was founded. None: use the new code if the group was
            not running, else go on with the old code and log a warning. True: always use the new code. False: never.
        create: Whether to bootstrap the group if it has never existed. Pass False in production, so that a volume
            that is not mounted is an error and not an empty object.

    Raises:
        BadConfiguration: An argument is not possible.
        ClassNotLoadable: A machine lacks a module that the class needs.
        NotEnoughMachines: There are fewer machines than nodes, and the autoscaler adds none in time.
        NoSuchGroup: The group has no data, and ``create`` is False.
        WrongDirectory: ``data_dir`` belongs to another group.
        LostDisk: A majority of the disks is missing, or the group existed before and none is found.
        DamagedLog: A majority of the disks is missing or damaged.
        GroupExists: Another group has this name.
        NoQuorum: A majority of the nodes did not start in time.
        UpgradeFailed: The object cannot be moved to the edited class.
    """
    rules = placement_of(placement, allow_colocated=allow_colocated)
    options = check_arguments(machine, name, nodes, witnesses, data_dir, args, kwargs, rules, settings, timeout_s)
    options = replace(options, supervise=supervise, start_timeout_s=start_timeout_s, upgrade=upgrade, create=create)
    return cast("Instance", bring_up(options, shards))


def bring_up(options: StartOptions, shards: int | None) -> Handle:
    """Do what `start` does, with arguments that are checked."""
    for warning in (class_state_warning(options.cls), faults_warning(options.cls)):
        if warning:
            warn_once(warning, warning)
    ensure_ray()
    rules = options.template.placement
    if not (rules.allow_colocated or rules.where or rules.machines) and is_own_ray():  # there is only one machine
        options = options.with_template(placement=msgspec.structs.replace(rules, allow_colocated=True))
    running = list_groups()
    there = 1 + max(shards_in(running, options.name), default=-1)
    if options.name in running:
        if shards is not None:
            raise is_whole(options.name)
        return _start_group(options)
    if shards is None and not there:
        with deadline(options.start_timeout_s):
            disks = survey_when_ready(options)
            if not disks.shards:
                return _start_group(options, launch([options], [disks]).get(options.name))
        if options.plant is not None:
            raise in_use(options.data_dir)
        there = disks.shards
    return _start_spread(options, shards, there)


def _start_group(options: StartOptions, launched: Launch | None = None) -> Handle:
    """Connect to a group if it runs; else found or resume it. ``launched`` is the group if it has new actors."""
    with deadline(options.start_timeout_s):
        while (cluster := finish(launched) if launched else attach(options)) is None:
            launched = launch([options]).get(options.name)  # None again if another program is starting it, too
            if launched is None and expired():
                raise NoQuorum(
                    f"{options.name!r} did not start within {options.start_timeout_s:g} s, because other programs keep "
                    "starting and ending it: see `rayraft list`, and try again"
                )
        rest = max(seconds_left(), GRACE_SECONDS)
    with own_deadline(rest):
        if options.supervise:
            ensure_supervisor(cluster, options.settings.rules, is_creator=launched is not None)
        found = cluster.found
        assert found is not None
        log.log(logging.WARNING if found.lost else logging.INFO, "%r: %s", cluster.name, found)
        if found.origin is not Origin.NEW:
            reconcile_code(cluster, found, options)
        handle = cluster.handle(options.settings.client, options.timeout_s)
    resume_workers(handle)
    return handle


def _start_spread(options: StartOptions, shards: int | None, there: int) -> ShardedHandle:
    """Start the groups of an object that is spread over several, and return a handle of all.

    ``shards`` is None if there are to be as many as before: ``there``, as far as is known. The first group knows it, so
    it starts before the others. If one group fails, those that did not run before are ended again.
    """
    name, there = options.name, there if shards is None else shards
    routes = check_routes(options.cls, there)
    launches: dict[str, Launch] = {}
    started: dict[int, Handle] = {}

    def create_actors(numbers: Iterable[int]) -> None:
        running = list_groups()
        parts = [part for number in numbers if (part := options.for_shard(number)).name not in running]
        if parts:
            with deadline(options.start_timeout_s):
                launches.update(launch(parts))

    def start_part(number: int, of: int) -> int:
        """Start a group, and return how many there were when it was founded."""
        part = options.for_shard(number)
        handle = started[number] = _start_group(part, launches.pop(part.name, None))
        client, _ = handle._access.client(options.timeout_s)
        call = encode_call(SHARD, (number, of, number >= of), {})
        known: int = client.command(call, options.timeout_s).result()["of"]
        return known

    try:
        create_actors(range(there))
        of = start_part(0, there)
        client, _ = started[0]._access.client(options.timeout_s)
        table = stored(client.query(encode_call(TABLE, (), {}), options.timeout_s).result(), of)
        if shards not in (None, table.groups):
            raise BadConfiguration(
                f"{name!r} is spread over {table.groups} groups, not {shards}: start it with shards={table.groups}, "
                f"then call handle.cluster.reshard({shards})"
            )
        first = started[0].cluster
        if first.found.origin is not Origin.NEW and (table.version or first.configuration().preferred):
            # Leaders are assigned once all shards exist, so one without disks has lost them and must not start empty.
            options = replace(options, create=False)
            abort([launches.pop(part) for part in [*launches] if launches[part].plan.is_new])
        create_actors(range(1, len(table.joined)))
        if wrong := {*side_by_side(lambda number: start_part(number, of), range(1, len(table.joined)))} - {of}:
            raise BadConfiguration(f"{name!r} has groups of another object, that was spread over {wrong.pop()} groups")
        groups = {number: handle.cluster for number, handle in sorted(started.items())}
        new = {number: group.found.places for number, group in groups.items() if group.found.origin is Origin.NEW}
        lead_apart(groups, new)
    except BaseException:
        for handle in started.values():
            if handle.cluster.found.origin is not Origin.RUNNING:
                handle.cluster.shutdown()
        if not shards_in(list_groups(), name):
            end_supervisor(name)
        raise
    finally:
        abort(launches.values())
    handle = handle_of_all(name, [started[number] for number in range(len(table.joined))], routes, table)
    handle.cluster.found = {number: group.found for number, group in groups.items()}
    return handle
