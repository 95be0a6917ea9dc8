"""Kill the leader's process, and observe how the group goes on."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

import ray

from rayraft.errors import NoQuorum
from rayraft.lab.bench.session import on_machine_of
from rayraft.lab.bench.stats import clock
from rayraft.ray.cluster import Cluster
from rayraft.ray.spec import NodeReport, NodeState

POLL_SECONDS: Final = 0.01
UNDISTURBED_SECONDS: Final = 0.1  # after the election: to ask for reports would hold up the new leader's first answer
SETTLE_SECONDS: Final = 60.0


@dataclass(slots=True)
class Kill:
    """One kill of a leader. Times are those of `clock`, None for what has not happened yet."""

    node: int
    pid: int
    at: float
    watches: list[Any] = field(repr=False)  # open calls on the survivors, which end when these know a new leader
    new_leader: int | None = None
    led_at: float | None = None
    back_at: float | None = None

    def events(self) -> list[tuple[float, str]]:
        """Return what has happened so far, with the times."""
        found = (
            (self.at, f"leader (node {self.node}) killed"),
            (self.led_at, f"node {self.new_leader} leads"),
            (self.back_at, f"node {self.node} is back"),
        )
        return [(at, event) for at, event in found if at is not None]


def kill_leader(cluster: Cluster) -> Kill:
    """Send SIGKILL to the leader's process, on whichever machine it is.

    Raises NoQuorum if the leader does not answer.
    """
    leader = cluster.leader()
    report = _ask(cluster, leader)
    if report is None or report.replica is None:
        raise NoQuorum(f"node {leader} of {cluster.name!r} was the leader, and does not answer")
    on_machine_of(report, os.getpid)  # so that Ray has a worker ready there for the kill
    survivors = [node for node in cluster.nodes if node != leader]
    watches = [cluster.actor(node).watch.remote(report.replica.term, leader) for node in survivors]
    before = clock()  # the time without service begins later, at the last answer
    on_machine_of(report, os.kill, report.pid, signal.SIGKILL)
    return Kill(leader, report.pid, before, watches)


def follow(cluster: Cluster, kill: Kill, on_change: Callable[[], None] = lambda: None) -> None:
    """Wait until another node leads and the killed one is back and has caught up; note the times in ``kill``."""
    deadline = kill.at + SETTLE_SECONDS
    if kill.watches:
        ray.wait(kill.watches, num_returns=1, timeout=deadline - clock())
    elected_at = clock()
    time.sleep(UNDISTURBED_SECONDS)
    while clock() < deadline and kill.back_at is None:
        reports = {node: report for node in cluster.nodes if (report := _ask(cluster, node)) is not None}
        replicas = {
            node: one.replica for node, one in reports.items() if one.replica is not None and one.pid != kill.pid
        }
        if kill.led_at is None:
            others = [node for node in replicas if node != kill.node or len(cluster.nodes) == 1]
            if serving := [node for node in others if replicas[node].serves]:
                kill.new_leader, kill.led_at = serving[0], elected_at if kill.watches else clock()
                on_change()
        elif kill.node in replicas and reports[kill.node].state is NodeState.RUNNING:
            leader = replicas.get(kill.new_leader or 0)
            if leader is not None and replicas[kill.node].applied >= leader.commit:
                kill.back_at = clock()
        time.sleep(POLL_SECONDS)
    on_change()


def _ask(cluster: Cluster, node: int, timeout_s: float = 1.0) -> NodeReport | None:
    try:
        report = ray.get(cluster.actor(node).report.remote(), timeout=timeout_s)
    except Exception:  # dead, or coming up
        return None
    return report if isinstance(report, NodeReport) else None


def wait_until_whole(cluster: Cluster, timeout_s: float = SETTLE_SECONDS) -> None:
    """Wait until there is a leader and every node has applied all that it has committed. Raises NoQuorum."""
    deadline = clock() + timeout_s
    while clock() < deadline:
        leader = _ask(cluster, cluster.leader(max(0.0, deadline - clock())))
        if leader is not None and leader.replica is not None:
            reports = [_ask(cluster, node) for node in cluster.nodes]
            if all(one and one.replica and one.replica.applied >= leader.replica.commit for one in reports):
                return
        time.sleep(POLL_SECONDS)
    raise NoQuorum(f"not every node of {cluster.name!r} was back within {timeout_s} s")


def strike(cluster: Cluster, on_change: Callable[[Kill], None] = lambda kill: None) -> Kill:
    """Kill the leader, and follow what happens. ``on_change`` is called whenever there is news."""
    kill = kill_leader(cluster)
    on_change(kill)
    follow(cluster, kill, lambda: on_change(kill))
    return kill
