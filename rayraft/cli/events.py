"""The `events` command."""

from __future__ import annotations

import time
from typing import Annotated

import typer
from rich.markup import escape

from rayraft.cli.common import OPERATE, Address, AsJson, Group, command, err, format_time, print_json
from rayraft.cli.flows import events_of_runs
from rayraft.ray.cluster import find_cluster
from rayraft.ray.operate.events import Happened, events_of
from rayraft.ray.session import ray_session
from rayraft.ray.spread.cluster import groups_of


@command(OPERATE, exit_codes="0 if at least one node responded, 1 if none did, 2 on a usage error.")
def events(
    name: Group,
    hours: Annotated[
        float, typer.Option(metavar="HOURS", min=0, help="Only show events from the last HOURS hours.")
    ] = 168.0,
    as_json: AsJson = False,
    address: Address = None,
) -> None:
    """Show a group's recent events: elections, membership changes, snapshots and failures.

    Each node stores its own events on disk, timestamped by its own clock. This command merges the events of all nodes,
    across all shards of a sharded object. By default it covers the last week.
    """
    found: list[tuple[Happened, str]] = []
    silent: list[tuple[str, int]] = []
    with ray_session(address, local=False):
        clusters = {group: find_cluster(group) for group in groups_of(name)}
        for group, cluster in clusters.items():
            happened, missing = events_of(cluster)
            if group == name:
                happened += events_of_runs(name)
            found += [(event, group) for event in happened]
            silent += [(group, node) for node in missing]
    since = time.time() - hours * 3600
    found = sorted((event, group) for event, group in found if event.time >= since)
    several = len(clusters) > 1
    if as_json:
        print_json([event._asdict() | ({"group": group} if several else {}) for event, group in found])
    else:
        for event, group in found:
            who = (f"{group}: " if several else "") + ("" if event.of_group else f"node {event.nodes[0]} ")
            typer.echo(f"{format_time(event.time)}  {who}{' '.join(event.what.split())}")
    for group, node in silent:
        who = f"node {node} of {group}" if several else f"node {node}"
        err.print(f"[yellow]{escape(who)} is unreachable: its events are missing[/]")
    if len(silent) == sum(len(cluster.nodes) for cluster in clusters.values()):
        raise typer.Exit(1)
