"""Commands that show groups once: `list` and `status`."""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec
import typer
from rich.markup import escape

from rayraft.cli.common import OPERATE, Address, AsJson, Group, command, out, print_json, print_table
from rayraft.cli.groups import IN_GROUP, OF_LOG, OF_PROCESS, GroupStatus, add_node
from rayraft.console import make_console, table
from rayraft.errors import BadConfiguration
from rayraft.ray.cluster import find_cluster
from rayraft.ray.names import list_groups, number_of
from rayraft.ray.placement import MACHINE_LABEL, majority_zone, zones_of
from rayraft.ray.session import ray_session
from rayraft.ray.spread.cluster import ShardedCluster, groups_of
from rayraft.ray.supervision import Supervision
from rayraft.ray.survey import alive_machines


@command(OPERATE, "list")
def list_(address: Address = None, as_json: AsJson = False) -> None:
    """List the groups that run, and their nodes."""
    with ray_session(address, local=False):
        groups = list_groups()
    if as_json:
        print_json(groups)
    elif not groups:
        typer.echo("no groups run in this Ray cluster")
    else:
        print_table(("group", "nodes"), [(name, ", ".join(map(str, nodes))) for name, nodes in groups.items()])


@command(OPERATE, exit_codes="0 when the group was found, also if nodes are down; 1 when not; 2 for a wrong argument.")
def status(name: Group, address: Address = None, as_json: AsJson = False) -> None:
    """Show how each node of a group is, and what is wrong.

    Prints three tables, then a line for each problem. Lines that begin with "supervisor" say what is done about it: the
    supervisor is an actor that replaces nodes which are gone.

      state   running; stuck: see `rayraft skip --help`; diverged: its copy was
              wrong and is being rebuilt; failed: see the line below the tables
      member  voter; learner: copies only; witness: votes, but has no data
      role    leader: all commands go through it; follower; candidate
      lag     commands of the group that the node has not applied yet
      first   where the log on its disk begins; last: where it ends
      nice    priority of its process, from -20 (served first) to 19
    """
    with ray_session(address, local=False):
        groups = groups_of(name)
        if len(groups) > 1:
            wanted = ShardedCluster(name).table().groups
            statuses = {group: GroupStatus(find_cluster(group).status()) for group in groups}
            _show_spread(name, statuses, wanted, _zone_warnings(statuses), as_json)
        else:
            cluster = find_cluster(groups[0])
            found = GroupStatus(cluster.status())
            _show_group(name, found, cluster.supervision(), _zone_warnings({name: found}), as_json)


def _zone_warnings(groups: Mapping[str, GroupStatus]) -> list[str]:
    """Return a line for each group that would lose its majority with one zone."""
    try:
        machines = alive_machines(MACHINE_LABEL)
    except BadConfiguration as error:  # two machines have one name
        return [str(error)]
    warnings = []
    for name, group in groups.items():
        zones = zones_of(group.voters, machines)
        if zone := majority_zone(group.voters, zones):
            count = sum(each == zone for each in zones.values())
            warnings.append(
                f"zone {zone} holds {count} of the {len(group.voters)} voters of {name}, so losing it "
                "stops the group: move nodes to other zones with replace_node(node, machine=...)"
            )
    return warnings


def _show_group(
    name: str, group: GroupStatus, supervision: Supervision | Exception | None, warnings: list[str], as_json: bool
) -> None:
    if as_json:
        supervisor = {"error": f"no answer: {supervision}"} if isinstance(supervision, Exception) else supervision
        print_json(
            {
                "group": name,
                "nodes": [*group.rows.values()],
                "supervisor": msgspec.to_builtins(supervisor),
                "warnings": warnings,
            }
        )
        return
    for title, columns in ((f"group {name}", IN_GROUP), ("log", OF_LOG), ("processes", OF_PROCESS)):
        found = table(title, *columns)
        for row in group.rows.values():
            add_node(found, columns, row)
        make_console().print(found)
    for line in group.trouble_lines():
        out.print(line)
    _print_warnings(warnings)
    for line in _supervisor_lines(supervision, group.running):
        typer.echo(f"supervisor: {line}")


def _show_spread(name: str, groups: Mapping[str, GroupStatus], wanted: int, warnings: list[str], as_json: bool) -> None:
    """Show a line for each group of an object that is spread over several. ``wanted`` of them are to have keys."""
    if as_json:
        print_json(
            {
                "object": name,
                "groups": {part: [*group.rows.values()] for part, group in groups.items()},
                "warnings": warnings,
            }
        )
        return
    found = table(f"{name}, spread over {wanted} groups", "group", "running", "leader", "machine", "applied", "disk")
    for part, group in groups.items():
        leader = {"machine": "-", "applied": "-"} if group.leader is None else group.rows[group.leader]
        group.add_to(found, part, leader["machine"], leader["applied"], group.total_size("disk"))
    make_console().print(found)
    for part, group in groups.items():
        for line in group.trouble_lines(f"{part}: "):
            out.print(line)
    _print_warnings(warnings)
    for part in groups:
        if number_of(part) >= wanted:
            typer.echo(f"{part} ends when it has no keys left, and no program is connected to it")
    out.print(f"[dim]rayraft status '{escape(next(iter(groups)))}' shows one of them[/]")


def _print_warnings(warnings: list[str]) -> None:
    for warning in warnings:
        out.print(f"[yellow]warning:[/] {escape(warning)}")


def _supervisor_lines(found: Supervision | Exception | None, well: Collection[int]) -> list[str]:
    """Return what the supervisor did last, and why it does not do more.

    Its notes may be some seconds old: those about nodes that are ``well`` by now are left out.
    """
    if found is None:
        return ["there is none, so lost nodes are not replaced; rayraft.start starts one"]
    if isinstance(found, Exception):
        return [f"no answer: {found}"]
    about = [*found.about, *[0] * len(found.notes)]
    notes = [note for note, node in zip(found.notes, about, strict=False) if node not in well]
    return [*found.steps[-3:], *notes, *([found.error] if found.error else [])]
