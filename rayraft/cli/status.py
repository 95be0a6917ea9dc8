"""The `list` and `status` commands."""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec
import typer
from rich.markup import escape

from rayraft.cli.common import (
    HELP_PANEL_OPERATIONS,
    GroupNameArgument,
    JsonFlag,
    RayAddressOption,
    command,
    print_json,
    print_table,
    stdout_console,
)
from rayraft.cli.groups import LOG_COLUMNS, MEMBER_COLUMNS, PROCESS_COLUMNS, GroupStatus, add_node_row, column_headers
from rayraft.console import make_console, make_table
from rayraft.errors import BadConfiguration
from rayraft.ray.cluster import find_cluster
from rayraft.ray.names import list_groups, shard_number_of
from rayraft.ray.placement import MACHINE_LABEL, majority_zone, zones_of
from rayraft.ray.session import ray_session
from rayraft.ray.spread.cluster import ShardedCluster, groups_of
from rayraft.ray.supervision import Supervision
from rayraft.ray.survey import alive_machines


@command(HELP_PANEL_OPERATIONS, "list")
def list_(address: RayAddressOption = None, as_json: JsonFlag = False) -> None:
    """List the running groups and their nodes."""
    with ray_session(address, local=False):
        groups = list_groups()
    if as_json:
        print_json(groups)
    elif not groups:
        typer.echo("no groups are running in this Ray cluster")
    else:
        print_table(("group", "nodes"), [(name, ", ".join(map(str, nodes))) for name, nodes in groups.items()])


@command(
    HELP_PANEL_OPERATIONS,
    exit_codes="0 if the group exists (even with nodes down), 1 if it does not, 2 on a usage error.",
)
def status(name: GroupNameArgument, address: RayAddressOption = None, as_json: JsonFlag = False) -> None:
    """Show the state of each node in a group, and any problems.

    Prints tables for membership, the log and the processes, then the state of the archive, if any, and one line per
    problem. Lines that start with "supervisor" come from the actor that replaces lost nodes, and show what it is doing.

      state   running; no answer (unreachable); stuck (see `rayraft skip`);
              diverged (being rebuilt); failed (see the error below the tables)
      member  voter; learner (does not vote); witness (votes, holds no replica)
      role    leader, follower or candidate
      lag     committed log entries that the node has not applied yet
      first   first and last index of the log entries on disk
      nice    process priority, from -20 (highest) to 19 (lowest)
    """
    with ray_session(address, local=False):
        groups = groups_of(name)
        if len(groups) > 1:
            shards = ShardedCluster(name).table().groups
            statuses = {group: GroupStatus(find_cluster(group).status()) for group in groups}
            warnings = [warning for part, group in statuses.items() for warning in group.memory_warnings(f"{part}: ")]
            _show_sharded_object(name, statuses, shards, _zone_failure_warnings(statuses) + warnings, as_json)
        else:
            cluster = find_cluster(groups[0])
            group_status = GroupStatus(cluster.status())
            warnings = _zone_failure_warnings({name: group_status}) + group_status.memory_warnings()
            _show_group(name, group_status, cluster.supervision(), warnings, as_json)


def _zone_failure_warnings(groups: Mapping[str, GroupStatus]) -> list[str]:
    """Return a warning for each group that would lose its quorum if a single zone failed."""
    try:
        machines = alive_machines(MACHINE_LABEL)
    except BadConfiguration as error:  # two machines have the same name
        return [str(error)]
    warnings = []
    for name, group in groups.items():
        zones = zones_of(group.voter_machines, machines)
        if zone := majority_zone(group.voter_machines, zones):
            count = sum(each == zone for each in zones.values())
            warnings.append(
                f"zone {zone} holds {count} of the {len(group.voter_machines)} voters of {name}, so losing it "
                "stops the group: move nodes to other zones with replace_node(node, machine=...)"
            )
    return warnings


def _show_group(
    name: str, group: GroupStatus, supervision: Supervision | Exception | None, warnings: list[str], as_json: bool
) -> None:
    if as_json:
        supervisor = {"error": f"unreachable: {supervision}"} if isinstance(supervision, Exception) else supervision
        print_json(
            {
                "group": name,
                "nodes": [*group.rows_by_node.values()],
                "archive": group.archive,
                "supervisor": msgspec.to_builtins(supervisor),
                "warnings": warnings,
            }
        )
        return
    for title, columns in ((f"group {name}", MEMBER_COLUMNS), ("log", LOG_COLUMNS), ("processes", PROCESS_COLUMNS)):
        output = make_table(title, *column_headers(columns))
        for row in group.rows_by_node.values():
            add_node_row(output, columns, row)
        make_console().print(output)
    for line in (*group.disk_state_lines(), *group.archive_lines(), *group.problem_lines()):
        stdout_console.print(line)
    _print_warnings(warnings)
    for line in _supervisor_activity_lines(supervision, group.running_nodes):
        typer.echo(f"supervisor: {line}")


def _show_sharded_object(
    name: str, groups: Mapping[str, GroupStatus], shards: int, warnings: list[str], as_json: bool
) -> None:
    """Show one line per shard of a sharded object. ``shards`` is the target number of shards."""
    if as_json:
        print_json(
            {
                "object": name,
                "groups": {part: [*group.rows_by_node.values()] for part, group in groups.items()},
                "archives": {part: group.archive for part, group in groups.items()},
                "warnings": warnings,
            }
        )
        return
    output = make_table(f"{name} ({shards} shards)", "shard", "nodes up", "leader", "machine", "applied index", "disk")
    for part, group in groups.items():
        leader = {"machine": "-", "applied": "-"} if group.leader is None else group.rows_by_node[group.leader]
        group.add_summary_row(output, part, leader["machine"], leader["applied"], group.total_size("disk"))
    make_console().print(output)
    for part, group in groups.items():
        prefix = f"{part}: "
        for line in (*group.disk_state_lines(prefix), *group.archive_lines(prefix), *group.problem_lines(prefix)):
            stdout_console.print(line)
    _print_warnings(warnings)
    for part in groups:
        if shard_number_of(part) >= shards:
            typer.echo(f"{part} will shut down once it has no keys and no connected clients")
    stdout_console.print(f"[dim]for details on a shard, run: rayraft status '{escape(next(iter(groups)))}'[/]")


def _print_warnings(warnings: list[str]) -> None:
    for warning in warnings:
        stdout_console.print(f"[yellow]warning:[/] {escape(warning)}")


def _supervisor_activity_lines(supervision: Supervision | Exception | None, healthy: Collection[int]) -> list[str]:
    """Return the latest actions of the supervisor, which replaces lost nodes, and its reasons for waiting.

    Its status can be a few seconds old, so messages about nodes that are now ``healthy`` are omitted.
    """
    if supervision is None:
        return ["not running, so lost nodes are not replaced; rayraft.start starts one"]
    if isinstance(supervision, Exception):
        return [f"unreachable: {supervision}"]
    about = [*supervision.about, *[0] * len(supervision.notes)]
    notes = [note for note, node in zip(supervision.notes, about, strict=False) if node not in healthy]
    return [*supervision.steps[-3:], *notes, *([supervision.error] if supervision.error else [])]
