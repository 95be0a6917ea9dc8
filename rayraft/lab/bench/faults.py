"""Kill the leader's process and observe the failover."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import ray

from rayraft.errors import NoQuorum
from rayraft.lab.bench.report.stats import clock
from rayraft.lab.bench.session import call_on_node_host
from rayraft.ray.cluster import Cluster
from rayraft.ray.spec import NodeReport, NodeState

POLL_INTERVAL_SECONDS: Final = 0.01
POST_ELECTION_DELAY_SECONDS: Final = 0.1  # pause after the election; polling would delay the new leader's first reply
RECOVERY_TIMEOUT_SECONDS: Final = 60.0


@dataclass(slots=True)
class LeaderKill:
    """One leader kill. ``killed_at`` is a `clock` timestamp; other times are seconds since then, or None if never."""

    killed_node: int
    killed_at: float
    new_leader: int | None = None
    elected_after: float | None = None
    recovered_after: float | None = None
    events: list[tuple[float, str]] = field(default_factory=list)


def kill_leader(cluster: Cluster, on_event: Callable[[float, str], None] = lambda after, event: None) -> LeaderKill:
    """Send SIGKILL to the leader's process on any machine. Raises NoQuorum if the leader is already unreachable.

    Wait until a new leader is elected and the killed node has restarted and caught up.
    """
    node = cluster.leader()
    victim = _try_fetch_node_report(cluster, node)
    if victim is None or victim.replica is None:
        raise NoQuorum(f"node {node}, the leader of {cluster.name!r}, is not responding")
    call_on_node_host(victim, os.getpid)  # warm up a Ray worker on that machine for the kill
    survivors = [other for other in cluster.nodes if other != node]
    # Long-poll the other nodes for a new leader.
    watches = [cluster.actor(other).watch.remote(victim.replica.term, node) for other in survivors]
    kill = LeaderKill(node, clock())  # downtime starts later, at the last reply
    call_on_node_host(victim, os.kill, victim.pid, signal.SIGKILL)

    def note(after: float, event: str) -> float:
        kill.events.append((after, event))
        on_event(after, event)
        return after

    note(0.0, f"leader (node {node}) killed")
    if watches:
        ray.wait(watches, num_returns=1, timeout=RECOVERY_TIMEOUT_SECONDS)
    elected_at = clock()
    time.sleep(POST_ELECTION_DELAY_SECONDS)
    while clock() < kill.killed_at + RECOVERY_TIMEOUT_SECONDS and kill.recovered_after is None:
        reports = {
            each: report for each in cluster.nodes if (report := _try_fetch_node_report(cluster, each)) is not None
        }
        replicas = {each: one.replica for each, one in reports.items() if one.replica and one.pid != victim.pid}
        if kill.new_leader is None:
            if serving := [each for each in survivors or [node] if each in replicas and replicas[each].serves]:
                kill.new_leader = serving[0]
                kill.elected_after = note(
                    (elected_at if watches else clock()) - kill.killed_at, f"node {serving[0]} elected leader"
                )
        elif node in replicas and reports[node].state is NodeState.RUNNING:
            leader = replicas.get(kill.new_leader)
            if leader is not None and replicas[node].applied >= leader.commit:
                kill.recovered_after = note(clock() - kill.killed_at, f"node {node} recovered")
        time.sleep(POLL_INTERVAL_SECONDS)
    return kill


def _try_fetch_node_report(cluster: Cluster, node: int) -> NodeReport | None:
    try:
        report = ray.get(cluster.actor(node).report.remote(), timeout=1.0)
    except Exception:  # dead or restarting
        return None
    return report if isinstance(report, NodeReport) else None


def wait_until_caught_up(cluster: Cluster, timeout_s: float = RECOVERY_TIMEOUT_SECONDS) -> None:
    """Wait until a leader exists and every node has applied its committed entries. Raises NoQuorum."""
    deadline = clock() + timeout_s
    while clock() < deadline:
        leader = _try_fetch_node_report(cluster, cluster.leader(max(0.0, deadline - clock())))
        if leader is not None and leader.replica is not None:
            reports = [_try_fetch_node_report(cluster, node) for node in cluster.nodes]
            if all(one and one.replica and one.replica.applied >= leader.replica.commit for one in reports):
                return
        time.sleep(POLL_INTERVAL_SECONDS)
    raise NoQuorum(f"some nodes of {cluster.name!r} did not catch up within {timeout_s} s")
