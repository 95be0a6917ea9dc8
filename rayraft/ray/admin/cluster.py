"""Find, reconfigure and shut down groups. `Cluster` is the admin interface to one group."""

import contextlib
import enum
import itertools
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal, overload

import ray

from rayraft.archive.restoring import format_time
from rayraft.archive.upload.source import ArchiveStatus
from rayraft.client import upgrading
from rayraft.client.client import Client
from rayraft.client.config import ClientConfig
from rayraft.client.handle import DEFAULT_TIMEOUT_S, ClientProvider, Handle, PartHandle, provider_of
from rayraft.client.interception import not_in_workflows
from rayraft.client.process.pool import PooledClientProvider, can_pool
from rayraft.client.waiting import MIN_REPLY_TIMEOUT_SECONDS
from rayraft.errors import (
    ArchiveFenced,
    ArchiveUnavailable,
    BadConfiguration,
    ClientClosed,
    GroupExists,
    NoQuorum,
    NoSuchGroup,
    RayraftError,
    WrongGroup,
    WrongVersion,
)
from rayraft.machine.pickling.arguments import SealedArguments
from rayraft.machine.upgrade_report import UpgradeReport
from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.admin import archive, membership, poison_commands, scale_and_restart, upgrades
from rayraft.ray.admin.actors import gather, result_of, terminate_actor
from rayraft.ray.admin.backup import take_backup
from rayraft.ray.admin.deadlines import (
    DEFAULT_SHUTDOWN_TIMEOUT,
    FOREVER,
    deadline,
    deadline_from_timeout_argument,
    given_timeout,
    independent_deadline,
    poll,
    seconds_left,
)
from rayraft.ray.admin.environments import NewEnvironment
from rayraft.ray.admin.group import GroupActors, new_client, newest_class_report
from rayraft.ray.admin.leader_requests import send_admin_request
from rayraft.ray.admin.locations import record_members
from rayraft.ray.admin.scale_and_restart import Progress, ignore_progress
from rayraft.ray.admin.shutdown_metric import export_shutdown
from rayraft.ray.admin.stalled_workers import restart_stalled_workers
from rayraft.ray.admin.stop_snapshots import StopSnapshots
from rayraft.ray.client import values
from rayraft.ray.client.passed import CLUSTER_ID_KEY, Passed
from rayraft.ray.client.redirect import follow_object
from rayraft.ray.client.sharing import close_shared_clients
from rayraft.ray.context import check_not_forked, ray_session
from rayraft.ray.control.policy import Rules, Supervision
from rayraft.ray.discovery.binding import Binding, running_name
from rayraft.ray.discovery.names import (
    NAMESPACE,
    Groups,
    actor_names,
    find_nodes,
    find_supervisor,
    is_shard,
    is_worker_of,
    list_groups,
    object_name_of,
    resolve_group,
    shard_number_of,
)
from rayraft.ray.discovery.registry import forget_records
from rayraft.ray.machines.placement import Place
from rayraft.ray.private import is_ray_client
from rayraft.ray.session import connect_to_ray
from rayraft.ray.spec import NodeReport
from rayraft.ray.typed import ClassOf
from rayraft.replica.administration import PreferLeaders
from rayraft.sharding.layout import check_group_name
from rayraft.storage.backup import BackupHeader
from rayraft.util.lazy import load_core
from rayraft.util.parameters import Duration, normalize_arguments, to_seconds

if TYPE_CHECKING:
    from rayraft.ray.sharding.object_cluster import ObjectCluster

log = logging.getLogger("rayraft")
SHUTDOWN_CATCH_UP_SECONDS = 5.0  # time for lagging nodes to catch up before shutdown
SHUTDOWN_HOLD_SECONDS = 45.0  # commands wait this long after the snapshot, which covers the release of the archive
NODE_STOP_TIMEOUT_SECONDS = 10.0  # time allowed for a node to close its disk


class Origin(enum.Enum):
    """Whether `rayraft.start` bootstrapped the group, found it running, resumed it, or restored it."""

    NEW = "a new group"
    RUNNING = "it runs already"
    RESUMED = "resumed from its disks"
    RESTORED = "restored from its archive"


@dataclass(frozen=True, slots=True)
class Found:
    """The result of `rayraft.start`. Its string form is a one-line summary."""

    origin: Origin
    places: Mapping[NodeId, Place]  # the machine of each node
    lost: Mapping[NodeId, str]  # voters that did not start, with reasons
    unfinished: Mapping[NodeId, str] = field(default_factory=dict)  # directories of nodes that never became members
    data_dir: str = ""
    stuck: str = ""  # the poison command that the group is stuck on, if any
    restored_until: float | None = None  # the Unix time up to which a restored group has all commands
    is_from_backup: bool = False  # its origin is then `Origin.NEW`

    def __str__(self) -> str:
        machines = set(self.places.values())
        where = ", ".join(f"node {node} on {place}" for node, place in sorted(self.places.items()))
        if len(machines) == 1 < len(self.places):
            where = f"its {len(self.places)} nodes share the machine {machines.pop()}"
        data = f" in {self.data_dir}" if self.data_dir else ""
        origin = "already running" if self.origin is Origin.RUNNING else self.origin.value  # the values are public
        if self.is_from_backup:
            origin = "restored from a backup"
        if self.restored_until is not None:
            origin += f" as of {format_time(self.restored_until)}"
        text = f"{origin}{data}; {where}"
        if self.lost:
            text += "; without " + ", ".join(f"node {node} ({why})" for node, why in sorted(self.lost.items()))
        for node, directory in sorted(self.unfinished.items()):
            text += f"; excluding node {node}, whose join was interrupted (its directory {directory} is not needed)"
        return text


class Cluster(GroupActors):
    """The admin interface to inspect and reconfigure a running group. Available as ``handle.cluster``.

    It keeps working when the group is restarted. If another group has taken the name, its methods raise WrongGroup.
    While the object has several shards, ``handle.cluster`` acts as a `ShardedCluster`, even if it was obtained earlier.
    """

    # The modules that define these are built on this one, and set them when they are imported.
    _object_cluster_class: ClassVar[type[ObjectCluster]]
    _replace_supervisor: ClassVar[Callable[[str, Rules], None]]

    def __init__(self, name: str, handles: Mapping[NodeId, Any] | None = None, binding: Binding | None = None) -> None:
        load_core()
        super().__init__(name, handles, binding)
        self.found: Found | None = None  # the result of `rayraft.start`; None after `connect`
        self.commands = self.queries = frozenset[str]()
        self.sealed: SealedArguments = {}
        self._client_closers: list[Callable[[BaseException], None]] = []

    def __repr__(self) -> str:
        return f"<rayraft cluster of {self._name!r}>"

    def _update_methods(self, newest: NodeReport) -> None:
        self.commands = frozenset(name for name, is_command in newest.methods.items() if is_command)
        self.queries = frozenset(newest.methods) - self.commands
        self.sealed = newest.sealed

    def operator(self) -> Cluster:
        return self if is_shard(self._display_name) else self._whole_object()

    def _whole_object(self) -> ObjectCluster:
        """Return the interface to all shards."""
        return Cluster._object_cluster_class(self)

    def passed(self, config: ClientConfig) -> Passed:
        sealed: SealedArguments = {**self.sealed, CLUSTER_ID_KEY: {self._cluster_id: True}}
        return Passed(self._display_name, self.commands, self.queries, config, sealed)

    @property
    def _cluster_id(self) -> str:
        return self._binding.cluster_id

    @normalize_arguments
    @deadline_from_timeout_argument
    def supervision(self, timeout: Duration = 5.0) -> Supervision | Exception | None:
        """Return the supervisor's recent actions and what it is waiting for, or the error if it does not respond.

        Return None if the group has no supervisor.
        """
        supervisor = self._find_supervisor()
        if supervisor is None:
            return None
        status: Supervision | Exception = result_of(supervisor.status.remote(*_supervisor_call_arguments(self._name)))
        return status

    @normalize_arguments
    @deadline_from_timeout_argument
    @not_in_workflows
    def backup(self, path: str | Path, *, timeout: Duration = 3600.0) -> BackupHeader:
        """Back up the object to the file ``path`` without downtime, and return the backup's header.

        The file contains every command that was acknowledged before this call. `rayraft.restore` starts a new group
        from it. ``path`` is a local path, or an ``s3://``, ``gs://`` or ``az://`` URL.

        Raises BadConfiguration if ``path`` is a directory, NoQuorum, DiskFull or DiskFailed if the file cannot be
        written, or ArchiveUnavailable if it cannot be uploaded. No partial file is left behind.
        """
        return take_backup(self, path, timeout=to_seconds(timeout))

    @normalize_arguments
    @deadline_from_timeout_argument
    def flush_archive(self, timeout: Duration = 60.0) -> None:
        """Wait until every command that was acknowledged before this call is in the archive.

        Raises ArchiveUnavailable after ``timeout`` seconds, ArchiveFenced, NoQuorum, or BadConfiguration if the group
        has no archive.
        """
        archive.flush_archive(self)

    def archive_status(self) -> ArchiveStatus | None:
        """Return the archive's URL, lag and errors as the leader sees them, or None if the group has no archive.

        Raises NoQuorum if no node responds within 30 seconds.
        """
        return archive.archive_status(self)

    # --- membership and leadership ------------------------------------------------------------------------------------

    @normalize_arguments
    @deadline_from_timeout_argument
    @not_in_workflows
    def add_node(
        self,
        *,
        directory: str | Path | None = None,
        machine: str | None = None,
        witness: bool = False,
        learner: bool = False,
        timeout: Duration = 120.0,
    ) -> NodeId:
        """Start a new node, promote it to voter once it has caught up, and return its ID.

        Args:
            directory: A custom data directory. ``data_dir/node-ID`` then becomes a symlink to it.
            machine: The label, address or hostname of its machine. Defaults to a machine with no node of this group.
            witness: Add a witness, which votes but stores no data.
            learner: Add a learner, which stores all data but does not vote.
            timeout: The time limit in seconds.

        Raises NotEnoughMachines, MembershipRefused, NoQuorum, or a StorageError for the directory. Node IDs are never
        reused, and neither is the directory of a failed attempt.
        """
        return membership.add_member(self, membership.NewNode(directory, machine), witness=witness, learner=learner)

    @normalize_arguments
    @deadline_from_timeout_argument
    @not_in_workflows
    def remove_node(self, node: NodeId, *, timeout: Duration = 60.0) -> None:
        """Remove ``node`` from the group, even if it is down or is the leader.

        Its directory is kept but cannot be reused. Raises NoQuorum, or MembershipRefused, for example if too few of the
        other nodes respond, or if the remaining voters would need a draining machine for their majority.
        """
        membership.require_majority_after_drains(self, lambda before: {*before} - {node})
        membership.remove_member(self, node)

    @normalize_arguments
    @deadline_from_timeout_argument
    @not_in_workflows
    def replace_node(
        self,
        node: NodeId,
        *,
        directory: str | Path | None = None,
        machine: str | None = None,
        timeout: Duration = 120.0,
    ) -> NodeId:
        """Replace ``node``, which may be down, with a new node, and return the new ID.

        The new node runs on another machine if one is free, and otherwise on the machine of ``node``. If the
        replacement is interrupted, call this again, or let the supervisor finish it after a minute. Raises the same
        errors as `add_node`.
        """
        return membership.replace(self, membership.NewNode(directory, machine, replaces=node, operator_requested=True))

    @normalize_arguments
    @deadline_from_timeout_argument
    @not_in_workflows
    def set_members(
        self,
        voters: Sequence[NodeId],
        *,
        learners: Sequence[NodeId] = (),
        timeout: Duration = 120.0,
    ) -> None:
        """Set the membership to exactly these nodes in a single change. All other nodes are removed.

        Raises MembershipRefused or NoQuorum.
        """
        membership.require_majority_after_drains(self, lambda _: voters)
        membership.set_members(self, voters, learners)

    @normalize_arguments
    @deadline_from_timeout_argument
    @not_in_workflows
    def transfer_leadership(self, to: NodeId, *, timeout: Duration = 30.0) -> None:
        """Transfer leadership to node ``to`` once it has caught up. Raises MembershipRefused or NoQuorum."""
        membership.transfer_leadership(self, to)

    @normalize_arguments
    @deadline_from_timeout_argument
    @not_in_workflows
    def prefer_leader(self, *nodes: NodeId, timeout: Duration = 30.0) -> None:
        """Keep leadership on the first healthy node in ``nodes``. With no arguments, clear the preference."""
        send_admin_request(self, PreferLeaders(list(nodes)))

    # --- upgrades, repair and scaling ---------------------------------------------------------------------------------

    @overload
    def upgrade(
        self,
        machine: ClassOf[Any],
        *,
        ignore_unreachable: bool = ...,
        dry_run: Literal[False] = ...,
        timeout: Duration = ...,
    ) -> int: ...
    @overload
    def upgrade(
        self, machine: ClassOf[Any], *, ignore_unreachable: bool = ..., dry_run: Literal[True], timeout: Duration = ...
    ) -> UpgradeReport: ...
    @overload
    def upgrade(
        self, machine: ClassOf[Any], *, ignore_unreachable: bool = ..., dry_run: bool, timeout: Duration = ...
    ) -> int | UpgradeReport: ...
    @normalize_arguments
    @deadline_from_timeout_argument
    @not_in_workflows
    def upgrade(
        self,
        machine: ClassOf[Any],
        *,
        ignore_unreachable: bool = False,
        dry_run: bool = False,
        timeout: Duration = 120.0,
    ) -> int | UpgradeReport:
        """Replace the class without downtime, and return its version, which is 1 after the first upgrade.

        On every node, earlier calls run on the old class and later calls on the new one. The new class inherits the
        object's attributes, unless it defines the class method ``__rayraft_migrate__(cls, old)``, which returns the new
        object and must be deterministic like a command. Every node first tests the migration on a copy of its state. To
        call new methods, `connect` again. To roll back, upgrade to the old class.

        An upgrade logs what it has changed as a warning. With ``dry_run``, it stops after the test, changes nothing,
        and returns an `UpgradeReport`.

        If the group is stuck on a poison command, the new class applies that command. If it is a shard, the whole
        object is upgraded; see `ShardedCluster.upgrade`.

        Raises UpgradeFailed, with nothing changed, if the class cannot be loaded, its migration raises, its first
        marked command would hide other methods, another upgrade is in progress, or a node is unreachable and
        ``ignore_unreachable`` is False. After a CommandTimeout, the upgrade may still take effect.
        """
        self.refresh()
        return upgrades.upgrade_naming_options(
            self.name, machine, lambda cls: self._upgrade(cls, ignore_unreachable, dry_run)
        )

    def _upgrade(self, cls: type, ignore_unreachable: bool, dry_run: bool) -> int | UpgradeReport:
        is_stuck = poison_commands.is_stuck(self.quick_reports())
        if is_shard(self.name) or self._shard_count > 1:
            number = shard_number_of(self.name) if is_shard(self.name) else 0
            result = self._whole_object()._all_shards()._upgrade(cls, ignore_unreachable, dry_run, number)
        else:
            options = {"ignore_unreachable": ignore_unreachable, "dry_run": dry_run}
            target = (
                poison_commands.StuckTarget(self, **options)
                if is_stuck
                else upgrades.GroupTarget(self, self.leader_report(seconds_left())[0], **options)
            )
            result = upgrading.upgrade(target, cls, dry_run=dry_run)
        self._update_methods(newest_class_report(self.status()))
        return result

    @normalize_arguments
    @deadline_from_timeout_argument
    @not_in_workflows
    def skip_command(
        self,
        *,
        ignore_unreachable: bool = False,
        allow_acknowledged: bool = False,
        timeout: Duration = 120.0,
    ) -> str:
        """Skip the poison command that the group is stuck on, and return its description.

        The command has no effect on any node, and its caller gets CommandFailed. Every node is first asked
        whether it has applied the command. This also removes a command that never returns, by killing the processes
        that run it.

        Args:
            ignore_unreachable: Ignore unreachable nodes. If one of them has applied the command, that is undone.
            allow_acknowledged: Skip the command even if it was applied before and may have been acknowledged.
            timeout: The time limit in seconds.

        Raises NoQuorum, or RayraftError if the group is not stuck or has applied the command in the meantime.
        """
        stuck = poison_commands.skip_command(
            self,
            ignore_unreachable=ignore_unreachable,
            allow_acknowledged=allow_acknowledged,
            timeout=to_seconds(timeout),
        )
        return stuck.command

    @normalize_arguments
    @deadline_from_timeout_argument
    @not_in_workflows
    def retry_command(self, *, timeout: Duration = 120.0) -> str:
        """Retry the poison command that the group is stuck on, and return its description.

        Use this after repairing a library or a machine. Raises NoQuorum, or RayraftError if the group is not stuck or
        has skipped the command in the meantime.
        """
        return poison_commands.retry_command(self, timeout=to_seconds(timeout)).command

    @normalize_arguments
    @deadline_from_timeout_argument
    @not_in_workflows
    def scale(
        self,
        nodes: int,
        *,
        timeout: Duration = 600.0,
        on_progress: Progress = ignore_progress,
    ) -> Configuration:
        """Resize the group to 1, 3, 5, 7 or 9 voters without downtime, and return the new configuration.

        New nodes catch up first, and then the membership changes atomically. Learners are promoted before new nodes are
        started. When scaling down, unreachable nodes are removed first, then nodes on draining machines, then nodes
        that share a machine. The leader is kept if possible. A remaining voter that is down, is on a draining machine,
        or shares a machine against the placement is replaced; if no machine is free, a warning says so. If scaling is
        interrupted, call this again.

        Raises BadConfiguration, NoQuorum, NotEnoughMachines, or MembershipRefused if a majority of the new voters would
        be unreachable, or if scaling down would leave no majority outside the draining machines.
        """
        self.refresh()
        return scale_and_restart.scale(self, nodes, on_progress)

    def reshard(self, shards: int, **options: Any) -> None:
        """Split the object into ``shards`` shards without downtime. See `ShardedCluster.reshard`.

        The object keeps its name, its ``data_dir`` and its archive.
        """
        if is_shard(name := self._display_name):
            whole = object_name_of(name)
            raise BadConfiguration(f"{name!r} is a shard of {whole!r}. Use rayraft.connect({whole!r}).cluster.reshard")
        self.operator().reshard(shards, **options)

    @normalize_arguments
    @deadline_from_timeout_argument
    @not_in_workflows
    def restart_nodes(
        self,
        *,
        allow_downtime: bool = False,
        timeout: Duration = 600.0,
        on_progress: Progress = ignore_progress,
        runtime_env: Mapping[str, Any] | None = None,
    ) -> None:
        """Perform a rolling restart: restart the node processes one at a time, the leader last.

        Each node must be back and caught up before the next one restarts. Raises NoQuorum before a restart that would
        break the quorum, unless ``allow_downtime`` is True, which groups of one or two nodes require.

        Finally, a `KeyValue`, `DiskKeyValue` or `Coordinator` is upgraded to the installed version of its class, which
        raises the errors of `upgrade`. A subclass is not.

        With ``runtime_env``, the group moves to the calling job's runtime environment, updated with these fields.
        Raises BadConfiguration if a node cannot run in it.
        """
        self.refresh()
        environment = None if runtime_env is None else NewEnvironment(runtime_env)
        scale_and_restart.restart_nodes(self, allow_downtime, on_progress, set(), environment)
        self._restart_supervisor(environment)
        workers = find_helpers(self.name, with_supervisor=False)
        restart_stalled_workers(list(workers.values()))
        upgrades.upgrade_built_in_class([self], lambda cls: self.upgrade(cls, timeout=seconds_left()))

    def _restart_supervisor(self, environment: NewEnvironment | None) -> None:
        scale_and_restart.restart_supervisor(self, environment, Cluster._replace_supervisor)

    @normalize_arguments
    @not_in_workflows
    def shutdown(self, timeout: Duration = DEFAULT_SHUTDOWN_TIMEOUT) -> bool:
        """Shut down the group. Its data is kept, and `rayraft.start` resumes from it.

        The nodes and the archive get a snapshot, so that the next start replays nothing. This call waits for as long as
        the snapshot makes progress, or for ``timeout`` seconds if you pass a timeout. Return whether every node and
        the archive got it. If not, the group still shuts down, and a warning says why.

        Lagging nodes get a few seconds to catch up first. Raises GroupExists if any of the group's actors remain after
        ``timeout`` seconds, and WrongGroup if another group has taken its name.

        A group with an archive first uploads its last commands. If that fails for ``timeout`` seconds, the group
        still shuts down, and this raises ArchiveUnavailable.
        """
        limit = given_timeout(timeout)
        return self._shut_down(limit)

    def _shut_down(self, limit: float | None) -> bool:
        """Implement `shutdown` for the timeout that its caller has passed, if any."""
        timeout_s, snapshot_s = (DEFAULT_SHUTDOWN_TIMEOUT, FOREVER) if limit is None else (limit, limit)
        has_snapshot, failure = self._terminate(timeout_s, snapshot_s=snapshot_s)
        export_shutdown(self._name)
        if failure is not None:
            raise ArchiveUnavailable(
                f"{self._name!r} has shut down, but its archive may be incomplete ({failure}). Keep its disks, and "
                "start it again to upload the rest"
            )
        return has_snapshot

    @normalize_arguments
    @deadline_from_timeout_argument
    def destroy(self, timeout: Duration = 120.0) -> None:
        """Stop the object, and delete its node directories on every machine. `rayraft.start` then creates a new one.

        Backups, archives and all other files stay, so a `start` with the same ``archive`` restores the object. It also
        works after `shutdown`.

        Raises NoQuorum, which names each machine that may still have data. `start` then refuses the object until
        `destroy` succeeds or you call `rayraft.forget`. Raises WrongGroup if another object has taken the name.
        """
        if is_shard(name := self._display_name):
            whole = object_name_of(name)
            raise BadConfiguration(f"{name!r} is a shard of {whole!r}. Use rayraft.connect({whole!r}).cluster.destroy")
        self.operator().destroy(timeout)

    def _release_archive(self, timeout_s: float) -> RayraftError | None:
        """Return the reason if the archive could not be completed."""
        try:
            with deadline(timeout_s):
                if has_archive := self._find_archive().exists:
                    archive.release_archive(self)
                elif has_archive is None:
                    log.warning(
                        f"no node of {self._name!r} can report its archive, so nothing is uploaded before it shuts "
                        "down. If it has an archive, keep its disks, and start it again to upload the rest"
                    )
        except ArchiveFenced, BadConfiguration:  # this group cannot extend the archive
            pass
        except WrongVersion:
            log.warning(
                f"{self._name!r} runs an incompatible version of rayraft, so nothing is uploaded before it shuts "
                "down. If it has an archive, keep its disks, and start it again to upload the rest"
            )
        except RayraftError as error:
            return error
        return None

    @independent_deadline()  # also cleans up after a start that has timed out
    def _terminate(
        self, timeout_s: float = 30.0, *, snapshot_s: float | None = None
    ) -> tuple[bool, RayraftError | None]:
        """Stop the group's actors. With ``snapshot_s``, first take a snapshot in that time and release the archive.

        Return whether the snapshot was taken, and the result of `_release_archive`.
        """
        self._close_clients()
        stop_supervisor(self._display_name, self._binding)  # first, or it would restart the nodes
        result = self._stop_nodes(timeout_s, snapshot_s)
        for _ in itertools.chain([None], poll(timeout_s)):  # however slow the first round is, a second one checks it
            try:
                remaining = _kill_actors(self)  # also those that another client has just started
            except WrongGroup:  # it could start only because this group is gone
                remaining = []
            except NoQuorum:
                remaining = ["nodes that do not respond"]
            if not remaining:
                return result
        raise GroupExists(
            f"{self._name!r} did not shut down. Still running or restarted: {' and '.join(remaining)}. Make sure "
            "that no other client is starting or reconfiguring the group, then try again"
        )

    def _close_clients(self, reason: str = "shut down") -> None:
        message = (
            f"this handle was closed because {self._display_name!r} was {reason}. Call rayraft.start again, and use "
            "the handle that it returns"
        )
        for close in self._client_closers:
            close(ClientClosed(message))
        for name in {self._name, self._display_name}:
            close_shared_clients(name, self._cluster_id)

    def _stop_nodes(self, timeout_s: float, snapshot_s: float | None) -> tuple[bool, RayraftError | None]:
        """Let the nodes catch up and close their disks. Return the same as `_terminate`."""
        try:
            self._handles = self._find_nodes()
        except WrongGroup:
            raise
        except NoSuchGroup:
            return False, None
        snapshots, has_snapshot, failure = StopSnapshots(self, hold_s=SHUTDOWN_HOLD_SECONDS), False, None
        try:
            if snapshot_s is not None:
                has_snapshot = snapshots.take(snapshot_s, upload=True)
                failure = self._release_archive(timeout_s)
            # An incompatible group must be stoppable, to restart it on this version.
            with contextlib.suppress(WrongVersion):
                self.wait_until_all_have(min(timeout_s, SHUTDOWN_CATCH_UP_SECONDS))
            record_members(self)
        except BaseException:
            snapshots.end_hold()
            raise
        gather(
            {node: handle.stop.remote() for node, handle in self._handles.items()},
            min(timeout_s, NODE_STOP_TIMEOUT_SECONDS),
        )
        return has_snapshot, failure

    def _new_handle_client(self, config: ClientConfig) -> Client:
        check_not_forked()
        return follow_object(new_client(self, config), self._display_name, self._cluster_id)

    def handle(self, config: ClientConfig, timeout_s: float) -> Handle:
        newest = newest_class_report(self.quick_reports())
        self._binding.bind_to_running()
        self._update_methods(newest)
        if is_ray_client():
            values.register_ray_client_types()
        if can_pool(self._display_name, config):
            key = self._name, self._cluster_id, ray_session(), frozenset(self._handles.items())
            provider = PooledClientProvider(key, lambda: self._new_handle_client(config), config)
            self._client_closers.append(provider.closer())
            return Handle(provider, self, timeout_s)
        client = self._new_handle_client(config)
        self._client_closers.append(client.close)
        return Handle(ClientProvider(lambda _: (client, client.hold()), config), self, timeout_s)


def connect(name: str, *, timeout: float = DEFAULT_TIMEOUT_S, config: ClientConfig | None = None) -> Handle:
    """Return a handle to a single group. `rayraft.connect` also handles sharded objects."""
    cluster = find_cluster(name)
    with deadline(max(timeout, MIN_REPLY_TIMEOUT_SECONDS)):
        handle = cluster.handle(config or ClientConfig(), timeout)
    return PartHandle(provider_of(handle), cluster, timeout) if is_shard(name) else handle


def find_cluster(name: str, running: Groups | None = None) -> Cluster:
    """Return the admin interface to a group running in this Ray cluster. Raises NoSuchGroup.

    ``running`` is a recent result of `list_groups`.
    """
    check_group_name(name, of_shard=True)
    connect_to_ray(name)
    group = name
    if is_shard(name):
        running = list_groups() if running is None else running
        group = resolve_group(running, name)
    cluster = Cluster(group, find_nodes(group, running))
    cluster._alias = name
    return cluster


def bound_cluster(name: str, binding: Binding) -> Cluster:
    """Like `find_cluster`, for a group of the object that ``binding`` identifies."""
    cluster = Cluster(running_name(name), binding=binding)
    cluster._alias = name
    return cluster


def shut_down(name: str, timeout_s: float | None = None) -> bool:
    """Call `Cluster.shutdown` on a group, even if only its supervisor is left. Raises NoSuchGroup."""
    check_group_name(name, of_shard=True)
    connect_to_ray(name)
    try:
        cluster = find_cluster(name)
    except NoSuchGroup:
        if find_supervisor(name) is None:
            raise
        cluster = Cluster(name, {})
    return cluster._shut_down(timeout_s)


def forget(name: str) -> bool:
    """Delete the Ray cluster's record of an object's data location, so that `start` can bootstrap it again.

    No data is deleted. Return whether a record existed. Raises GroupExists while the object is running.
    """
    check_group_name(name)
    connect_to_ray(name)
    if any(object_name_of(group) == name for group in list_groups()):
        raise GroupExists(f"{name!r} is running. Shut it down first with `rayraft shutdown {name}`")
    return bool(forget_records(name))


def stop_supervisor(name: str, binding: Binding | None = None) -> None:
    """Stop the supervisor of a group or sharded object. For a single shard, only stop supervising that shard.

    Raises WrongGroup if the name no longer belongs to the object of ``binding``.
    """
    supervisor = find_supervisor(name)
    if binding is not None:
        binding.check_name(has_helpers=supervisor is not None)
    if supervisor is None:
        return
    result_of(supervisor.stop.remote(*_supervisor_call_arguments(name)), NODE_STOP_TIMEOUT_SECONDS)
    if not is_shard(name):
        ray.kill(supervisor, no_restart=True)


def _supervisor_call_arguments(name: str) -> tuple[str, ...]:
    """Return the extra arguments for a supervisor call: the group name if the group is a shard."""
    return (name,) if is_shard(name) else ()


def find_helpers(name: str, *, with_supervisor: bool = True) -> dict[str, Any]:
    """Return a group's actors other than its nodes, by description."""
    actors: dict[str, Any] = {}
    if with_supervisor and not is_shard(name) and (supervisor := find_supervisor(name)) is not None:
        actors["its supervisor"] = supervisor
    for worker in [actor for actor in actor_names() if is_worker_of(name, actor)]:
        with contextlib.suppress(ValueError):
            actors[worker] = ray.get_actor(worker, namespace=NAMESPACE)
    return actors


def _kill_actors(group: Cluster) -> list[str]:
    """Kill all of a group's actors, and return their descriptions. An empty list means that none were left."""
    name, binding = group.name, group._binding
    actors, nodes = find_helpers(name, with_supervisor=not is_shard(group._display_name)), {}
    with contextlib.suppress(NoSuchGroup):
        nodes = find_nodes(name)
    if actors:
        binding.check_name(has_helpers=True)
    actors |= {f"node {node}": actor for node, actor in binding.check(name, nodes).items()}
    for actor in actors.values():
        terminate_actor(actor)
    return list(actors)
