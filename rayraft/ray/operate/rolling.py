"""Changes to all nodes of a group while it serves: their number, and their processes."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, TypeAlias

import ray
from ray.exceptions import ActorDiedError

from rayraft.errors import MembershipRefused, NoQuorum, RayraftError
from rayraft.raft.quorum import majority
from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.names import find_nodes, list_groups
from rayraft.ray.operate.actors import gather, seconds_left
from rayraft.ray.operate.group import CLOSE_BEHIND, GroupActors, Reports, running, until
from rayraft.ray.operate.limits import in_its_own_time
from rayraft.ray.operate.members import Members
from rayraft.ray.process.hosting.handle import HostedNode
from rayraft.ray.settings import SIZES, bad_size
from rayraft.ray.spec import NodeReport, NodeState

if TYPE_CHECKING:
    from collections.abc import Iterator


PATIENCE_SECONDS = 5.0
RECOVERY_SECONDS = 20.0
Progress: TypeAlias = Callable[[str], None]


def ignore(_: str) -> None:
    """Ignore progress."""


# --- the size ---------------------------------------------------------------------------------------------------------


def scale(cluster: GroupActors, nodes: int, timeout_s: float, on_progress: Progress) -> Configuration:
    """Change the number of voters. Invariants:

    1. The voters change in one joint step, and only to voters a majority of whom answers and has caught up.
    2. If it fails, it removes the learners that it has added. Learners that it could not remove, because its own
       process was killed, become voters when it is repeated.
    """
    if nodes not in SIZES:
        raise bad_size(nodes)
    deadline = time.monotonic() + timeout_s
    members = Members(cluster)
    configuration, reports = members.configuration(), cluster.reports()
    if configuration.witnesses:
        raise MembershipRefused("a group with witnesses cannot be scaled: use add_node, remove_node and set_members")
    stay = _who_stays(configuration, reports, nodes, cluster.leader(seconds_left(deadline)))
    healthy = [node for node in stay if is_healthy(reports.get(node))]
    coming = nodes - len(stay)
    if len(healthy) + coming < majority(nodes):
        raise MembershipRefused(
            f"of {nodes} voters only {len(healthy) + coming} would answer, which is no majority: first bring nodes "
            f"{', '.join(str(node) for node in stay if node not in healthy)} back, or replace them"
        )
    learners = [node for node in configuration.learners if is_healthy(reports.get(node))][:coming]
    kept = [node for node in configuration.learners if node not in learners]
    added: list[NodeId] = []
    try:
        while len(learners) + len(added) < coming:
            on_progress(f"starting node {len(stay) + len(learners) + len(added) + 1} of {nodes}")
            added.append(members.add(learner=True, timeout_s=seconds_left(deadline)))
        wanted = sorted([*stay, *learners, *added])
        if set(wanted) != set(configuration.voters) or configuration.is_joint:
            on_progress(_what(configuration, wanted))
            _require_voters(members, configuration)
            members.set(wanted, kept, seconds_left(deadline))
    except BaseException:
        with suppress(Exception):
            members.remove_learners(added)
        raise
    _end_leftovers(cluster, members)
    on_progress(f"{len(wanted)} voters: {', '.join(map(str, wanted))}")
    return members.configuration()


def _require_voters(members: Members, before: Configuration) -> None:
    """Raise MembershipRefused if somebody else has changed the voters: their change must not be undone."""
    now = members.configuration()
    if set(now.voters) != set(before.voters):
        raise MembershipRefused(
            f"somebody else has changed the voters meanwhile, to {', '.join(map(str, now.voters))}: if that is not "
            "what you want, try again"
        )


def _end_leftovers(cluster: GroupActors, members: Members) -> None:
    """End actors that are left from an interrupted operator: a lower id than the highest never joins any more."""
    configuration = members.configuration()
    cluster.look_again()
    for node in set(cluster.nodes) - set(configuration.members()):
        if node <= configuration.highest_id:
            members.end(node)


def _what(configuration: Configuration, wanted: list[NodeId]) -> str:
    come = [str(node) for node in wanted if node not in configuration.voters]
    go = [str(node) for node in configuration.voters if node not in wanted]
    parts = [f"nodes {', '.join(come)} catch up"] * bool(come) + [f"nodes {', '.join(go)} leave"] * bool(go)
    return " and ".join(parts)


def _who_stays(configuration: Configuration, reports: Reports, nodes: int, leader: NodeId) -> list[NodeId]:
    """Return the voters that stay: sick ones leave first, the leader last, and before it those on crowded machines."""
    stay = list(configuration.voters)
    while len(stay) > nodes:
        crowd = Counter(_machine(reports.get(node)) for node in stay)

        def dispensable(node: NodeId, crowd: Counter[str] = crowd) -> tuple[bool, bool, int, NodeId]:
            report = reports.get(node)
            return not is_healthy(report), node != leader, crowd[_machine(report)], node

        stay.remove(max(stay, key=dispensable))
    return stay


def is_healthy(report: NodeReport | Exception | None) -> bool:
    """Return whether the node answers, and takes part with a correct state."""
    return isinstance(report, NodeReport) and report.state is NodeState.RUNNING and report.replica is not None


def _machine(report: NodeReport | Exception | None) -> str:
    return str(report.home) if isinstance(report, NodeReport) else ""


# --- the processes ----------------------------------------------------------------------------------------------------


def restart_nodes(
    cluster: GroupActors, allow_downtime: bool, timeout_s: float, on_progress: Progress, renewed: set[Any] | None = None
) -> None:
    """Restart the nodes' processes, one after the other. A host restarts with all its nodes, those of other groups too.

    ``renewed`` has the hosts that were restarted already, and gets the others. Invariants:

    1. A voter is restarted only while a majority without it is up and has caught up.
    2. The leader is restarted last, after it has handed over.
    3. No node is restarted if the version installed here could not run beside the others.
    """
    deadline = time.monotonic() + timeout_s
    members = Members(cluster)
    renewed = set() if renewed is None else renewed
    cluster.reports()  # raises WrongVersion
    with _nobody_preferred(members, deadline):
        leader, done = cluster.leader(seconds_left(deadline)), set[NodeId]()
        while True:
            todo = [node for node in members.configuration().members() if node not in done and node in cluster.nodes]
            if not todo:
                return
            reports = cluster.reports()
            node = _next(todo, leader, reports)
            host = getattr(cluster.actor(node), "host", None)
            if host is None or host not in renewed:
                if not allow_downtime:
                    _wait_until_safe(cluster, members.configuration(), node)
                _hand_over(cluster, members, node, deadline, on_progress)
                _prepare_others(cluster, node, deadline, allow_downtime, on_progress)
                on_progress(f"restarting node {node} ({len(done) + 1} of {len(done) + len(todo)})")
                _restart(cluster, members, node, reports.get(node), deadline)
                renewed.add(host)
            done.add(node)
            leader = cluster.leader(seconds_left(deadline))


def _next(todo: list[NodeId], leader: NodeId, reports: Reports) -> NodeId:
    """Choose the next node. Sick ones go first: the restart may help them, and does not weaken the group."""
    return min(todo, key=lambda node: (node == leader, is_healthy(reports.get(node)), node))


@contextmanager
def _nobody_preferred(members: Members, deadline: float) -> Iterator[None]:
    """Prefer no leader for a while: a preferred one would lead again before it could be restarted."""
    preferred = list(members.configuration().preferred)
    if preferred:
        members.prefer([], seconds_left(deadline))
    try:
        yield
    except BaseException:
        with suppress(RayraftError):
            _prefer_again(members, preferred, 30.0)
        raise
    _prefer_again(members, preferred, max(30.0, seconds_left(deadline)))


@in_its_own_time()
def _prefer_again(members: Members, preferred: list[NodeId], timeout_s: float) -> None:
    """Restore the preferred leaders, without those that are no longer members."""
    if preferred:
        there = members.configuration().members()
        members.prefer([node for node in preferred if node in there], timeout_s)


def _wait_until_safe(cluster: GroupActors, configuration: Configuration, node: NodeId) -> None:
    """Raise NoQuorum unless a majority without ``node`` has caught up, now or after a short wait."""
    for _ in until(time.monotonic() + PATIENCE_SECONDS):
        reports = cluster.reports()
        commit = max((status.commit for status in running(reports).values()), default=0)
        for voters in (configuration.voters, configuration.outgoing):
            up = [voter for voter in voters if voter != node and _is_current(reports.get(voter), commit)]
            if node in voters and len(up) < majority(len(voters)):
                break
        else:
            return
    if voters == (node,):
        raise NoQuorum(
            f"node {node} of {cluster.name!r} is not restarted, because nobody else serves meanwhile: "
            "allow_downtime=True restarts it all the same"
        )
    raise NoQuorum(
        f"node {node} of {cluster.name!r} is not restarted: of {len(voters)} voters only {len(up)} others are up and "
        "have caught up, which is no majority. First bring the others back; allow_downtime=True restarts it all the "
        "same"
    )


def _prepare_others(
    cluster: GroupActors, node: NodeId, deadline: float, allow_downtime: bool, on_progress: Progress
) -> None:
    """See that the groups of the other nodes with the same host can do without these, too. Raises NoQuorum."""
    if not isinstance(cluster.actor(node), HostedNode):
        return
    groups = list_groups()
    for name, other in groups.beside(cluster.name, node):
        group = GroupActors(name, find_nodes(name, groups))
        if not allow_downtime:
            _wait_until_safe(group, Members(group).configuration(), other)
        _hand_over(group, Members(group), other, deadline, on_progress)


def _is_current(report: NodeReport | Exception | None, commit: int) -> bool:
    if not isinstance(report, NodeReport) or report.replica is None or not is_healthy(report):
        return False
    return report.replica.applied >= commit - CLOSE_BEHIND


def _hand_over(cluster: GroupActors, members: Members, node: NodeId, deadline: float, on_progress: Progress) -> None:
    """Have another node lead if ``node`` does, and another one can."""
    if cluster.leader(seconds_left(deadline)) != node:
        return
    reports, configuration = cluster.reports(), members.configuration()
    heirs = {
        other: report.replica.applied
        for other in configuration.voters
        if other not in (node, *configuration.witnesses)
        and isinstance(report := reports.get(other), NodeReport)
        and is_healthy(report)
        and report.replica is not None
    }
    if heirs:
        heir = max(heirs, key=lambda other: (heirs[other], -other))
        on_progress(f"node {node} hands over to node {heir}")
        members.transfer(heir, seconds_left(deadline))


def _restart(
    cluster: GroupActors, members: Members, node: NodeId, before: NodeReport | Exception | None, deadline: float
) -> None:
    """End the process of a node, and wait until its new one has caught up.

    Ray starts that under the same name, on the same machine. Does not wait for a node that somebody else removes
    meanwhile.
    """
    actor = cluster.actor(node)
    ray.kill(actor, no_restart=False)
    old = before.pid if isinstance(before, NodeReport) else 0
    goal, failing_since = 0, float("inf")
    for _ in until(deadline):
        report = gather({node: actor.report.remote()}, min(5.0, seconds_left(deadline)))[node]
        if isinstance(report, ActorDiedError):  # the actor has ended for good
            actor = _next_actor(cluster, members, node)
            if actor is None:
                return
        if isinstance(report, NodeReport) and report.pid != old:
            failing = report.state is NodeState.FAILED
            failing_since = min(failing_since, time.monotonic()) if failing else float("inf")
            if time.monotonic() - failing_since > RECOVERY_SECONDS:  # until then it may recover by itself
                raise NoQuorum(
                    f"node {node} of {cluster.name!r} cannot start, so no further node is restarted: {report.error}"
                )
            if not goal and is_healthy(report):
                _, leader = cluster.leader_report(seconds_left(deadline))
                goal = leader.commit
            if goal and report.replica is not None and report.replica.applied >= goal:
                return
    found = report if isinstance(report, Exception) else report.error or report.state.value
    raise NoQuorum(
        f"node {node} of {cluster.name!r} did not start again in time, so no further node is restarted: {found}"
    )


def _next_actor(cluster: GroupActors, members: Members, node: NodeId) -> Any | None:
    """Return the new actor of a node whose actor somebody has ended; None if the node was removed.

    Raises NoQuorum, NoSuchGroup.
    """
    found = find_nodes(cluster.name).get(node)
    if found is not None:
        cluster.admit(node, found)
    elif node in members.configuration().members():
        raise NoQuorum(
            f"the actor of node {node} of {cluster.name!r} was ended while it was restarted, so no further node is "
            "restarted: try again when the supervisor has started the node again, or replace the node"
        )
    return found
