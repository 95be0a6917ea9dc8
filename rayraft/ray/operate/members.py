"""Changes the members of a group while it serves. New nodes catch up as learners before they vote (thesis §4.2.1)."""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from rayraft.errors import MembershipRefused, NoQuorum, NotEnoughMachines
from rayraft.machine.requests import Status
from rayraft.raft.membership import ChangeKind, MembershipChange
from rayraft.raft.types import NO_NODE, Configuration, NodeId
from rayraft.ray.operate.actors import create_actor, end_actor, gather, seconds_left
from rayraft.ray.operate.group import CLOSE_BEHIND, GroupActors, until
from rayraft.ray.operate.limits import in_its_own_time
from rayraft.ray.placement import Place, plan
from rayraft.ray.spec import NodeReport, NodeSpec, NodeState
from rayraft.ray.survey import alive_machines, directory_of, mark_removed, survey
from rayraft.replica.administration import ChangeMembers, Order, PreferLeaders, TransferLeadership, encode_order

VITALS_SECONDS = 2.0
LEADER_SECONDS = 30.0  # for finding a leader that answers
HANG_SECONDS = 2.0  # without an answer, before checking who leads
LEAVE_SECONDS = 5.0  # for a removed node to notice it by itself
TAKE_BACK_SECONDS = 5.0  # to undo what was begun; if this fails, the supervisor does it later
WITHDRAW_SECONDS = 10.0  # for a node that could not join to mark its disk: its process may only be starting
SURVEY_SECONDS = 90.0  # for the machine of a new node to report its disks; Ray gives up a worker that hangs after 60
OTHERS_SECONDS = 10.0  # for the other machines to report which ids were used


@dataclass(frozen=True, slots=True)
class Home:
    """Where a new node is to live; None: wherever there is room."""

    directory: str | Path | None = None
    machine: str | None = None
    instead_of: NodeId = NO_NODE  # on the machine of this node, if no other is free
    avoid: Place | None = None  # not there: this machine may be away, though Ray has not noticed yet


SOMEWHERE = Home()


@dataclass(frozen=True, slots=True)
class Joining:
    """A node that was started and is to become a member."""

    spec: NodeSpec
    cluster_id: str


class Members:
    """Changes the membership of one group. Each method returns when the change is committed, or raises.

    All of them may be repeated after an error: what is done already is not done again.
    """

    def __init__(self, cluster: GroupActors) -> None:
        self._cluster = cluster

    # --- what an operator asks for ------------------------------------------------------------------------------------

    def add(
        self,
        *,
        home: Home = Home(),
        witness: bool = False,
        learner: bool = False,
        replaces: NodeId = NO_NODE,
        ordered: bool = False,
        timeout_s: float,
    ) -> NodeId:
        """Start a node under an id that was never used, and let it catch up and vote. Returns the id."""
        deadline = time.monotonic() + timeout_s
        while True:
            joining = self._join(home, replaces, deadline, ordered=ordered)
            if self._make_member(joining, witness=witness, learner=learner, deadline=deadline):
                return joining.spec.node_id
            if home.directory is not None:
                raise MembershipRefused(
                    f"node {joining.spec.node_id} was not added, because somebody else added one at the same moment: "
                    "try again with another directory, because this one now belongs to that node"
                )

    def _make_member(self, joining: Joining, *, witness: bool, learner: bool, deadline: float) -> bool:
        """Make the node a member, or end it.

        Returns False where somebody else has added a node with a higher id meanwhile: then try again with a new node.
        """
        node, may_vote = joining.spec.node_id, witness
        try:
            if witness:
                self._change([MembershipChange(ChangeKind.ADD_WITNESS, node)], deadline)
                return True
            self._change([MembershipChange(ChangeKind.ADD_LEARNER, node)], deadline)
            if not learner:
                self._wait_until_caught_up(node, deadline)
                may_vote = True
                self._change([MembershipChange(ChangeKind.ADD_VOTER, node)], deadline)
            return True
        except BaseException as error:
            again = self._was_passed_over(node, error) and time.monotonic() < deadline
            self._give_up(joining, may_vote)
            if not again:
                raise
            return False

    @in_its_own_time()
    def _give_up(self, joining: Joining, may_vote: bool) -> None:
        """End a node that could not be added. If it may vote already, its disk stays good: the others may need it."""
        node = joining.spec.node_id
        with contextlib.suppress(Exception):
            self._change([MembershipChange(ChangeKind.REMOVE, node)], time.monotonic() + TAKE_BACK_SECONDS)
            may_vote = False
        if may_vote:
            self.end(node)  # its disk is not marked, so the node can come back
        else:
            self._withdraw(joining)

    def remove(self, node: NodeId, timeout_s: float) -> None:
        """Remove ``node`` from the group, and end its actor. Its directory stays."""
        self._require_member(node)
        self._change([MembershipChange(ChangeKind.REMOVE, node)], time.monotonic() + timeout_s)
        self._let_go(node)

    def replace(self, node: NodeId, *, home: Home, timeout_s: float) -> NodeId:
        """Have a new node take the place of ``node`` in one joint change, once it has caught up. Returns its id.

        If this is interrupted, the supervisor finishes it, or the next call that asks for the same.
        """
        deadline = time.monotonic() + timeout_s
        before = self._require_member(node)
        new = self._begun(node, before, home)
        if new is None:
            new = self.begin_replacement(node, home=home, replaces=node, ordered=True, timeout_s=timeout_s)
        try:
            self.hand_over(node, new, seconds_left(deadline))
        except MembershipRefused as error:
            configuration = self.configuration()
            if node in configuration.members() or not configuration.has_member(new):
                raise
            if node in before.voters and new not in configuration.voters:  # another node took the place
                with contextlib.suppress(Exception):
                    self.remove(new, TAKE_BACK_SECONDS)
                raise MembershipRefused(
                    f"somebody else has replaced node {node} of {self._cluster.name!r} meanwhile (voters: "
                    f"{', '.join(map(str, configuration.voters))}), so node {new}, started for the same, was removed"
                ) from error
            self._let_go(node)  # somebody else has finished the change, or its answer was lost
        return new

    def _begun(self, node: NodeId, configuration: Configuration, home: Home) -> NodeId | None:
        """Return a healthy member that was started earlier to replace ``node``, on a machine that ``home`` allows."""
        members = set(configuration.members()) - {node}
        if home.directory is not None:
            return None
        reports = [report for report in self._cluster.reports().values() if isinstance(report, NodeReport)]
        begun = [report for report in reports if report.replaces == node and report.node_id in members]
        fitting = [report for report in begun if report.replica and home.machine in (None, report.home.value)]
        return fitting[0].node_id if fitting else None

    def begin_replacement(
        self,
        node: NodeId,
        *,
        home: Home = SOMEWHERE,
        replaces: NodeId = NO_NODE,
        ordered: bool = False,
        timeout_s: float,
    ) -> NodeId:
        """Start the new node, as the first half of `replace`. It learns, or is a witness if ``node`` is one."""
        witness = node in self._require_member(node).witnesses
        home = replace(home, instead_of=node)
        return self.add(
            home=home,
            witness=witness,
            learner=not witness,
            replaces=replaces,
            ordered=ordered,
            timeout_s=timeout_s,
        )

    def hand_over(self, node: NodeId, new: NodeId, timeout_s: float) -> None:
        """Have the learner ``new`` take the place of ``node`` once it has caught up: the second half of `replace`.

        This is refused if ``node`` is no longer a member: of two callers that replace it at once, only one succeeds.
        """
        deadline = time.monotonic() + timeout_s
        configuration = self._require_member(node)
        changes = [MembershipChange(ChangeKind.REMOVE, node)]
        if new not in configuration.witnesses:
            self._wait_until_caught_up(new, deadline)
        if node in configuration.voters and new not in configuration.voters:
            changes.insert(0, MembershipChange(ChangeKind.ADD_VOTER, new))
        self._change(changes, deadline, members=[node, new])
        self._let_go(node)

    @in_its_own_time()
    def remove_learners(self, added: Sequence[NodeId]) -> None:
        """Remove those of ``added`` that are still learners. Soon raises NoQuorum if the group is gone."""
        if added:
            self._cluster.leader(TAKE_BACK_SECONDS)
            for node in set(added) & set(self.configuration().learners):
                self.remove(node, TAKE_BACK_SECONDS)

    def set(self, voters: Sequence[NodeId], learners: Sequence[NodeId], timeout_s: float) -> None:
        """Make exactly these the members, in one step: promote, demote and remove (joint consensus, Raft §6)."""
        if both := sorted(set(voters) & set(learners)):
            raise MembershipRefused(f"{both} cannot be voters and learners at once: put each of them in one list only")
        configuration = self.configuration()
        members = set(configuration.members())
        wanted = set(voters) | set(learners)
        if unknown := wanted - members:
            raise MembershipRefused(f"{sorted(unknown)} are not members: start them with add_node(learner=True) first")
        changes = [
            MembershipChange(ChangeKind.ADD_VOTER, node) for node in voters if node not in configuration.witnesses
        ]
        changes += [MembershipChange(ChangeKind.ADD_LEARNER, node) for node in learners]
        removed = sorted(members - wanted)
        changes += [MembershipChange(ChangeKind.REMOVE, node) for node in removed]
        deadline = time.monotonic() + timeout_s
        for node in set(voters) - set(configuration.voters):
            self._wait_until_caught_up(node, deadline)
        self._change(changes, deadline)
        for node in removed:
            self._let_go(node)

    def transfer(self, to: NodeId, timeout_s: float) -> None:
        """Make ``to`` the leader."""
        self._require_member(to)
        deadline = time.monotonic() + timeout_s
        while self._cluster.leader(seconds_left(deadline, 0.1)) != to:
            self._order(TransferLeadership(to), deadline)

    def prefer(self, nodes: Sequence[NodeId], timeout_s: float) -> None:
        """Set who should lead, most preferred first. Leadership moves to the first of them that is healthy."""
        self._order(PreferLeaders(list(nodes)), time.monotonic() + timeout_s)

    def configuration(self) -> Configuration:
        _, status = self._cluster.leader_report(LEADER_SECONDS)
        return status.configuration

    # --- the steps ----------------------------------------------------------------------------------------------------

    def _require_member(self, node: NodeId) -> Configuration:
        configuration = self.configuration()
        if node not in set(configuration.members()):
            members = ", ".join(map(str, configuration.members()))
            raise MembershipRefused(
                f"node {node!r} is no member of {self._cluster.name!r} (members: {members}): add_node() starts one"
            )
        return configuration

    def _was_passed_over(self, node: NodeId, error: BaseException) -> bool:
        """Return whether a node was refused because somebody else's node with a higher id became a member first."""
        if not isinstance(error, MembershipRefused):
            return False
        with contextlib.suppress(NoQuorum):
            configuration = self.configuration()
            return node <= configuration.highest_id and not configuration.has_member(node)
        return False

    def _join(self, home: Home, replaces: NodeId, deadline: float, *, ordered: bool = False) -> Joining:
        """Start an actor on a blank disk, under the next id. It waits to be made a member."""
        cluster = self._cluster
        report, status = cluster.leader_report(LEADER_SECONDS)
        if report.identity is None:
            raise NoQuorum(f"node {report.node_id}, the leader of {cluster.name!r}, has no identity on its disk")
        pattern = gather({report.node_id: cluster.actor(report.node_id).spec.remote()}, 30.0)[report.node_id]
        if not isinstance(pattern, NodeSpec):
            raise NoQuorum(f"node {report.node_id}, the leader of {cluster.name!r}, does not answer: {pattern}")
        place, used = self._find_place(pattern, status.configuration, home, min(seconds_left(deadline), SURVEY_SECONDS))
        highest = max(status.configuration.highest_id, *status.configuration.members(), *cluster.nodes)
        # Some higher ids were used by nodes that never became members: their disks may turn up again.
        for node in (node for node in itertools.count(highest + 1) if node not in used):
            spec = spec_like(pattern, node, place, home.directory, replaces, ordered=ordered)
            with contextlib.suppress(ValueError):  # somebody else is adding a node at this moment
                actor = create_actor(spec)
                break
        cluster.admit(node, actor)
        joining = Joining(spec, report.identity.cluster_id)
        try:
            joined = gather({node: actor.join.remote(report.identity.cluster_id)}, seconds_left(deadline))[node]
            if isinstance(joined, Exception):
                raise MembershipRefused(f"node {node} did not start on machine {place} in time: {joined}") from joined
            if joined.state is not NodeState.RUNNING:
                raise joined.error or MembershipRefused(
                    f"node {node} is {joined.state.value}: {spec.directory} cannot be used"
                )
            self.publish_places({node: place})
        except BaseException:
            self._withdraw(joining)
            raise
        return joining

    @in_its_own_time()
    def _withdraw(self, joining: Joining) -> None:
        """End a node that will not become a member, and mark its disk, so that the node never starts on it."""
        spec, cluster_id = joining.spec, joining.cluster_id
        node = spec.node_id
        answer = gather({node: self._cluster.actor(node).retire.remote(cluster_id)}, WITHDRAW_SECONDS)[node]
        silent = isinstance(answer, Exception)
        self.end(node, ask=not silent)
        if silent:  # its process has ended now, and cannot write an identity any more
            with contextlib.suppress(Exception):  # if its machine is away, a cold start will recognise the leftover
                mark_removed(spec.home, spec.directory, node, cluster_id, WITHDRAW_SECONDS)

    def _find_place(
        self, pattern: NodeSpec, configuration: Configuration, home: Home, timeout_s: float = 30.0
    ) -> tuple[Place, Set[NodeId]]:
        """Choose the machine of a new node. Also returns the ids that were used already.

        Raises NotEnoughMachines, NoQuorum.
        """
        rules = pattern.placement
        if home.machine is not None:
            rules = msgspec.structs.replace(rules, machines=(home.machine,), allow_colocated=True)
        alive = alive_machines(rules.label)
        if home.machine is not None and not any(home.machine in machine.names for machine in alive):
            names = ", ".join(machine.name for machine in alive)
            raise NotEnoughMachines(f"no machine called {home.machine!r} is up (up: {names or 'none'})")
        machines = [m for m in alive if home.avoid is None or not m.is_at(home.avoid)]
        members = set(configuration.members())
        known = self.places()
        homes = {node: place for node, place in known.items() if node in members}
        try:
            place = plan(pattern.group, [0], machines, rules, homes)[0]
        except NotEnoughMachines:
            homes.pop(home.instead_of, None)
            place = plan(pattern.group, [0], machines, rules, homes)[0]
        data_dir = pattern.data_dir or str(Path(pattern.directory).parent)
        there = survey(data_dir, [found for found in machines if found.is_at(place)], timeout_s)
        if place not in there.answers:
            raise NoQuorum(f"machine {place}, chosen for a new node of {pattern.group!r}, has gone away: try again")
        others = [found for found in machines if not found.is_at(place)]
        elsewhere = survey(data_dir, others, OTHERS_SECONDS, strict=False)
        return place, there.used() | elsewhere.used() | known.keys()

    def places(self) -> dict[NodeId, Place]:
        """Return the machine of each node, also of those that are away, as far as the other nodes know it."""
        reports = [report for report in self._cluster.quick_reports().values() if isinstance(report, NodeReport)]
        return places_of(reports)

    def publish_places(self, places: Mapping[NodeId, Place]) -> None:
        """Have every node that answers store ``places``."""
        known = {**self.places(), **places}
        calls = {node: self._cluster.actor(node).note_places.remote(known) for node in self._cluster.nodes}
        gather(calls, VITALS_SECONDS)

    def _wait_until_caught_up(self, node: NodeId, deadline: float) -> None:
        for _ in until(deadline):
            _, status = self._cluster.leader_report(LEADER_SECONDS)
            match = status.match.get(node, 0)
            if match and match >= status.commit - CLOSE_BEHIND:
                return
        raise MembershipRefused(
            f"node {node} has not caught up in time, it has {match} of {status.commit} entries: try again with a "
            "larger timeout_s"
        )

    def _change(self, changes: Sequence[MembershipChange], deadline: float, members: Sequence[NodeId] = ()) -> None:
        self._order(ChangeMembers(list(changes), list(members)), deadline)

    def _order(self, order: Order, deadline: float) -> None:
        """Have the leader carry out ``order``. If leadership moves meanwhile, ask the new leader.

        Every order may be repeated: it names the result, and is refused if that has become impossible.
        """
        data = encode_order(order)
        for _ in until(deadline):
            leader = self._cluster.leader(seconds_left(deadline, 0.1))
            reply = self._ask(leader, data, deadline)
            if isinstance(reply, bytes) and reply[0] == Status.OK:
                return
            if isinstance(reply, bytes) and reply[0] == Status.REFUSED:
                raise MembershipRefused(reply[1:].decode())
            if isinstance(order, TransferLeadership) and time.monotonic() <= deadline:
                return  # the caller checks who leads now
        raise MembershipRefused(
            f"the change was not finished in time; the leader, node {leader}, answered: {_said(reply)}. It may still "
            "take effect: check handle.cluster.configuration(), or try again"
        )

    def _ask(self, leader: NodeId, order: bytes, deadline: float) -> bytes | Exception:
        """Return the leader's answer to ``order``. If it hangs, wait only until another node leads."""
        answer = self._cluster.actor(leader).order.remote(order)
        while True:
            reply: bytes | Exception = gather({leader: answer}, min(seconds_left(deadline), HANG_SECONDS))[leader]
            if not isinstance(reply, TimeoutError) or time.monotonic() > deadline:
                return reply
            with contextlib.suppress(NoQuorum):
                if self._cluster.leader(0.1) != leader:
                    return reply

    def _let_go(self, node: NodeId) -> None:
        """End a removed node, after it has noticed its removal and marked its disk. A leader first hands over."""
        if node not in self._cluster.nodes:  # its actor has ended already
            return
        actor = self._cluster.actor(node)
        for _ in until(time.monotonic() + LEAVE_SECONDS):
            report = gather({node: actor.report.remote()}, LEAVE_SECONDS)[node]
            if isinstance(report, Exception) or report.state is not NodeState.RUNNING:
                break
        gather({node: actor.retire.remote()}, LEAVE_SECONDS)
        self.end(node)

    def end(self, node: NodeId, *, ask: bool = True) -> None:
        """End the actor of a node that is not a member. Do not ``ask`` it first if its machine is away."""
        actor = self._cluster.dismiss(node)
        if actor is not None:
            if ask:
                gather({node: actor.stop.remote()}, 10.0)
            with contextlib.suppress(Exception):
                end_actor(actor)


def _said(reply: bytes | Exception) -> str:
    if isinstance(reply, Exception):
        return str(reply)
    status = Status(reply[0])
    return reply[1:].decode() if status is Status.FAILED else status.name.lower().replace("_", " ")


def spec_like(
    pattern: NodeSpec,
    node: NodeId,
    place: Place,
    directory: str | Path | None,
    replaces: NodeId,
    *,
    ordered: bool = False,
) -> NodeSpec:
    """Return what another node of ``pattern``'s group is started with."""
    data_dir = pattern.data_dir or str(Path(pattern.directory).parent)
    path = directory_of(data_dir, place, node) if directory is None else str(Path(directory).expanduser().resolve())
    config = replace(pattern.config, raft=replace(pattern.config.raft, node_id=node))
    return replace(pattern, node_id=node, directory=path, config=config, home=place, replaces=replaces, ordered=ordered)


def places_of(reports: Iterable[NodeReport]) -> dict[NodeId, Place]:
    """Return the machine of each node, as the nodes report their own and remember those of others."""
    reports = list(reports)
    known = {node: place for report in reports for node, place in report.places.items()}
    return known | {report.node_id: report.home for report in reports}
