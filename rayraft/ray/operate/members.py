"""Changes the members of a group while it serves. New nodes catch up as learners before they vote (thesis §4.2.1).

Each change returns when it is committed, or raises. All of them may be repeated after an error: what is done already is
not done again.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import logging
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from rayraft.errors import MembershipRefused, NoQuorum, NotEnoughMachines
from rayraft.machine.requests import Status
from rayraft.raft.membership import ChangeKind, MembershipChange
from rayraft.raft.types import NO_NODE, Configuration, NodeId
from rayraft.ray.names import find_supervisor
from rayraft.ray.operate.actors import NameTaken, create_actor, end_actor, result_of, spec_like
from rayraft.ray.operate.deadlines import FOREVER, deadline, expired, own_deadline, poll, seconds_left
from rayraft.ray.operate.environments import in_group_environment
from rayraft.ray.operate.group import CLOSE_BEHIND, GroupActors, answered
from rayraft.ray.operate.places import known_places, publish_places, record_members
from rayraft.ray.operate.provisioning import Shortfall, naming_unusable, wait_for_machines
from rayraft.ray.placement import Machine, Place, eligible, free_machines, plan
from rayraft.ray.spec import NodeSpec, NodeState
from rayraft.ray.survey import alive_machines
from rayraft.ray.surveying import mark_removed, survey
from rayraft.replica.administration import ChangeMembers, Order, TransferLeadership, encode_order

log = logging.getLogger("rayraft")
HANG_SECONDS = 2.0  # without an answer, before checking who leads
LEAVE_SECONDS = 5.0  # for a removed node to notice it by itself
TAKE_BACK_SECONDS = 5.0  # to undo what was begun; if this fails, the supervisor does it later
WITHDRAW_SECONDS = 10.0  # for a node that could not join to mark its disk: its process may only be starting
SURVEY_SECONDS = 90.0  # for the machine of a new node to report its disks; Ray gives up a worker that hangs after 60
VACATE_SECONDS = 5.0  # for a running node to notice that its directory was emptied
OTHERS_SECONDS = 10.0  # for the other machines to report which ids were used


@dataclasses.dataclass(frozen=True, slots=True)
class NewNode:
    """What is wanted of a node that is to be started. It lives wherever there is room, unless this says where."""

    directory: str | Path | None = None
    machine: str | None = None
    replaces: NodeId = NO_NODE  # see `NodeSpec`; it lives on the machine of this node if no other is free
    ordered: bool = False  # see `NodeSpec`
    avoid: Place | None = None  # not there: this machine may be away, though Ray has not noticed yet


# --- what an operator asks for ----------------------------------------------------------------------------------------


def add(cluster: GroupActors, new: NewNode, *, witness: bool = False, learner: bool = False) -> NodeId:
    """Start a node under an id that was never used, and let it catch up and vote. Returns the id.

    If somebody else adds a node with a higher id meanwhile, this one is ended and another one is started.
    """
    while True:
        spec, cluster_id = _start_node(cluster, new)
        node, may_vote = spec.node_id, witness
        try:
            _change(cluster, ChangeKind.ADD_WITNESS if witness else ChangeKind.ADD_LEARNER, node)
            if not witness and not learner:
                _wait_until_caught_up(cluster, node)
                may_vote = True
                _change(cluster, ChangeKind.ADD_VOTER, node)
            record_members(cluster)
            return node
        except BaseException as error:
            again = isinstance(error, MembershipRefused) and _was_passed_over(cluster, node) and not expired()
            _give_up(cluster, spec, cluster_id, may_vote)
            if not again:
                raise
        if new.directory is not None:
            raise MembershipRefused(
                f"node {node} was not added, because somebody else added one at the same moment: try again with "
                "another directory, because this one now belongs to that node"
            )


def remove(cluster: GroupActors, node: NodeId, timeout_s: float = FOREVER) -> None:
    """Remove ``node`` from the group, within ``timeout_s``, and end its actor. Its directory stays."""
    _require_member(cluster, node)
    with deadline(timeout_s):
        _change(cluster, ChangeKind.REMOVE, node)
    _end_removed(cluster, node)


def replace(cluster: GroupActors, new: NewNode) -> NodeId:
    """Have a new node take the place of another one in one joint change, once it has caught up. Returns its id.

    If this is interrupted, the supervisor finishes it, or the next call that asks for the same.
    """
    old = new.replaces
    before = _require_member(cluster, old)
    node = _started_earlier(cluster, new, before) or begin_replacement(cluster, new)
    try:
        finish_replacement(cluster, old, node)
    except MembershipRefused as error:
        configuration = cluster.configuration()
        if configuration.has_member(old) or not configuration.has_member(node):
            raise
        if old in before.voters and node not in configuration.voters:  # another node took the place
            with contextlib.suppress(Exception):
                remove(cluster, node, TAKE_BACK_SECONDS)
            raise MembershipRefused(
                f"somebody else has replaced node {old} of {cluster.name!r} meanwhile (voters: "
                f"{', '.join(map(str, configuration.voters))}), so node {node}, started for the same, was removed"
            ) from error
        _end_removed(cluster, old)  # somebody else has finished the change, or its answer was lost
    return node


def _started_earlier(cluster: GroupActors, new: NewNode, configuration: Configuration) -> NodeId:
    """Return a healthy member that was started for the same replacement, on a machine that fits; or NO_NODE."""
    if new.directory is None:
        for node, report in answered(cluster.reports()).items():
            fits = report.replaces == new.replaces and new.machine in (None, report.home.value)
            if fits and report.replica and configuration.has_member(node):
                return node
    return NO_NODE


def begin_replacement(cluster: GroupActors, new: NewNode) -> NodeId:
    """Start the new node, as the first half of `replace`. It learns, or is a witness if the old one is."""
    witness = new.replaces in _require_member(cluster, new.replaces).witnesses
    return add(cluster, new, witness=witness, learner=not witness)


def finish_replacement(cluster: GroupActors, old: NodeId, new: NodeId) -> None:
    """Have the learner ``new`` take the place of ``old`` once it has caught up: the second half of `replace`.

    This is refused if ``old`` is no longer a member: of two callers that replace it at once, only one succeeds.
    """
    configuration = _require_member(cluster, old)
    changes = [MembershipChange(ChangeKind.REMOVE, old)]
    if new not in configuration.witnesses:
        _wait_until_caught_up(cluster, new)
    if old in configuration.voters and new not in configuration.voters:
        changes.insert(0, MembershipChange(ChangeKind.ADD_VOTER, new))
    order(cluster, ChangeMembers(changes, [old, new]))
    _end_removed(cluster, old)


@own_deadline()
def remove_learners(cluster: GroupActors, added: Sequence[NodeId]) -> None:
    """Remove those of ``added`` that are still learners. Soon raises NoQuorum if the group is gone."""
    if added:
        cluster.leader(TAKE_BACK_SECONDS)
        for node in set(added) & set(cluster.configuration().learners):
            remove(cluster, node, TAKE_BACK_SECONDS)


def set_members(cluster: GroupActors, voters: Sequence[NodeId], learners: Sequence[NodeId]) -> None:
    """Make exactly these the members, in one step: promote, demote and remove (joint consensus, Raft §6)."""
    if both := sorted(set(voters) & set(learners)):
        raise MembershipRefused(f"{both} cannot be voters and learners at once: put each of them in one list only")
    configuration = cluster.configuration()
    members, wanted = set(configuration.members()), {*voters, *learners}
    if unknown := wanted - members:
        raise MembershipRefused(f"{sorted(unknown)} are not members: start them with add_node(learner=True) first")
    removed = sorted(members - wanted)
    changes = [MembershipChange(ChangeKind.ADD_VOTER, node) for node in voters if node not in configuration.witnesses]
    changes += [MembershipChange(ChangeKind.ADD_LEARNER, node) for node in learners]
    changes += [MembershipChange(ChangeKind.REMOVE, node) for node in removed]
    for node in set(voters) - set(configuration.voters):
        _wait_until_caught_up(cluster, node)
    order(cluster, ChangeMembers(changes, []))
    for node in removed:
        _end_removed(cluster, node)


def transfer(cluster: GroupActors, to: NodeId) -> None:
    """Make ``to`` the leader."""
    _require_member(cluster, to)
    while cluster.leader(seconds_left()) != to:
        order(cluster, TransferLeadership(to))


def _require_member(cluster: GroupActors, node: NodeId) -> Configuration:
    configuration = cluster.configuration()
    if not configuration.has_member(node):
        members = ", ".join(map(str, configuration.members()))
        raise MembershipRefused(
            f"node {node!r} is no member of {cluster.name!r} (members: {members}): add_node() starts one"
        )
    return configuration


# --- new nodes --------------------------------------------------------------------------------------------------------


def _start_node(cluster: GroupActors, new: NewNode) -> tuple[NodeSpec, str]:
    """Start an actor on a blank disk, under the next id. It waits to be made a member. Also return the cluster's id."""
    leader, status = cluster.leader_report()
    if leader.identity is None:
        raise NoQuorum(f"node {leader.node_id}, the leader of {cluster.name!r}, has no identity on its disk")
    template, cluster_id = spec_of(cluster, leader.node_id), leader.identity.cluster_id
    place, used = _find_place(cluster, template, status.configuration, new)
    if new.directory is not None:
        _wait_until_vacated(cluster, place, str(Path(new.directory).expanduser().resolve()))
    highest = max(status.configuration.highest_id, *status.configuration.members(), *cluster.nodes)
    # Some higher ids were used by nodes that never became members: their disks may turn up again.
    for node in (node for node in itertools.count(highest + 1) if node not in used):
        spec = spec_like(template, node, place)
        directory = spec.directory if new.directory is None else str(Path(new.directory).expanduser().resolve())
        spec = dataclasses.replace(spec, directory=directory, replaces=new.replaces, ordered=new.ordered)
        with contextlib.suppress(NameTaken):  # somebody else is adding a node at this moment
            actor = in_group_environment(cluster, create_actor, spec)
            break
        if expired():
            raise MembershipRefused(f"other processes keep adding nodes to {cluster.name!r}: try again later")
    cluster.admit(node, actor)
    try:
        joined = result_of(actor.join.remote(cluster_id))
        if isinstance(joined, Exception):
            raise MembershipRefused(f"node {node} did not start on machine {place} in time: {joined}") from joined
        if joined.state is not NodeState.RUNNING:
            raise joined.error or MembershipRefused(f"node {node} is {joined.state.value}: {directory} cannot be used")
        publish_places(cluster, {node: place})
    except BaseException:
        _withdraw(cluster, spec, cluster_id)
        raise
    return spec, cluster_id


def _wait_until_vacated(cluster: GroupActors, place: Place, directory: str) -> None:
    """Wait for a node that runs on ``directory`` to stop. If that was emptied, it would write among the new files."""
    for node, report in answered(cluster.quick_reports()).items():
        if (report.home, report.directory) == (place, directory):
            for _ in poll(VACATE_SECONDS):
                now = result_of(cluster.actor(node).report.remote(), VACATE_SECONDS)
                if isinstance(now, Exception) or now.replica is None:
                    break


def spec_of(cluster: GroupActors, node: NodeId) -> NodeSpec:
    """Return what a node was started with. Raises NoQuorum."""
    spec = result_of(cluster.actor(node).spec.remote(), 30.0)
    if not isinstance(spec, NodeSpec):
        raise NoQuorum(f"node {node} of {cluster.name!r} does not answer: {spec}")
    return spec


def wait_for_room(cluster: GroupActors, count: int, on_progress: Callable[[str], None]) -> None:
    """Ask the autoscaler for the machines of ``count`` new nodes all at once, and wait for them."""
    leader, status = cluster.leader_report()
    rules, homes = spec_of(cluster, leader.node_id).placement, _homes(cluster, status.configuration).values()
    wait_for_machines(
        cluster.name, rules, lambda: Shortfall.of(count, alive_machines(rules.label), rules, homes), on_progress
    )


def _find_place(
    cluster: GroupActors, template: NodeSpec, configuration: Configuration, new: NewNode
) -> tuple[Place, set[NodeId]]:
    """Return the machine of a new node, and the ids that were used already. Raises NotEnoughMachines, NoQuorum."""
    rules, homes = template.placement, _homes(cluster, configuration)
    if new.machine is not None:
        rules = msgspec.structs.replace(rules, machines=(new.machine,), allow_colocated=True)
    staying = {node: home for node, home in homes.items() if node != new.replaces}
    unusable: list[Place] = []

    def usable() -> list[Machine]:
        avoided = [*unusable, *filter(None, [new.avoid])]
        return [machine for machine in alive_machines(rules.label) if not any(map(machine.is_at, avoided))]

    while True:  # each round rules out one machine
        wait_for_machines(cluster.name, rules, lambda: Shortfall.of(1, usable(), rules, staying.values()))
        machines = usable()
        if new.machine is not None and not unusable and not any(new.machine in machine.names for machine in machines):
            names = ", ".join(machine.name for machine in machines)
            raise NotEnoughMachines(f"no machine called {new.machine!r} is up (up: {names or 'none'})")
        with naming_unusable(unusable):
            beside = homes if free_machines(machines, rules, homes.values()) else staying
            if new.replaces in homes:  # the old node's zone is free for the new one
                others = [machine for machine in machines if not machine.is_at(homes[new.replaces])]
                if free_machines(others, rules, staying.values()) and not rules.allow_colocated:
                    machines, beside = others, staying
            place = plan(cluster.name, [0], machines, rules, beside)[0]
        chosen = [machine for machine in machines if machine.is_at(place)]
        there = survey(template.data_dir, chosen, seconds_left(SURVEY_SECONDS))
        if place not in there.unusable:
            break
        unusable.append(place)
    if place not in there.answers:
        raise NoQuorum(f"machine {place}, chosen for a new node of {cluster.name!r}, has gone away: try again")
    others = [machine for machine in eligible(usable(), template.placement) if machine not in chosen]
    elsewhere = survey(template.data_dir, others, OTHERS_SECONDS, strict=False)
    return place, there.used() | elsewhere.used() | known_places(cluster.name, cluster.quick_reports()).keys()


def _homes(cluster: GroupActors, configuration: Configuration) -> dict[NodeId, Place]:
    known = known_places(cluster.name, cluster.quick_reports())
    return {node: place for node, place in known.items() if configuration.has_member(node)}


def _wait_until_caught_up(cluster: GroupActors, node: NodeId) -> None:
    for _ in poll():
        _, status = cluster.leader_report()
        match = status.match.get(node, 0)
        if match and match >= status.commit - CLOSE_BEHIND:
            return
    raise MembershipRefused(
        f"node {node} has not caught up in time, it has {match} of {status.commit} entries: try again with a larger "
        "timeout_s"
    )


def _was_passed_over(cluster: GroupActors, node: NodeId) -> bool:
    """Return whether somebody else's node with a higher id has become a member first."""
    with contextlib.suppress(NoQuorum):
        configuration = cluster.configuration()
        return node <= configuration.highest_id and not configuration.has_member(node)
    return False


# --- nodes that end ---------------------------------------------------------------------------------------------------


@own_deadline()
def _give_up(cluster: GroupActors, spec: NodeSpec, cluster_id: str, may_vote: bool) -> None:
    """Remove and end a node that could not be added.

    If no leader confirms the removal, the node may be a member. Then it is ended only if it cannot vote and there is a
    supervisor, which finishes the removal when it sees the marked disk. Otherwise it keeps running.
    """
    node, may_end = spec.node_id, False
    with contextlib.suppress(Exception), deadline(TAKE_BACK_SECONDS):
        _change(cluster, ChangeKind.REMOVE, node)
        may_end = True
    with contextlib.suppress(Exception):  # Ray's head is away
        may_end = may_end or (not may_vote and find_supervisor(cluster.name) is not None)
    if may_end:
        _withdraw(cluster, spec, cluster_id)
    else:
        text = "%r: node %d keeps running, because it may have become a member. If configuration() lists it, "
        log.warning(text + "remove_node(%d) removes it", cluster.name, node, node)


@own_deadline()
def _withdraw(cluster: GroupActors, spec: NodeSpec, cluster_id: str) -> None:
    """End a node that will not become a member, and mark its disk, so that the node never starts on it."""
    node = spec.node_id
    silent = isinstance(result_of(cluster.actor(node).retire.remote(cluster_id), WITHDRAW_SECONDS), Exception)
    end(cluster, node, ask=not silent)
    if silent:  # its process has ended now, and cannot write an identity any more
        with contextlib.suppress(Exception):  # if its machine is away, a cold start will recognise the leftover
            mark_removed(spec.home, spec.directory, node, cluster_id, WITHDRAW_SECONDS)


def _end_removed(cluster: GroupActors, node: NodeId) -> None:
    """End a removed node, after it has noticed its removal and marked its disk. A leader first hands over."""
    if node not in cluster.nodes:  # its actor has ended already
        return
    for _ in poll(LEAVE_SECONDS):
        report = result_of(cluster.actor(node).report.remote(), LEAVE_SECONDS)
        if isinstance(report, Exception) or report.state is not NodeState.RUNNING:
            break
    retire(cluster, node)
    record_members(cluster)


def retire(cluster: GroupActors, node: NodeId, *, ask: bool = True) -> None:
    """Have a node that is not a member mark its disk, and `end` it."""
    if ask:
        result_of(cluster.actor(node).retire.remote(), LEAVE_SECONDS)
    end(cluster, node, ask=ask)


def end(cluster: GroupActors, node: NodeId, *, ask: bool = True) -> None:
    """End the actor of a node that is not a member. Do not ``ask`` it first if its machine is away."""
    actor = cluster.dismiss(node)
    if actor is not None:
        if ask:
            result_of(actor.stop.remote(), 10.0)
        with contextlib.suppress(Exception):
            end_actor(actor)


# --- orders to the leader ---------------------------------------------------------------------------------------------


def _change(cluster: GroupActors, kind: ChangeKind, node: NodeId) -> None:
    order(cluster, ChangeMembers([MembershipChange(kind, node)], []))


def order(cluster: GroupActors, what: Order) -> None:
    """Have the leader carry out an order. If leadership moves meanwhile, ask the new leader.

    Every order may be repeated: it names the result, and is refused if that has become impossible.
    """
    data = encode_order(what)
    for _ in poll():
        leader = cluster.leader(seconds_left())
        reply = _ask_leader(cluster, leader, data)
        if isinstance(reply, bytes) and reply[0] == Status.OK:
            return
        if isinstance(reply, bytes) and reply[0] == Status.REFUSED:
            raise MembershipRefused(reply[1:].decode())
        if isinstance(what, TransferLeadership) and not expired():
            return  # the caller checks who leads now
    raise MembershipRefused(
        f"the change was not finished in time; the leader, node {leader}, answered: {_said(reply)}. It may still "
        "take effect: check handle.cluster.configuration(), or try again"
    )


def _ask_leader(cluster: GroupActors, leader: NodeId, data: bytes) -> bytes | Exception:
    """Return the leader's answer to an order. If it hangs, wait only until another node leads."""
    answer = cluster.actor(leader).order.remote(data)
    while True:
        reply: bytes | Exception = result_of(answer, HANG_SECONDS)
        if not isinstance(reply, TimeoutError) or expired():
            return reply
        with contextlib.suppress(NoQuorum):
            if cluster.leader(0.1) != leader:
                return reply


def _said(reply: bytes | Exception) -> str:
    if isinstance(reply, Exception):
        return str(reply)
    status = Status(reply[0])
    return reply[1:].decode() if status is Status.FAILED else status.name.lower().replace("_", " ")
