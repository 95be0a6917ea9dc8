"""Looks after an object that is spread over groups, as a whole; each group has its `GroupSupervisor` besides."""

from __future__ import annotations

import contextlib
import threading
import time

from rayraft.machine.table import Table
from rayraft.ray.placement import Place
from rayraft.ray.spread.cluster import ShardedCluster, end_empty_groups
from rayraft.ray.supervision import Rules

POLL_SECONDS, CALM_SECONDS = 5.0, 20.0  # between two looks; the latter after one that has found nothing to do
INTERRUPTED_SECONDS = 15.0  # without a move, after which nobody is taken to be resharding any more
EVEN_SECONDS = 60.0  # for which new machines must stay before nodes move to them


class Balancer:
    """Finishes what was interrupted, ends groups without keys, and moves nodes to new machines.

    1. It does one of these at a time. Doing it twice, or beside an operator, does no harm.
    2. Nodes move only when machines have come: an operator may have placed them as they are.
    """

    def __init__(self, name: str, rules: Rules) -> None:
        """``name`` is that of the object."""
        self._name, self._rules = name, rules
        self._stopped = threading.Event()
        self._table = (-1, 0.0)  # its version, and since when it has been so
        self._known: frozenset[Place] = frozenset()  # the machines for which the nodes are placed
        self._seen: tuple[frozenset[Place], float] = frozenset(), 0.0
        threading.Thread(target=self._main, name="rayraft-balancer", daemon=True).start()

    def stop(self) -> None:
        """Begin nothing more."""
        self._stopped.set()

    def _main(self) -> None:
        pause = POLL_SECONDS
        while not self._stopped.wait(pause):
            pause = POLL_SECONDS
            with contextlib.suppress(Exception):  # a group does not serve, or Ray's head is away: try again
                if self.reconcile(time.monotonic()):
                    pause = CALM_SECONDS

    def reconcile(self, now: float) -> bool:
        """Do what there is to do. Return whether the next look can wait, because nothing is left."""
        cluster = ShardedCluster(self._name)
        table = cluster.table()
        if not table.settled:
            if self._is_abandoned(table, now):
                cluster.reshard(table.groups)
            return False
        end_empty_groups(self._name)
        machines = frozenset(cluster.machines())
        if machines != self._seen[0]:
            self._seen = machines, now
        elif not self._known or machines <= self._known:
            self._known = machines
        elif self._rules.replace_after is not None and now - self._seen[1] >= EVEN_SECONDS:
            cluster.rebalance()
            self._known = machines
        return machines == self._known and len(table.joined) == table.groups

    def _is_abandoned(self, table: Table, now: float) -> bool:
        """Return whether nobody seems to be resharding any more."""
        if table.version != self._table[0]:
            self._table = table.version, now
        return now - self._table[1] >= INTERRUPTED_SECONDS
