"""Execute the plan that starts an object (`rayraft.sharding.startup`) on Ray."""

import contextlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from rayraft.client.handle import Handle
from rayraft.errors import ClassNotLoadable, LostDisk, NoQuorum, RayraftError, ReplayRefused, WrongArchive
from rayraft.machine.pickling.bytecode import guarded_loads
from rayraft.machine.sharding.commands import IDENTIFY_SHARD, MANIFEST
from rayraft.machine.sharding.routes import Route
from rayraft.machine.sharding.routing_table import Table, decode_stored_table
from rayraft.ray.admin.actors import gather, map_concurrently
from rayraft.ray.admin.archive import archive_status
from rayraft.ray.admin.cluster import Cluster, Origin, stop_supervisor
from rayraft.ray.admin.deadlines import deadline, independent_deadline
from rayraft.ray.admin.group import newest_class_report
from rayraft.ray.admin.poison_commands import is_stuck
from rayraft.ray.discovery.names import list_groups, object_name_of
from rayraft.ray.machines.disk_survey import DiskSurvey
from rayraft.ray.sharding.cluster import ShardedCluster, distribute_leaders, make_sharded_handle
from rayraft.ray.sharding.sender import CommandSender
from rayraft.ray.startup.attempt import StartAttempt
from rayraft.ray.startup.group import MIN_POST_START_SECONDS, StartedGroup, reconcile_groups, start_group
from rayraft.ray.startup.launch import Launch, abort_launches, launch
from rayraft.ray.startup.options import StartOptions
from rayraft.sharding.operations import ShardCommand, run_plan
from rayraft.sharding.startup import (
    AssignLeaders,
    MisalignedShards,
    OpenedShard,
    OpenShards,
    ReconcileClass,
    Reshard,
    StartRequest,
    start_shards,
)

NODE_TIMEOUT_SECONDS = 5.0
Conversion = Callable[[Sequence[Cluster]], None]  # changes the class of restored shards before their keys move


class ObjectStarter:
    """One attempt to start an object. If it fails, the shards that it has launched are stopped again."""

    def __init__(
        self, options: StartOptions, request: StartRequest, attempt: StartAttempt, convert: Conversion | None = None
    ) -> None:
        self._options, self._request, self._attempt, self._convert = options, request, attempt, convert
        self._launches: dict[str, Launch] = {}  # actors that the plan has not asked for yet
        self._started: dict[int, StartedGroup] = {}
        self._sender = CommandSender(self._shard, self._must_archive, options.settings.client)
        self._reconciled = 0  # the number of shards that were open when the class was last reconciled
        self._stops_on_error = True
        self._timeout_s = max(options.start_timeout_s, MIN_POST_START_SECONDS)

    def create_actors(self, numbers: range, disks: Sequence[DiskSurvey] = (), *, is_listed: bool = False) -> None:
        """Create the actors of stopped shards, which share host processes if created together. No data is written."""
        skipped = {*list_groups(), *self._launches}
        if parts := [part for n in numbers if (part := self._shard_options(n, is_listed)).name not in skipped]:
            with deadline(self._options.start_timeout_s):
                self._launches |= launch(parts, disks, attempt=self._attempt)

    def start(self) -> Handle:
        try:
            table = self._run_plan()
        except MisalignedShards as error:
            if all(shard.found.origin is Origin.RUNNING for shard in self._started.values()):
                with contextlib.suppress(RayraftError):  # their `start` was killed before this check
                    self._object().shutdown()
            self._stop_launched_shards()
            raise _misaligned_error(self._options, error.shards) from None
        except BaseException as error:
            if self._stops_on_error:
                self._stop_launched_shards()
                if self._options.is_restore and isinstance(error, (ReplayRefused, ClassNotLoadable, NoQuorum)):
                    error.args = (f"{error}. {_repeat_restore_advice(self._options)}",)
            raise
        return self._make_handle(table)

    def _run_plan(self) -> Table:
        try:
            return run_plan(start_shards(self._request), self._execute)
        finally:
            abort_launches(self._launches.values())
            self._sender.close()

    def _execute(self, operation: object) -> Any:
        match operation:
            case ShardCommand():
                return self._sender.execute(operation, self._timeout_s)
            case OpenShards(numbers, is_listed):
                return self._open_shards(numbers, is_listed)
            case ReconcileClass():
                return self._reconcile_class()
            case AssignLeaders(of_all):
                return self._assign_leaders(of_all)
            case Reshard(count):
                self._stops_on_error = False  # every key is served, and `start` resumes the reshard
                self._sender.close()  # a session would keep a drained shard running
                return self._object().reshard(count)
        raise TypeError(f"{operation!r} is not an operation of the start plan")

    def _must_archive(self, command: ShardCommand) -> bool:
        """Keep the archived manifest from listing an ID that a shard's archive lacks, or staying in an old phase."""
        return command.method in (MANIFEST, IDENTIFY_SHARD) and archive_status(self._shard(command.group)) is not None

    def _open_shards(self, numbers: range, is_listed: bool) -> list[OpenedShard]:
        if is_listed:  # these were planned before shard 0 was up
            names = map(self._request.layout.group, numbers)
            empty = [name for name in names if name in self._launches and self._would_start_empty(name)]
            abort_launches([self._launches.pop(name) for name in empty])
        if numbers and numbers.start:
            self.create_actors(numbers, is_listed=is_listed)
        if len(numbers) == 1:  # in this thread, so that Ctrl-C interrupts it
            return [self._open_shard(numbers[0], is_listed)]
        return map_concurrently(lambda number: self._open_shard(number, is_listed), numbers)

    def _would_start_empty(self, name: str) -> bool:
        return self._launches[name].plan.needs_bootstrap and not self._request.restore_from

    def _open_shard(self, number: int, is_listed: bool) -> OpenedShard:
        if (shard := self._started.get(number)) is None:
            options, binding = self._shard_options(number, is_listed), self._shard(0)._binding if number else None
            launched = self._launches.pop(options.name, None)
            shard = self._started[number] = start_group(options, launched, binding, attempt=self._attempt)
        if _is_still_stuck(shard):
            return OpenedShard(stuck_table=table_on_nodes(shard.cluster))
        is_new = shard.found.origin is Origin.NEW and not self._request.restore_from
        if number or self._request.layout.is_root:
            return OpenedShard(is_new)
        identity = shard.cluster.leader_report(self._timeout_s)[0].identity
        assert identity is not None
        self._options = self._options.with_template(object_id=identity.object_id)
        return OpenedShard(is_new, not is_new and identity.seeded is not False)

    def _reconcile_class(self) -> bool:
        shards = [shard for _, shard in sorted(self._started.items())]
        if self._reconciled != len(shards):
            self._reconciled = len(shards)
            self._sender.close()  # a failed upgrade shuts the shards down
            self._stops_on_error = len(shards) > 1 or not self._request.layout.is_root  # see `reconcile_code`
            with independent_deadline(self._timeout_s):
                reconcile_groups(shards, self._options, self._attempt)
            if self._convert is not None:
                self._convert([shard.cluster for shard in shards])
            self._stops_on_error = True
        return any(map(_is_still_stuck, shards))

    def _assign_leaders(self, of_all: bool) -> None:
        if self._request.layout.is_root and len(self._started) == 1:
            return  # a single group's leader follows its workload
        places = {
            number: shard.found.places
            for number, shard in sorted(self._started.items())
            if shard.found.origin in (Origin.NEW, Origin.RESTORED) or (of_all and not shard.found.lost)
        }
        distribute_leaders({number: self._shard(number) for number in places}, places)

    def _make_handle(self, table: Table) -> Handle:
        options, count = self._options, len(table.joined)
        if self._request.layout.is_root and count == 1:
            return self._started[0].handle()

        def connect(number: int) -> Handle:
            if number in self._started:
                return self._started[number].handle()
            return self._shard(number).handle(options.settings.client, options.timeout_s)

        handle = make_sharded_handle(options.name, map_concurrently(connect, range(count)), self._routes(), table)
        handle.cluster.found = {number: shard.found for number, shard in sorted(self._started.items())}
        return handle

    def _routes(self) -> Mapping[str, Route]:
        """Return the routes of the running class, which may not be the caller's. A follower may lag an upgrade."""
        first = self._shard(0)
        node = newest_class_report(first.quick_reports()).node_id
        answer = gather({node: first.actor(node).sharding.remote()}, self._timeout_s)[node]
        return self._object().routes() if isinstance(answer, Exception) or not answer[1] else guarded_loads(answer[1])

    def _shard_options(self, number: int, is_listed: bool) -> StartOptions:
        options = self._options if number == 0 and self._request.layout.is_root else self._options.for_shard(number)
        return replace(options, is_listed=True) if is_listed and not self._request.restore_from else options

    def _object(self) -> ShardedCluster:
        return ShardedCluster(self._options.name, self._shard(0)._binding.cluster_id)

    def _shard(self, number: int) -> Cluster:
        """Return the shard, even if a reshard has added it since the plan opened the others."""
        return self._started[number].cluster if number in self._started else self._object()._shard(number)

    def _stop_launched_shards(self) -> None:
        for shard in self._started.values():
            if shard.found.origin is not Origin.RUNNING:
                shard.cluster._terminate()
        if self._started and self._options.name not in map(object_name_of, list_groups()):
            stop_supervisor(self._options.name)


def _is_still_stuck(shard: StartedGroup) -> bool:
    return bool(shard.found.stuck) and is_stuck(shard.cluster.quick_reports())


def table_on_nodes(group: Cluster) -> Table:
    """Return the newest routing table that a node has applied. Unlike a query, this needs no serving leader."""
    answers = gather({node: group.actor(node).sharding.remote() for node in group.nodes}, NODE_TIMEOUT_SECONDS)
    if not (parts := [answer[0] for answer in answers.values() if not isinstance(answer, Exception)]):
        raise NoQuorum(f"no node of {group.name!r} is responding. Check `rayraft status`, and start it again")
    tables = [decode_stored_table(part.get("table", b""), part["of"]) for part in parts if part]
    return max(tables, key=lambda table: table.version, default=Table.first(1))


def _repeat_restore_advice(options: StartOptions) -> str:
    """A restore never overwrites a group's data, and its own directories look like that once their nodes have run."""
    archive = "" if options.archive is None else " and an unused archive"
    return f"Another restore needs an empty data_dir{archive}, and this one may have left data in {options.data_dir}"


def _misaligned_error(options: StartOptions, shard: str) -> RayraftError:
    if options.restore_from is not None:
        return WrongArchive(
            f"keys were moving between the shards in {options.restore_from} at that moment, and the shards' states do "
            f"not line up: {shard} is behind. Empty {options.data_dir}, and restore a time before or after the reshard"
        )
    if options.archive is not None:
        return WrongArchive(
            f"the shards of {options.name!r} do not line up: the disks or the archive of {shard} are from before a "
            "reshard that the other shards remember, so keys would be missing or stale. Attach the current disks, "
            "start from a complete copy of the archive with an empty data_dir, or restore a time before the reshard "
            f"with rayraft.restore({options.archive.url!r}, at=...)"
        )
    return LostDisk(
        f"the disks of {shard} of {options.name!r} are from before a reshard that its other shards remember, so keys "
        "would be missing or stale. Attach the current disks, or restore the whole object from a backup"
    )
