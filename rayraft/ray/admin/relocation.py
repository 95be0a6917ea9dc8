"""Moves a node to the machine that now has its disk, keeping its ID and without copying data.

Invariants (`tests/clusters/test_decisions.py` verifies the first three):

1. A node moves only to its own disk, never to a copy or to the disk of another group with the same name.
2. A node moves only to a machine that the placement allows and that has capacity for it.
3. A node stays on a machine that is up, has its disk and is not draining.
4. The old actor is killed first. A process that survives behind a partition still holds the directory's lease
   (`rayraft.storage.guards.directory_lease`), so the new process waits.
5. A plan expires when the record shows a move that is not part of it. Shards plan independently but move each other's
   cohosted nodes, so a mix of two plans could put two members on one machine.
"""

import contextlib
import time
from collections.abc import Collection, Mapping, Sequence, Set
from dataclasses import replace
from pathlib import Path
from typing import Any

from rayraft.errors import LostDisk, NotEnoughMachines, WrongDirectory
from rayraft.raft.types import NodeId
from rayraft.ray.admin.actors import (
    NameTaken,
    actor_running_node,
    replace_actor,
    result_of,
    spec_from_template,
    terminate_actor,
)
from rayraft.ray.admin.environments import in_group_environment
from rayraft.ray.admin.group import GroupActors
from rayraft.ray.discovery.names import Groups, find_nodes, list_groups, shard_number_of
from rayraft.ray.discovery.registry import GroupRecord, find_record, make_record, save_record
from rayraft.ray.machines.disk_survey import Answer, Disk, DiskKind, DiskSurvey, alive_machines, machine_name_in
from rayraft.ray.machines.placement import (
    UNCONSTRAINED_PLACEMENT,
    Machine,
    Place,
    eligible_machines,
    free_machines,
    plan,
)
from rayraft.ray.machines.survey_tasks import BackgroundSurvey, survey
from rayraft.ray.machines.view import Condition, view_machines
from rayraft.ray.process.hosting.handle import HostedNode
from rayraft.ray.spec import NodeReport, NodeSpec, NodeState
from rayraft.util.backoff import Backoff
from rayraft.util.locks import new_lock

DISK_SURVEY_TIMEOUT_SECONDS = 30.0  # timeout for a machine that has responded before
INITIAL_BACKOFF, MAX_BACKOFF = 5.0, 600.0  # seconds until machines without the disk are surveyed again
DISK_SEARCH_TIMEOUT_SECONDS = 90.0  # wait for an unresponsive machine this long before rebuilding the node
DRAINED_SEARCH_TIMEOUT_SECONDS = 10.0  # the same for a node on a drained machine, which cannot wait
NODE_STOP_TIMEOUT_SECONDS = 10.0  # timeout for a node on a draining machine to close its log
_relocation_lock = new_lock()  # an object's shards share hosts


def stranded_nodes(
    homes: Mapping[NodeId, Place],
    reports: Mapping[NodeId, NodeReport],
    actors: Collection[NodeId],
    up: Sequence[Machine],
) -> list[NodeId]:
    """Return the nodes whose disks may be elsewhere, because their machine is down, draining or missing the disk."""
    machines = view_machines(up, UNCONSTRAINED_PLACEMENT, homes)

    def is_stranded(node: NodeId) -> bool:
        if machines.condition_of(node) is not Condition.UP or node not in actors:
            return True
        report = reports.get(node)
        return report is not None and (
            report.state is NodeState.BLANK or isinstance(report.error, (LostDisk, WrongDirectory))
        )

    return [node for node in sorted(homes) if is_stranded(node)]


def plan_moves(
    group: GroupRecord, stranded: Collection[NodeId], disk_survey: DiskSurvey, up: Sequence[Machine]
) -> dict[NodeId, NodeSpec]:
    """Return a new spec for each stranded node whose disk is on another machine. ``up`` lists all live machines."""
    template, homes, moves = group.template, dict(group.places), {}
    disks = {node: _disks_of(group, node, disk_survey) for node in stranded}
    for node in stranded:
        # A live machine has sole ownership of the directory under its name.
        if any(machine.is_at(homes[node]) for machine in up):
            disks[node] = {
                at: disk
                for at, disk in disks[node].items()
                if not _is_in_machine_directory(template, homes[node], disk)
            }
    seen_by = {node: [machine for machine in disk_survey.machines if machine.place in disks[node]] for node in stranded}
    moving = [node for node in stranded if not any(machine.is_at(homes[node]) for machine in seen_by[node])]
    for node in moving:
        del homes[node]
    for node in sorted(moving, key=lambda node: (len(seen_by[node]), node)):
        if len({disk.file for disk in disks[node].values()}) == 1:
            with contextlib.suppress(NotEnoughMachines):
                place = homes[node] = plan(template.group, [node], seen_by[node], template.placement, homes, up)[node]
                moves[node] = replace(spec_from_template(template, node, place), directory=disks[node][place].directory)
    return moves


def _is_in_machine_directory(template: NodeSpec, home: Place, disk: Disk) -> bool:
    """Return whether another machine sees ``disk`` under the name of ``home`` in a ``{machine}`` path."""
    return disk.place != home and machine_name_in(template.data_dir, Path(disk.directory).parent) == home.value


def _disks_of(group: GroupRecord, node: NodeId, disk_survey: DiskSurvey) -> dict[Place, Disk]:
    return {
        disk.place: disk
        for disk in disk_survey.preferred_disks_of_kind(DiskKind.MEMBER)
        if disk.node == node and disk.identity and disk.identity.cluster_id == group.cluster_id and not disk.copied
    }


class DiskFinder:
    """Searches for the disks of a group's stranded nodes. New machines are surveyed immediately, others with
    backoff.
    """

    def __init__(self) -> None:
        # Machines that have not responded yet, and since when.
        self._unresponsive_since: dict[tuple[str, ...], float] = {}
        self._responded_machines: set[tuple[str, ...]] = set()  # surveying these again does not delay a rebuild
        self._survey = BackgroundSurvey()
        # Keyed by a machine's Ray nodes; None if rayraft is not installed there.
        self._survey_results: dict[tuple[str, ...], Answer | None] = {}
        self._stranded_nodes: Collection[NodeId] = ()
        self._backoff = Backoff(INITIAL_BACKOFF, MAX_BACKOFF)

    def is_searching(self, node: NodeId, *, is_drained: bool = False) -> bool:
        """Return whether a machine may still report the disk of ``node``. Unresponsive machines eventually time out."""
        timeout = DRAINED_SEARCH_TIMEOUT_SECONDS if is_drained else DISK_SEARCH_TIMEOUT_SECONDS
        return node in self._stranded_nodes and any(
            time.monotonic() - at < timeout for at in self._unresponsive_since.values()
        )

    def find_moves(
        self, group: GroupRecord, stranded: Collection[NodeId], up: Sequence[Machine]
    ) -> dict[NodeId, NodeSpec]:
        """Survey the candidate machines and return the result of `plan_moves`."""
        now, template = time.monotonic(), group.template
        if stranded != self._stranded_nodes:
            self._responded_machines, self._backoff = set(), Backoff(INITIAL_BACKOFF, MAX_BACKOFF)
        if now >= self._backoff.retry_at:
            self._survey_results, self._stranded_nodes = {}, stranded
            self._backoff.postpone(now)
        staying = [home for node, home in group.places.items() if node not in stranded]
        homes = [machine for machine in up if any(machine.is_at(group.places[node]) for node in stranded)]
        free = free_machines(up, template.placement, staying) if stranded else []
        candidates = [machine for machine in up if not machine.is_draining and (machine in free or machine in homes)]
        new = [machine for machine in candidates if machine.ray_nodes not in self._survey_results]
        disk_survey = self._survey.poll(template.data_dir, new, template.group)
        silent = [
            machine
            for machine in new
            if machine.place not in (*disk_survey.results_by_machine, *disk_survey.machines_without_rayraft)
        ]
        self._responded_machines |= {machine.ray_nodes for machine in new if machine not in silent}
        self._unresponsive_since = {
            key: self._unresponsive_since.get(key, now)
            for key in {each.ray_nodes for each in silent} - self._responded_machines
        }
        self._survey_results |= {
            each.ray_nodes: disk_survey.results_by_machine.get(each.place) for each in new if each not in silent
        }
        answers = {each.place: answer for each in candidates if (answer := self._survey_results.get(each.ray_nodes))}
        # A node whose own machine has not responded waits, because that machine may still have its disk.
        sure = [node for node in stranded if not any(machine.is_at(group.places[node]) for machine in silent)]
        return plan_moves(group, sure, DiskSurvey(answers, candidates), up)


def expected_locations(stored: GroupRecord | None, moves: Mapping[NodeId, NodeSpec]) -> set[tuple[NodeId, Place]]:
    """Return the locations that the record, read as ``stored`` before planning, may hold while ``moves`` run."""
    return {*(stored.places.items() if stored else ()), *((node, spec.home) for node, spec in moves.items())}


def relocate(cluster: GroupActors, group: GroupRecord, spec: NodeSpec, expected: Set[tuple[NodeId, Place]]) -> None:
    """Replace a node's actor according to ``spec``, unless another process has just done so or the plan has expired.

    If the node's host is down, the other shards' nodes on that host move too, provided the new machine has their disks.
    """
    with _relocation_lock:
        node, running = spec.node_id, list_groups()
        old = cluster.actor(node) if node in cluster.nodes else None
        if old != _actor_of(spec, running):
            return
        stored = find_record(spec.group)
        if stored and stored.cluster_id == group.cluster_id and stored.places.items() - expected - group.places.items():
            return
        up = alive_machines(spec.placement.label)
        is_up = any(machine.is_at(group.places[node]) for machine in up)
        moves = [(group, spec)]
        if old is not None and is_up:
            result_of(old.stop.remote(), NODE_STOP_TIMEOUT_SECONDS)
        if isinstance(old, HostedNode) and is_up:
            terminate_actor(cluster.dismiss(node))
            old = None
        elif isinstance(old, HostedNode):
            moves += _cohosted_moves(spec, running, up)
        with contextlib.suppress(NameTaken):
            specs = sorted((spec for _, spec in moves), key=lambda spec: shard_number_of(spec.group))
            process = actor_running_node(old)
            actors = in_group_environment(cluster, replace_actor, process, specs, without=process)
            cluster.admit(node, actors[spec.group, node])
            for record, moved in moves:
                latest = find_record(moved.group) or record
                save_record(
                    make_record(record.template, record.cluster_id, {**latest.places, moved.node_id: moved.home}, up)
                )


def _actor_of(spec: NodeSpec, running: Groups) -> Any:
    return find_nodes(spec.group, running).get(spec.node_id) if spec.group in running else None


def _cohosted_moves(spec: NodeSpec, running: Groups, up: Sequence[Machine]) -> list[tuple[GroupRecord, NodeSpec]]:
    """Return the moves for nodes that share a host with ``spec``'s node and whose disks are on its new machine."""
    target = eligible_machines([machine for machine in up if machine.is_at(spec.home)], spec.placement)
    moves = []
    for name, node in running.nodes_on_same_host(spec.group, spec.node_id):
        if (record := find_record(name)) is not None and node in record.places:
            disk_survey = survey(
                record.template.data_dir, target, DISK_SURVEY_TIMEOUT_SECONDS, strict=False, group=name
            )
            moves += [(record, moved) for moved in plan_moves(record, [node], disk_survey, up).values()]
    return moves
