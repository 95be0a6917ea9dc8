"""Commands that change a group's members: `scale`, `replace` and `remove`."""

import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Final

from rayraft.cli.common import (
    HELP_PANEL_ESSENTIALS,
    HELP_PANEL_OPERATIONS,
    GroupNameArgument,
    JsonFlag,
    RayAddressOption,
    TimeoutOption,
    argument,
    check_node_count,
    command,
    echo,
    fail,
    option,
    print_json,
    warn,
)
from rayraft.cli.node_homes import (
    NodeHome,
    describe_removed_node,
    describe_vacated_machines,
    free_machines,
    list_nodes,
    machines_in_use,
    node_homes,
)
from rayraft.cli.progress import progress_line
from rayraft.errors import BadConfiguration
from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.admin.deadlines import poll
from rayraft.ray.discovery.names import is_shard, object_name_of
from rayraft.ray.machines.placement import Place
from rayraft.ray.session import ray_session
from rayraft.ray.sharding.object_cluster import find_groups
from rayraft.util.text import counted

VOTER_RETURN_SECONDS: Final = 10.0  # a voter whose process is only restarting does not count as down

ShardOrGroupArgument = Annotated[str, argument("NAME", "Name of the group, or of one shard, such as kv#1.")]
NodeTimeoutOption = Annotated[
    float, option("SECONDS", "Timeout for the change. Increase it for gigabytes of data.", min=1.0)
]
# Text, so that an error can list the group's nodes whatever was given.
NodeArgument = Annotated[str, argument("NODE", "ID of the node, as shown by `rayraft status`.")]


@command(
    HELP_PANEL_ESSENTIALS, exit_codes="0 on success, 1 on failure or if a voter is still down, 2 on a usage error."
)
def scale(
    name: GroupNameArgument,
    nodes: Annotated[int, argument("N", "New number of nodes: 1, 3, 5, 7 or 9.", callback=check_node_count)],
    timeout: TimeoutOption = 600.0,
    address: RayAddressOption = None,
    as_json: JsonFlag = False,
) -> None:
    """Change the number of nodes without downtime.

    New nodes catch up as learners before they vote. Voters that are down or on draining machines are removed first,
    and otherwise replaced if a machine is free. Prints the resulting voters, where the data of each removed node
    remains, and which machines are now free. If the command is interrupted, run it again.
    """
    outcome = Outcome(name)
    with ray_session(address, local=False):
        # A reshard may add shards of the old size meanwhile.
        while groups := [group for group in find_groups(name) if group._display_name not in outcome.groups]:
            for group in groups:
                before = node_homes(group)
                with progress_line(_shard_prefix(group)) as progress:
                    configuration = group.scale(nodes, timeout=timeout, on_progress=progress)
                outcome.report_group(group, configuration, before, VOTER_RETURN_SECONDS)
        outcome.report_machines()
    if as_json:
        print_json(outcome.to_json())
    if outcome.problems:
        fail(". ".join(outcome.problems))


@command(HELP_PANEL_OPERATIONS)
def replace(
    name: ShardOrGroupArgument,
    node: NodeArgument,
    machine: Annotated[
        str | None,
        option(
            "MACHINE",
            "Label, address or hostname of the new node's machine. Default: a free machine, or else that of NODE.",
            "--machine",
        ),
    ] = None,
    directory: Annotated[
        Path | None, option("DIR", "An empty directory for the new node. Default: one in the group's data_dir.")
    ] = None,
    timeout: NodeTimeoutOption = 600.0,
    address: RayAddressOption = None,
    as_json: JsonFlag = False,
) -> None:
    """Replace a node with a new one, or move it to another machine.

    NODE may be down, or be the leader. The new node gets a new ID, and copies the data before NODE is removed. Prints
    where the old data remains, and whether its machine is now free. If the command is interrupted, run it again.
    """
    with ray_session(address, local=False):
        group = _find_single_group(name)
        before = node_homes(group)
        old = _parse_member(group, node, before)
        with progress_line() as progress:
            progress(f"starting a replacement for node {old}")
            new = group.replace_node(old, machine=machine, directory=directory, timeout=timeout)
        echo(f"replaced node {old} with node {list_nodes([new], node_homes(group))}")
        outcome = _report_change(group, before)
    if as_json:
        print_json({**outcome.to_json(), "new_node": new})


@command(HELP_PANEL_OPERATIONS)
def remove(
    name: ShardOrGroupArgument,
    node: NodeArgument,
    timeout: NodeTimeoutOption = 600.0,
    address: RayAddressOption = None,
    as_json: JsonFlag = False,
) -> None:
    """Remove a node from its group, and keep its data on disk.

    NODE may be down, or be the leader. The group shrinks, so it may tolerate fewer failures: to keep its size, use
    `rayraft replace`. A removed node cannot rejoin. Prints where its data remains, and whether its machine is now free.
    """
    with ray_session(address, local=False):
        group = _find_single_group(name)
        before = node_homes(group)
        group.remove_node(_parse_member(group, node, before), timeout=timeout)
        outcome = _report_change(group, before)
    if as_json:
        print_json(outcome.to_json())


def _find_single_group(name: str) -> Cluster:
    groups = find_groups(name)
    if len(groups) > 1:
        shards = ", ".join(group._display_name for group in groups)
        raise BadConfiguration(f"{name!r} is sharded, and each shard has its own nodes: name one of {shards}")
    return groups[0]


def _parse_member(group: Cluster, text: str, homes: Mapping[NodeId, NodeHome]) -> NodeId:
    members = group.configuration().members()
    if text not in map(str, members):
        raise BadConfiguration(
            f"{group._display_name!r} has no node {text!r}: use one of the IDs {list_nodes(members, homes)}"
        )
    return int(text)


def _shard_prefix(group: Cluster) -> str:
    return f"{group._display_name}: " if is_shard(group._display_name) else ""


class Outcome:
    """Prints the result of changing the members of an object's groups, and collects it for --json."""

    def __init__(self, name: str) -> None:
        self._name = object_name_of(name)
        self.groups: dict[str, dict[str, Any]] = {}
        self.problems: list[str] = []
        self._vacated: set[Place] = set()
        self._free: list[str] = []

    def report_group(
        self, group: Cluster, configuration: Configuration, before: Mapping[NodeId, NodeHome], wait_s: float
    ) -> None:
        """Print the voters and the nodes that are gone. Voters that stay down for ``wait_s`` seconds are a problem."""
        voters = configuration.voters
        echo(f"{group._display_name} has {counted(len(voters), 'voter')}: {', '.join(map(str, voters))}")
        remaining = {*configuration.members(), *group.nodes}
        removed = {node: home for node, home in before.items() if node not in remaining}
        for node, home in removed.items():
            echo(_shard_prefix(group) + describe_removed_node(node, home))
        self._vacated |= {home.machine for home in removed.values() if home.machine is not None}
        rows = [_removed_json(node, home) for node, home in removed.items()]
        self.groups[group._display_name] = {"voters": voters, "removed": rows}
        if problem := _describe_down_voters(group, configuration, wait_s):
            self.problems.append(problem)

    def report_machines(self) -> None:
        if self._vacated:
            in_use = machines_in_use(self._name)
            self._free = free_machines(self._vacated, in_use)
            for line in describe_vacated_machines(self._name, self._vacated, in_use):
                echo(line)

    def to_json(self) -> dict[str, Any]:
        return {"name": self._name, "groups": self.groups, "free_machines": self._free, "warnings": self.problems}


def _removed_json(node: NodeId, home: NodeHome) -> dict[str, Any]:
    machine = None if home.machine is None else str(home.machine)
    return {"node": node, "machine": machine, "directory": home.directory or None, "was_up": home.is_up}


def _report_change(group: Cluster, before: Mapping[NodeId, NodeHome]) -> Outcome:
    """Print the result of changing one node. Other voters that are down do not make that change a failure."""
    outcome = Outcome(group.name)
    outcome.report_group(group, group.configuration(), before, wait_s=0.0)
    outcome.report_machines()
    for problem in outcome.problems:
        warn(problem)
    return outcome


def _describe_down_voters(group: Cluster, configuration: Configuration, wait_s: float) -> str:
    """Name the voters that stay down for ``wait_s`` seconds, and the remedy. Return "" if all are up."""
    for _ in poll(wait_s, pause=0.5):
        homes = node_homes(group)
        down = [node for node in configuration.voters if node not in homes or not homes[node].is_up]
        if not down:
            return ""
    name = group._display_name
    return (
        f"{name} has {counted(len(down), 'voter')} down: {list_nodes(down, homes)}. See why with `rayraft status "
        f"{shlex.quote(name)}`, or run `rayraft replace {shlex.quote(name)} {down[0]}`"
    )
