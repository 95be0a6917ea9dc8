"""Find, change and end groups: `Cluster`, through which an operator sees one group."""

from __future__ import annotations

import contextlib
import enum
import pickle
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from multiprocessing.reduction import ForkingPickler
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import ray

from rayraft.client.client import Client
from rayraft.client.config import ClientConfig
from rayraft.client.handle import DEFAULT_TIMEOUT_S, Access, Handle, PartHandle
from rayraft.client.waiting import ANSWER_SECONDS
from rayraft.errors import BadConfiguration, GroupExists, NoSuchGroup, WrongVersion
from rayraft.machine.arguments import SealedArguments
from rayraft.machine.user_class import plain_class
from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.client import values
from rayraft.ray.client.sharing import close_shared, shared_access
from rayraft.ray.context import is_ray_client, ray_is_up
from rayraft.ray.names import (
    NAMESPACE,
    Groups,
    actor_names,
    check_group_name,
    find_nodes,
    find_supervisor,
    is_shard,
    is_worker_of,
    list_groups,
    whole_of,
)
from rayraft.ray.operate import members, repairing, rolling, upgrades
from rayraft.ray.operate.actors import end_actor, gather, result_of
from rayraft.ray.operate.backup import take_backup
from rayraft.ray.operate.deadlines import deadline, own_deadline, poll, sets_deadline
from rayraft.ray.operate.environments import NewEnvironment
from rayraft.ray.operate.group import GroupActors, client_of, newest_of
from rayraft.ray.operate.places import record_members
from rayraft.ray.operate.rolling import Progress, ignore
from rayraft.ray.placement import Place
from rayraft.ray.registry import forget_records
from rayraft.ray.session import find_ray, use_parents_cluster
from rayraft.ray.spec import NodeReport
from rayraft.ray.supervision import Supervision
from rayraft.replica.administration import PreferLeaders
from rayraft.storage.backup import BackupHeader
from rayraft.versions import stored_with

if TYPE_CHECKING:
    from rayraft.ray.typed import ClassOf

LAST_LAP_SECONDS = 5.0  # for nodes that are behind to catch up before all are ended
STOP_SECONDS = 10.0  # for a node to close its disk


class Origin(enum.Enum):
    """How `rayraft.start` came to a group."""

    NEW = "a new group"
    RUNNING = "it runs already"
    RESUMED = "resumed from its disks"


@dataclass(frozen=True, slots=True)
class Found:
    """What `rayraft.start` found; printed, it is one sentence."""

    origin: Origin
    places: Mapping[NodeId, Place]  # the machine of each node
    lost: Mapping[NodeId, str]  # voters that did not start, and why
    unfinished: Mapping[NodeId, str] = field(default_factory=dict)  # directories of nodes that never became members
    data_dir: str = ""
    stuck: str = ""  # the command at which the group is stuck, if it is

    def __str__(self) -> str:
        machines = set(self.places.values())
        where = ", ".join(f"node {node} on {place}" for node, place in sorted(self.places.items()))
        if len(machines) == 1 < len(self.places):
            where = f"its {len(self.places)} nodes share the machine {machines.pop()}"
        data = f" in {self.data_dir}" if self.data_dir else ""
        text = f"{self.origin.value}{data}; {where}"
        if self.lost:
            text += "; without " + ", ".join(f"node {node} ({why})" for node, why in sorted(self.lost.items()))
        for node, directory in sorted(self.unfinished.items()):
            text += f"; not node {node}, whose joining was interrupted: its directory {directory} is not needed"
        return text


class Cluster(GroupActors):
    """One group, to look at it and to change it while it serves: ``handle.cluster``."""

    def __init__(self, name: str, handles: Mapping[NodeId, Any] | None = None) -> None:
        super().__init__(name, handles)
        self.found: Found | None = None  # what `rayraft.start` found; None after `connect`
        self.protocol = 0  # of its newest node; known once there is a handle
        self.commands = self.queries = frozenset[str]()
        self.sealed: SealedArguments = {}
        self._clients: list[Client] = []

    def __repr__(self) -> str:
        return f"<rayraft cluster of {self._name!r}>"

    def _learn_methods(self, newest: NodeReport) -> None:
        self.commands = frozenset(name for name, is_command in newest.methods.items() if is_command)
        self.queries = frozenset(newest.methods) - self.commands
        self.sealed = newest.sealed

    def operator(self) -> Cluster:
        return self

    def passed(self, config: ClientConfig) -> Passed:
        return Passed(self._name, self.commands, self.queries, config, self.sealed)

    @sets_deadline
    def supervision(self, timeout_s: float = 5.0) -> Supervision | Exception | None:
        """Return what the supervisor of the group has done and what it waits for, or the error if it does not answer.

        None if the group has no supervisor.
        """
        supervisor = find_supervisor(self._name)
        if supervisor is None:
            return None
        found: Supervision | Exception = result_of(supervisor.status.remote(*_shard_argument(self._name)))
        return found

    @sets_deadline
    def backup(self, path: str | Path, *, timeout_s: float = 3600.0) -> BackupHeader:
        """Write the object to the file ``path`` on this machine, while the group serves, and return what is in it.

        The file has every command that was answered before this call. `rayraft.restore` starts a new group from it.
        Raises BadConfiguration if ``path`` is a directory, NoQuorum, and DiskFull or DiskFailed if it cannot be
        written; no half file is left then.
        """
        return take_backup(self, path, timeout_s=timeout_s)

    # --- members and leadership ---------------------------------------------------------------------------------------

    @sets_deadline
    def add_node(
        self,
        *,
        directory: str | Path | None = None,
        machine: str | None = None,
        witness: bool = False,
        learner: bool = False,
        timeout_s: float = 120.0,
    ) -> NodeId:
        """Start another node, give it a vote once it has caught up, and return its number.

        Args:
            directory: Where its data goes, if not to ``data_dir/node-NUMBER``, which then becomes a link.
            machine: Where it lives: a label, address or host name. Default: a machine without a node of this group.
            witness: It votes and stores no data.
            learner: It stores everything and does not vote.
            timeout_s: How long it may take.

        Raises NotEnoughMachines, MembershipRefused, NoQuorum, or a StorageError for the directory. A number is never
        used twice, nor is the directory of an attempt that failed.
        """
        return members.add(self, members.NewNode(directory, machine), witness=witness, learner=learner)

    @sets_deadline
    def remove_node(self, node: NodeId, *, timeout_s: float = 60.0) -> None:
        """Remove ``node`` from the group, also if it is dead or leads. Its directory stays and cannot be used again.

        Raises MembershipRefused, also if too few of the others answer, and NoQuorum.
        """
        members.remove(self, node)

    @sets_deadline
    def replace_node(
        self,
        node: NodeId,
        *,
        directory: str | Path | None = None,
        machine: str | None = None,
        timeout_s: float = 120.0,
    ) -> NodeId:
        """Put a new node in the place of ``node``, which may be dead, and return its number. Raises as `add_node`.

        It lives on another machine if one is free, else on that of ``node``. If this is interrupted, call it again, or
        leave it to the supervisor, which finishes it after a minute.
        """
        return members.replace(self, members.NewNode(directory, machine, replaces=node, ordered=True))

    @sets_deadline
    def set_members(
        self, voters: Sequence[NodeId], *, learners: Sequence[NodeId] = (), timeout_s: float = 120.0
    ) -> None:
        """Make exactly these nodes the members, in one step. Others are removed.

        Raises MembershipRefused, NoQuorum.
        """
        members.set_members(self, voters, learners)

    @sets_deadline
    def transfer_leadership(self, to: NodeId, *, timeout_s: float = 30.0) -> None:
        """Make node ``to`` the leader, once it has everything. Raises MembershipRefused, NoQuorum."""
        members.transfer(self, to)

    @sets_deadline
    def prefer_leader(self, *nodes: NodeId, timeout_s: float = 30.0) -> None:
        """Have the first of ``nodes`` that is well lead from now on. Without arguments any node may lead."""
        members.order(self, PreferLeaders(list(nodes)))

    # --- the class, and the size --------------------------------------------------------------------------------------

    @sets_deadline
    def upgrade(self, machine: ClassOf[Any], *, without_absent: bool = False, timeout_s: float = 120.0) -> int:
        """Replace the class while the group serves, and return its version: 1 after the first upgrade.

        Calls that were made before run on the old class, later ones on the new one, on every node alike. The new class
        takes over the attributes of the object, unless it has a class method ``__rayraft_migrate__(cls, old)``, which
        returns the new object and must be as deterministic as a command. Every node tries that on a copy first. To call
        new methods, `connect` again. To go back, upgrade to the old class.

        If the group is stuck at a command that ends its processes, the new class applies that command.

        Raises UpgradeFailed if the class cannot be loaded, its migration raises, somebody else upgrades at the same
        time, or a node does not answer and ``without_absent`` is False. Nothing was changed then. After a
        CommandTimeout the upgrade may still take effect.
        """
        self.look_again()
        upgrade = repairing.upgrade_stuck if repairing.is_stuck(self.quick_reports()) else upgrades.upgrade
        version = upgrade(self, plain_class(machine), without_absent=without_absent)
        self._learn_methods(newest_of(self.reports()))
        return version

    @sets_deadline
    def skip_command(
        self, *, without_absent: bool = False, although_answered: bool = False, timeout_s: float = 120.0
    ) -> str:
        """Go on without the command at which the group is stuck, because it ends the nodes' processes. Return which it
        was.

        The command changes nothing, on any node, and its caller gets a CommandFailed. Every node is asked first whether
        it has applied the command.

        Args:
            without_absent: Go on without nodes that do not answer. If one of them has applied it, that is undone.
            although_answered: Skip it even if it was applied before, so that its caller may have had an answer.
            timeout_s: How long it may take.

        Raises RayraftError if the group is not stuck or has applied the command meanwhile, and NoQuorum.
        """
        stuck = repairing.skip_command(
            self, without_absent=without_absent, although_answered=although_answered, timeout_s=timeout_s
        )
        return stuck.command

    @sets_deadline
    def retry_command(self, *, timeout_s: float = 120.0) -> str:
        """Apply the command at which the group is stuck once more, after a library or a machine was repaired.

        Return which it was. Raises RayraftError if the group is not stuck or has skipped it meanwhile, and NoQuorum.
        """
        return repairing.retry_command(self, timeout_s=timeout_s).command

    @sets_deadline
    def scale(self, nodes: int, *, timeout_s: float = 600.0, on_progress: Progress = ignore) -> Configuration:
        """Give the group 1, 3, 5, 7 or 9 voters while it serves, and return its configuration then.

        New nodes first catch up, then all changes are made in one step. Learners become voters before new nodes are
        started. Of too many nodes those leave first that do not answer, then those that share a machine; the leader
        stays if it can. If it is interrupted, call it again.

        Raises BadConfiguration, NoQuorum, and MembershipRefused if a majority of the new voters would not answer.
        """
        self.look_again()
        return rolling.scale(self, nodes, on_progress)

    def reshard(self, shards: int, **options: Any) -> NoReturn:
        """Raise BadConfiguration, which says what to do: only an object started with ``shards`` can do this."""
        whole = whole_of(self._name)
        if is_shard(self._name):
            raise BadConfiguration(f"{self._name!r} is a part of {whole!r}: rayraft.connect({whole!r}).cluster.reshard")
        raise BadConfiguration(
            f"{whole!r} is one group. To spread it over {shards}, back it up, and restore that with shards={shards} "
            f"(or --shards {shards}) under another name"
        )

    @sets_deadline
    def restart_nodes(
        self,
        *,
        allow_downtime: bool = False,
        timeout_s: float = 600.0,
        on_progress: Progress = ignore,
        runtime_env: Mapping[str, Any] | None = None,
    ) -> None:
        """Restart the process of every node while the group serves, one at a time, the leader last.

        The next node is restarted only when the last one is back and has caught up. Raises NoQuorum before a step that
        would leave too few nodes, unless ``allow_downtime`` is True: groups of one or two nodes have no other way.

        With ``runtime_env`` the group moves to the runtime environment of the calling job, updated with these fields.
        Raises BadConfiguration if a node cannot run in it.
        """
        self.look_again()
        environment = None if runtime_env is None else NewEnvironment(runtime_env)
        rolling.restart_nodes(self, allow_downtime, on_progress, set(), environment)
        rolling.restart_supervisor(self, environment)

    @own_deadline()  # it also undoes a start whose time is over
    def shutdown(self, timeout_s: float = 30.0) -> None:
        """End the group. Its data stays, and `rayraft.start` resumes from it.

        Nodes that are behind get what they lack first, if that takes no more than some seconds. Raises GroupExists if a
        part of the group is still there after ``timeout_s`` seconds.
        """
        for client in self._clients:
            client.close()
        close_shared(self._name)
        end_supervisor(self._name)  # first: it would bring the nodes back
        self.look_again()
        with contextlib.suppress(WrongVersion):  # to start it again with this one
            self.wait_until_all_have(min(timeout_s, LAST_LAP_SECONDS))
        record_members(self)
        gather({node: handle.stop.remote() for node, handle in self._handles.items()}, min(timeout_s, STOP_SECONDS))
        for _ in poll(timeout_s):
            there = _end_all(self._name)  # also what somebody else has started meanwhile
            if not there:
                return
        raise GroupExists(
            f"{self._name!r} is not shut down, {' and '.join(there)} is there still or again: see that nobody "
            "starts or changes the group meanwhile, and repeat it"
        )

    def handle(self, config: ClientConfig, timeout_s: float) -> Handle:
        newest = newest_of(self.quick_reports())
        self._learn_methods(newest)
        self.protocol = newest.protocol
        if is_ray_client():
            values.teach_ray_client()
        client = client_of(self, config)
        self._clients.append(client)
        return Handle(Access(lambda _: (client, client.hold()), config), self, timeout_s)


@stored_with(4)
@dataclass(frozen=True, slots=True)
class Passed:
    """What a handle that came from another process knows of its group. It asks nobody until it is used."""

    name: str
    commands: frozenset[str]
    queries: frozenset[str]
    config: ClientConfig
    sealed: SealedArguments = field(default_factory=dict)

    def operator(self) -> Cluster:
        return find_cluster(self.name)

    def passed(self, config: ClientConfig) -> Passed:
        return replace(self, config=config)

    def access(self) -> Access:
        return shared_access(self.name, self.config)


def _reduce_for_child(passed: Passed) -> tuple[Any, ...]:
    """Send the address of this Ray cluster along to a child process. Stored handles must not have it."""
    address = ray.get_runtime_context().gcs_address if ray_is_up() and not is_ray_client() else ""
    return _from_parent, (pickle.dumps(passed), address)


def _from_parent(passed: bytes, address: str) -> Any:
    use_parents_cluster(address)
    return pickle.loads(passed)


ForkingPickler.register(Passed, _reduce_for_child)


def connect(name: str, *, timeout_s: float = DEFAULT_TIMEOUT_S, config: ClientConfig | None = None) -> Handle:
    """Return a handle to one group. `rayraft.connect` also finds objects that are spread over several."""
    cluster = find_cluster(name)
    with deadline(max(timeout_s, ANSWER_SECONDS)):
        handle = cluster.handle(config or ClientConfig(), timeout_s)
    return PartHandle(handle._access, cluster, timeout_s) if is_shard(name) else handle


def find_cluster(name: str, running: Groups | None = None) -> Cluster:
    """Return a group that runs in this Ray cluster, to look at it and to change it. Raises NoSuchGroup.

    ``running`` is what `list_groups` has returned just now.
    """
    check_group_name(name, of_shard=True)
    find_ray(name)
    return Cluster(name, find_nodes(name, running))


def shut_down(name: str, timeout_s: float = 30.0) -> None:
    """End a group, also if only its supervisor is left. Raises NoSuchGroup."""
    check_group_name(name, of_shard=True)
    find_ray(name)
    try:
        nodes = find_nodes(name)
    except NoSuchGroup:
        if find_supervisor(name) is None:
            raise
        nodes = {}
    Cluster(name, nodes).shutdown(timeout_s)


def forget(name: str) -> bool:
    """Make the Ray cluster forget where an object had its data, so that `start` may bootstrap it again.

    No data is deleted. Returns whether there was a record. Raises GroupExists while the object runs.
    """
    check_group_name(name)
    find_ray(name)
    if any(whole_of(group) == name for group in list_groups()):
        raise GroupExists(f"{name!r} is running: shut it down first, with `rayraft shutdown {name}`")
    return bool(forget_records(name))


def end_supervisor(name: str) -> None:
    """End the supervisor of a group or of a spread object. That of one of its groups looks after the others only."""
    supervisor = find_supervisor(name)
    if supervisor is None:
        return
    result_of(supervisor.stop.remote(*_shard_argument(name)), STOP_SECONDS)
    if not is_shard(name):
        ray.kill(supervisor, no_restart=True)


def _shard_argument(name: str) -> tuple[str, ...]:
    """Return what to tell a supervisor besides the order: the group, if it looks after several."""
    return (name,) if is_shard(name) else ()


def _end_all(name: str) -> list[str]:
    """Have Ray end all actors of a group, and return what they were. The group is gone when there is none left."""
    found: dict[str, Any] = {}
    if not is_shard(name) and (supervisor := find_supervisor(name)) is not None:
        found["its supervisor"] = supervisor
    with contextlib.suppress(NoSuchGroup):
        found |= {f"node {node}": actor for node, actor in find_nodes(name).items()}
    for worker in [actor for actor in actor_names() if is_worker_of(name, actor)]:
        with contextlib.suppress(ValueError):
            found[worker] = ray.get_actor(worker, namespace=NAMESPACE)
    for actor in found.values():
        end_actor(actor)
    return list(found)
