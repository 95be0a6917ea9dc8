"""Maintain a sharded object as a whole. Each shard also has its own `GroupSupervisor`."""

import contextlib
import math
import threading
import time
from collections.abc import Callable

from rayraft.errors import UpgradeFailed
from rayraft.machine.sharding.reshard_request import REFUSED, ReshardRequest
from rayraft.machine.sharding.routing_table import Table
from rayraft.ray.admin.deadlines import deadline
from rayraft.ray.admin.group import serving_leader
from rayraft.ray.control.policy import Rules
from rayraft.ray.discovery.names import list_groups, object_name_of
from rayraft.ray.machines.placement import Place
from rayraft.ray.reports import Reports, reshard_request
from rayraft.ray.sharding.cluster import ShardedCluster, shut_down_empty_shards
from rayraft.ray.sharding.requests import ReshardClient
from rayraft.ray.sharding.upgrading import finish_upgrade, has_unfinished_upgrade

POLL_SECONDS, IDLE_POLL_SECONDS = 5.0, 20.0  # between passes; the second applies after a pass with nothing to do
# A reshard without a request, from an older version or a restore, is resumed after this long without a move.
RESHARDING_ABANDONED_AFTER_SECONDS = 15.0
RESHARD_TIMEOUT_SECONDS = 3600.0  # for one attempt
UPGRADE_ABANDONED_AFTER_SECONDS, UPGRADE_TIMEOUT_SECONDS = 15.0, 600.0
UPGRADE_RECHECK_SECONDS = 300.0  # the longest time without asking the shards for their classes
REBALANCE_DELAY_SECONDS = 60.0  # how long new machines must stay up before nodes move to them


class Balancer:
    """Drives reshards, finishes interrupted upgrades, shuts down empty shards, and moves nodes to new machines.

    1. It does one of these at a time, so it never shuts down a shard that its reshard has just started.
    2. Nodes move only after machines are added, because an operator may have chosen the current placement.
    """

    def __init__(self, name: str, rules: Rules) -> None:
        """``name`` is the name of the sharded object."""
        self._cluster, self._rules = ShardedCluster(name), rules
        self._is_stopped, self._woken = False, threading.Event()
        self._is_busy = True  # until a pass has found no reshard to drive
        self._routing_version_first_seen = (-1, 0.0)  # the routing table's version, and when it was first seen
        self._balanced_machines: frozenset[Place] = frozenset()  # the machines that the current placement accounts for
        self._machines_seen: tuple[frozenset[Place], float] = frozenset(), 0.0
        self._upgrade_first_seen = math.inf
        self._classes_agreed: tuple[int | None, float] = None, 0.0  # at which `_index_if_healthy`, and when
        threading.Thread(target=self._main, name="rayraft-balancer", daemon=True).start()

    def stop(self) -> None:
        """Start no further work."""
        self._is_stopped = True
        self._woken.set()

    def wake(self) -> None:
        """Begin the next pass now."""
        self._woken.set()

    @property
    def is_busy(self) -> bool:
        return self._is_busy or self._woken.is_set()

    def _main(self) -> None:
        pause = POLL_SECONDS
        while True:
            self._woken.wait(pause)
            if self._is_stopped:
                return
            pause, self._is_busy = POLL_SECONDS, True
            self._woken.clear()
            with contextlib.suppress(Exception):  # a shard or the Ray head is unavailable; retry
                if self.reconcile(time.monotonic()):
                    pause = IDLE_POLL_SECONDS

    def reconcile(self, now: float) -> bool:
        """Run one pass. Return True if nothing is left to do, so the next pass can wait."""
        cluster = self._cluster
        cluster.refresh()
        reports = cluster._shard(0).status()
        request = reshard_request(reports.values())
        if request is not None and request.is_running:
            self._drive(lambda client: request)
            return False
        self._is_busy = False
        if not (table := cluster.table()).settled:
            is_refused = request is not None and request.state == REFUSED
            if not is_refused and self._is_resharding_abandoned(table, now):
                self._drive(lambda client: client.submit(table.groups))
            return False
        shut_down_empty_shards(cluster)
        if len(table.joined) > 1 and self._awaits_upgrade(now, self._index_if_healthy(reports)):
            return False
        machines = frozenset(cluster.machines())
        if machines != self._machines_seen[0]:
            self._machines_seen = machines, now
        elif not self._balanced_machines or machines <= self._balanced_machines:
            self._balanced_machines = machines
        elif self._rules.replace_after is not None and now - self._machines_seen[1] >= REBALANCE_DELAY_SECONDS:
            cluster.rebalance()
            self._balanced_machines = machines
        return machines == self._balanced_machines and len(table.joined) == table.groups

    def _drive(self, get_request: Callable[[ReshardClient], ReshardRequest]) -> None:
        with contextlib.closing(ReshardClient(self._cluster)) as client, deadline(RESHARD_TIMEOUT_SECONDS):
            client.drive(get_request(client))

    def _index_if_healthy(self, reports: Reports) -> int | None:
        """Return the first shard's applied index from its ``reports``, if the hosts find every shard healthy."""
        if (leader := serving_leader(reports)) is None:
            return None
        running, name = list_groups(), self._cluster.name
        is_healthy = all(running.is_healthy(group) for group in running if object_name_of(group) == name)
        return leader.applied if is_healthy else None

    def _awaits_upgrade(self, now: float, index: int | None) -> bool:
        """Finish an abandoned upgrade. Return True while its operator may still be at work.

        Looking for one wakes every node. An upgrade of healthy shards begins in the log of the first, so a recent
        result holds while that log stays at ``index``.
        """
        agreed_index, agreed_at = self._classes_agreed
        if index is not None and index == agreed_index and now - agreed_at < UPGRADE_RECHECK_SECONDS:
            return False
        self._classes_agreed = None, now
        with deadline(UPGRADE_TIMEOUT_SECONDS), contextlib.suppress(UpgradeFailed):  # it needs a corrected class
            if has_unfinished_upgrade(groups := list(self._cluster)):
                self._upgrade_first_seen = min(now, self._upgrade_first_seen)
                if now - self._upgrade_first_seen < UPGRADE_ABANDONED_AFTER_SECONDS:
                    return True
                finish_upgrade(groups)
            self._upgrade_first_seen, self._classes_agreed = math.inf, (index, now)
        return False

    def _is_resharding_abandoned(self, table: Table, now: float) -> bool:
        """Return whether an unfinished resharding has stopped making progress."""
        if table.version != self._routing_version_first_seen[0]:
            self._routing_version_first_seen = table.version, now
        return now - self._routing_version_first_seen[1] >= RESHARDING_ABANDONED_AFTER_SECONDS
