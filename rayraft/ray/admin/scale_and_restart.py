"""Online scaling and rolling restarts."""

import logging
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any

import ray
from ray.exceptions import ActorDiedError

from rayraft.errors import MembershipRefused, NodeRemoved, NoQuorum, NotEnoughMachines, RayraftError
from rayraft.raft.quorum import majority
from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.admin import membership
from rayraft.ray.admin.actors import (
    NameTaken,
    actor_running_node,
    errors_by_node,
    gather,
    map_concurrently,
    replace_actor,
    result_of,
    with_current_protocol,
)
from rayraft.ray.admin.deadlines import FOREVER, deadline, independent_deadline, poll, seconds_left
from rayraft.ray.admin.environments import (
    Launcher,
    NewEnvironment,
    call_in_any_actor,
    in_group_environment,
    node_actors,
)
from rayraft.ray.admin.group import MAX_CAUGHT_UP_LAG, GroupActors
from rayraft.ray.admin.leader_requests import send_admin_request
from rayraft.ray.admin.locations import known_locations
from rayraft.ray.admin.stop_snapshots import StopSnapshots
from rayraft.ray.control.policy import Rules, Supervision
from rayraft.ray.discovery.names import find_nodes, list_groups, shard_number_of
from rayraft.ray.machines.view import Condition, MachineView
from rayraft.ray.process.hosting.handle import HostedNode
from rayraft.ray.reports import Reports, received_reports, running_replicas
from rayraft.ray.settings import GROUP_SIZES, invalid_group_size_error
from rayraft.ray.spec import NodeReport, NodeSpec, NodeState
from rayraft.replica import ReplicaStatus
from rayraft.replica.administration import PreferLeaders

log = logging.getLogger("rayraft")
VOTER_RECOVERY_SECONDS = 10.0  # how long `scale` waits for a voter that may only be restarting
PRE_RESTART_WAIT_SECONDS = 5.0
MAX_SNAPSHOT_SECONDS = 30.0
SNAPSHOT_TIME_SHARE = 0.1  # of the remaining time, so that slow snapshots do not make the restart time out
RESTART_RECOVERY_TIMEOUT_SECONDS = 20.0
RESTORE_PREFERRED_LEADERS_SECONDS = 60.0  # timeout for finding the leader and restoring the preferred leaders
SHARES_MACHINE = "shares its machine with another voter"
type Progress = Callable[[str], None]


def ignore_progress(_: str) -> None:
    """Discard a progress message."""


def _healthy_replicas(reports: Reports) -> dict[NodeId, ReplicaStatus]:
    """Return the status of each node that is reachable, running and not diverged."""
    return running_replicas(
        {node: report for node, report in received_reports(reports).items() if report.state is NodeState.RUNNING}
    )


# --- scaling ----------------------------------------------------------------------------------------------------------


def scale(cluster: GroupActors, nodes: int, on_progress: Progress) -> Configuration:
    """Change the number of voters, and replace those that are down, on draining machines, or on a shared machine.

    Invariants:

    1. The number of voters changes in a single joint configuration change, and only if a majority of the new voters is
       reachable and caught up.
    2. On failure, the learners that this call added to grow the group are removed. If the calling process is killed
       first, a retry promotes those learners to voters.
    3. The group shrinks last, so that it gives up no copy before the voters that stay have been replaced, and only if
       it keeps a majority without the draining machines.
    4. It returns only a configuration with ``nodes`` voters.
    """
    if nodes not in GROUP_SIZES:
        raise invalid_group_size_error(nodes)
    configuration = cluster.configuration()
    if configuration.witnesses:
        raise MembershipRefused(
            "a group with witnesses cannot be scaled: "
            "use `rayraft replace` or `rayraft remove`, or add_node, remove_node and set_members"
        )
    if nodes > len(configuration.voters):
        _grow(cluster, configuration, nodes, on_progress)
    unfit = _replace_unfit_voters(cluster, nodes, on_progress)
    _shrink(cluster, nodes, on_progress)
    _terminate_leftover_actors(cluster)
    configuration = cluster.configuration()
    if len(configuration.voters) != nodes:
        raise MembershipRefused(
            f"{cluster.name!r} has {len(configuration.voters)} voters and not {nodes}, because another client changed "
            "them in the meantime: if that is not what you want, scale again"
        )
    for node, problem in unfit.items():
        text = "node %d of %r %s, and no machine is free to replace it. Add one, and scale again"
        log.warning(text, node, cluster.name, problem)
    return configuration


def _grow(cluster: GroupActors, before: Configuration, nodes: int, on_progress: Progress) -> None:
    reports, machines = cluster.status(), membership.machine_view(cluster)
    healthy = _healthy_replicas(reports)
    _require_reachable_majority(before.voters, healthy, nodes)
    # A replacement takes the place of its predecessor, so it adds no voter.
    replacements = [node for node, report in received_reports(reports).items() if before.has_member(report.replaces)]
    excluded = {*replacements, *machines.on_draining_machines(before.learners)}
    coming = nodes - len(before.voters)
    learners = [node for node in before.learners if node in healthy and node not in excluded][:coming]
    added: list[NodeId] = []
    try:
        if coming > len(learners):
            membership.wait_for_capacity(cluster, coming - len(learners), on_progress)
        while len(learners) + len(added) < coming:
            on_progress(f"starting a new node ({len(added) + 1} of {coming - len(learners)})")
            added.append(membership.add_member(cluster, membership.NewNode(), learner=True))
        on_progress(f"promoting nodes {', '.join(map(str, [*learners, *added]))}")
        membership.promote_learners(cluster, [*learners, *added], nodes)
    except BaseException:
        with suppress(Exception):
            membership.remove_learners(cluster, added)
        raise


def _shrink(cluster: GroupActors, nodes: int, on_progress: Progress) -> None:
    """Remove the voters beyond ``nodes``. A leader that is removed hands over its leadership."""

    def choose(now: Configuration) -> list[NodeId]:
        healthy, machines = _healthy_replicas(cluster.status()), membership.machine_view(cluster)
        stay = _voters_to_keep(now, healthy, nodes, cluster.leader(seconds_left()), machines)
        _require_reachable_majority(stay, healthy, nodes)
        if leaving := [str(node) for node in now.voters if node not in stay]:
            membership.check_majority_stays(stay, healthy, machines)
            on_progress(f"removing nodes {', '.join(leaving)}")
        return stay

    before = cluster.configuration()
    if len(before.voters) > nodes or before.is_joint:
        membership.change_voters(cluster, choose)


def _replace_unfit_voters(cluster: GroupActors, nodes: int, on_progress: Progress) -> dict[NodeId, str]:
    """Replace the unfit among the ``nodes`` voters that stay. Return those without a free machine, and why."""
    recovery_ends = time.monotonic() + min(VOTER_RECOVERY_SECONDS, seconds_left() / 4)
    without_machine: set[NodeId] = set()
    unfit: dict[NodeId, str] = {}
    for _ in poll():
        configuration, reports, machines = cluster.configuration(), cluster.status(), membership.machine_view(cluster)
        healthy = _healthy_replicas(reports)
        leader = cluster.leader(seconds_left())
        staying = _voters_to_keep(configuration, healthy, nodes, leader, machines)
        unfit = _unfit_voters(staying, healthy, leader, machines)
        node = next((each for each in unfit if each not in without_machine), None)
        if node is None:
            return unfit
        may_recover = machines.condition_of(node) is Condition.UP and unfit[node] != SHARES_MACHINE
        if may_recover and time.monotonic() < recovery_ends:
            continue
        on_progress(f"node {node} {unfit[node]}: looking for a machine to replace it")
        try:
            replacement = _replace(cluster, node, reports)
        except membership.MembershipChanged:  # the supervisor has withdrawn the replacement
            continue
        except NotEnoughMachines:
            if _still_needs_replacement(cluster, node):
                without_machine.add(node)
        except MembershipRefused:
            if _still_needs_replacement(cluster, node):
                raise
        else:
            on_progress(f"replaced node {node} with node {replacement}")
    raise MembershipRefused(
        f"nodes {', '.join(map(str, unfit))} are down, or on draining or shared machines, and were not replaced in "
        "time: retry with a larger timeout"
    )


def _unfit_voters(
    voters: list[NodeId], healthy: Collection[NodeId], leader: NodeId, machines: MachineView
) -> dict[NodeId, str]:
    """Return the voters that need a replacement, each with the reason. Drains come first, by deadline."""
    draining = machines.removal_order(machines.on_draining_machines(voters), voters)
    # A process can outlive its machine in Ray by seconds. A node whose spec is of an old version names no machine.
    gone = [machine for machine in machines.leaving if machine.condition is Condition.LOST and machine.name]
    lost = {node for machine in gone for node in machine.nodes}
    down = [node for node in voters if (node in lost or node not in healthy) and node not in draining]
    unfit = dict.fromkeys(draining, "is on a draining machine") | dict.fromkeys(down, "is down")
    for together in machines.shared_machines({*voters} - unfit.keys()).values():
        unfit |= dict.fromkeys(machines.removal_order(together, healthy, leader)[:-1], SHARES_MACHINE)
    return unfit


def _replace(cluster: GroupActors, node: NodeId, reports: Reports) -> NodeId:
    """Replace ``node``. If it is silent, its machine may be down undetected, and is avoided."""
    avoided = None if node in received_reports(reports) else known_locations(cluster.name, reports).get(node)
    new = membership.NewNode(replaces=node, operator_requested=True, machine_to_avoid=avoided)
    return membership.replace(cluster, new)


def _still_needs_replacement(cluster: GroupActors, node: NodeId) -> bool:
    """Return False if the supervisor or another client has removed ``node``, or has started a replacement for it."""
    configuration = cluster.configuration()
    if not configuration.has_member(node):
        return False
    members = configuration.members()
    reports = received_reports(cluster.status())
    return not any(reports[other].replaces == node for other in _healthy_replicas(reports) if other in members)


def _require_reachable_majority(stay: Collection[NodeId], healthy: Collection[NodeId], nodes: int) -> None:
    unhealthy = [node for node in stay if node not in healthy]
    if nodes - len(unhealthy) < majority(nodes):
        raise MembershipRefused(
            f"only {nodes - len(unhealthy)} of {nodes} voters would be reachable, which is not a majority: first bring "
            f"back or replace nodes {', '.join(map(str, unhealthy))}"
        )


def _terminate_leftover_actors(cluster: GroupActors) -> None:
    """Terminate actors left over from an interrupted operation. A node with an ID below the highest can never join."""
    configuration = cluster.configuration()
    cluster.refresh()
    for node in set(cluster.nodes) - set(configuration.members()):
        if node <= configuration.highest_id:
            membership.terminate_node(cluster, node)


def _voters_to_keep(
    configuration: Configuration, healthy: Collection[NodeId], nodes: int, leader: NodeId, machines: MachineView
) -> list[NodeId]:
    """Return at most ``nodes`` voters: those that should be the last to leave."""
    return sorted(machines.removal_order(configuration.voters, healthy, leader)[-nodes:])


# --- rolling restart --------------------------------------------------------------------------------------------------


def restart_nodes(
    cluster: GroupActors,
    allow_downtime: bool,
    on_progress: Progress,
    restarted_hosts: set[Any],
    environment: NewEnvironment | None = None,
) -> None:
    """Recreate the nodes' actors one at a time. A host restarts with all its nodes, including other groups' nodes.

    A new actor has the actor class and the protocol of the installed release, unlike one that Ray restarts.
    It runs in ``environment``, or else in the group's. ``restarted_hosts`` holds the hosts that were already restarted
    and is updated in place. Invariants:

    1. A voter is restarted only while a majority excluding it is up and caught up.
    2. The leader is restarted last, after transferring leadership.
    3. No node is restarted if the version installed here is incompatible with the running nodes.
    4. No node is restarted unless the new environment works on every node's machine.
    """
    cluster.status()  # raises WrongVersion
    if environment is not None:
        on_progress("installing the runtime environment")
        map_concurrently(environment.check, [membership.spec_of(cluster, node) for node in cluster.nodes])
    with _without_preferred_leaders(cluster), closing(Launcher(cluster)) as launcher:
        leader, done = cluster.leader(seconds_left()), set[NodeId]()
        while True:
            todo = [node for node in cluster.configuration().members() if node not in done and node in cluster.nodes]
            if not todo:
                if cluster._find_archive().exists:  # its log has commands that ran with the old packages
                    StopSnapshots(cluster).take(_snapshot_seconds(), (), upload=True)
                return
            reports = cluster.status()
            node = _next_to_restart(todo, leader, reports)
            host = getattr(cluster.actor(node), "host", None)
            if host is None or host not in restarted_hosts:
                cohosted = list(cohosted_nodes(cluster, node))
                if not allow_downtime:  # checked again below, because the snapshot takes time
                    _wait_until_safe_to_restart(cluster, cluster.configuration(), node)
                if environment is None and not launcher.is_started:
                    launcher.start(cluster.leader_report(seconds_left())[0].home)
                _snapshot_before_restart(cohosted, allow_downtime)
                for group, leaving in cohosted:
                    if not allow_downtime:
                        _wait_until_safe_to_restart(group, group.configuration(), leaving)
                    _hand_over_leadership(group, leaving, on_progress)
                on_progress(f"restarting node {node} ({len(done) + 1} of {len(done) + len(todo)})")
                if environment is None:
                    _restart(cluster, node, launcher)
                else:
                    _restart_in_new_environment(cluster, node, environment)
                restarted_hosts.add(getattr(cluster.actor(node), "host", None) if node in cluster.nodes else host)
            done.add(node)
            leader = cluster.leader(seconds_left())


def restart_supervisor(
    cluster: GroupActors, environment: NewEnvironment | None, replace_supervisor: Callable[[str, Rules], None]
) -> None:
    """Recreate the group's supervisor, if it has one, so that it runs the same code as the restarted nodes."""
    supervisor = cluster._find_supervisor()
    if supervisor is None:
        return
    rules = _rules_of(cluster, supervisor)
    if environment is None:
        call_in_any_actor(node_actors(cluster), replace_supervisor, cluster.name, rules)
    else:
        spec = membership.spec_of(cluster, cluster.leader(seconds_left()))
        environment.call(spec, replace_supervisor, spec.group, rules)


def _rules_of(cluster: GroupActors, supervisor: Any) -> Rules:
    """Return the supervisor's rules, which only it knows. If it hangs, kill its process first. Raises NoQuorum."""
    is_killed = False
    for _ in poll():
        status = result_of(supervisor.status.remote(), PRE_RESTART_WAIT_SECONDS)
        if isinstance(status, Supervision):
            return status.rules
        if isinstance(status, ActorDiedError):  # it may have moved to another machine
            supervisor = cluster._find_supervisor() or supervisor
        if not is_killed:
            ray.kill(supervisor, no_restart=False)
            is_killed = True
    raise NoQuorum(f"the nodes of {cluster.name!r} were restarted, but its supervisor is not responding: {status}")


def _snapshot_seconds() -> float:
    return min(MAX_SNAPSHOT_SECONDS, SNAPSHOT_TIME_SHARE * seconds_left())


def _snapshot_before_restart(nodes: list[tuple[GroupActors, NodeId]], allow_downtime: bool) -> None:
    """Take a snapshot on each node. A sole voter also holds commands, because it can copy no other node's state."""
    seconds = _snapshot_seconds()
    with deadline(seconds):
        for group, node in nodes:
            status = running_replicas(group.quick_reports()).get(node) if allow_downtime else None
            is_alone = status is not None and {*status.configuration.voters} <= {node, *status.configuration.witnesses}
            StopSnapshots(group, hold_s=PRE_RESTART_WAIT_SECONDS if is_alone else 0.0).take(seconds, [node])


def _next_to_restart(todo: list[NodeId], leader: NodeId, reports: Reports) -> NodeId:
    """Choose the next node. Unhealthy nodes go first: a restart may fix them and does not weaken the group."""
    return min(todo, key=lambda node: (node == leader, node in _healthy_replicas(reports), node))


@contextmanager
def _without_preferred_leaders(cluster: GroupActors) -> Iterator[None]:
    """Temporarily clear the preferred leaders, which would otherwise regain leadership before being restarted."""
    preferred = cluster.configuration().preferred
    if preferred:
        send_admin_request(cluster, PreferLeaders([]))
    try:
        yield
    except BaseException:
        with suppress(RayraftError), independent_deadline(RESTORE_PREFERRED_LEADERS_SECONDS):
            _restore_preferred_leaders(cluster, preferred)
        raise
    with independent_deadline(max(RESTORE_PREFERRED_LEADERS_SECONDS, seconds_left())):
        _restore_preferred_leaders(cluster, preferred)


def _restore_preferred_leaders(cluster: GroupActors, preferred: tuple[NodeId, ...]) -> None:
    """Restore the preferred leaders, except those that have left the group."""
    if preferred:
        there = cluster.configuration().members()
        send_admin_request(cluster, PreferLeaders([node for node in preferred if node in there]))


def _wait_until_safe_to_restart(cluster: GroupActors, configuration: Configuration, node: NodeId) -> None:
    """Wait briefly for a majority excluding ``node`` to catch up. Raise NoQuorum if it does not."""
    for _ in poll(PRE_RESTART_WAIT_SECONDS):
        reports = cluster.status()
        commit = max((status.commit for status in running_replicas(reports).values()), default=0)
        current = {
            other
            for other, status in _healthy_replicas(reports).items()
            if status.applied >= commit - MAX_CAUGHT_UP_LAG
        }
        for voters in (configuration.voters, configuration.outgoing):
            up = [voter for voter in voters if voter != node and voter in current]
            if node in voters and len(up) < majority(len(voters)):
                break
        else:
            return
    if voters == (node,):
        raise NoQuorum(
            f"node {node} of {cluster.name!r} was not restarted because it is the only voter, so the group would be "
            "unavailable: to restart it anyway, pass allow_downtime=True"
        )
    raise NoQuorum(
        f"node {node} of {cluster.name!r} was not restarted: without it, only {len(up)} of {len(voters)} voters are "
        "up and caught up, which is not a majority. Bring the others back first, or pass allow_downtime=True to "
        "restart it anyway"
    )


def cohosted_nodes(cluster: GroupActors, node: NodeId) -> Iterator[tuple[GroupActors, NodeId]]:
    """Yield (group, node) for each node that restarts with ``node``: the node itself and the others on its host."""
    yield cluster, node
    if isinstance(cluster.actor(node), HostedNode):
        groups = list_groups()
        for name, other in groups.nodes_on_same_host(cluster.name, node):
            yield GroupActors(name, cluster._binding.check(name, find_nodes(name, groups)), cluster._binding), other


def _hand_over_leadership(cluster: GroupActors, node: NodeId, on_progress: Progress) -> None:
    """If ``node`` is the leader, transfer leadership to another eligible node, if there is one."""
    if cluster.leader(seconds_left()) != node:
        return
    healthy, configuration = _healthy_replicas(cluster.status()), cluster.configuration()
    if candidates := (healthy.keys() & configuration.voters) - {node, *configuration.witnesses}:
        successor = max(candidates, key=lambda other: (healthy[other].applied, -other))
        on_progress(f"transferring leadership from node {node} to node {successor}")
        membership.transfer_leadership(cluster, successor)


def _restart(cluster: GroupActors, node: NodeId, launcher: Launcher) -> None:
    """Replace a node's actor, and wait until the new one has caught up. Do nothing if the node has been removed."""
    specs = _stop_for_restart(cluster, node)
    if not specs:
        return
    old = actor_running_node(cluster.actor(node))
    try:
        cluster.admit(node, launcher.recreate(old, specs)[cluster.name, node])
    except NameTaken:  # the supervisor or another restart was faster
        cluster.refresh()
    except BaseException:
        ray.kill(old, no_restart=False)  # it must not stay stopped, if it still exists
        raise
    _wait_until_restarted(cluster, node)


def _stop_for_restart(cluster: GroupActors, node: NodeId) -> list[NodeSpec]:
    """Stop the nodes that share an actor with ``node``, and return their new specs, or none if it has been removed.

    Only an actor knows its specs, so one that hangs is first killed, and restarted by Ray. Raises NoQuorum.
    """
    is_killed = False
    for _ in poll():
        actors = dict(enumerate(group.actor(each) for group, each in cohosted_nodes(cluster, node)))
        answers = gather({number: actor.spec.remote() for number, actor in actors.items()}, PRE_RESTART_WAIT_SECONDS)
        errors = list(errors_by_node(answers).values())
        if not errors:
            gather({number: actor.stop.remote() for number, actor in actors.items()}, PRE_RESTART_WAIT_SECONDS)
            specs = [with_current_protocol(spec) for spec in answers.values()]
            return sorted(specs, key=lambda spec: shard_number_of(spec.group))
        if isinstance(answers[0], (ActorDiedError, NodeRemoved)):
            if _replacement_actor(cluster, node) is None:
                return []
        elif not is_killed:
            ray.kill(cluster.actor(node), no_restart=False)
            is_killed = True
    raise NoQuorum(
        f"node {node} of {cluster.name!r} did not restart in time, so no more nodes will be restarted: {errors[0]}"
    )


def _restart_in_new_environment(cluster: GroupActors, node: NodeId, environment: NewEnvironment) -> None:
    """Like `_restart`, with an actor in ``environment``. Roll back if the node fails there."""
    specs = _stop_for_restart(cluster, node)
    if not specs:
        return
    try:
        cluster.admit(node, environment.recreate(actor_running_node(cluster.actor(node)), specs)[cluster.name, node])
        _wait_until_restarted(cluster, node)
    except BaseException:
        with suppress(Exception), independent_deadline(RESTORE_PREFERRED_LEADERS_SECONDS):
            cluster.refresh()
            failed = actor_running_node(cluster.actor(node)) if node in cluster.nodes else None
            actors = in_group_environment(cluster, replace_actor, failed, specs, without=failed)
            cluster.admit(node, actors[cluster.name, node])
        raise


def _wait_until_restarted(cluster: GroupActors, node: NodeId) -> None:
    """Wait until the node's new actor has caught up. Raises NoQuorum."""
    actor = cluster.actor(node)
    goal, failing_since = 0, FOREVER
    for _ in poll():
        report = result_of(actor.report.remote(), 5.0)
        if isinstance(report, ActorDiedError):  # the actor is permanently dead
            actor = _replacement_actor(cluster, node)
            if actor is None:
                return
        if isinstance(report, NodeReport):
            failing = report.state is NodeState.FAILED
            failing_since = min(failing_since, time.monotonic()) if failing else FOREVER
            # Until then the node may recover on its own.
            if time.monotonic() - failing_since > RESTART_RECOVERY_TIMEOUT_SECONDS:
                raise NoQuorum(
                    f"node {node} of {cluster.name!r} cannot start, so no more nodes will be restarted: {report.error}"
                )
            if not goal and _healthy_replicas({node: report}):
                _, leader = cluster.leader_report(seconds_left())
                goal = leader.commit
            if goal and report.replica is not None and report.replica.applied >= goal:
                return
    reason = report if isinstance(report, Exception) else report.error or report.state.value
    raise NoQuorum(
        f"node {node} of {cluster.name!r} did not restart in time, so no more nodes will be restarted: {reason}"
    )


def _replacement_actor(cluster: GroupActors, node: NodeId) -> Any | None:
    """Return the new actor of a node whose actor was terminated, or None if the node was removed.

    Raises NoQuorum or NoSuchGroup.
    """
    actor = cluster._binding.check(cluster.name, find_nodes(cluster.name)).get(node)
    if actor is not None:
        cluster.admit(node, actor)
    elif node in cluster.configuration().members():
        raise NoQuorum(
            f"the actor of node {node} of {cluster.name!r} was terminated during its restart, so no more nodes will "
            "be restarted: retry once the supervisor has restarted the node, or replace the node"
        )
    return actor
