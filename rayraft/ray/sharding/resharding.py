"""Execute a reshard on Ray: send the commands of its plan, and start and size new shards."""

import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec import structs

from rayraft.errors import (
    MembershipRefused,
    NoQuorum,
    NoSuchGroup,
    NotEnoughMachines,
    RayraftError,
)
from rayraft.machine.archive_state import ArchiveSettings
from rayraft.machine.code.modules import restoring_overlay
from rayraft.machine.sharding.routing_table import Table
from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.admin import membership
from rayraft.ray.admin.actors import create_nodes, map_concurrently, result_of
from rayraft.ray.admin.archive import archive_of_shard, attach_archive, open_chain, settings_of
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.admin.deadlines import deadline_expired, independent_deadline, seconds_left
from rayraft.ray.admin.environments import in_group_environment
from rayraft.ray.admin.group import GroupActors
from rayraft.ray.discovery.names import list_groups, object_name_of, shard_number_of, shard_numbers_in
from rayraft.ray.discovery.registry import find_record
from rayraft.ray.machines.disk_survey import Disk
from rayraft.ray.reports import running_replicas
from rayraft.ray.sharding.sender import CommandSender
from rayraft.ray.sharding.upgrading import finish_upgrade
from rayraft.ray.spec import NodeSpec
from rayraft.ray.startup.archived import set_disks_aside
from rayraft.ray.startup.initial_class import describe_class, open_initial_class
from rayraft.ray.startup.launch import abort_launches, finish_launch, launch
from rayraft.ray.startup.options import StartOptions
from rayraft.ray.startup.plan import survey_disks
from rayraft.sharding.driver import ReshardDriver
from rayraft.sharding.layout import ShardLayout
from rayraft.sharding.manifest import read_shard_count
from rayraft.sharding.operations import Operation, Pause, StartShards, run_plan
from rayraft.sharding.resharding import MOVING_PHASE, ProgressCallback, reshard_concurrently, undo_reshard
from rayraft.storage.guards.identity import successor_cluster_id

if TYPE_CHECKING:
    from rayraft.ray.sharding.cluster import ShardedCluster

log = logging.getLogger("rayraft")
REQUEST_TIMEOUT_SECONDS = 60.0  # timeout for one admin request, so that a shard without a quorum is reported
ABORT_TIMEOUT_SECONDS = 10.0  # for ending the move in progress after a timeout or Ctrl-C
MAX_START_ATTEMPTS = 5  # attempts to start new shards
BOOTSTRAP_ABANDONED_AFTER_SECONDS = 30.0  # until then, another client may be bootstrapping a new shard
type FindShard = Callable[[int], Cluster]  # looks up one of the object's shards by number
type HasJoined = Callable[[int], bool]  # asks whether a shard is in the routing table now
type Warn = Callable[[str], None]
LEADER_TIMEOUT_SECONDS = 60.0


class ReshardExecutor:
    """Executes the plan of `rayraft.sharding.resharding` on an object's shards, for the driver that has the lease."""

    def __init__(self, cluster: ShardedCluster, driver: ReshardDriver, on_progress: ProgressCallback) -> None:
        self._cluster, self._driver, self._on_progress = cluster, driver, on_progress
        self._archive: ArchiveSettings | None = None
        # Each shard has its own archive. They restore to a consistent state if no step precedes the last one's upload.
        self._sender = CommandSender(cluster._shard, must_archive=lambda _: self._archive is not None)

    def close(self) -> None:
        self._sender.close()

    def run(self) -> None:
        """Raises BadCall, BadConfiguration, NoQuorum, or any error from `rayraft.start`."""
        cluster, driver, shards = self._cluster, self._driver, self._driver.request.shards
        cluster.refresh()
        cluster._check_shardable(shards)
        finish_upgrade(list(cluster))
        self._archive = _archive_of_object(cluster._shard(0))
        plan = reshard_concurrently(
            self._initial_shards,
            shards,
            time.monotonic,
            self._after_move,
            before_first_move_to=self._grow,
            on_phase=self._begin_phase,
        )
        run_plan(plan, self._execute)
        self.close()  # a session would keep a drained shard running
        driver.begin_phase("placing leaders")
        cluster._finish_reshard(shards)

    def undo(self) -> bool:
        """See `ReshardDriver.run`. Without this, the keys in transit stay unavailable until the next attempt."""
        request = self._driver.request
        with independent_deadline(ABORT_TIMEOUT_SECONDS):
            self.close()
            is_undone = run_plan(undo_reshard(self._initial_shards, request.previous), self._execute)
            self.close()
        if is_undone:
            with contextlib.suppress(RayraftError), independent_deadline(REQUEST_TIMEOUT_SECONDS):
                self._cluster._shut_down_empty_shards()
        return is_undone and request.previous != request.shards

    @property
    def _initial_shards(self) -> int:
        return self._cluster._parts[1]

    def _execute(self, operation: Operation) -> Any:
        shard = self._cluster._shard
        if isinstance(operation, Pause):
            return time.sleep(operation.seconds)
        if isinstance(operation, StartShards):
            return _start_shards(shard, operation.groups, self._archive, self._has_joined, self._driver.warn)
        return self._sender.execute(self._driver.fenced(operation), seconds_left(REQUEST_TIMEOUT_SECONDS))

    def _has_joined(self, number: int) -> bool:
        return number < run_plan(read_shard_count(self._initial_shards), self._execute)

    def _grow(self, number: int) -> None:
        if number:
            grow_to_first_shard(self._cluster._shard(0), self._cluster._shard(number))

    def _begin_phase(self, phase: str) -> None:
        if phase == MOVING_PHASE:
            self._driver.count_slots(self._cluster._newest_table())
        self._driver.begin_phase(phase)

    def _after_move(self, table: Table) -> None:
        self._driver.count_slots(table)
        self._on_progress(table)


def _archive_of_object(first: GroupActors) -> ArchiveSettings | None:
    _, status = first.leader_report(seconds_left(REQUEST_TIMEOUT_SECONDS))
    if status.archive is None:
        return None
    return structs.replace(
        settings_of(status.archive), url=ShardLayout.of_first_shard(first.name).base(status.archive.url)
    )


def _start_shards(
    shard: FindShard, numbers: Sequence[int], archive: ArchiveSettings | None, has_joined: HasJoined, warn: Warn
) -> None:
    """Bring up shards that are modeled on the first shard, and have its size. Retry if a node fails meanwhile.

    A shard that is still running is resized and not restarted, because clients or another reshard may be using it.
    """
    for attempt in range(1, MAX_START_ATTEMPTS + 1):
        try:
            map_concurrently(partial(_stop_if_abandoned, shard, has_joined), numbers)
            first, running = shard(0), list_groups()
            if missing := sorted({*numbers} - {*shard_numbers_in(running, object_name_of(first.name))}):
                with restoring_overlay():  # otherwise a later upgrade from this process would ship the stored modules
                    _start_shards_like_first_shard(first, missing, archive, has_joined, warn)
            if archive is not None:
                map_concurrently(partial(_attach_shard, shard, archive), numbers)
            joining = [shard(number) for number in numbers if not has_joined(number)]
            map_concurrently(lambda group: match_first_shard(shard(0), group), joining)
            return
        except NotEnoughMachines as error:  # its remedies are arguments of `start`
            raise NotEnoughMachines(
                f"{str(error).partition('. ')[0]}. A new shard has as many nodes as the first. Add machines with `ray "
                "start` (under an autoscaler, check its max_workers limit instead), or use fewer nodes with `rayraft "
                f"scale {object_name_of(shard(0).name)} N`. Then reshard again"
            ) from error
        except NoQuorum:
            if attempt == MAX_START_ATTEMPTS or deadline_expired():
                raise


def _stop_if_abandoned(shard: FindShard, has_joined: HasJoined, number: int) -> None:
    """Stop a shard that has neither keys nor a leader, so that it starts anew.

    Either nobody bootstraps its nodes, or it has lost its quorum since it was removed.
    """
    with contextlib.suppress(NoSuchGroup):
        group = shard(number)
        try:
            group.leader(seconds_left(BOOTSTRAP_ABANDONED_AFTER_SECONDS))
        except NoQuorum:
            if deadline_expired() or has_joined(number):
                raise
            group._terminate()


def _attach_shard(shard: FindShard, archive: ArchiveSettings, number: int) -> None:
    attach_archive(shard(number), archive_of_shard(archive, number))


def _start_shards_like_first_shard(
    first: GroupActors, numbers: Iterable[int], archive: ArchiveSettings | None, has_joined: HasJoined, warn: Warn
) -> None:
    """Start shards with the object's initial class. The plan then seeds them with the current one."""
    layout = ShardLayout.of_first_shard(first.name)
    report, status = first.leader_report(seconds_left())
    spec = result_of(first.actor(report.node_id).spec.remote())
    if not isinstance(spec, NodeSpec):
        raise NoQuorum(f"the leader of {first.name!r} is not responding")
    cls, *_ = open_initial_class(spec.machine)
    size = GroupSize.of(status.configuration).for_bootstrap()
    whole = StartOptions(spec, cls, describe_class(cls), size.voters, size.witnesses, archive=archive, upgrade=True)
    whole = replace(whole, allow_ephemeral=True)  # the object is stored there already
    whole = whole.with_template(group=layout.name, data_dir=layout.base(spec.data_dir))

    def start_anew(part: StartOptions) -> StartOptions:
        earlier = set_removed_shard_aside(part, partial(has_joined, shard_number_of(part.name)), warn)
        if report.identity is not None:  # after a restore, the first shard's fencing tokens may be ahead of the clock
            earlier.add(report.identity.cluster_id)
        return replace(part, cluster_id=successor_cluster_id(earlier, 0)) if earlier else part

    parts = map_concurrently(start_anew, map(whole.for_shard, numbers))
    launches = launch(parts, create=partial(in_group_environment, first, create_nodes))
    if not launches:
        raise NoQuorum(f"another client is starting {parts[0].name!r}. Reshard again")

    try:
        map_concurrently(lambda part: finish_launch(launches.pop(part.name)), parts)
    finally:
        abort_launches(launches.values())


def set_removed_shard_aside(
    options: StartOptions, has_joined: Callable[[], bool], warn: Warn = log.warning
) -> set[str]:
    """Move the disks of a shard's predecessors aside, and return the known cluster IDs of those groups.

    Nothing maintains the disks of a removed shard: they miss every `scale`, and their machines may be gone. So they are
    never resumed. The new shard is a new group, which takes over the archive if there is one. That archive ends with
    the drained state, and must stay in place for a restore of an earlier time.

    Another reshard may start and add the shard at any time. A disk is moved only if, after it was found, the shard is
    neither running nor in the routing table. Nothing is deleted that a node has run on.
    """
    record = find_record(options.name, options.data_dir)
    cluster_ids = set() if record is None else {record.cluster_id}
    # A survey shows only the newest of several predecessors.
    while disks := [disk for disk in survey_disks(options).disks if _belongs_to(options, disk)]:
        cluster_ids |= {disk.identity.cluster_id for disk in disks if disk.identity is not None}
        if _needs_its_disks(options) or options.name in list_groups() or has_joined():
            break
        if not (moved := set_disks_aside(disks)):
            break
        warn(
            f"{options.name!r} was removed earlier, after its keys had gone to other shards. Its old directories were "
            f"moved to {', '.join(moved)}. You can delete them, unless rayraft 1.0 or earlier removed the shard"
        )
    return cluster_ids


def _belongs_to(options: StartOptions, disk: Disk) -> bool:
    """Return whether the disk is this shard's. Another object's disk stays, so that the launch reports it."""
    if disk.identity is None:
        return bool(disk.damage)
    object_ids = {disk.identity.object_id, options.spec_template.object_id} - {""}
    return disk.identity.group == options.name and len(object_ids) <= 1


def _needs_its_disks(options: StartOptions) -> bool:
    """Return whether the shard has an archive that lacks its drained state, and that only its disks can continue."""
    head = None if options.archive is None else open_chain(options.archive.url).head()
    return head is not None and (head.is_retired or head.base is None)


class GroupSize(NamedTuple):
    replicas: int  # the voters that store data
    witnesses: int

    @classmethod
    def of(cls, configuration: Configuration) -> GroupSize:
        witnesses = {*configuration.voters} & {*configuration.witnesses}
        return cls(len(configuration.voters) - len(witnesses), len(witnesses))

    @property
    def voters(self) -> int:
        return self.replicas + self.witnesses

    def for_bootstrap(self) -> GroupSize:
        """Return the largest size up to this one that a new group can have: its number of voters must be odd."""
        if self.voters % 2:
            return self
        return GroupSize(self.replicas, self.witnesses - 1) if self.witnesses else GroupSize(self.replicas - 1, 0)


def match_first_shard(first: GroupActors, shard: GroupActors) -> None:
    """Give a shard that is about to join the size of the first, and replace its voters that are down.

    Otherwise keys could move to fewer disks.
    """
    running = running_replicas(shard.status())
    for node in sorted({*_configuration(shard).voters} - running.keys()):
        membership.remove_member(shard, node)
    _resize(shard, GroupSize.of(_configuration(first)))


def grow_to_first_shard(first: GroupActors, shard: GroupActors) -> None:
    """Give a shard that has joined the size of the first, if it is smaller.

    A larger one is left alone, because a concurrent `scale` may have reached it before the first.
    """
    size, own = GroupSize.of(_configuration(first)), GroupSize.of(_configuration(shard))
    if own.replicas < size.replicas or own.voters < size.voters:
        _resize(shard, size)


def _resize(shard: GroupActors, size: GroupSize) -> None:
    """Change one member at a time. Raises MembershipRefused, NoQuorum or NotEnoughMachines."""
    while GroupSize.of(before := _configuration(shard)) != size:
        try:
            _change_one_member(shard, before, size)
        except MembershipRefused, NotEnoughMachines:
            if deadline_expired() or _configuration(shard) == before:  # otherwise another reshard is doing the same
                raise


def _change_one_member(shard: GroupActors, configuration: Configuration, size: GroupSize) -> None:
    """Surplus nodes go first, to free their machines. Witnesses go first and come last, to remain a minority."""
    own = GroupSize.of(configuration)
    if own.witnesses > size.witnesses:
        membership.remove_member(shard, _first_to_leave(shard, configuration.witnesses), decided_for=configuration)
    elif own.replicas > size.replicas:
        surplus = _first_to_leave(shard, {*configuration.voters} - {*configuration.witnesses})
        membership.remove_member(shard, surplus, decided_for=configuration)
    elif own.replicas == size.replicas:
        membership.add_member(shard, membership.NewNode(), witness=True)
    elif ready := _promotable_learners(shard, configuration):
        membership.promote_learners(shard, [min(ready)], len(configuration.voters) + 1)
    else:
        membership.add_member(shard, membership.NewNode(), learner=True)


def _first_to_leave(shard: GroupActors, nodes: Iterable[NodeId]) -> NodeId:
    return membership.machine_view(shard).removal_order(nodes, running_replicas(shard.status()))[0]


def _promotable_learners(shard: GroupActors, configuration: Configuration) -> set[NodeId]:
    running = running_replicas(shard.status()).keys() & configuration.learners
    return running - {*membership.machine_view(shard).on_draining_machines(running)}


def _configuration(group: GroupActors) -> Configuration:
    group.refresh()
    return group.leader_report(seconds_left(LEADER_TIMEOUT_SECONDS))[1].configuration
