"""The command `top`: a group as it works, or all groups of an object, in a terminal."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Annotated, Any

import typer
from rich.console import Group as Lines
from rich.live import Live
from rich.markup import escape
from rich.text import Text

from rayraft.cli.common import OPERATE, Address, Group, command
from rayraft.cli.groups import add_node, format_trouble, leader_of, status_rows, troubles
from rayraft.cli.looks import Reports
from rayraft.console import format_duration, format_rate, format_size, make_console, table
from rayraft.errors import RayraftError
from rayraft.machine.steps import OF_LEADER
from rayraft.ray.cluster import Cluster, find_cluster
from rayraft.ray.names import list_groups
from rayraft.ray.operate.actors import side_by_side
from rayraft.ray.session import ray_session
from rayraft.ray.spec import NodeReport
from rayraft.ray.spread.cluster import groups_of

COLUMNS = ("node", "state", "role", "lag", "commands", "reads", "memory", "disk", "machine")
OF_GROUPS = ("group", "running", "leader", "commands", "reads", "median", "99 of 100", "memory", "disk")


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
        before, looked = _fetch_status(name), time.monotonic()
        with Live(console=console, auto_refresh=False, screen=console.is_terminal) as live:
            while True:
                time.sleep(max(0.0, looked + interval - time.monotonic()))
                looked = time.monotonic()
                try:
                    now = _fetch_status(name)
                except RayraftError as error:
                    if not console.is_terminal:
                        raise
                    live.update(Text(f"{time.strftime('%H:%M:%S')}  {error}", style="red"), refresh=True)
                    continue
                if len(now) > 1:
                    shown = page_of_groups(name, before, now)
                else:
                    [(group, look)] = now.items()
                    shown = page(group, before.get(group, Reports(look.at, {})), look)
                live.update(shown, refresh=True)
                if not console.is_terminal:
                    return
                before = now


def _fetch_status(name: str) -> dict[str, Reports]:
    """Look at the group, or at each group of an object."""
    running = list_groups()
    clusters = [find_cluster(group, running) for group in groups_of(name, running)]

    def status_of(cluster: Cluster) -> Reports:
        reports = cluster.status()
        return Reports(time.monotonic(), reports)

    looks = side_by_side(status_of, clusters)
    return {cluster.name: look for cluster, look in zip(clusters, looks, strict=True)}


def page_of_groups(name: str, before: Mapping[str, Reports], now: Mapping[str, Reports]) -> Lines:
    """Return what is shown of an object that is spread over several groups: a line for each."""
    found = table("", *OF_GROUPS)
    for column in found.columns:
        column.min_width = 7  # so that they stay where they are
    commands, reads, wrong, leaderless = 0.0, 0.0, [], []
    for group, look in now.items():
        rows = status_rows(look.reports)
        leader, up = leader_of(rows), [row for row in rows if row["state"] == "running"]
        done = {row["node"]: look.since(before[group], row["node"]) for row in up if group in before}
        read = sum(figures.reads for figures in done.values() if figures)
        led = done.get(leader["node"]) if leader is not None else None
        reads += read
        commands += led.commands if led else 0.0
        times = [format_duration(took) if took is not None else "-" for took in (led[2:] if led else (None, None))]
        found.add_row(
            escape(group),
            f"{len(up)} of {len(rows)}",
            "none" if leader is None else str(leader["node"]),
            format_rate(led.commands) if led else "-",
            format_rate(read),
            *times,
            *(format_size(sum(row[what] or 0 for row in rows)) for what in ("memory", "disk")),
            style="red" if leader is None else "yellow" if len(up) < len(rows) else "",
        )
        if leader is None:
            leaderless.append(group)
        wrong += [f"{escape(group)}: {format_trouble(*trouble)}" for trouble in troubles(rows, look.reports)]
    said = f"{len(now)} groups answer {format_rate(commands)} commands and {format_rate(reads)} reads"
    if leaderless:
        said += f"; no leader, so no service: {', '.join(leaderless)}"
    head = Text(f"{time.strftime('%H:%M:%S')}  {name}: {said}")
    return Lines(head, found, *map(Text.from_markup, wrong))


def page(name: str, before: Reports, now: Reports) -> Lines:
    """Return what is shown of a group."""
    rows = status_rows(now.reports)
    found = table("", *COLUMNS)
    for column in found.columns:
        column.min_width = 8  # so that they stay where they are
    for row in rows:
        done = now.since(before, row["node"])
        row["commands"], row["reads"] = map(format_rate, done[:2]) if done else (None, None)
        add_node(found, COLUMNS, row)
    lines: list[Any] = [Text(f"{time.strftime('%H:%M:%S')}  {name}: {_headline(rows, before, now)}")]
    lines += [Text(steps)] if (steps := _steps(now)) else []
    lines.append(found)
    lines += [Text.from_markup(format_trouble(nodes, line)) for nodes, line in troubles(rows, now.reports)]
    return Lines(*lines)


def _headline(rows: list[dict[str, Any]], before: Reports, now: Reports) -> str:
    leader = leader_of(rows)
    if leader is None:
        return "no leader, so it does not serve"
    done = now.since(before, leader["node"])
    said = f"node {leader['node']} leads"
    if done is None:
        return said
    if done.median is None or done.most is None:
        return f"{said}, no commands"
    median, most = format_duration(done.median), format_duration(done.most)
    return f"{said} and answers {format_rate(done.commands)}; a request takes {median}, 99 of 100 at most {most}"


def _steps(now: Reports) -> str:
    """Return where the leader's time for a request goes."""
    replicas = (report.replica for report in now.reports.values() if isinstance(report, NodeReport))
    steps = next((replica.steps for replica in replicas if replica and replica.serves and replica.steps), None)
    if steps is None:
        return ""
    return "its steps on average: " + ", ".join(f"{name} {format_duration(getattr(steps, name))}" for name in OF_LEADER)
