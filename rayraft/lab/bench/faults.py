"""Kill the leader's process, and observe how the group goes on."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import ray

from rayraft.errors import NoQuorum
from rayraft.lab.bench.session import on_host_of
from rayraft.lab.bench.stats import clock
from rayraft.ray.cluster import Cluster
from rayraft.ray.spec import NodeReport, NodeState

POLL_SECONDS: Final = 0.01
UNDISTURBED_SECONDS: Final = 0.1  # after the election: to ask for reports would hold up the new leader's first answer
SETTLE_SECONDS: Final = 60.0


@dataclass(slots=True)
class Kill:
    """One kill of a leader, at a time of `clock`. Other times are seconds since then; None: it did not happen."""

    node: int
    at: float
    new_leader: int | None = None
    led_after: float | None = None
    back_after: float | None = None
    events: list[tuple[float, str]] = field(default_factory=list)


def kill_leader(cluster: Cluster, on_event: Callable[[float, str], None] = lambda after, event: None) -> Kill:
    """Send SIGKILL to the leader's process, on whichever machine it is. Raises NoQuorum if it does not answer before.

    Wait until another node leads, and the killed one is back and has caught up.
    """
    node = cluster.leader()
    victim = _ask(cluster, node)
    if victim is None or victim.replica is None:
        raise NoQuorum(f"node {node} of {cluster.name!r} was the leader, and does not answer")
    on_host_of(victim, os.getpid)  # so that Ray has a worker ready there for the kill
    survivors = [other for other in cluster.nodes if other != node]
    watches = [cluster.actor(other).watch.remote(victim.replica.term, node) for other in survivors]  # for a new leader
    kill = Kill(node, clock())  # the time without service begins later, at the last answer
    on_host_of(victim, os.kill, victim.pid, signal.SIGKILL)

    def note(after: float, event: str) -> float:
        kill.events.append((after, event))
        on_event(after, event)
        return after

    note(0.0, f"leader (node {node}) killed")
    if watches:
        ray.wait(watches, num_returns=1, timeout=SETTLE_SECONDS)
    elected_at = clock()
    time.sleep(UNDISTURBED_SECONDS)
    while clock() < kill.at + SETTLE_SECONDS and kill.back_after is None:
        reports = {each: report for each in cluster.nodes if (report := _ask(cluster, each)) is not None}
        replicas = {each: one.replica for each, one in reports.items() if one.replica and one.pid != victim.pid}
        if kill.new_leader is None:
            if serving := [each for each in survivors or [node] if each in replicas and replicas[each].serves]:
                kill.new_leader = serving[0]
                kill.led_after = note((elected_at if watches else clock()) - kill.at, f"node {serving[0]} leads")
        elif node in replicas and reports[node].state is NodeState.RUNNING:
            leader = replicas.get(kill.new_leader)
            if leader is not None and replicas[node].applied >= leader.commit:
                kill.back_after = note(clock() - kill.at, f"node {node} is back")
        time.sleep(POLL_SECONDS)
    return kill


def _ask(cluster: Cluster, node: int) -> NodeReport | None:
    try:
        report = ray.get(cluster.actor(node).report.remote(), timeout=1.0)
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
