"""Online membership changes. New nodes catch up as learners before they vote (thesis §4.2.1).

Each change either returns once it is committed or raises. All changes can be retried after an error: completed work is
not repeated.

The supervisor and any number of clients may change a group at the same time. A change that depends on the membership
therefore goes through `change_members`, which commits it only on top of the membership that it was decided for.
"""

import contextlib
import dataclasses
import itertools
import logging
import re
from collections.abc import Callable, Collection, Sequence
from functools import partial
from pathlib import Path

import msgspec

from rayraft.errors import MembershipRefused, NoQuorum, NotEnoughMachines
from rayraft.raft.membership import ChangeKind, MembershipChange
from rayraft.raft.quorum import majority
from rayraft.raft.types import NO_NODE, Configuration, NodeId
from rayraft.ray.admin.actors import NameTaken, create_actor, result_of, spec_from_template, terminate_actor
from rayraft.ray.admin.deadlines import FOREVER, deadline, deadline_expired, independent_deadline, poll, seconds_left
from rayraft.ray.admin.environments import in_group_environment
from rayraft.ray.admin.group import MAX_CAUGHT_UP_LAG, GroupActors
from rayraft.ray.admin.leader_requests import change_members, send_admin_request
from rayraft.ray.admin.locations import known_locations, publish_locations, record_members
from rayraft.ray.machines.disk_survey import alive_machines
from rayraft.ray.machines.draining import draining_ray_nodes
from rayraft.ray.machines.installation_check import accepts_tasks
from rayraft.ray.machines.placement import Machine, Place, eligible_machines, free_machines, plan, with_planned_nodes
from rayraft.ray.machines.provisioning import MachineShortfall, explain_unusable_machines, wait_for_machines
from rayraft.ray.machines.survey_tasks import retire_disk_remotely, survey
from rayraft.ray.machines.view import MachineView, view_machines
from rayraft.ray.reports import received_reports, running_replicas
from rayraft.ray.spec import NodeReport, NodeSpec, NodeState
from rayraft.replica import ReplicaStatus
from rayraft.replica.administration import (
    Basis,
    ChangeMembers,
    TransferLeadership,
)

log = logging.getLogger("rayraft")
MACHINE_RECHECK_SECONDS = 5.0  # wait for a new node this long before checking that its machine is still up
REMOVAL_NOTICE_TIMEOUT_SECONDS = 5.0  # timeout for a removed node to notice its removal
ROLLBACK_SECONDS = 5.0  # timeout for a rollback; if it fails, the supervisor finishes it later
# Timeout for a node that failed to join to flag its disk; its process may still be starting.
FAILED_JOIN_CLEANUP_SECONDS = 10.0
DISK_SURVEY_TIMEOUT_SECONDS = 90.0  # timeout for surveying a new node's machine; Ray abandons a hung worker after 60 s
DIRECTORY_RELEASE_TIMEOUT_SECONDS = 5.0  # timeout for a running node to notice that its directory was emptied
USED_IDS_SURVEY_SECONDS = 10.0  # timeout for the other machines to report which node IDs are used
# Finds the nodes in a leader's refusal that are silent or lagging. Leaders of all versions send only this text.
_NOT_READY_PATTERN = re.compile(r"\(unreachable: \[([\d, ]+)\]\)|node (\d+) is \d+ entries behind")


class MembershipChanged(MembershipRefused):
    """Another process has changed the membership, so that a decision no longer holds. The caller may decide again."""


@dataclasses.dataclass(frozen=True, slots=True)
class NewNode:
    """Options for a new node. Unless a machine is given, the node is placed on any machine with capacity."""

    directory: str | Path | None = None
    machine: str | None = None
    replaces: NodeId = NO_NODE  # see `NodeSpec`; the replaced node's machine is used if no other is free
    operator_requested: bool = False  # see `NodeSpec`
    machine_to_avoid: Place | None = None  # a machine to avoid: it may be down although Ray has not noticed yet


# --- admin operations -------------------------------------------------------------------------------------------------


def add_member(cluster: GroupActors, new: NewNode, *, witness: bool = False, learner: bool = False) -> NodeId:
    """Start a node with an unused ID, let it catch up, and promote it to voter. Return the ID.

    If another client meanwhile adds a node with a higher ID, or on the same machine, this node is terminated and a new
    one is started. If that client's node replaces the same member, its ID is returned instead.
    """
    swapped = [new.replaces] if witness and new.replaces else []
    while True:
        before = _require_member(cluster, new.replaces) if new.replaces else cluster.configuration()
        spec, cluster_id = _start_node(cluster, new)
        node, may_vote = spec.node_id, witness
        try:
            request = _request_to_add(node, witness, swapped)
            change_members(cluster, partial(_check_addition, cluster, request, spec, new, before))
            if not witness and not learner:
                wait_until_caught_up(cluster, node)
                may_vote = True
                _promote(cluster, partial(_request_to_promote, node), [node])
            record_members(cluster)
            return node
        except BaseException as error:
            has_lost_race = isinstance(error, MembershipChanged) or (
                isinstance(error, MembershipRefused) and _higher_id_joined_first(cluster, node)
            )
            again = has_lost_race and not deadline_expired()
            _abort_join(cluster, spec, cluster_id, may_vote, swapped)
            if not again:
                raise
        if new.directory is not None:
            raise MembershipRefused(
                f"node {node} was not added because another client added a node at the same time: retry with a "
                f"different directory, because this one now belongs to node {node}"
            )
        if new.replaces and not witness and (other := _existing_replacement(cluster, new, cluster.configuration())):
            return other


def _check_addition(
    cluster: GroupActors,
    request: ChangeMembers,
    spec: NodeSpec,
    new: NewNode,
    before: Configuration,
    now: Configuration,
) -> ChangeMembers:
    """Return the request that adds a node to ``now``. Its machine was chosen for ``before``, or a later membership."""
    node = spec.node_id
    if now.has_member(node):  # the reply was lost, and the supervisor may have promoted the node since
        return ChangeMembers([MembershipChange(ChangeKind.REMOVE, NO_NODE)])  # only waits for the commit
    if new.replaces and not now.has_member(new.replaces):
        raise MembershipChanged(f"another client has already replaced or removed node {new.replaces}")
    newcomers = {*now.members()} - {*before.members()}
    if newcomers and new.machine is None and not spec.placement.allow_colocated:
        homes = _member_locations(cluster, now)
        if any(homes.get(other, spec.home) == spec.home for other in newcomers):  # an unknown home may be this one
            raise MembershipChanged(f"another client has added a node on machine {spec.home} first: try again")
    return request


def _request_to_promote(node: NodeId, now: Configuration) -> ChangeMembers:
    return ChangeMembers([MembershipChange(ChangeKind.ADD_VOTER, node)])


def _request_to_add(node: NodeId, witness: bool, swapped: list[NodeId]) -> ChangeMembers:
    """Return the request that adds ``node`` and removes the witnesses in ``swapped``.

    A witness votes at once. Next to a predecessor that is down, it would raise the quorum above the voters that are up.
    """
    addition = MembershipChange(ChangeKind.ADD_WITNESS if witness else ChangeKind.ADD_LEARNER, node)
    return ChangeMembers([addition, *(MembershipChange(ChangeKind.REMOVE, old) for old in swapped)], swapped)


def remove_member(
    cluster: GroupActors, node: NodeId, timeout_s: float = FOREVER, *, decided_for: Configuration | None = None
) -> None:
    """Remove ``node`` from the group within ``timeout_s`` and terminate its actor. Its directory is kept.

    Raises MembershipChanged if ``decided_for`` is given and is no longer the membership.
    """

    def decide(now: Configuration) -> ChangeMembers:
        if decided_for is not None and now.has_member(node) and Basis.of(now) != Basis.of(decided_for):
            raise MembershipChanged(f"node {node} was not removed, because another client changed the membership")
        return ChangeMembers([MembershipChange(ChangeKind.REMOVE, node)])

    if decided_for is None:
        _require_member(cluster, node)
    with deadline(timeout_s):
        change_members(cluster, decide)
    _terminate_removed(cluster, node)


def _remove_learner(cluster: GroupActors, node: NodeId) -> None:
    """Roll back the addition of a learner, unless another process has promoted it."""
    with contextlib.suppress(MembershipChanged):
        with deadline(ROLLBACK_SECONDS):
            change_members(cluster, partial(_request_to_withdraw, node))
        _terminate_removed(cluster, node)


def _request_to_withdraw(learner: NodeId, now: Configuration) -> ChangeMembers:
    if learner in now.all_voters():
        raise MembershipChanged(f"node {learner} was not removed, because it has become a voter")
    return ChangeMembers([MembershipChange(ChangeKind.REMOVE, learner)])


def replace(cluster: GroupActors, new: NewNode) -> NodeId:
    """Replace a node with a new one in a single joint change, once the new node has caught up. Return the new ID.

    An interrupted replacement is finished by the supervisor or by the next identical call.
    """
    old = new.replaces
    before = _require_member(cluster, old)
    node = _existing_replacement(cluster, new, before) or begin_replacement(cluster, new)
    if old in before.witnesses and not cluster.configuration().has_member(old):
        return node
    try:
        finish_replacement(cluster, old, node)
    except MembershipRefused as error:
        configuration = cluster.configuration()
        if configuration.has_member(old) or not configuration.has_member(node):
            raise
        if old in before.voters and node not in configuration.voters:  # a different node replaced it
            with contextlib.suppress(Exception):
                _remove_learner(cluster, node)
            raise MembershipRefused(
                f"another client has already replaced node {old} of {cluster.name!r} (voters: "
                f"{', '.join(map(str, configuration.voters))}), so the redundant replacement, node {node}, was "
                "removed"
            ) from error
        _terminate_removed(cluster, old)  # another client finished the change, or the response was lost
    return node


def _existing_replacement(cluster: GroupActors, new: NewNode, configuration: Configuration) -> NodeId:
    """Return a healthy member already started for this replacement on a suitable machine, or NO_NODE."""
    if new.directory is None:
        for node, report in received_reports(cluster.status()).items():
            fits = report.replaces == new.replaces and new.machine in (None, report.home.value)
            if fits and report.replica and configuration.has_member(node):
                return node
    return NO_NODE


def begin_replacement(cluster: GroupActors, new: NewNode) -> NodeId:
    """Start the new node as a learner, the first half of `replace`. A witness is replaced at once."""
    witness = new.replaces in _require_member(cluster, new.replaces).witnesses
    node = add_member(cluster, new, witness=witness, learner=not witness)
    if witness:
        _terminate_removed(cluster, new.replaces)
    return node


def finish_replacement(cluster: GroupActors, old: NodeId, new: NodeId) -> None:
    """Swap the learner ``new`` in for ``old`` once it has caught up, the second half of `replace`.

    The change is rejected unless ``old`` is still a member, so only one of two concurrent replacements succeeds.
    """

    def decide(now: Configuration) -> ChangeMembers:
        changes = [MembershipChange(ChangeKind.REMOVE, old)]
        if old in now.voters and new not in now.voters:
            changes.insert(0, MembershipChange(ChangeKind.ADD_VOTER, new))
        return ChangeMembers(changes, [old, new])

    if new not in _require_member(cluster, old).witnesses:
        wait_until_caught_up(cluster, new)
    _promote(cluster, decide, [new])
    _terminate_removed(cluster, old)


@independent_deadline()
def remove_learners(cluster: GroupActors, added: Sequence[NodeId]) -> None:
    """Remove the nodes in ``added`` that are still learners. Fails fast with NoQuorum if the group is down."""
    if added:
        cluster.leader(ROLLBACK_SECONDS)
        for node in set(added) & set(cluster.configuration().learners):
            _remove_learner(cluster, node)


def set_members(cluster: GroupActors, voters: Sequence[NodeId], learners: Sequence[NodeId]) -> None:
    """Set the exact membership in one change that promotes, demotes and removes nodes (joint consensus, Raft §6)."""
    if both := sorted(set(voters) & set(learners)):
        raise MembershipRefused(f"{both} cannot be both voters and learners: put each node in only one list")
    configuration = cluster.configuration()
    members, target = set(configuration.members()), {*voters, *learners}
    if unknown := target - members:
        raise MembershipRefused(f"{sorted(unknown)} are not members: start them with add_node(learner=True) first")
    removed = sorted(members - target)
    changes = [MembershipChange(ChangeKind.ADD_VOTER, node) for node in voters if node not in configuration.witnesses]
    changes += [MembershipChange(ChangeKind.ADD_LEARNER, node) for node in learners]
    changes += [MembershipChange(ChangeKind.REMOVE, node) for node in removed]
    promoted = set(voters) - set(configuration.voters)
    for node in promoted:
        wait_until_caught_up(cluster, node)
    _promote(cluster, lambda _: ChangeMembers(changes), promoted)
    for node in removed:
        _terminate_removed(cluster, node)


def change_voters(
    cluster: GroupActors, choose: Callable[[Configuration], Collection[NodeId]], promoted: Collection[NodeId] = ()
) -> None:
    """Set the voters to those that ``choose`` returns for the membership. Other voters are removed, and learners stay.

    ``promoted`` are the learners that it may choose. Like the function of `change_members`, it may be called again.
    """
    removed: set[NodeId] = set()

    def decide(now: Configuration) -> ChangeMembers:
        voters = {*choose(now)}
        leaving = {*now.voters} - voters
        removed.update(leaving)
        changes = [MembershipChange(ChangeKind.ADD_VOTER, node) for node in sorted(voters - {*now.witnesses})]
        changes += [MembershipChange(ChangeKind.REMOVE, node) for node in sorted(leaving)]
        return ChangeMembers(changes, sorted(voters))

    for node in promoted:
        wait_until_caught_up(cluster, node)
    _promote(cluster, decide, promoted)
    for node in sorted(removed - {*cluster.configuration().members()}):
        _terminate_removed(cluster, node)


def promote_learners(cluster: GroupActors, learners: Collection[NodeId], size: int) -> None:
    """Promote ``learners`` in one change, if the group then has ``size`` voters. Some may have been replaced."""

    def choose(now: Configuration) -> set[NodeId]:
        voters = {*now.voters, *learners}
        if len(voters) != size:
            raise MembershipChanged(
                f"another client changed the voters to {', '.join(map(str, now.voters))} in the meantime: if that is "
                "not what you want, try again"
            )
        return voters

    change_voters(cluster, choose, learners)


def transfer_leadership(cluster: GroupActors, to: NodeId) -> None:
    """Transfer leadership to node ``to``."""
    _require_member(cluster, to)
    while cluster.leader(seconds_left()) != to:
        send_admin_request(cluster, TransferLeadership(to))


def _require_member(cluster: GroupActors, node: NodeId) -> Configuration:
    configuration = cluster.configuration()
    if not configuration.has_member(node):
        members = ", ".join(map(str, configuration.members()))
        raise MembershipRefused(
            f"node {node!r} is not a member of {cluster.name!r} (members: {members}): pass one of these IDs"
        )
    return configuration


# --- draining machines ------------------------------------------------------------------------------------------------


def machine_view(cluster: GroupActors) -> MachineView:
    """Return the machines as the group sees them now. Raises NoQuorum."""
    leader, status = cluster.leader_report()
    rules = spec_of(cluster, leader.node_id).placement
    return view_machines(alive_machines(rules.label), rules, _member_locations(cluster, status.configuration))


def require_majority_after_drains(
    cluster: GroupActors, change: Callable[[Collection[NodeId]], Collection[NodeId]]
) -> None:
    """Raise MembershipRefused if the group would survive the current drains, but not after a ``change`` of voters."""
    if not draining_ray_nodes():
        return
    before, machines = cluster.configuration().voters, machine_view(cluster)
    serving = running_replicas(cluster.status())
    if majority_stays(before, serving, machines):
        check_majority_stays(sorted(change(before)), serving, machines)


def majority_stays(voters: Collection[NodeId], serving: Collection[NodeId], machines: MachineView) -> bool:
    """Return whether a majority of ``voters`` still serves when the draining machines are gone.

    Witnesses are never a majority, so such a majority includes a copy of the data.
    """
    staying = ({*voters} & {*serving}) - {*machines.on_draining_machines(voters)}
    return len(staying) >= majority(len(voters))


def check_majority_stays(voters: Sequence[NodeId], serving: Collection[NodeId], machines: MachineView) -> None:
    """Raise MembershipRefused if ``voters`` would need a draining machine for their majority."""
    draining = machines.on_draining_machines(voters)
    if draining and not majority_stays(voters, serving, machines):
        raise MembershipRefused(
            f"the voters would be {', '.join(map(str, voters))}, which lose their majority when the draining machines "
            f"are gone (on draining machines: {', '.join(map(str, draining))}). Remove those nodes first, or add a "
            "machine so that they can be replaced"
        )


# --- new nodes --------------------------------------------------------------------------------------------------------


def _start_node(cluster: GroupActors, new: NewNode) -> tuple[NodeSpec, str]:
    """Start a node on a blank disk with the next free ID, ready to be added. Return its spec and the cluster ID."""
    leader, status = cluster.leader_report()
    if leader.identity is None:
        raise NoQuorum(f"node {leader.node_id}, the leader of {cluster.name!r}, has no identity on its disk")
    cluster_id = leader.identity.cluster_id
    template = dataclasses.replace(spec_of(cluster, leader.node_id), cluster_id=cluster_id)
    vacated = _failed_node_location(cluster, new.replaces) if template.placement.actor_resources else None
    place, used = _choose_machine(cluster, template, status.configuration, new, vacated)
    if new.directory is not None:
        _wait_until_directory_unused(cluster, place, str(Path(new.directory).expanduser().resolve()))
    highest = max(status.configuration.highest_id, *status.configuration.members(), *cluster.nodes)
    # Skip IDs used by nodes that never became members, because their disks may reappear.
    for node in (node for node in itertools.count(highest + 1) if node not in used):
        spec = spec_from_template(template, node, place)
        directory = spec.directory if new.directory is None else str(Path(new.directory).expanduser().resolve())
        spec = dataclasses.replace(spec, directory=directory, replaces=new.replaces, ordered=new.operator_requested)
        spec = dataclasses.replace(spec, replaces_learner=new.replaces in status.configuration.learners)
        with contextlib.suppress(NameTaken):  # another client is adding a node concurrently
            actor = in_group_environment(cluster, create_actor, spec)
            break
        if deadline_expired():
            raise MembershipRefused(f"other processes keep adding nodes to {cluster.name!r}: try again later")
    cluster.admit(node, actor)
    try:
        if place == vacated:  # only now, so that the new actor is the first in line for the resources
            terminate_actor(cluster.actor(new.replaces))
        joined = _wait_for_join(actor.join.remote(cluster_id), place)
        if isinstance(joined, Exception):
            raise MembershipRefused(f"node {node} did not start on machine {place} in time: {joined}") from joined
        if joined.state is not NodeState.RUNNING:
            raise joined.error or MembershipRefused(f"node {node} is {joined.state.value}: {directory} cannot be used")
        publish_locations(cluster, {node: place})
    except BaseException:
        _discard_unjoined_node(cluster, spec, cluster_id)
        raise
    return spec, cluster_id


def _failed_node_location(cluster: GroupActors, node: NodeId) -> Place | None:
    """Return the machine of ``node`` if its process runs without a replica, and so holds its resources for nothing."""
    report = received_reports(cluster.quick_reports()).get(node)
    return report.home if report is not None and report.state in (NodeState.FAILED, NodeState.BLANK) else None


def _wait_for_join(call: object, place: Place) -> NodeReport | Exception:
    """Return a new node's first report. Its actor never starts if its machine has begun to drain or is lost."""
    while True:
        joined: NodeReport | Exception = result_of(call, MACHINE_RECHECK_SECONDS)
        if not isinstance(joined, TimeoutError) or deadline_expired():
            return joined
        if not accepts_tasks(place):
            return TimeoutError("the machine is draining or down")


def _wait_until_directory_unused(cluster: GroupActors, place: Place, directory: str) -> None:
    """Wait for any node running in ``directory`` to stop, so that it cannot write among the new node's files."""
    for node, report in received_reports(cluster.quick_reports()).items():
        if (report.home, report.directory) == (place, directory):
            for _ in poll(DIRECTORY_RELEASE_TIMEOUT_SECONDS):
                now = result_of(cluster.actor(node).report.remote(), DIRECTORY_RELEASE_TIMEOUT_SECONDS)
                if isinstance(now, Exception) or now.replica is None:
                    break


def spec_of(cluster: GroupActors, node: NodeId) -> NodeSpec:
    """Return the spec that a node was started with. Raises NoQuorum."""
    spec = result_of(cluster.actor(node).spec.remote(), 30.0)
    if not isinstance(spec, NodeSpec):
        raise NoQuorum(f"node {node} of {cluster.name!r} is unreachable: {spec}")
    return spec


def wait_for_capacity(cluster: GroupActors, count: int, on_progress: Callable[[str], None]) -> None:
    """Request machines for ``count`` new nodes from the autoscaler in one batch, and wait for them.

    Raises NotEnoughMachines, naming the whole shortfall, before any node is started.
    """
    leader, status = cluster.leader_report()
    rules, homes = spec_of(cluster, leader.node_id).placement, _member_locations(cluster, status.configuration)
    wait_for_machines(
        cluster.name,
        rules,
        lambda: MachineShortfall.for_new_nodes(count, alive_machines(rules.label), rules, homes.values()),
        on_progress,
    )
    plan(cluster.name, range(count), alive_machines(rules.label), rules, homes)


def _choose_machine(
    cluster: GroupActors, template: NodeSpec, configuration: Configuration, new: NewNode, vacated: Place | None = None
) -> tuple[Place, set[NodeId]]:
    """Choose a machine for a new node. Return it with the IDs already used. Raises NotEnoughMachines or NoQuorum.

    The new node may take the resources of a node at ``vacated``.
    """
    rules, homes = template.placement, _member_locations(cluster, configuration)
    if new.machine is not None:
        rules = msgspec.structs.replace(rules, machines=(new.machine,), allow_colocated=True)
    staying = {node: home for node, home in homes.items() if node != new.replaces}
    unusable: list[Place] = []

    def usable() -> list[Machine]:
        avoided = [*unusable, *filter(None, [new.machine_to_avoid])]
        up = with_planned_nodes(alive_machines(rules.label), [vacated] if vacated else [], each=-1)
        return [machine for machine in up if not any(map(machine.is_at, avoided))]

    if new.machine is not None:
        _require_not_draining(new.machine, usable())
    while True:  # each iteration rules out one machine
        wait_for_machines(
            cluster.name, rules, lambda: MachineShortfall.for_new_nodes(1, usable(), rules, staying.values())
        )
        machines = usable()
        if new.machine is not None and not unusable and not any(new.machine in machine.names for machine in machines):
            names = ", ".join(machine.name for machine in machines)
            raise NotEnoughMachines(f"no machine named {new.machine!r} is up (up: {names or 'none'})")
        with explain_unusable_machines(unusable):
            beside = homes if free_machines(machines, rules, homes.values()) else staying
            if new.replaces in homes:  # the new node may reuse the old node's zone
                others = [machine for machine in machines if not machine.is_at(homes[new.replaces])]
                if free_machines(others, rules, staying.values()) and not rules.allow_colocated:
                    machines, beside = others, staying
            place = plan(cluster.name, [0], machines, rules, beside)[0]
        chosen = [machine for machine in machines if machine.is_at(place)]
        there = survey(template.data_dir, chosen, seconds_left(DISK_SURVEY_TIMEOUT_SECONDS))
        if place not in there.machines_without_rayraft:
            break
        unusable.append(place)
    if place not in there.results_by_machine:
        raise NoQuorum(f"machine {place}, chosen for a new node of {cluster.name!r}, became unreachable: try again")
    others = [machine for machine in eligible_machines(usable(), template.placement) if machine not in chosen]
    elsewhere = survey(template.data_dir, others, USED_IDS_SURVEY_SECONDS, strict=False)
    return place, there.used_node_ids() | elsewhere.used_node_ids() | known_locations(
        cluster.name, cluster.quick_reports()
    ).keys()


def _require_not_draining(name: str, machines: Sequence[Machine]) -> None:
    named = [machine for machine in machines if name in machine.names]
    if named and all(machine.is_draining for machine in named):
        raise NotEnoughMachines(f"machine {name!r} is draining, so it takes no new node: choose another machine")


def _member_locations(cluster: GroupActors, configuration: Configuration) -> dict[NodeId, Place]:
    known = known_locations(cluster.name, cluster.quick_reports())
    if not known.keys() >= {*configuration.members()}:  # another client has just added a node
        known |= known_locations(cluster.name, cluster.status())
    return {node: place for node, place in known.items() if configuration.has_member(node)}


def lagging_nodes(leader: ReplicaStatus) -> set[NodeId]:
    """Return the followers that have not caught up with the ``leader``."""
    followers = {*leader.configuration.members()} - {leader.leader}
    return {node for node in followers if not _is_caught_up(leader, node)}


def _is_caught_up(leader: ReplicaStatus, node: NodeId) -> bool:
    return leader.match.get(node, 0) >= max(1, leader.commit - MAX_CAUGHT_UP_LAG)


def wait_until_caught_up(cluster: GroupActors, node: NodeId) -> None:
    """Wait until the deadline for ``node`` to catch up with the leader. Raises MembershipRefused or NoQuorum."""
    for _ in poll():
        _, status = cluster.leader_report()
        if _is_caught_up(status, node):
            return
        if not status.configuration.has_member(node):
            raise MembershipChanged(f"another client removed node {node} before it had caught up: try again")
    match = status.match.get(node, 0)
    raise MembershipRefused(
        f"node {node} did not catch up in time ({match} of {status.commit} log entries): retry with a larger timeout"
    )


def _promote(
    cluster: GroupActors, decide: Callable[[Configuration], ChangeMembers], learners: Collection[NodeId]
) -> None:
    """Call `change_members` until the deadline while one of ``learners`` is silent or has fallen behind again."""
    for _ in poll():
        try:
            return change_members(cluster, decide)
        except MembershipRefused as error:
            refusal, match = error, _NOT_READY_PATTERN.search(str(error))
            if match is None or not any(int(node) in learners for node in (match[1] or match[2]).split(",")):
                raise
    raise refusal


def _higher_id_joined_first(cluster: GroupActors, node: NodeId) -> bool:
    """Return whether another client's node with a higher ID became a member first."""
    with contextlib.suppress(NoQuorum):
        configuration = cluster.configuration()
        return node <= configuration.highest_id and not configuration.has_member(node)
    return False


# --- terminating nodes ------------------------------------------------------------------------------------------------


@independent_deadline()
def _abort_join(cluster: GroupActors, spec: NodeSpec, cluster_id: str, may_vote: bool, swapped: list[NodeId]) -> None:
    """Remove and terminate a node that could not be added.

    If no leader confirms the removal, the node may still be a member. In that case it is terminated only if it cannot
    vote and the group has a supervisor, which finishes the removal when it sees the flagged disk. Otherwise the node
    keeps running. A node that has already taken the place of its predecessor stays.
    """
    node, may_end = spec.node_id, False
    with contextlib.suppress(Exception), deadline(ROLLBACK_SECONDS):
        if may_vote:
            change_members(cluster, partial(_request_to_abort, node, swapped))
        else:
            try:
                change_members(cluster, partial(_request_to_withdraw, node))
            except MembershipChanged:
                return
        may_end = True
    with contextlib.suppress(Exception):  # Ray's head is down
        may_end = may_end or (not may_vote and cluster._find_supervisor() is not None)
    if may_end:
        _discard_unjoined_node(cluster, spec, cluster_id)
    else:
        text = "%r: node %d was left running because it may have become a member. If configuration() lists it, "
        log.warning(text + "remove it with `rayraft remove` or remove_node(%d)", cluster.name, node, node)


def _request_to_abort(node: NodeId, swapped: list[NodeId], now: Configuration) -> ChangeMembers:
    """Return the request that removes ``node``. If it is a member, those in ``swapped`` must be members too."""
    return ChangeMembers([MembershipChange(ChangeKind.REMOVE, node)], swapped if now.has_member(node) else [])


@independent_deadline()
def _discard_unjoined_node(cluster: GroupActors, spec: NodeSpec, cluster_id: str) -> None:
    """Terminate a node that will not become a member, and flag its disk so that the node never starts from it."""
    node = spec.node_id
    silent = isinstance(
        result_of(cluster.actor(node).retire.remote(cluster_id), FAILED_JOIN_CLEANUP_SECONDS), Exception
    )
    terminate_node(cluster, node, graceful=not silent)
    if silent:  # the process has exited, so it can no longer write an identity
        with contextlib.suppress(Exception):  # if the machine is down, a cold start detects the leftover directory
            retire_disk_remotely(spec.home, spec.directory, node, cluster_id, FAILED_JOIN_CLEANUP_SECONDS)


def _terminate_removed(cluster: GroupActors, node: NodeId) -> None:
    """Terminate a removed node once it has noticed its removal and flagged its disk. A leader steps down first."""
    if node not in cluster.nodes:  # its actor has already exited
        return
    for _ in poll(REMOVAL_NOTICE_TIMEOUT_SECONDS):
        report = result_of(cluster.actor(node).report.remote(), REMOVAL_NOTICE_TIMEOUT_SECONDS)
        if isinstance(report, Exception) or report.state is not NodeState.RUNNING:
            break
    retire(cluster, node)
    record_members(cluster)


def retire(cluster: GroupActors, node: NodeId, *, graceful: bool = True) -> None:
    """Make a node that is no longer a member flag its disk as removed, then terminate its actor."""
    if graceful:
        result_of(cluster.actor(node).retire.remote(), REMOVAL_NOTICE_TIMEOUT_SECONDS)
    terminate_node(cluster, node, graceful=graceful)


def terminate_node(cluster: GroupActors, node: NodeId, *, graceful: bool = True) -> None:
    """Terminate a non-member's actor. Pass ``graceful=False`` if its machine is down."""
    actor = cluster.dismiss(node)
    if actor is not None:
        if graceful:
            result_of(actor.stop.remote(), 10.0)
        with contextlib.suppress(Exception):
            terminate_actor(actor)
