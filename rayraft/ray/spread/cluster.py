"""Objects that are spread over several groups: find them, and look after them as one."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, TypeVar

import cloudpickle

from rayraft.client.config import ClientConfig
from rayraft.client.handle import DEFAULT_TIMEOUT_S, Handle
from rayraft.errors import BadConfiguration, NoQuorum, NoSuchGroup, RayraftError
from rayraft.machine.calls import encode_call
from rayraft.machine.marks import marked_methods, route_of
from rayraft.machine.moving import TABLE
from rayraft.machine.routes import MAX_SHARDS, Route
from rayraft.machine.table import Table
from rayraft.machine.user_class import plain_class
from rayraft.raft.types import NodeId
from rayraft.ray.cluster import Cluster, Found, Passed, end_supervisor, find_cluster
from rayraft.ray.names import find_nodes, list_groups, number_of, shard_name, shards_in
from rayraft.ray.operate.actors import gather, side_by_side
from rayraft.ray.operate.deadlines import deadline, seconds_left, sets_deadline
from rayraft.ray.operate.environments import NewEnvironment
from rayraft.ray.operate.group import GroupActors, answered, client_of, running
from rayraft.ray.operate.members import SURVEY_SECONDS
from rayraft.ray.operate.places import places_of
from rayraft.ray.operate.rolling import Progress, ignore, restart_nodes, restart_supervisor
from rayraft.ray.placement import Place, eligible, evening_out, leaders_apart, preferred
from rayraft.ray.spec import NodeReport, NodeSpec
from rayraft.ray.spread.backups import replacing_backup
from rayraft.ray.spread.resharding import reshard
from rayraft.ray.survey import alive_machines
from rayraft.ray.surveying import survey
from rayraft.spread.handle import ShardedHandle, ShardedObject
from rayraft.spread.resharding import OnProgress, stored
from rayraft.spread.router import follow_all
from rayraft.storage.backup import BackupHeader
from rayraft.versions import pickled_as

T = TypeVar("T")


def groups_of(name: str, running: Mapping[str, Any] | None = None) -> list[str]:
    """Return the names of the groups that the object ``name`` has: more than one if it is spread over several.

    ``running`` is what `list_groups` has returned just now.
    """
    running = list_groups() if running is None else running
    return [shard_name(name, number) for number in shards_in(running, name)] or [name]


def find_one(name: str) -> Cluster:
    """Return the group that has all of the object ``name``. Raises NoSuchGroup, also if there are several."""
    groups = groups_of(name)
    return find_cluster(groups[0] if len(groups) == 1 else name)


def check_number(shards: object) -> None:
    if not isinstance(shards, int) or not 1 <= shards <= MAX_SHARDS:
        raise BadConfiguration(f"shards must be a number of groups from 1 to {MAX_SHARDS}, not {shards!r}")


def end_empty_groups(name: str) -> None:
    """End the groups that are not needed any more and have no keys, unless programs are still connected to them.

    Such a program may have a command under way. It learns at its next call that the keys are elsewhere.
    """
    cluster, numbers = ShardedCluster(name), shards_in(list_groups(), name)
    if all(number < cluster.table().groups for number in numbers):
        return
    table = cluster._newest_table()  # by an old one, a group with keys would be ended
    for number in numbers[::-1]:
        if table.settled and number >= table.groups:
            group = Cluster(shard_name(name, number))
            if not any(status.sessions for status in running(group.reports()).values()):
                group.shutdown()


def check_routes(cls: type, shards: int) -> dict[str, Route]:
    """Return where the calls of each method go. Raises BadConfiguration if the class cannot be spread."""
    check_number(shards)
    marks = marked_methods(cls)
    routes = {name: route_of(mark) for name, mark in marks.items()}
    if missing := sorted(name for name, route in routes.items() if route is None):
        kind = "command" if marks[missing[0]].is_command else "query"
        raise BadConfiguration(
            f"{cls.__name__} cannot be spread over groups: {', '.join(missing)} must say which of them to call. "
            f'Write @rayraft.{kind}(key="...") with the argument that decides, or merge=sum to ask every group'
        )
    return {name: route for name, route in routes.items() if route is not None}


def lead_apart(
    groups: Mapping[int, Cluster], homes: Mapping[int, Mapping[NodeId, Place]], timeout_s: float = 30.0
) -> None:
    """Have each group that has ``homes`` led on another machine, as far as there are enough."""
    leaders = leaders_apart(homes)
    side_by_side(lambda number: groups[number].prefer_leader(leaders[number], timeout_s=timeout_s), leaders)


def _homes(groups: Mapping[int, Cluster]) -> dict[int, dict[NodeId, Place]]:
    """Return the machine of each voter of each group."""
    homes = {}
    for number, group in groups.items():
        group.look_again()
        places = places_of(answered(group.reports()).values())
        homes[number] = {node: places[node] for node in group.configuration().voters if node in places}
    return homes


def handle_of_all(name: str, handles: Sequence[Handle], routes: Mapping[str, Route], table: Table) -> ShardedHandle:
    """Return a handle of an object, given those of its groups."""
    group = handles[0]._group
    spread = ShardedObject(name, group.commands, group.queries, routes, ShardedCluster, _connect_group, group.sealed)
    return ShardedHandle((), spread, router=spread.router(handles, table if table.version else None))


@pickled_as("rayraft.ray.sharding")
def _connect_group(spread: ShardedObject, number: int, config: ClientConfig, shared: bool) -> Handle:
    """Return a handle of one group, for a router that has learnt of it."""
    if not shared:
        return Cluster(shard_name(spread.name, number)).handle(config, DEFAULT_TIMEOUT_S)
    passed = Passed(shard_name(spread.name, number), spread.commands, spread.queries, config, spread.sealed)
    return Handle(passed.access(), passed)


def _leaders_table(name: str, founded: int, timeout_s: float) -> Table:
    """Ask the leader of the first group who has which keys. Raises NoSuchGroup, NoQuorum."""
    client = client_of(GroupActors(shard_name(name, 0)))
    try:
        return stored(client.query(encode_call(TABLE, (), {}), timeout_s).result(), founded)
    finally:
        client.end_session_and_close()


def connect_sharded(name: str, config: ClientConfig, timeout_s: float) -> ShardedHandle:
    """Return a handle of an object that is spread over groups. Raises NoSuchGroup, NoQuorum."""
    cluster = ShardedCluster(name)
    groups, routes = cluster.groups, cluster.routes()
    handles = side_by_side(lambda group: group.handle(config, timeout_s), groups.values())
    return handle_of_all(name, handles, routes, cluster.table())


@pickled_as("rayraft.ray.sharding")
class ShardedCluster:
    """All groups of one object, to look after them as one: ``handle.cluster`` of an object with ``shards``."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.found: dict[int, Found] | None = None  # what `rayraft.start` found of each group; None after `connect`

    @cached_property
    def _parts(self) -> tuple[Table, int, bytes]:
        """Who has which keys, how many groups there were at first, and the routes of the methods."""
        running = shards_in(list_groups(), self.name)
        if not running:
            raise NoSuchGroup(f"no object {self.name!r} runs in this Ray cluster")
        for number in running:
            nodes = find_nodes(shard_name(self.name, number))
            answers = gather({node: handle.sharding.remote() for node, handle in nodes.items()}, 5.0).values()
            known = [answer for answer in answers if not isinstance(answer, Exception) and answer[0]]
            tables = [(stored(part.get("table", b""), part["of"]), part["of"], routes) for part, routes in known]
            if tables:
                table, founded, routes = max(tables, key=lambda found: found[0].version)
                if len(table.joined) != len(running):  # all of them may be behind, as while they replay their logs
                    with contextlib.suppress(RayraftError):
                        table = _leaders_table(self.name, founded, 5.0)
                return table, founded, routes
        raise NoQuorum(f"no node of {self.name!r} answers")

    def table(self) -> Table:
        """Return which group has which keys, as far as the nodes that answer know."""
        return self._parts[0]

    def routes(self) -> dict[str, Route]:
        found: dict[str, Route] = cloudpickle.loads(self._parts[2])
        return found

    @property
    def numbers(self) -> range:
        return range(len(self.table().joined))

    def look_again(self) -> None:
        """Forget what is known of the groups: keys, or groups, may have moved."""
        vars(self).pop("_parts", None)

    @property
    def groups(self) -> dict[int, Cluster]:
        """The `Cluster` of each group by its number, to look after one alone. Raises NoSuchGroup if one is gone."""
        with contextlib.suppress(NoSuchGroup):  # one without keys may just have ended
            return self._find_groups()
        return self._find_groups()

    def _find_groups(self) -> dict[int, Cluster]:
        self.look_again()
        names, groups = {number: shard_name(self.name, number) for number in self.numbers}, list_groups()
        return {number: Cluster(name, find_nodes(name, groups)) for number, name in names.items()}

    def __getattr__(self, name: str) -> Any:
        """Have the group do what `Cluster` can do for one, if there is only one."""
        if name.startswith("_") or not hasattr(Cluster, name):
            raise AttributeError(f"a ShardedCluster has no {name!r}")
        if len(groups := self.groups) > 1:
            raise AttributeError(
                f"{self.name!r} is spread over {len(groups)} groups, and {name} works with one: say which, as in "
                f"handle.cluster.groups[0].{name}"
            )
        return getattr(groups[0], name)

    def __iter__(self) -> Iterator[Cluster]:
        return iter(self.groups.values())

    def _each(self, work: Callable[[Cluster], T]) -> dict[int, T]:
        groups = self.groups
        return dict(zip(groups, side_by_side(work, groups.values()), strict=True))

    def status(self, timeout_s: float = 5.0) -> dict[int, dict[NodeId, NodeReport | Exception]]:
        """Return what each node of each group reports, or why it did not within ``timeout_s`` seconds."""
        return self._each(lambda group: group.status(timeout_s))

    def leader(self, timeout_s: float = 30.0) -> dict[int, NodeId]:
        """Wait until each group has a leader that serves, and return these. Raises NoQuorum."""
        return self._each(lambda group: group.leader(timeout_s))

    def scale(self, nodes: int, *, timeout_s: float = 600.0) -> None:
        """Give each group 1, 3, 5, 7 or 9 voters while it serves. Raises as `Cluster.scale`."""
        self._each(lambda group: group.scale(nodes, timeout_s=timeout_s))

    def reshard(self, shards: int, *, timeout_s: float = 3600.0, on_progress: OnProgress = lambda table: None) -> None:
        """Spread the object over ``shards`` groups while it serves. New groups are started, and empty ones end.

        Keys go to other groups some at a time. Calls with these keys wait meanwhile, for some hundredths of a second.
        Programs that use the object go on. If this is interrupted, call it again: it goes on, too.

        Raises BadConfiguration if the class does not say which attributes are by key (`rayraft.by_key`), NoQuorum,
        NotEnoughMachines, and WrongVersion if nodes still run an older version of rayraft.
        """
        check_number(shards)
        self.look_again()
        with deadline(timeout_s):
            reshard(self.name, self._parts[1], shards, on_progress)
            self.look_again()
            follow_all(self.name)
            self._lead_apart()
        end_empty_groups(self.name)

    def take_snapshot(self, timeout_s: float = 600.0) -> dict[int, dict[NodeId, str]]:
        """Have every node save its state and cut its log. Returns for each group who has not finished, and why."""
        return self._each(lambda group: group.take_snapshot(timeout_s))

    @sets_deadline
    def rebalance(self, *, timeout_s: float = 3600.0) -> int:
        """Spread the nodes and leaders evenly over the machines that are up, and return how many nodes have moved.

        Call it when machines have come. One node moves at a time, while the object serves. Raises as
        `Cluster.replace_node`.
        """
        groups = self.groups
        homes, spec = _homes(groups), self._spec()
        allowed = eligible(up := alive_machines(spec.placement.label), spec.placement)
        usable = survey(spec.data_dir, allowed, seconds_left(SURVEY_SECONDS)).machines
        targets = [machine.place for machine in preferred(usable, spec.placement, max(map(len, homes.values())))]
        moves = list(evening_out(homes, targets, {machine.place: machine.zone for machine in up if machine.zone}))
        for number, node, place in moves:
            groups[number].replace_node(node, machine=place.value, timeout_s=seconds_left())
        self._lead_apart()
        return len(moves)

    def _lead_apart(self) -> None:
        groups = self.groups
        lead_apart(groups, _homes(groups), seconds_left())

    def machines(self) -> list[Place]:
        """Return the machines that are up and where nodes may live. Raises NoQuorum."""
        rules = self._spec().placement
        return [machine.place for machine in eligible(alive_machines(rules.label), rules)]

    def _spec(self) -> NodeSpec:
        """Return the spec of any node: each one knows the placement. Raises NoQuorum."""
        for group in self:
            for spec in gather({node: group.actor(node).spec.remote() for node in group.nodes}, 5.0).values():
                if isinstance(spec, NodeSpec):
                    return spec
        raise NoQuorum(f"no node of {self.name!r} answers")

    def restart_nodes(
        self,
        *,
        allow_downtime: bool = False,
        timeout_s: float = 600.0,
        on_progress: Progress = ignore,
        runtime_env: Mapping[str, Any] | None = None,
    ) -> None:
        """Restart the process of every node while the object serves, group after group. See `Cluster.restart_nodes`."""
        renewed: set[Any] = set()
        environment = None if runtime_env is None else NewEnvironment(runtime_env)
        for group in self:
            with deadline(timeout_s):
                group.look_again()  # its hosts may have been replaced
                restart_nodes(group, allow_downtime, on_progress, renewed, environment)
        with deadline(timeout_s):
            restart_supervisor(self.groups[0], environment)

    def upgrade(self, machine: type, *, without_absent: bool = False, timeout_s: float = 120.0) -> int:
        """Replace the class in one group after another, and return its version. To call new methods, connect again.

        Raises as `Cluster.upgrade`. The groups before the one that failed have the new class then: mend the reason, and
        upgrade again.
        """
        check_routes(plain_class(machine), len(self.numbers))
        return max([group.upgrade(machine, without_absent=without_absent, timeout_s=timeout_s) for group in self])

    def backup(self, path: str | Path, *, timeout_s: float = 3600.0) -> dict[int, BackupHeader]:
        """Write each group to a file of its own in the directory ``path``, which is made. `rayraft.restore` takes it.

        The files are not of one moment: each has every command that its group had answered before. Raises
        BadConfiguration if keys go to other groups meanwhile: some would be missing.
        """
        before = self._newest_table()
        if not before.settled:
            raise BadConfiguration(f"keys of {self.name!r} are moving between its groups: take the backup after that")
        with replacing_backup(Path(path).expanduser(), len(self.numbers)) as files:
            headers = self._each(lambda group: group.backup(files[number_of(group.name)], timeout_s=timeout_s))
            if self._newest_table().version != before.version:
                raise BadConfiguration(f"keys of {self.name!r} have moved between its groups: take the backup again")
        return headers

    def _newest_table(self) -> Table:
        self.look_again()
        return _leaders_table(self.name, self._parts[1], DEFAULT_TIMEOUT_S)

    def shutdown(self, timeout_s: float = 30.0) -> None:
        """End all groups. Their data stays, and `rayraft.start` resumes from it."""
        end_supervisor(self.name)
        groups = list_groups()
        names = [shard_name(self.name, number) for number in shards_in(groups, self.name)]
        side_by_side(lambda name: Cluster(name, find_nodes(name, groups)).shutdown(timeout_s), names)
