"""Find where an object's nodes keep their data, and describe what a membership change leaves behind."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from rayraft.errors import NoSuchGroup
from rayraft.raft.types import NodeId
from rayraft.ray.admin.cluster import Cluster, find_cluster
from rayraft.ray.admin.locations import current_group_record
from rayraft.ray.discovery.names import list_groups, object_name_of
from rayraft.ray.machines.disk_survey import directory_of
from rayraft.ray.machines.placement import Place
from rayraft.ray.reports import node_locations, nodes_in_slow_command, received_reports, status_with_newest_log
from rayraft.ray.spec import NodeState


@dataclass(frozen=True, slots=True)
class NodeHome:
    machine: Place | None  # None if neither the nodes nor the Ray head know it
    directory: str  # empty if unknown
    is_up: bool


def node_homes(group: Cluster) -> dict[NodeId, NodeHome]:
    """Return the home of each member and of each other node that has an actor, even if it is down."""
    reports = group.status()
    received = received_reports(reports)
    record = current_group_record(group.name, reports)
    machines = node_locations(received.values(), record)
    newest = status_with_newest_log(reports)
    members = newest.configuration.members() if newest else []
    homes = {}
    for node in sorted({*members, *reports}):
        machine = machines.get(node)
        if node in received:
            is_voting = received[node].state in (NodeState.RUNNING, NodeState.DIVERGED)
            homes[node] = NodeHome(machine, received[node].directory, is_up=is_voting)
            continue
        directory = ""
        if record is not None and machine is not None:
            directory = directory_of(record.template.data_dir, machine, node)
        homes[node] = NodeHome(machine, directory, is_up=node in nodes_in_slow_command(reports))
    return homes


def machines_in_use(name: str) -> set[Place | None]:
    """Return the machines of all shards of the object that ``name`` belongs to. None stands for unknown ones."""
    running = list_groups()
    machines: set[Place | None] = set()
    for group in running:
        if object_name_of(group) == object_name_of(name):
            try:
                machines.update(home.machine for home in node_homes(find_cluster(group, running)).values())
            except NoSuchGroup:  # a reshard has just shut this shard down
                continue
    return machines


def describe_removed_node(node: NodeId, home: NodeHome) -> str:
    machine = "its machine" if home.machine is None else home.machine
    where = f"in {home.directory} on {machine}" if home.directory else f"on {machine}"
    if home.is_up:
        return f"removed node {node}; its data remains {where}"
    return f"removed node {node}, which was down; any data that it had remains {where}"


def free_machines(vacated: Collection[Place], in_use: Collection[Place | None]) -> list[str]:
    """Return the machines that nodes have left, and that certainly hold no other node of their object."""
    return [] if None in in_use else sorted({str(machine) for machine in vacated if machine not in in_use})


def describe_vacated_machines(name: str, vacated: Collection[Place], in_use: Collection[Place | None]) -> list[str]:
    """Say which of the machines that nodes have left are free, and which still have a node of the object ``name``."""
    unused = sorted({str(machine) for machine in vacated if machine not in in_use})
    used = sorted({str(machine) for machine in vacated if machine in in_use})
    lines = []
    if free := free_machines(vacated, in_use):
        lines.append(f"now free, with no node of {name}: {', '.join(free)}")
    elif unused:
        lines.append(f"may still be in use, because a node of {name} is on an unknown machine: {', '.join(unused)}")
    if used:
        lines.append(f"still in use by {name}: {', '.join(used)}")
    return lines


def list_nodes(nodes: Collection[NodeId], homes: Mapping[NodeId, NodeHome]) -> str:
    """List node IDs with their machines, such as ``1 (on m1), 2 (on m2)``."""
    machines = {node: home.machine for node, home in homes.items() if home.machine is not None}
    return ", ".join(f"{node} (on {machines[node]})" if node in machines else str(node) for node in nodes)
