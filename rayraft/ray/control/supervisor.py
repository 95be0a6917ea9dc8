"""The supervisor: the actor that replaces a group's lost nodes.

It runs a reconciliation loop: observe the group, decide (`policy.py`), and execute one operation. All its state is in
the group, on the group's disks or in Ray, so Ray can restart it anywhere at any time. Two concurrent supervisors are
harmless, because a node can replace another only while that node is still a member.
"""

import contextlib
import os
import random
import threading
import time
from collections import deque
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any

import ray

from rayraft.errors import NoQuorum, NoSuchGroup, WrongVersion
from rayraft.ray.admin.actors import DETACHED_OPTIONS, actor_creation_lock
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.admin.deadlines import poll
from rayraft.ray.admin.environments import call_in_any_actor, in_group_environment
from rayraft.ray.admin.group import GroupActors
from rayraft.ray.control.machine_monitor import MachineMonitor
from rayraft.ray.control.policy import Action, Decision, RepairOperation, Rules, Supervision, decide, operations_of
from rayraft.ray.control.reconcile import ReconcilePass, SupervisorCache
from rayraft.ray.discovery.binding import Binding
from rayraft.ray.discovery.names import (
    Groups,
    find_nodes,
    find_supervisor,
    is_shard,
    is_worker_of,
    layout_in,
    list_groups,
    object_name_of,
    shard_number_of,
    supervisor_name,
)
from rayraft.ray.machines.autoscaler import SharedMachineRequest
from rayraft.ray.machines.draining import draining_ray_nodes
from rayraft.ray.machines.scheduling import is_misplaced, staying_actors, supervisor_options
from rayraft.ray.sharding.balancer import Balancer
from rayraft.sharding.layout import ShardLayout
from rayraft.util.hooks import workflow_workers
from rayraft.util.lazy import load_core

POLL_SECONDS = 2.0  # between passes
# While the hosts report full health: the check interval, and the longest time without a full pass.
IDLE_POLL_SECONDS, MAX_IDLE_SECONDS = 10.0, 900.0
MAX_GROUPS_AT_FULL_POLL_RATE = 32  # beyond this, passes slow down to keep a supervisor under a tenth of a core
MISSING_GROUP_TIMEOUT_SECONDS = 180.0  # a supervisor exits after its group has been missing this long
RELOCATE_CHECK_SECONDS = 20.0  # between checks for whether only the supervisor keeps its machine alive
OPERATION_HISTORY_SIZE = 100


class GroupListCache:
    """A cached list of the Ray cluster's groups, shared by the group supervisors in this process."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._groups = Groups((), {})
        self._fetched_at = 0.0
        self.machines: frozenset[str] = frozenset()  # live Ray nodes that are not draining
        self.supervised_count = 1
        self.machine_request = SharedMachineRequest()

    @property
    def poll_interval(self) -> float:
        """The seconds between passes, which grow with the number of supervised groups."""
        return POLL_SECONDS * max(1.0, self.supervised_count / MAX_GROUPS_AT_FULL_POLL_RATE)

    def groups(self, newer_than_s: float = POLL_SECONDS / 2) -> Groups:
        with self._lock:
            if time.monotonic() - self._fetched_at > newer_than_s:
                up = {node["NodeID"] for node in ray.nodes() if node["Alive"]}
                self.machines = frozenset(up - draining_ray_nodes().keys())
                self._groups, self._fetched_at = list_groups(), time.monotonic()
            return self._groups


class GroupSupervisor:
    """Supervises one group on its own thread. A later group with the same name counts as missing."""

    def __init__(self, group: str, rules: Rules, listing: GroupListCache, binding: Binding) -> None:
        self._binding = binding
        self._group, self._rules, self._group_list_cache = group, rules, listing
        self._cache = SupervisorCache()
        self._reconcile_pass_count = 0
        self._workers: Any = None  # a `WorkflowActorReconciler`, once the group has had workflow actors
        self._machine_monitor = MachineMonitor(group, lambda: listing.machines)
        self._machine_monitor.start()
        self._decision = Decision()
        self._skip_passes_until = 0.0
        self._machines: frozenset[str] = frozenset()  # the live Ray nodes at the last pass
        self._error: str | None = None
        self._operations: deque[str] = deque(maxlen=OPERATION_HISTORY_SIZE)
        self._stopped = threading.Event()
        self._last_operation: RepairOperation | None = None
        self.is_executing = False
        self.group_missing_since = float("inf")
        self.needs_balancer = is_shard(group)  # whether its object has shards, or is about to
        self._thread = threading.Thread(target=self._main, name="rayraft-supervisor", daemon=True)
        self._thread.start()

    def status(self) -> Supervision:
        decision = self._decision
        return Supervision(
            self._rules,
            self._reconcile_pass_count,
            decision.notes,
            list(self._operations),
            self._error,
            decision.note_node_ids,
        )

    def stop(self) -> None:
        """Start no further operations, and wait for the current one to finish."""
        self._stopped.set()
        self._thread.join()

    def _main(self) -> None:
        while not self._stopped.is_set():
            if self._can_skip_pass():
                self._wait_while_idle()
                continue
            try:
                groups = self._group_list_cache.groups()
                machines = self._group_list_cache.machines  # before the pass, so that no later change is missed
                nodes = find_nodes(self._group, groups)
                self._binding.bind_to_running()
                cluster = Cluster(self._group, self._binding.check(self._group, nodes), self._binding)
                inspection = ReconcilePass(cluster, self._cache, self._machine_monitor.drained_machines())
                self._machine_monitor.follow(inspection.roster())
                self.needs_balancer = is_shard(self._group) or cluster._shard_count > 1 or cluster._is_resharding
                if not self._stopped.is_set():
                    self._restore_workflow_actors(groups)
                self._decision = decide(inspection.view, self._rules, time.monotonic())
                inspection.request_machines(self._group_list_cache.machine_request, self._rules)
                inspection.snapshot_draining_nodes()
                for operation in () if self._stopped.is_set() else operations_of(inspection.view, self._decision):
                    self._execute(inspection, operation)
                self._error = None
                self.group_missing_since = float("inf")
                if self._decision == Decision():  # jitter keeps the groups out of step
                    self._skip_passes_until = time.monotonic() + random.uniform(MAX_IDLE_SECONDS / 2, MAX_IDLE_SECONDS)
                    self._machines = machines
            except NoSuchGroup as error:  # the group is shutting down, or all its actors are lost
                self._error = str(error)
                self._machine_monitor.follow(None)
                self.group_missing_since = min(self.group_missing_since, time.monotonic())
            except Exception as error:  # the Ray head is down, or a machine failed mid-operation; retry
                self._error = f"{type(error).__name__}: {error}"
            self._reconcile_pass_count += 1
            self._stopped.wait(self._group_list_cache.poll_interval)
        self._machine_monitor.stop()
        self._group_list_cache.machine_request.update(self._group)

    def _restore_workflow_actors(self, groups: Groups) -> None:
        if self._workers is None and any(is_worker_of(self._group, name) for name in groups.actors):
            with contextlib.suppress(WrongVersion):  # repairs must go on until an upgrade replaces this supervisor
                self._workers = workflow_workers().WorkflowActorReconciler(self._group)
        if self._workers is not None:
            self._workers.reconcile(groups)

    def _execute(self, inspection: ReconcilePass, operation: RepairOperation) -> None:
        is_resumed = operation == self._last_operation and operation.action is Action.FINISH_REPLACEMENT
        if not is_resumed:
            self._operations.append(f"{time.strftime('%H:%M:%S')} {operation}")
        self._last_operation, self.is_executing = operation, True
        try:
            inspection.execute(operation)
        finally:
            self.is_executing = False

    def _wait_while_idle(self) -> None:
        """Wait until the next check of an idle group, or until a machine has joined, left or begun to drain."""
        for _ in range(round(IDLE_POLL_SECONDS / POLL_SECONDS)):
            if self._stopped.wait(POLL_SECONDS) or self._group_list_cache.machines != self._machines:
                return

    @property
    def is_idle(self) -> bool:
        """Whether the last pass found nothing to do or to wait for."""
        return bool(self._reconcile_pass_count) and self._decision == Decision() and self._error is None

    def _can_skip_pass(self) -> bool:
        """Return whether this pass can be skipped: the group was healthy recently, and its hosts report no change."""
        if time.monotonic() >= self._skip_passes_until:
            return False
        with contextlib.suppress(Exception):  # the Ray head is down
            groups = self._group_list_cache.groups(IDLE_POLL_SECONDS / 2)
            same_nodes = self._machine_monitor.knows(groups[self._group])
            if groups.is_healthy(self._group) and same_nodes and self._group_list_cache.machines == self._machines:
                return True
        self._skip_passes_until = 0.0
        return False


class OnDemandBalancer:
    """Runs a `Balancer` only while the object has shards, so that the nodes of an unsharded group never move."""

    def __init__(self, name: str, rules: Rules, lock: threading.Lock, stopped: threading.Event) -> None:
        """``lock`` and ``stopped`` are the supervisor's, which holds the lock when it calls `update`."""
        self._name, self._rules, self._lock, self._stopped = name, rules, lock, stopped
        self._running: Balancer | None = None

    def update(self, supervised: Mapping[str, GroupSupervisor]) -> None:
        if any(each.needs_balancer for each in supervised.values()):
            self._running = self._running or Balancer(self._name, self._rules)
        elif self._running is not None and not (supervised and self._running.is_busy):
            self._running.stop()
            self._running = None

    def wake(self) -> bool:
        """Look for a request to reshard the object now, and return True. `wake_supervisor` calls this by name."""
        with self._lock:
            if not self._stopped.is_set():
                self._running = self._running or Balancer(self._name, self._rules)
                self._running.wake()
        return True


class Supervisor:
    """The supervisor actor. It supervises all groups of an object.

    1. A group is supervised from when it is discovered or passed to `follow` until it is passed to `stop`.
    """

    def __init__(self, name: str, rules: Rules) -> None:
        """``name`` is the object's name, followed by ``#`` if it was started with ``shards``."""
        load_core()
        self._layout, self._rules = ShardLayout.of_first_shard(name), rules
        self._supervised: dict[str, GroupSupervisor] = {}
        self._listing, self._binding = GroupListCache(), Binding(name)
        self._released: set[str] = set()
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._balancer = OnDemandBalancer(self._layout.name, rules, self._lock, self._stopped)
        if self._layout.is_root:
            self.follow(name)
        self._thread = threading.Thread(target=self._main, name="rayraft-groups", daemon=True)
        self._thread.start()

    def status(self, group: str = "") -> Supervision:
        """Return the recent operations on a group, and what the supervisor is waiting for."""
        supervised = self._supervised.get(self._layout.group(shard_number_of(group)))
        if supervised is None:
            return Supervision(self._rules, 0, ("this group is not supervised yet",), (), None)
        return supervised.status()

    def pid(self) -> int:
        return os.getpid()

    def follow(self, group: str) -> None:
        """Supervise a group, even one that was passed to `stop` earlier."""
        with self._lock:
            self._released.discard(group)
            self._watch(group)

    def _watch(self, group: str) -> None:
        """Supervise a group unless it was released. The caller holds ``_lock`` to prevent a race with `stop`."""
        if group not in self._supervised and group not in self._released and not self._stopped.is_set():
            self._supervised[group] = GroupSupervisor(group, self._rules, self._listing, self._binding)
            self._listing.supervised_count = len(self._supervised)

    def stop(self, group: str = "") -> None:
        """Stop supervising one group, or by default all groups, and wait for current operations to finish."""
        if not group:
            self._stopped.set()
        with self._lock:
            named = [self._layout.group(shard_number_of(group))] if group else list(self._supervised)
            self._released |= set(named)
            stopped = [self._supervised.pop(name) for name in named if name in self._supervised]
            self._balancer.update(self._supervised)
        for each in stopped:
            each.stop()

    def _main(self) -> None:
        rehome_at = time.monotonic() + RELOCATE_CHECK_SECONDS
        while not self._stopped.is_set():
            with contextlib.suppress(Exception):  # retried later
                if _must_leave_its_machine(self._listing, list(self._supervised.values())):
                    _relocate_if_misplaced(sorted(self._supervised), self._rules)
                elif time.monotonic() >= rehome_at:
                    rehome_at = time.monotonic() + RELOCATE_CHECK_SECONDS
                    if all(each.is_idle for each in list(self._supervised.values())):
                        _relocate_if_misplaced(sorted(self._supervised), self._rules)
            with contextlib.suppress(Exception):  # the Ray head is down
                running = self._listing.groups(IDLE_POLL_SECONDS / 2)
                with self._lock:
                    for group in running:
                        if object_name_of(group) == self._layout.name:
                            self._watch(group)
                    self._balancer.update(self._supervised)
            gone = [each.group_missing_since for each in list(self._supervised.values())]
            if gone and time.monotonic() - max(gone) >= MISSING_GROUP_TIMEOUT_SECONDS:
                self._end()
            self._stopped.wait(POLL_SECONDS)

    def _end(self) -> None:
        """Kill this actor, which has nothing left to supervise. A restarted group gets a new supervisor."""
        with contextlib.suppress(Exception):  # retried after the next pass
            if (supervisor := find_supervisor(self._layout.name)) is not None:
                ray.kill(supervisor, no_restart=True)


# --- lifecycle --------------------------------------------------------------------------------------------------------


def _must_leave_its_machine(listing: GroupListCache, supervised: Sequence[GroupSupervisor]) -> bool:
    """Return whether this supervisor's machine is draining, and no operation is running.

    Ray would restart the actor only when it declares the machine dead, which can take a minute.
    """
    is_draining = bool(listing.machines) and ray.get_runtime_context().get_node_id() not in listing.machines
    return is_draining and not any(each.is_executing for each in supervised)


def _relocate_if_misplaced(groups: Sequence[str], rules: Rules) -> None:
    """Ask a node to replace this supervisor if its machine is draining, or is one that its ``groups`` do not use."""
    if groups and is_misplaced(groups):
        for group in groups:
            if actors := staying_actors(group):
                call_in_any_actor(actors, replace_supervisor, group, rules)
                return


def ensure_supervisor(cluster: GroupActors, rules: Rules, *, is_creator: bool) -> None:
    """Create the group's supervisor if it does not exist. All shards of an object share one.

    ``is_creator`` means that this process created the nodes, so its runtime environment is the group's.
    """
    supervisor = find_supervisor(cluster.name)
    if supervisor is None and is_creator:
        supervisor = create_supervisor(cluster.name, rules)
    elif supervisor is None:
        supervisor = in_group_environment(cluster, create_supervisor, cluster.name, rules)
    if is_shard(cluster.name) or cluster._shard_count > 1:
        supervisor.follow.remote(cluster.name)


def create_supervisor(group: str, rules: Rules) -> Any:
    """Return the group's supervisor, creating it in this process's environment if needed."""
    options = {"name": supervisor_name(group), "get_if_exists": True, "max_concurrency": 4}
    options |= DETACHED_OPTIONS | supervisor_options(group)
    name = object_name_of(group)
    is_root = not is_shard(group) or layout_in(list_groups(), name).is_root
    with actor_creation_lock:
        return _actor_class().options(**options).remote(name if is_root else f"{name}#", rules)


def replace_supervisor(group: str, rules: Rules) -> None:
    """Replace the group's supervisor, if it has one, with one in this process's environment. Raises NoQuorum."""
    if (old := find_supervisor(group)) is not None:
        ray.kill(old, no_restart=True)
        if not any(create_supervisor(group, rules) != old for _ in poll(MISSING_GROUP_TIMEOUT_SECONDS)):
            raise NoQuorum(f"Ray did not stop the old supervisor of {group!r}. Call rayraft.start again")


Cluster._replace_supervisor = replace_supervisor


@cache
def _actor_class() -> Any:
    return ray.remote(num_cpus=0)(Supervisor)
