"""The `events` command."""

import time
from typing import Annotated

import typer

from rayraft.cli.common import (
    HELP_PANEL_MONITORING,
    GroupNameArgument,
    JsonFlag,
    RayAddressOption,
    command,
    echo,
    format_time,
    option,
    print_json,
    stderr_console,
)
from rayraft.cli.run_report import RunRow
from rayraft.connecting import connect
from rayraft.coordination.coordinator_check import is_current_coordinator
from rayraft.errors import RayraftError
from rayraft.machine.coordination.runs import FAILED
from rayraft.ray.admin.cluster import find_cluster
from rayraft.ray.admin.events import MergedEvent, fetch_events
from rayraft.ray.placement_events import MachineNews, is_about_machine
from rayraft.ray.session import ray_session
from rayraft.ray.sharding.cluster import groups_of
from rayraft.util.console import plain
from rayraft.util.text import printable
from rayraft.workflows.flows import Flows

CONNECT_TIMEOUT_SECONDS = 5.0  # short, because `events` must also work on an unavailable group


@command(HELP_PANEL_MONITORING, exit_codes="0 if at least one node responded, 1 if none did, 2 on a usage error.")
def events(
    name: GroupNameArgument,
    hours: Annotated[float, option("HOURS", "Only show events from the last HOURS hours.", min=0)] = 168.0,
    as_json: JsonFlag = False,
    address: RayAddressOption = None,
) -> None:
    """Show a group's recent elections, membership changes, drains, snapshots and failures.

    Each node stores its own events on disk, timestamped by its own clock. This command merges the events of all nodes,
    across all shards of a sharded object. By default it covers the last week, of which a node keeps at most
    10,000 events.
    """
    timeline: list[tuple[MergedEvent, str]] = []
    unreachable: list[tuple[str, int]] = []
    with ray_session(address, local=False):
        clusters = {group: find_cluster(group) for group in groups_of(name)}
        for group, cluster in clusters.items():
            group_events, missing = fetch_events(cluster)
            if group == name:
                group_events += failed_run_events(name)
            timeline += [(event, group) for event in group_events]
            unreachable += [(group, node) for node in missing]
    since = time.time() - hours * 3600
    news = MachineNews()
    timeline = [(event, group) for event, group in sorted(timeline) if news.admits(event.what, event.of_group)]
    timeline = [(event, group) for event, group in timeline if event.time >= since]
    several = len(clusters) > 1
    if as_json:
        print_json([event._asdict() | ({"group": group} if several else {}) for event, group in timeline])
    else:
        for event, group in timeline:
            of_shard = several and not (event.of_group and is_about_machine(event.what))
            source = (f"{group}: " if of_shard else "") + ("" if event.of_group else f"node {event.nodes[0]} ")
            echo(f"{format_time(event.time)}  {source}{' '.join(event.what.split())}")
    for group, node in unreachable:
        source = f"node {node} of {group}" if several else f"node {node}"
        stderr_console.print(plain(f"{source} is unreachable: its events are missing", "yellow"))
    if len(unreachable) == sum(len(cluster.nodes) for cluster in clusters.values()):
        raise typer.Exit(1)


def failed_run_events(name: str) -> list[MergedEvent]:
    """Return an event for each failed workflow run, or an empty list if there are none or the group is down."""
    try:
        with connect(name, timeout=CONNECT_TIMEOUT_SECONDS) as handle:
            failed_runs = dict(Flows(handle).list(state=FAILED)) if is_current_coordinator(handle) else {}
    except RayraftError:
        return []
    failed = [RunRow.from_summary(run, facts) for run, facts in failed_runs.items()]
    return [
        MergedEvent(row.since, [], f"run {printable(row.run)} failed {row.at}".strip() + f": {row.who}", True)
        for row in failed
    ]
