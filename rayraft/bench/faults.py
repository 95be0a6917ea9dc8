"""Kill the leader's process and observe the failover."""

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

import ray

from rayraft.bench.load.barrier import temporary_actor
from rayraft.bench.session import node_host_caller
from rayraft.errors import NoQuorum
from rayraft.lab.stats import clock
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.admin.deadlines import poll
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.replica import ReplicaStatus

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

    Wait until a new leader is elected, and the killed node has applied all that was committed when it was up again.
    """
    node = cluster.leader()
    victim = _try_fetch_node_report(cluster, node)
    if victim is None or victim.replica is None:
        raise NoQuorum(f"node {node}, the leader of {cluster.name!r}, is not responding")
    on_its_machine = node_host_caller(victim)
    on_its_machine(os.getpid)  # warm up a Ray worker on that machine for the kill
    survivors = [other for other in cluster.nodes if other != node]
    # Long-poll the other nodes for a new leader.
    watches = [cluster.actor(other).watch.remote(victim.replica.term, node) for other in survivors]
    kill = LeaderKill(node, clock())  # downtime starts later, at the last reply
    on_its_machine(os.kill, victim.pid, signal.SIGKILL)

    def note(after: float, event: str) -> float:
        kill.events.append((after, event))
        on_event(after, event)
        return after

    note(0.0, f"leader (node {node}) killed")
    if watches:
        ray.wait(watches, num_returns=1, timeout=RECOVERY_TIMEOUT_SECONDS)
    elected_at = clock()
    time.sleep(POST_ELECTION_DELAY_SECONDS)

    def running(each: int) -> ReplicaStatus | None:
        report = _try_fetch_node_report(cluster, each)
        return report.replica if report and report.pid != victim.pid and report.state is NodeState.RUNNING else None

    goal = None  # fixed, because under load a follower always trails the leader's latest commit
    while clock() < kill.killed_at + RECOVERY_TIMEOUT_SECONDS:
        if kill.new_leader is None:
            if serving := [each for each in survivors or [node] if (status := running(each)) and status.serves]:
                kill.new_leader = serving[0]
                kill.elected_after = note(
                    (elected_at if watches else clock()) - kill.killed_at, f"node {serving[0]} elected leader"
                )
        elif restarted := running(node):
            if goal is None and (leader := running(kill.new_leader)):
                goal = leader.commit
            if goal is not None and restarted.applied >= goal:
                kill.recovered_after = note(clock() - kill.killed_at, f"node {node} recovered")
                break
        time.sleep(POLL_INTERVAL_SECONDS)
    return kill


@contextlib.contextmanager
def restartable_actor() -> Iterator[Callable[[], float]]:
    """Start an actor that imports nothing. Yield a function that kills it and returns the time until it answers."""

    class Bare:  # a local class is pickled by value, so its process does not import rayraft
        def pid(self) -> int:
            return os.getpid()

        def die(self) -> None:
            os.kill(os.getpid(), signal.SIGKILL)

    def restart() -> float:
        old, begin = ray.get(actor.pid.remote(), timeout=RECOVERY_TIMEOUT_SECONDS), clock()
        actor.die.remote()
        for _ in poll(RECOVERY_TIMEOUT_SECONDS, POLL_INTERVAL_SECONDS):
            with contextlib.suppress(ray.exceptions.RayError):  # still restarting
                if ray.get(actor.pid.remote(), timeout=1.0) != old:
                    break
        return clock() - begin

    with temporary_actor(Bare, max_restarts=-1) as actor:
        ray.get(actor.pid.remote(), timeout=RECOVERY_TIMEOUT_SECONDS)
        yield restart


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
