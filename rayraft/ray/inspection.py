"""One reconciliation pass of the supervisor: observe the group, and execute the resulting operations."""

from __future__ import annotations

import contextlib
import time
from dataclasses import dataclass, field, replace

from rayraft.errors import DamagedLog, DamagedSnapshot, LostDisk, NoQuorum
from rayraft.raft.types import NO_NODE, Configuration, NodeId
from rayraft.ray.autoscaler import SharedRequest
from rayraft.ray.cluster import Cluster
from rayraft.ray.names import list_groups
from rayraft.ray.operate import members
from rayraft.ray.operate.actors import NameTaken, create_actor, gather, renew_process, spec_like
from rayraft.ray.operate.deadlines import deadline
from rayraft.ray.operate.environments import in_group_environment
from rayraft.ray.operate.group import answered, newest_log, running, serving_leader
from rayraft.ray.operate.places import current_record, places_of, publish_places
from rayraft.ray.operate.provisioning import Shortfall
from rayraft.ray.operate.relocation import DiskFinder, relocate, stranded_nodes
from rayraft.ray.placement import Machine, Place, eligible, free_machines
from rayraft.ray.registry import GroupRecord, make_record, save_record
from rayraft.ray.spec import NodeSpec, NodeState
from rayraft.ray.supervision import Action, GroupView, Health, Member, Rules, Silence, Step, Stranger
from rayraft.ray.survey import Disk, alive_machines
from rayraft.ray.surveying import BackgroundSurvey, mark_removed

ANSWER_SECONDS = 5.0  # a node that takes longer to report counts as down
JOIN_SECONDS = 120.0
HAND_OVER_SECONDS = 600.0  # a snapshot may have to be sent first
HEAD_SECONDS = 60.0  # how long to wait for a worker machine before a node of a serving group moves to the head
_DAMAGE = (LostDisk, DamagedLog, DamagedSnapshot)


@dataclass(slots=True)
class Knowledge:
    """State that a supervisor caches between passes. All of it can be rediscovered."""

    since: dict[NodeId, tuple[str, float]] = field(default_factory=dict)
    specs: dict[NodeId, NodeSpec] = field(default_factory=dict)
    configuration: Configuration | None = None
    examined: set[tuple[str, ...]] = field(default_factory=set)  # the Ray nodes of surveyed machines
    unusable: set[tuple[str, ...]] = field(default_factory=set)  # the Ray nodes of machines without rayraft
    volumes: dict[Place, bool] = field(default_factory=dict)  # whether the data there outlives the machine
    survey: BackgroundSurvey = field(default_factory=BackgroundSurvey)
    finder: DiskFinder = field(default_factory=DiskFinder)
    unmarked: dict[NodeId, Disk] = field(default_factory=dict)  # disks of removed nodes
    silent: dict[NodeId, Silence] = field(default_factory=dict)

    def seen(self, node: NodeId, condition: str, now: float) -> float:
        """Return the time since which ``node`` has been in ``condition``."""
        if self.since.get(node, ("", 0.0))[0] != condition:
            self.since[node] = (condition, now)
        return self.since[node][1]

    def silence(self, node: NodeId, is_silent: bool, now: float) -> Silence | None:
        if not is_silent:
            self.silent.pop(node, None)
            return None
        return self.silent.setdefault(node, Silence(now))


class Inspection:
    """One observation of the group, and the operations that may follow from it."""

    def __init__(self, cluster: Cluster, knowledge: Knowledge) -> None:
        self._cluster, self._knowledge = cluster, knowledge
        self._reports = answered(cluster.reports(ANSWER_SECONDS))
        stored = current_record(cluster.name, self._reports)
        self._places = places_of(self._reports.values(), stored)
        self._learn_specs()
        leader, newest = serving_leader(self._reports), newest_log(self._reports)
        if leader is not None:
            knowledge.configuration = leader.configuration
        elif knowledge.configuration is None and newest is not None:
            knowledge.configuration = newest.configuration
        # When no node is left, the record is the only source of the membership.
        recorded = Configuration(voters=tuple(sorted(stored.places))) if stored is not None else None
        configuration = knowledge.configuration or recorded
        template = next(iter(knowledge.specs.values()), stored.template if stored is not None else None)
        if configuration is None or template is None:
            raise NoQuorum(f"no node of {cluster.name!r} reports the group's membership")
        self.configuration, self._template = configuration, template
        self._machines = alive_machines(template.placement.label)
        self._leader = leader.leader if leader is not None else NO_NODE
        self._record = self._make_record(stored)
        now = time.monotonic()
        self._moves = self._find_moves()
        if not self._moves:  # moves are urgent
            self._examine_new_machines()
        self.view = self._view(now)
        if leader is not None and self._record is not None and self._record != stored and self._is_complete():
            save_record(self._record)
        if leader is not None and any(
            r.replica and self._places.items() - r.places.items() for r in self._reports.values()
        ):
            publish_places(cluster, {})

    def _learn_specs(self) -> None:
        """Fetch each node's spec once, and again after the node has moved."""
        specs = self._knowledge.specs
        for node in [node for node, spec in specs.items() if spec.home != self._places.get(node, spec.home)]:
            del specs[node]
        unknown = [node for node in self._reports if node not in specs]
        found = gather({node: self._cluster.actor(node).spec.remote() for node in unknown}, ANSWER_SECONDS)
        specs |= {node: spec for node, spec in found.items() if isinstance(spec, NodeSpec)}

    def _make_record(self, stored: GroupRecord | None) -> GroupRecord | None:
        """Return the up-to-date group record, or None if the group's ID is unknown."""
        identities = (report.identity.cluster_id for report in self._reports.values() if report.identity is not None)
        cluster_id = next(identities, stored.cluster_id if stored is not None else "")
        homes = {node: home for node in self.configuration.members() if (home := self._home(node)) is not None}
        template = stored.template if stored is not None else self._template
        return make_record(template, cluster_id, homes, self._machines) if cluster_id else None

    def _is_complete(self) -> bool:
        """Return whether all members respond. If not, another process may be moving one and record that first."""
        return self._reports.keys() >= {*self.configuration.members()}

    def _find_moves(self) -> dict[NodeId, NodeSpec]:
        """Return new specs for the members whose disks have appeared on other machines."""
        if self._record is None:
            return {}
        record = replace(self._record, template=self._template)
        stranded = stranded_nodes(record.places, self._reports, self._cluster.nodes, self._machines)
        return self._knowledge.finder.moves(record, stranded, self._machines)

    def _may_move(self, node: NodeId, waited: float) -> bool:
        spec = self._moves.get(node)
        if spec is None:
            return False
        to_head = any(machine.is_head and machine.is_at(spec.home) for machine in self._machines)
        return not to_head or self._leader == NO_NODE or waited >= HEAD_SECONDS

    def _examine_new_machines(self) -> None:
        """Find the unmarked disks of removed nodes, and the machines without rayraft."""
        knowledge, homes = self._knowledge, self._places.values()
        allowed = eligible(self._machines, self._template.placement)
        knowledge.examined &= {machine.ray_nodes for machine in self._machines}
        new = [
            machine
            for machine in self._machines
            if machine.ray_nodes not in knowledge.examined and (machine in allowed or any(map(machine.is_at, homes)))
        ]
        if self._record is None or self._leader == NO_NODE:
            return
        found = knowledge.survey.poll(self._template.data_dir, [machine for machine in new if machine.leaves is None])
        knowledge.volumes |= {place: answer.ground.is_volume for place, answer in found.answers.items()}
        knowledge.examined |= {each.ray_nodes for each in new if each.place in (*found.answers, *found.unusable)}
        knowledge.unusable |= {machine.ray_nodes for machine in new if machine.place in found.unusable}
        knowledge.unmarked |= {
            disk.node: disk
            for disk in found.disks
            if disk.identity is not None
            and disk.identity.cluster_id == self._record.cluster_id
            and not disk.identity.removed
            and not self.configuration.has_member(disk.node)
            and disk.node <= self.configuration.highest_id
        }

    def request_machines(self, request: SharedRequest, rules: Rules) -> None:
        """Request a machine from the autoscaler for each member that has lost its machine."""
        homeless = [member.node for member in self.view.members if not member.machine_up and not member.can_move]
        if self.view.led and rules.replace_after is None:  # the machine might never be used
            homeless = []
        homes = {node: home for node in self.configuration.members() if (home := self._home(node)) is not None}
        placement, lost = self._template.placement, {str(homes.get(node)) for node in homeless}
        lack = Shortfall.of(len(homeless), self._usable_machines(), placement, homes.values())
        request.update(self._cluster.name, lost, lack.selectors(placement))

    def _usable_machines(self) -> list[Machine]:
        return [machine for machine in self._machines if machine.ray_nodes not in self._knowledge.unusable]

    # --- the view -----------------------------------------------------------------------------------------------------

    def _view(self, now: float) -> GroupView:
        nodes = self.configuration.members()
        return GroupView(
            members=tuple(self._member(node, now) for node in nodes),
            strangers=tuple(self._stranger(node, now) for node in self._cluster.nodes if node not in nodes),
            unmarked=self._knowledge.unmarked.keys() - {*nodes, *self._cluster.nodes},
            led=self._leader != NO_NODE,
            changing=self.configuration.is_joint,
            stuck=any(status.stuck for status in running(self._reports).values()),
        )

    def _member(self, node: NodeId, now: float) -> Member:
        spec = self._knowledge.specs.get(node)
        home = self._home(node)
        machine = next((each for each in self._machines if home is not None and each.is_at(home)), None)
        leaves = machine is not None and machine.leaves is not None
        health = self._health(node)
        if health is Health.WELL and leaves:
            health = Health.LEAVING
        machine_up = machine is not None and not leaves  # nothing can be started there
        since = self._knowledge.seen(node, f"{health.value} on {home}", now)
        return Member(
            node=node,
            votes=node in self.configuration.voters,
            health=health,
            since=since,
            machine_up=machine_up,
            room=self._has_room(node),
            replaces=spec.replaces if spec is not None else NO_NODE,
            ordered=spec is not None and spec.ordered,
            silence=self._knowledge.silence(node, machine_up and self._is_silent(node), now),
            leads=node == self._leader,
            can_move=self._may_move(node, now - since),
            may_move_soon=node in self._moves or self._knowledge.finder.is_searching(node),
            on_volume=home is not None and self._knowledge.volumes.get(home, False),
            may_lead=node not in self.configuration.witnesses,
            retired=node in self._reports and self._reports[node].state is NodeState.REMOVED,
            trouble="is on a draining machine" if leaves else self._trouble(node, health, machine_up),
        )

    def _trouble(self, node: NodeId, health: Health, machine_up: bool) -> str:
        if health is Health.DAMAGED:
            return "has a lost or damaged disk"
        if not machine_up:
            return "is on a machine that is down"
        return "is not responding" if node not in self._reports else "cannot serve"

    def _is_silent(self, node: NodeId) -> bool:
        """Return whether the node has an actor but responds to neither the supervisor nor any peer.

        If a peer can reach the node, only the supervisor may be partitioned from it.
        """
        heard = any(node == other.leader or node in other.answering for other in running(self._reports).values())
        return node in self._cluster.nodes and node not in self._reports and not heard

    def _home(self, node: NodeId) -> Place | None:
        spec = self._knowledge.specs.get(node)
        return self._places.get(node) or (spec.home if spec is not None else None)

    def _health(self, node: NodeId) -> Health:
        report = self._reports.get(node)
        if report is None:
            return Health.AWAY if node in self._cluster.nodes else Health.GONE
        if report.state is NodeState.BLANK or isinstance(report.error, _DAMAGE):
            return Health.DAMAGED
        return Health.WELL if report.replica is not None else Health.AWAY

    def _stranger(self, node: NodeId, now: float) -> Stranger:
        spec = self._knowledge.specs.get(node)
        return Stranger(
            node=node,
            was_member=node <= self.configuration.highest_id,
            since=self._knowledge.seen(node, "stranger", now),
            replaces=spec.replaces if spec is not None else NO_NODE,
        )

    def _avoided(self, node: NodeId) -> Place | None:
        """Return the machine that a replacement for ``node`` must avoid, because it may be down undetected."""
        return None if self._health(node) is Health.DAMAGED else self._home(node)

    def _has_room(self, node: NodeId) -> bool:
        others = {member: home for member in self.configuration.members() if (home := self._home(member))}
        others.pop(node, None)
        avoided = self._avoided(node)
        machines = [machine for machine in self._usable_machines() if avoided is None or not machine.is_at(avoided)]
        return bool(free_machines(machines, self._template.placement, others.values()))

    # --- operations ---------------------------------------------------------------------------------------------------

    def carry_out(self, step: Step) -> None:
        """Execute the operation. After a failure, the next pass decides again."""
        cluster, node = self._cluster, step.node
        match step.action:
            case Action.REVIVE:
                self._revive(node)
            case Action.MOVE:
                assert self._record is not None
                self._move(self._record, node)
            case Action.RESTART:
                self._knowledge.silent[node] = Silence(time.monotonic(), self._knowledge.silent[node].ended + 1)
                renew_process(cluster.actor(node))
            case Action.TRANSFER:
                if self.configuration.preferred[:1] == (node,):  # it would regain leadership
                    cluster.prefer_leader(step.successor, timeout_s=ANSWER_SECONDS)
                cluster.transfer_leadership(step.successor, timeout_s=JOIN_SECONDS)
            case Action.BEGIN:
                new = members.NewNode(replaces=node, avoid=self._avoided(node))
                with deadline(JOIN_SECONDS):
                    members.begin_replacement(cluster, new)
            case Action.FINISH:
                with deadline(HAND_OVER_SECONDS):
                    members.finish_replacement(cluster, node, step.successor)
            case Action.WITHDRAW | Action.DROP:
                members.remove(cluster, node, JOIN_SECONDS)
            case Action.DISMISS:
                members.retire(cluster, node, ask=node in self._reports)
            case Action.MARK_DISK:
                disk = self._knowledge.unmarked.pop(node)
                if disk.identity is not None:
                    mark_removed(disk.place, disk.directory, node, disk.identity.cluster_id, 30.0)

    def _move(self, record: GroupRecord, node: NodeId) -> None:
        spec, known = self._moves[node], self._knowledge.specs.get(node)
        if known is not None:  # it may be in the middle of a replacement
            spec = replace(spec, replaces=known.replaces, ordered=known.ordered)
        self._knowledge.silent.pop(node, None)  # its new process gets the full time to start
        with deadline(JOIN_SECONDS):
            relocate(self._cluster, record, spec)

    def _revive(self, node: NodeId) -> None:
        spec = self._knowledge.specs.get(node)
        if spec is None:
            home = self._home(node)
            if home is None:
                raise NoQuorum(f"no node knows the machine of node {node}")
            spec = spec_like(self._template, node, home)
        if node not in list_groups().get(self._cluster.name, ()):  # otherwise its actor was just being replaced
            with contextlib.suppress(NameTaken):
                self._cluster.admit(node, in_group_environment(self._cluster, create_actor, spec))
