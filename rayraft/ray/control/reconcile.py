"""One reconciliation pass of the supervisor: observe the group, and execute the resulting operations."""

import contextlib
import math
import threading
import time
from collections.abc import Container
from dataclasses import dataclass, field, replace

from rayraft.errors import DamagedLog, DamagedSnapshot, LostDisk, MembershipRefused, NoQuorum, WrongDirectory
from rayraft.raft.types import NO_NODE, Configuration, NodeId
from rayraft.ray.admin import membership
from rayraft.ray.admin.actors import NameTaken, create_actor, gather, restart_process, spec_from_template
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.admin.deadlines import deadline
from rayraft.ray.admin.environments import in_group_environment
from rayraft.ray.admin.group import GroupActors, cluster_id_in, serving_leader
from rayraft.ray.admin.locations import current_group_record, publish_locations
from rayraft.ray.admin.relocation import DiskFinder, expected_locations, relocate, stranded_nodes
from rayraft.ray.admin.stop_snapshots import StopSnapshots
from rayraft.ray.control.machine_monitor import Roster
from rayraft.ray.control.policy import (
    Action,
    GroupView,
    Health,
    Member,
    NonMember,
    RepairOperation,
    Rules,
    UnresponsivePeriod,
    preferred_leaders_after,
    replacements_in_progress,
)
from rayraft.ray.discovery.names import list_groups
from rayraft.ray.discovery.registry import GroupRecord, make_record, save_record
from rayraft.ray.machines.autoscaler import SharedMachineRequest
from rayraft.ray.machines.disk_survey import Disk, alive_machines
from rayraft.ray.machines.placement import Machine, Place, eligible_machines, with_planned_nodes
from rayraft.ray.machines.provisioning import MachineShortfall
from rayraft.ray.machines.survey_tasks import BackgroundSurvey, retire_disk_remotely
from rayraft.ray.machines.view import Condition, MachineView, view_machines
from rayraft.ray.reports import node_locations, received_reports, running_replicas, status_with_newest_log
from rayraft.ray.spec import NodeSpec, NodeState

REPLY_TIMEOUT_SECONDS = 5.0  # a node that takes longer to report counts as down
OPERATION_TIMEOUT_SECONDS = 120.0
DRAIN_SNAPSHOT_SECONDS = 600.0
# How long a pass waits for a node to catch up or to take over as leader. The next pass sees any new drain, and resumes.
CATCH_UP_WAIT_SECONDS = 10.0
# How long to wait for a worker machine before a node of a serving group moves to the head.
MOVE_TO_HEAD_DELAY_SECONDS = 60.0
PAST_DEADLINE = 0.0  # for a drained machine that left before this supervisor started
_DISK_DAMAGE_ERRORS = (LostDisk, WrongDirectory, DamagedLog, DamagedSnapshot)


@dataclass(slots=True)
class SupervisorCache:
    """State that a supervisor caches between passes. A new supervisor works without it."""

    node_conditions: dict[NodeId, tuple[str, float]] = field(default_factory=dict)
    specs: dict[NodeId, NodeSpec] = field(default_factory=dict)
    configuration: Configuration | None = None
    surveyed_machines: set[tuple[str, ...]] = field(default_factory=set)  # the Ray nodes of surveyed machines
    # The Ray nodes of machines without rayraft.
    machines_without_rayraft: set[tuple[str, ...]] = field(default_factory=set)
    # Whether the data there outlives the machine.
    disk_outlives_machine: dict[Place, bool] = field(default_factory=dict)
    disk_survey: BackgroundSurvey = field(default_factory=BackgroundSurvey)
    disk_finder: DiskFinder = field(default_factory=DiskFinder)
    disks_to_retire: dict[NodeId, Disk] = field(default_factory=dict)  # disks of removed nodes
    unresponsive_periods: dict[NodeId, UnresponsivePeriod] = field(default_factory=dict)
    snapshotted_for_drain: set[NodeId] = field(default_factory=set)
    # The deadlines of the nodes whose machines are draining, or were when they left.
    drain_deadlines: dict[NodeId, float] = field(default_factory=dict)

    def track_drains(self, machines: MachineView, recorded: Container[str] = ()) -> None:
        """``recorded`` names the machines that the event logs last saw draining, possibly before this cache existed."""
        known, self.drain_deadlines = self.drain_deadlines, {}
        # A machine that has left cannot be surveyed. If others have volumes, its node must wait for its own.
        has_no_volumes = set(self.disk_outlives_machine.values()) == {False}
        for machine in machines.leaving:
            for node in machine.nodes:
                if has_no_volumes and machine.name in recorded:
                    known.setdefault(node, PAST_DEADLINE)
                last_seen = known.get(node) if machine.condition is Condition.LOST else machine.drain_deadline
                if last_seen is not None:
                    self.drain_deadlines[node] = last_seen

    def condition_since(self, node: NodeId, condition: str, now: float) -> float:
        """Return the time since which ``node`` has been in ``condition``."""
        if self.node_conditions.get(node, ("", 0.0))[0] != condition:
            self.node_conditions[node] = (condition, now)
        return self.node_conditions[node][1]

    def track_unresponsiveness(self, node: NodeId, is_silent: bool, now: float) -> UnresponsivePeriod | None:
        if not is_silent:
            self.unresponsive_periods.pop(node, None)
            return None
        return self.unresponsive_periods.setdefault(node, UnresponsivePeriod(now))


class ReconcilePass:
    """One observation of the group, and the operations that may follow from it."""

    def __init__(self, cluster: Cluster, cache: SupervisorCache, drained_machines: Container[str]) -> None:
        self._cluster, self._cache = cluster, cache
        self._reports = received_reports(cluster.status(REPLY_TIMEOUT_SECONDS))
        stored = current_group_record(cluster.name, self._reports)
        self._locations = node_locations(self._reports.values(), stored)
        self._fetch_specs()
        leader, newest = serving_leader(self._reports), status_with_newest_log(self._reports)
        if leader is not None:
            cache.configuration = leader.configuration
        elif cache.configuration is None and newest is not None:
            cache.configuration = newest.configuration
        # When no node is left, the record is the only source of the membership.
        recorded = Configuration(voters=tuple(sorted(stored.places))) if stored is not None else None
        configuration = cache.configuration or recorded
        template = next(iter(cache.specs.values()), stored.template if stored is not None else None)
        if configuration is None or template is None:
            raise NoQuorum(f"no node of {cluster.name!r} reports the group's membership")
        self.configuration, self._spec_template = configuration, template
        self._machines = alive_machines(template.placement.label)
        self._homes = {node: home for node in configuration.members() if (home := self._location_of(node)) is not None}
        self._machine_view = view_machines(self._machines, template.placement, self._homes)
        cache.track_drains(self._machine_view, drained_machines)
        self._leader = leader.leader if leader is not None else NO_NODE
        self._lagging_nodes = set() if leader is None else membership.lagging_nodes(leader)
        self._group_record = self._make_record(stored)
        if self._group_record is not None:  # the specs of older versions have no cluster ID
            self._spec_template = replace(template, cluster_id=self._group_record.cluster_id)
        now = time.monotonic()
        self._node_moves = self._find_moves()
        self._expected_locations = expected_locations(stored, self._node_moves)
        if not self._node_moves:  # moves are urgent
            self._survey_new_machines()
        self.view = self._build_group_view(now)
        if (
            leader is not None
            and self._group_record is not None
            and self._group_record != stored
            and self._all_members_respond()
        ):
            save_record(self._group_record)
        if leader is not None and any(
            r.replica and self._locations.items() - r.places.items() for r in self._reports.values()
        ):
            publish_locations(cluster, {})

    def _fetch_specs(self) -> None:
        """Fetch each node's spec once, and again after the node has moved."""
        specs = self._cache.specs
        for node in [node for node, spec in specs.items() if spec.home != self._locations.get(node, spec.home)]:
            del specs[node]
        unknown = [node for node in self._reports if node not in specs]
        replies = gather({node: self._cluster.actor(node).spec.remote() for node in unknown}, REPLY_TIMEOUT_SECONDS)
        specs |= {node: spec for node, spec in replies.items() if isinstance(spec, NodeSpec)}

    def _make_record(self, stored: GroupRecord | None) -> GroupRecord | None:
        """Return the up-to-date group record, or None if the group's ID is unknown."""
        cluster_id = cluster_id_in(self._reports) or (stored.cluster_id if stored is not None else "")
        template = stored.template if stored is not None else self._spec_template
        return make_record(template, cluster_id, self._homes, self._machines) if cluster_id else None

    def _all_members_respond(self) -> bool:
        """Return whether all members respond.

        An unresponsive member may be in the middle of a move by another process, which records the new location first.
        """
        return self._reports.keys() >= {*self.configuration.members()}

    def _find_moves(self) -> dict[NodeId, NodeSpec]:
        """Return new specs for the members whose disks have appeared on other machines."""
        if self._group_record is None:
            return {}
        record = replace(self._group_record, template=self._spec_template)
        stranded = stranded_nodes(record.places, self._reports, self._cluster.nodes, self._machines)
        return self._cache.disk_finder.find_moves(record, stranded, self._machines)

    def _may_move(self, node: NodeId, waited: float) -> bool:
        spec = self._node_moves.get(node)
        if spec is None:
            return False
        to_head = any(machine.is_head and machine.is_at(spec.home) for machine in self._machines)
        is_last_chance = self._cache.drain_deadlines.get(node, math.inf) - time.time() <= MOVE_TO_HEAD_DELAY_SECONDS
        is_due = waited >= MOVE_TO_HEAD_DELAY_SECONDS or (is_last_chance and node in self._reports)
        return not to_head or self._leader == NO_NODE or is_due

    def _survey_new_machines(self) -> None:
        """Scan new machines for removed nodes' disks that are not yet flagged, and detect machines without rayraft."""
        cache, homes = self._cache, self._locations.values()
        allowed = eligible_machines(self._machines, self._spec_template.placement)
        cache.surveyed_machines &= {machine.ray_nodes for machine in self._machines}
        new = [
            machine
            for machine in self._machines
            if machine.ray_nodes not in cache.surveyed_machines
            and (machine in allowed or any(map(machine.is_at, homes)))
        ]
        if self._group_record is None or self._leader == NO_NODE:
            return
        result = cache.disk_survey.poll(
            self._spec_template.data_dir, [machine for machine in new if not machine.is_draining]
        )
        cache.disk_outlives_machine |= {
            place: answer.ground.is_volume for place, answer in result.results_by_machine.items()
        }
        cache.surveyed_machines |= {
            each.ray_nodes
            for each in new
            if each.place in (*result.results_by_machine, *result.machines_without_rayraft)
        }
        cache.machines_without_rayraft |= {
            machine.ray_nodes for machine in new if machine.place in result.machines_without_rayraft
        }
        cache.disks_to_retire |= {
            disk.node: disk
            for disk in result.disks
            if disk.identity is not None
            and disk.identity.cluster_id == self._group_record.cluster_id
            and not disk.identity.removed
            and not self.configuration.has_member(disk.node)
            and disk.node <= self.configuration.highest_id
        }

    def request_machines(self, request: SharedMachineRequest, rules: Rules) -> None:
        """Request a machine from the autoscaler for each member that needs one, because its own is lost or draining."""
        replaced = {old.node for old, new in replacements_in_progress(self.view) if new.machine_up}
        homeless = [
            member.node
            for member in self.view.members
            if not member.machine_up
            and not member.disk_is_on_other_machine
            and member.node not in replaced
            and not self.configuration.has_member(member.replaces_node)  # the node that it replaces is counted
        ]
        if self.view.has_leader and rules.replace_after is None:  # the machine might never be used
            homeless = []
        placement, lost = self._spec_template.placement, {str(self._homes.get(node)) for node in homeless}
        if lost:  # a requested machine that drains before it is used has to be requested again
            lost |= {each.name for each in self._machine_view.machines if each.condition is Condition.DRAINING}
        lack = MachineShortfall.for_new_nodes(len(homeless), self._usable_machines(), placement, self._homes.values())
        request.update(self._cluster.name, lost, lack.selectors(placement), placement.actor_resources)

    def roster(self) -> Roster:
        actors = {node: self._cluster.actor(node) for node in self._cluster.nodes}
        return Roster(actors, self.configuration, self._spec_template.placement, self._homes, self._reports)

    def _usable_machines(self) -> list[Machine]:
        return [machine for machine in self._machines if machine.ray_nodes not in self._cache.machines_without_rayraft]

    # --- the view -----------------------------------------------------------------------------------------------------

    def _build_group_view(self, now: float) -> GroupView:
        nodes = self.configuration.members()
        return GroupView(
            members=tuple(self._build_member(node, now) for node in nodes),
            non_members=tuple(self._build_non_member(node, now) for node in self._cluster.nodes if node not in nodes),
            disks_to_retire=self._cache.disks_to_retire.keys() - {*nodes, *self._cluster.nodes},
            has_leader=self._leader != NO_NODE,
            is_reconfiguring=self.configuration.is_joint,
            is_stuck_on_poison_command=any(status.stuck for status in running_replicas(self._reports).values()),
            preferred_leaders=self.configuration.preferred,
        )

    def _build_member(self, node: NodeId, now: float) -> Member:
        spec = self._cache.specs.get(node)
        home = self._location_of(node)
        condition = self._machine_view.condition_of(node)
        health = self._health(node)
        if health is Health.HEALTHY and condition is Condition.DRAINING:
            health = Health.DRAINING
        machine_up = condition is Condition.UP  # otherwise nothing can be started there
        drain_deadline = self._cache.drain_deadlines.get(node)
        is_searching = self._cache.disk_finder.is_searching(node, is_drained=drain_deadline is not None)
        spares = self._spare_machines(node)
        since = self._cache.condition_since(node, f"{health.value} on {home}", now)
        return Member(
            node=node,
            is_voter=node in self.configuration.voters,
            health=health,
            health_since=since,
            machine_up=machine_up,
            has_spare_machine=bool(spares),
            replaces_node=spec.replaces if spec is not None else NO_NODE,
            replaces_learner=spec is not None and spec.replaces_learner,
            operator_requested=spec is not None and spec.ordered,
            unresponsive_period=self._cache.track_unresponsiveness(
                node, machine_up and self._is_unresponsive(node), now
            ),
            is_leader=node == self._leader,
            disk_is_on_other_machine=self._may_move(node, now - since),
            may_relocate_soon=node in self._node_moves or is_searching,
            disk_outlives_machine=home is not None and self._cache.disk_outlives_machine.get(home, False),
            spare_has_volume=bool(spares) and all(self._cache.disk_outlives_machine.get(each) for each in spares),
            drain_deadline=drain_deadline,
            is_lagging=node in self._lagging_nodes,
            can_be_leader=node not in self.configuration.witnesses,
            disk_is_retired=node in self._reports and self._reports[node].state is NodeState.REMOVED,
            problem=self._describe_problem(node, health, condition),
        )

    def _describe_problem(self, node: NodeId, health: Health, condition: Condition) -> str:
        if condition is Condition.DRAINING:
            return "is on a draining machine"
        if health is Health.DAMAGED:
            return "has a lost or damaged disk"
        if condition is Condition.LOST:
            return "is on a machine that is down"
        return "is not responding" if node not in self._reports else "cannot serve"

    def _is_unresponsive(self, node: NodeId) -> bool:
        """Return whether the node has an actor but responds to neither the supervisor nor any peer.

        If a peer can reach the node, only the supervisor may be partitioned from it.
        """
        heard = any(
            node == other.leader or node in other.answering for other in running_replicas(self._reports).values()
        )
        return node in self._cluster.nodes and node not in self._reports and not heard

    def _location_of(self, node: NodeId) -> Place | None:
        spec = self._cache.specs.get(node)
        return self._locations.get(node) or (spec.home if spec is not None else None)

    def _health(self, node: NodeId) -> Health:
        report = self._reports.get(node)
        if report is None:
            return Health.DOWN if node in self._cluster.nodes else Health.NO_ACTOR
        if report.state is NodeState.BLANK or isinstance(report.error, _DISK_DAMAGE_ERRORS):
            return Health.DAMAGED
        return Health.HEALTHY if report.replica is not None else Health.DOWN

    def _build_non_member(self, node: NodeId, now: float) -> NonMember:
        spec = self._cache.specs.get(node)
        return NonMember(
            node=node,
            was_member=node <= self.configuration.highest_id,
            first_seen_at=self._cache.condition_since(node, "stranger", now),
            replaces_node=spec.replaces if spec is not None else NO_NODE,
        )

    def _location_to_avoid(self, node: NodeId) -> Place | None:
        """Return the machine that a replacement for ``node`` must avoid, because it may be down undetected."""
        return None if self._health(node) is Health.DAMAGED else self._location_of(node)

    def _spare_machines(self, node: NodeId) -> list[Place]:
        """Return the machines that could take a replacement for ``node``."""
        others = {member: home for member, home in self._homes.items() if member != node}
        avoided = self._location_to_avoid(node)
        machines = [machine for machine in self._usable_machines() if avoided is None or not machine.is_at(avoided)]
        if avoided is None and node in self._homes:  # a damaged node gives its resources to its replacement
            machines = with_planned_nodes(machines, [self._homes[node]], each=-1)
        free = {machine.name for machine in view_machines(machines, self._spec_template.placement, others).free}
        return [machine.place for machine in machines if machine.name in free]

    # --- operations ---------------------------------------------------------------------------------------------------

    def snapshot_draining_nodes(self) -> None:
        """Start one snapshot on each node whose machine is draining, because it may return with other packages.

        A thread waits for it, so that it delays neither the transfer of leadership nor a replacement.
        """
        draining = {member.node for member in self.view.members if member.health is Health.DRAINING}
        done = self._cache.snapshotted_for_drain
        done &= draining
        if self.view.has_leader and (nodes := draining - done):
            done |= nodes
            cluster = self._cluster
            group = GroupActors(cluster.name, {node: cluster.actor(node) for node in cluster.nodes}, cluster._binding)
            take, arguments = StopSnapshots(group).take, (DRAIN_SNAPSHOT_SECONDS, nodes)
            threading.Thread(target=take, args=arguments, name="rayraft-drain", daemon=True).start()

    def execute(self, operation: RepairOperation) -> None:
        """Execute the operation. After a failure, the next pass decides again."""
        cluster, node = self._cluster, operation.node
        match operation.action:
            case Action.RECREATE_ACTOR:
                self._recreate_actor(node)
            case Action.MOVE_NODE:
                assert self._group_record is not None
                self._move_node(self._group_record, node)
            case Action.RESTART_PROCESS:
                self._cache.unresponsive_periods[node] = UnresponsivePeriod(
                    time.monotonic(), self._cache.unresponsive_periods[node].kill_count + 1
                )
                restart_process(cluster.actor(node))
            case Action.TRANSFER_LEADERSHIP:
                if (preferred := preferred_leaders_after(self.view, operation)) != self.configuration.preferred:
                    cluster.prefer_leader(*preferred, timeout=REPLY_TIMEOUT_SECONDS)
                cluster.transfer_leadership(operation.successor_node, timeout=CATCH_UP_WAIT_SECONDS)
            case Action.BEGIN_REPLACEMENT:
                new = membership.NewNode(replaces=node, machine_to_avoid=self._location_to_avoid(node))
                with deadline(OPERATION_TIMEOUT_SECONDS):
                    membership.begin_replacement(cluster, new)
            case Action.FINISH_REPLACEMENT:
                self._finish_replacement(node, operation.successor_node)
            case Action.WITHDRAW_REPLACEMENT | Action.REMOVE_LEARNER | Action.REMOVE_WITNESS:
                with contextlib.suppress(membership.MembershipChanged):  # a client may have promoted the node
                    membership.remove_member(cluster, node, OPERATION_TIMEOUT_SECONDS, decided_for=self.configuration)
            case Action.STOP_NON_MEMBER:
                membership.retire(cluster, node, graceful=node in self._reports)
            case Action.RETIRE_DISK:
                disk = self._cache.disks_to_retire.pop(node)
                if disk.identity is not None:
                    retire_disk_remotely(disk.place, disk.directory, node, disk.identity.cluster_id, 30.0)

    def _finish_replacement(self, old: NodeId, new: NodeId) -> None:
        """Swap the nodes, unless ``new`` needs longer to catch up than a pass may wait."""
        if new in self._lagging_nodes:
            try:
                with deadline(CATCH_UP_WAIT_SECONDS):
                    membership.wait_until_caught_up(self._cluster, new)
            except MembershipRefused:
                return
        with deadline(OPERATION_TIMEOUT_SECONDS):
            membership.finish_replacement(self._cluster, old, new)

    def _move_node(self, record: GroupRecord, node: NodeId) -> None:
        spec, known = self._node_moves[node], self._cache.specs.get(node)
        if known is not None:  # it may be in the middle of a replacement
            spec = replace(
                spec, replaces=known.replaces, ordered=known.ordered, replaces_learner=known.replaces_learner
            )
        self._cache.unresponsive_periods.pop(node, None)  # its new process gets the full time to start
        with deadline(OPERATION_TIMEOUT_SECONDS):
            relocate(self._cluster, record, spec, self._expected_locations)

    def _recreate_actor(self, node: NodeId) -> None:
        spec = self._cache.specs.get(node)
        if spec is None:
            home = self._location_of(node)
            if home is None:
                raise NoQuorum(f"no node knows the machine of node {node}")
            spec = spec_from_template(self._spec_template, node, home)
        spec = replace(spec, cluster_id=self._spec_template.cluster_id)
        if node not in list_groups().get(self._cluster.name, ()):  # otherwise its actor was just being replaced
            with contextlib.suppress(NameTaken):
                self._cluster.admit(node, in_group_environment(self._cluster, create_actor, spec))
