"""Find, change and end groups: `Cluster`, through which an operator sees one group."""

from __future__ import annotations

import contextlib
import enum
import logging
import os
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NoReturn

import ray

from rayraft.client.client import Client
from rayraft.client.config import ClientConfig
from rayraft.client.handle import DEFAULT_TIMEOUT_S, Access, Handle, PartHandle
from rayraft.client.waiting import ANSWER_SECONDS
from rayraft.errors import BadConfiguration, GroupExists, NoSuchGroup, WrongVersion
from rayraft.machine.arguments import SealedArguments
from rayraft.raft.types import NO_NODE, Configuration, NodeId
from rayraft.ray.client import values
from rayraft.ray.client.endpoints import RayEndpoints
from rayraft.ray.client.sharing import close_shared, shared_access
from rayraft.ray.context import check_reachable, refuse_a_fork
from rayraft.ray.ground import SESSION
from rayraft.ray.names import NAMESPACE, check_group_name, find_nodes, find_supervisor, worker_names
from rayraft.ray.operate.actors import end_actor, gather
from rayraft.ray.operate.backup import take_backup
from rayraft.ray.operate.group import GroupActors, newest_of, until
from rayraft.ray.operate.limits import keeps_its_limit, within
from rayraft.ray.operate.members import Home, Members
from rayraft.ray.operate.repairing import is_stuck, retry_command, skip_command, upgrade_stuck
from rayraft.ray.operate.rolling import Progress, ignore, restart_nodes, scale
from rayraft.ray.operate.upgrades import upgrade
from rayraft.ray.placement import Place
from rayraft.ray.spec import NodeReport
from rayraft.ray.supervision import Supervision
from rayraft.storage.backup import BackupHeader
from rayraft.versions import stored_with

log = logging.getLogger("rayraft")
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
    unfinished: Mapping[NodeId, str] = field(
        default_factory=dict
    )  # nodes that never became members, and their directories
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

    def __init__(self, name: str, handles: Mapping[NodeId, Any]) -> None:
        super().__init__(name, handles)
        self.found: Found | None = None  # what `rayraft.start` found; None after `connect`
        self.protocol = 0  # of its newest node; known once there is a handle
        self.commands = self.queries = frozenset[str]()
        self.sealed: SealedArguments = {}
        self._clients: list[Client] = []

    def __repr__(self) -> str:
        return f"<rayraft cluster of {self._name!r}>"

    def _know(self, newest: NodeReport) -> None:
        self.commands = frozenset(name for name, is_command in newest.methods.items() if is_command)
        self.queries = frozenset(newest.methods) - self.commands
        self.sealed = newest.sealed

    def operator(self) -> Cluster:
        return self

    def passed(self, config: ClientConfig) -> Passed:
        return Passed(self._name, self.commands, self.queries, config, self.sealed)

    @keeps_its_limit
    def supervision(self, timeout_s: float = 5.0) -> Supervision | Exception | None:
        """Return what the supervisor of the group has done and what it waits for, or the error if it does not answer.

        None if the group has no supervisor.
        """
        supervisor = find_supervisor(self._name)
        if supervisor is None:
            return None
        asked = supervisor.status.remote(*_which(self._name))
        found: Supervision | Exception = gather({NO_NODE: asked}, timeout_s)[NO_NODE]
        return found

    @keeps_its_limit
    def backup(self, path: str | Path, *, timeout_s: float = 3600.0) -> BackupHeader:
        """Write the object to the file ``path`` on this machine, while the group serves, and return what is in it.

        The file has every command that was answered before this call. `rayraft.restore` starts a new group from it.
        Raises BadConfiguration if ``path`` is a directory, NoQuorum, and DiskFull or DiskFailed if it cannot be
        written; no half file is left then.
        """
        return take_backup(self, path, timeout_s=timeout_s)

    # --- members and leadership ---------------------------------------------------------------------------------------

    def configuration(self) -> Configuration:
        """Return who votes, learns, witnesses and is preferred as leader. Raises NoQuorum."""
        return Members(self).configuration()

    @keeps_its_limit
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
        home = Home(directory, machine)
        return Members(self).add(home=home, witness=witness, learner=learner, timeout_s=timeout_s)

    @keeps_its_limit
    def remove_node(self, node: NodeId, *, timeout_s: float = 60.0) -> None:
        """Remove ``node`` from the group, also if it is dead or leads. Its directory stays and cannot be used again.

        Raises MembershipRefused, also if too few of the others answer, and NoQuorum.
        """
        Members(self).remove(node, timeout_s)

    @keeps_its_limit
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
        return Members(self).replace(node, home=Home(directory, machine), timeout_s=timeout_s)

    @keeps_its_limit
    def set_members(
        self, voters: Sequence[NodeId], *, learners: Sequence[NodeId] = (), timeout_s: float = 120.0
    ) -> None:
        """Make exactly these nodes the members, in one step. Others are removed.

        Raises MembershipRefused, NoQuorum.
        """
        Members(self).set(voters, learners, timeout_s)

    @keeps_its_limit
    def transfer_leadership(self, to: NodeId, *, timeout_s: float = 30.0) -> None:
        """Make node ``to`` the leader, once it has everything. Raises MembershipRefused, NoQuorum."""
        Members(self).transfer(to, timeout_s)

    @keeps_its_limit
    def prefer_leader(self, *nodes: NodeId, timeout_s: float = 30.0) -> None:
        """Have the first of ``nodes`` that is well lead from now on. Without arguments any node may lead."""
        Members(self).prefer(nodes, timeout_s)

    # --- the class, and the size --------------------------------------------------------------------------------------

    @keeps_its_limit
    def upgrade(self, machine: type, *, without_absent: bool = False, timeout_s: float = 120.0) -> int:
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
        change = upgrade_stuck if is_stuck(self.quick_reports()) else upgrade
        version = change(self, machine, without_absent=without_absent, timeout_s=timeout_s)
        newest = newest_of(self.reports())
        self._know(newest)
        return version

    @keeps_its_limit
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

        Raises RayraftError if the group is not stuck, and NoQuorum.
        """
        stuck = skip_command(
            self, without_absent=without_absent, although_answered=although_answered, timeout_s=timeout_s
        )
        return stuck.command

    @keeps_its_limit
    def retry_command(self, *, timeout_s: float = 120.0) -> str:
        """Apply the command at which the group is stuck once more, after a library or a machine was repaired.

        Return which it was. Raises as `skip_command`.
        """
        return retry_command(self, timeout_s=timeout_s).command

    @keeps_its_limit
    def scale(self, nodes: int, *, timeout_s: float = 600.0, on_progress: Progress = ignore) -> Configuration:
        """Give the group 1, 3, 5, 7 or 9 voters while it serves, and return its configuration then.

        New nodes first catch up, then all changes are made in one step. Learners become voters before new nodes are
        started. Of too many nodes those leave first that do not answer, then those that share a machine; the leader
        stays if it can. If it is interrupted, call it again.

        Raises BadConfiguration, NoQuorum, and MembershipRefused if a majority of the new voters would not answer.
        """
        self.look_again()
        return scale(self, nodes, timeout_s, on_progress)

    def reshard(self, shards: int, **options: Any) -> NoReturn:
        """Raise BadConfiguration, which says what to do: only an object started with ``shards`` can do this."""
        whole, _, part = self._name.partition("#")
        if part:
            raise BadConfiguration(f"{self._name!r} is a part of {whole!r}: rayraft.connect({whole!r}).cluster.reshard")
        raise BadConfiguration(
            f"{whole!r} is one group. To spread it over {shards}, back it up, and restore that with shards={shards} "
            f"(or --shards {shards}) under another name"
        )

    @keeps_its_limit
    def restart_nodes(
        self, *, allow_downtime: bool = False, timeout_s: float = 600.0, on_progress: Progress = ignore
    ) -> None:
        """Restart the process of every node while the group serves, one at a time, the leader last.

        The next node is restarted only when the last one is back and has caught up. Raises NoQuorum before a step that
        would leave too few nodes, unless ``allow_downtime`` is True: groups of one or two nodes have no other way.
        """
        self.look_again()
        restart_nodes(self, allow_downtime, timeout_s, on_progress)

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
        gather({node: handle.stop.remote() for node, handle in self._handles.items()}, min(timeout_s, STOP_SECONDS))
        for _ in until(time.monotonic() + timeout_s):
            there = _end_all(self._name)  # also what somebody else has started meanwhile
            if not there:
                return
        raise GroupExists(
            f"{self._name!r} is not shut down, {' and '.join(there)} is there still or again: see that nobody "
            "starts or changes the group meanwhile, and repeat it"
        )

    def handle(self, config: ClientConfig, timeout_s: float) -> Handle:
        newest = newest_of(self.quick_reports())
        self._know(newest)
        self.protocol = newest.protocol
        if ray.util.client.ray.is_connected():
            values.teach_ray_client()
        client = Client(RayEndpoints(self._name, self._handles), config)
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


def connect(name: str, *, timeout_s: float = DEFAULT_TIMEOUT_S, config: ClientConfig | None = None) -> Handle:
    """Return a handle to one group. `rayraft.connect` also finds objects that are spread over several."""
    cluster = find_cluster(name)
    with within(max(timeout_s, ANSWER_SECONDS)):
        handle = cluster.handle(config or ClientConfig(), timeout_s)
    if "#" in name:
        return PartHandle(handle._access, cluster, timeout_s)
    return handle


def find_cluster(name: str, running: Mapping[str, Sequence[NodeId]] | None = None) -> Cluster:
    """Return a group that runs in this Ray cluster, to look at it and to change it. Raises NoSuchGroup.

    ``running`` is what `list_groups` has returned just now.
    """
    check_group_name(name, of_shard=True)
    _find_ray(name)
    return Cluster(name, find_nodes(name, running))


def shut_down(name: str, timeout_s: float = 30.0) -> None:
    """End a group, also if only its supervisor is left. Raises NoSuchGroup."""
    check_group_name(name, of_shard=True)
    _find_ray(name)
    try:
        nodes = find_nodes(name)
    except NoSuchGroup:
        if find_supervisor(name) is None:
            raise
        nodes = {}
    Cluster(name, nodes).shutdown(timeout_s)


def end_supervisor(name: str) -> None:
    """End the supervisor of a group or of a spread object. That of one of its groups looks after the others only."""
    supervisor = find_supervisor(name)
    if supervisor is None:
        return
    shard = _which(name)
    gather({NO_NODE: supervisor.stop.remote(*shard)}, STOP_SECONDS)
    if not shard:
        ray.kill(supervisor, no_restart=True)


def _which(name: str) -> tuple[str, ...]:
    """Return what to tell a supervisor besides the order: the group, if it looks after several."""
    return (name,) if "#" in name else ()


def _end_all(name: str) -> list[str]:
    """Have Ray end all actors of a group, and return what they were. The group is gone when there is none left."""
    found: dict[str, Any] = {}
    if "#" not in name and (supervisor := find_supervisor(name)) is not None:
        found["its supervisor"] = supervisor
    with contextlib.suppress(NoSuchGroup):
        found |= {f"node {node}": actor for node, actor in find_nodes(name).items()}
    for worker in worker_names(name):
        with contextlib.suppress(ValueError):
            found[worker] = ray.get_actor(worker, namespace=NAMESPACE)
    for actor in found.values():
        end_actor(actor)
    return list(found)


def _find_ray(group: str) -> None:
    """Connect to a Ray cluster that runs; a new one would not have ``group``. Raises NoSuchGroup."""
    refuse_a_fork()
    if not is_connected():
        try:
            if (address := os.environ.get("RAY_ADDRESS", "")) == "local":
                raise ConnectionError("RAY_ADDRESS=local asks for a new one")
            try:
                check_reachable(address)
            except OSError as error:
                raise ConnectionError(f"nothing answers at RAY_ADDRESS={address}: {error}") from None
            ray.init(address="auto", logging_level=logging.ERROR, log_to_driver=True)
        except (OSError, ValueError, RuntimeError) as error:  # OSError: every ConnectionError
            reason, *_ = " ".join(str(error).split()).split(". ")
            raise NoSuchGroup(
                f"this process is connected to no Ray cluster, so it cannot find the group {group!r} ({reason}): where "
                "one runs, call ray.init(address=...) first or set RAY_ADDRESS. rayraft.start(...) starts a Ray of its "
                "own where none runs, and resumes the group from its data_dir"
            ) from None
    ensure_ray()


def is_connected() -> bool:
    """Return whether this process is connected to a Ray cluster. If it is not, calls of Ray may start one."""
    return bool(ray.is_initialized() or ray.util.client.ray.is_connected())


def is_own_ray() -> bool:
    """Whether this process has started the Ray cluster for itself, on this machine alone.

    The name of a Ray session ends with the number of the process that began it.
    """
    return session_name().endswith(f"_{os.getpid()}") and sum(bool(node["Alive"]) for node in ray.nodes()) == 1


def session_name() -> str:
    """Return the name of the Ray session, in whose folder its sockets are. Empty if they are elsewhere."""
    folders = Path(ray.nodes()[0].get("RayletSocketName", "")).parts
    return next((name for name in reversed(folders) if SESSION.fullmatch(name)), "")


def ensure_ray() -> None:
    """Connect to Ray if that is not done: at RAY_ADDRESS, to a cluster on this machine, or to a new one."""
    refuse_a_fork()
    if ray.util.client.ray.is_connected():
        log.warning(
            "this driver is connected through Ray Client (ray://), which makes some 500 calls a second: run what sends "
            "many commands as a Ray task or actor"
        )
    elif not ray.is_initialized():
        ray.init(logging_level=logging.ERROR, log_to_driver=True)
