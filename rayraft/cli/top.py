"""The command `top`: a group as it works, or all groups of an object, in a terminal."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from typing import Annotated

import typer
from rich.console import Group as Lines
from rich.live import Live
from rich.text import Text

from rayraft.cli.common import OPERATE, Address, Group, command
from rayraft.cli.groups import GroupStatus, add_node
from rayraft.console import format_duration, format_rate, make_console, table
from rayraft.errors import RayraftError
from rayraft.machine.steps import OF_LEADER
from rayraft.ray.cluster import find_cluster
from rayraft.ray.names import list_groups
from rayraft.ray.operate.actors import side_by_side
from rayraft.ray.session import ray_session
from rayraft.ray.spread.cluster import groups_of

COLUMNS = ("node", "state", "role", "lag", "commands", "reads", "memory", "disk", "machine")
OF_GROUPS = ("group", "running", "leader", "commands", "reads", "median", "99 of 100", "memory", "disk")
UNKNOWN = GroupStatus({})  # a group before its first reports


@command(OPERATE, exit_codes="0 when the group was found, 1 when not, 2 for a wrong argument, 130 after Ctrl-C.")
def top(
    name: Group,
    interval: Annotated[
        float, typer.Option("--interval", metavar="SECONDS", min=0.1, help="Time between two looks.")
    ] = 1.0,
    address: Address = None,
) -> None:
    """Show a group as it works, until Ctrl-C: rates, times, and how each node is.

    Where the output is no terminal, it is shown once. Rates and times are those since the last look.

      commands  requests that the node has applied, a second
      reads     packets of queries that it has answered, a second
      lag       commands of the group that it has not applied yet

    Of an object that is spread over several groups, each line is one of these:

      commands, reads    of its leader, and of all its nodes
      median, 99 of 100  how long half of the requests took at most, and 99 of 100
    """
    console = make_console()
    with ray_session(address, local=False):
        before, polled = _fetch_status(name), time.monotonic()
        with Live(console=console, auto_refresh=False, screen=console.is_terminal) as live:
            while True:
                time.sleep(max(0.0, polled + interval - time.monotonic()))
                polled = time.monotonic()
                try:
                    now = _fetch_status(name)
                except RayraftError as error:
                    if not console.is_terminal:
                        raise
                    live.update(_timed(str(error), "red"), refresh=True)
                    continue
                if len(now) > 1:
                    shown = page_of_groups(name, before, now)
                else:
                    [(part, group)] = now.items()
                    shown = page(part, before.get(part, UNKNOWN), group)
                live.update(shown, refresh=True)
                if not console.is_terminal:
                    return
                before = now


def _fetch_status(name: str) -> dict[str, GroupStatus]:
    """Return the status of the group, or of each group of an object."""
    running = list_groups()
    clusters = [find_cluster(group, running) for group in groups_of(name, running)]
    return dict(side_by_side(lambda cluster: (cluster.name, GroupStatus(cluster.status(), time.monotonic())), clusters))


def page_of_groups(name: str, before: Mapping[str, GroupStatus], now: Mapping[str, GroupStatus]) -> Lines:
    """Return what is shown of an object that is spread over several groups: a line for each."""
    found = table("", *OF_GROUPS)
    for column in found.columns:
        column.min_width = 7  # so that they stay where they are
    commands, reads, troubles = 0.0, 0.0, []
    for part, group in now.items():
        earlier = before.get(part, UNKNOWN)
        read = sum(traffic.reads for node in group.running if (traffic := group.traffic(earlier, node)))
        led = group.traffic(earlier, group.leader)
        reads += read
        commands += led.commands if led else 0.0
        rates = format_rate(led.commands) if led else "-", format_rate(read)
        times = (format_duration(led.median), format_duration(led.p99)) if led else ("-", "-")
        group.add_to(found, part, *rates, *times, group.total_size("memory"), group.total_size("disk"))
        troubles += group.trouble_lines(f"{part}: ")
    headline = f"{name}: {len(now)} groups answer {format_rate(commands)} commands and {format_rate(reads)} reads"
    if leaderless := [part for part, group in now.items() if group.leader is None]:
        headline += f"; no leader, so no service: {', '.join(leaderless)}"
    return Lines(_timed(headline), found, *map(Text.from_markup, troubles))


def page(name: str, before: GroupStatus, now: GroupStatus) -> Lines:
    """Return what is shown of a group."""
    found = table("", *COLUMNS)
    for column in found.columns:
        column.min_width = 8  # so that they stay where they are
    for node, row in now.rows.items():
        traffic = now.traffic(before, node)
        commands, reads = (format_rate(traffic.commands), format_rate(traffic.reads)) if traffic else (None, None)
        add_node(found, COLUMNS, row | {"commands": commands, "reads": reads})
    head = [_timed(f"{name}: {_headline(before, now)}")]
    if now.steps:
        steps = ", ".join(f"{step} {format_duration(getattr(now.steps, step))}" for step in OF_LEADER)
        head.append(Text(f"its steps on average: {steps}"))
    return Lines(*head, found, *map(Text.from_markup, now.trouble_lines()))


def _headline(before: GroupStatus, now: GroupStatus) -> str:
    if now.leader is None:
        return "no leader, so it does not serve"
    leads, traffic = f"node {now.leader} leads", now.traffic(before, now.leader)
    if traffic is None:
        return leads
    if math.isnan(traffic.median):
        return f"{leads}, no commands"
    median, p99 = format_duration(traffic.median), format_duration(traffic.p99)
    return f"{leads} and answers {format_rate(traffic.commands)}; a request takes {median}, 99 of 100 at most {p99}"


def _timed(line: str, style: str = "") -> Text:
    return Text(f"{time.strftime('%H:%M:%S')}  {line}", style=style)
