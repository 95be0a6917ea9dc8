"""The `top` command: a live terminal view of a group, or of all shards of an object."""

import math
import time
from collections.abc import Mapping
from typing import Annotated

from rich.console import Group as Lines
from rich.live import Live
from rich.table import Table
from rich.text import Text

from rayraft.cli.common import HELP_PANEL_MONITORING, GroupNameArgument, RayAddressOption, command, option
from rayraft.client.trace import SPAN_LABELS
from rayraft.errors import RayraftError
from rayraft.machine.wire.spans import LEADER_SPANS
from rayraft.ray.admin.actors import map_concurrently
from rayraft.ray.admin.cluster import Cluster, find_cluster
from rayraft.ray.admin.group_status import GroupStatus, add_node_row, column_headers
from rayraft.ray.admin.machine_lookup import locate_group, machines_labelled
from rayraft.ray.admin.machine_status import NOT_ASKED, MachineStatus
from rayraft.ray.discovery.names import list_groups
from rayraft.ray.reports import sum_method_stats
from rayraft.ray.session import ray_session
from rayraft.ray.sharding.cluster import groups_of
from rayraft.util.console import format_duration, format_rate, format_size, make_console, make_table, plain

NODE_COLUMNS = ("node", "state", "role", "lag", "commands", "reads", "memory", "disk", "machine")
MIN_COLUMN_WIDTHS = (4, 7, 8, 3, 7, 7, 8, 8, 7)  # of `NODE_COLUMNS`; they must fit in 80 columns
SHARD_COLUMNS = ("shard", "nodes up", "leader", "writes", "reads", "p50", "p99", "memory", "disk")
METHOD_COLUMNS = ("method", "calls", "errors", "total time", "longest", "arguments", "results")
MAX_METHOD_ROWS = 10
EMPTY_STATUS = GroupStatus({})  # placeholder for a group that has not reported yet


@command(
    HELP_PANEL_MONITORING, exit_codes="0 if the group exists, 1 if it does not, 2 on a usage error, 130 on Ctrl-C."
)
def top(
    name: GroupNameArgument,
    interval: Annotated[float, option("SECONDS", "Refresh interval.", "--interval", min=0.1)] = 1.0,
    address: RayAddressOption = None,
) -> None:
    """Show a group's live throughput, latency and node states until Ctrl-C.

    Throughput and latency cover the last refresh interval. If the output is not a terminal, prints once and exits.

      lag     committed log entries that the node has not applied yet
      writes  write requests applied per second; each may batch many commands
      reads   read requests served per second; each may batch many queries

    For a sharded object, each line is a shard:

      writes    write requests applied per second by the shard's leader
      reads     read requests served per second by all of the shard's nodes
      p50, p99  write latency at the leader

    The last table lists the ten methods that have taken the most time since the nodes started.
    """
    console = make_console()
    with ray_session(address, local=False):
        before, polled = _statuses(_fetch_groups(name)), time.monotonic()
        with Live(console=console, auto_refresh=False, screen=console.is_terminal) as live:
            while True:
                time.sleep(max(0.0, polled + interval - time.monotonic()))
                polled = time.monotonic()
                try:
                    groups = _fetch_groups(name)
                except RayraftError as error:
                    if not console.is_terminal:
                        raise
                    live.update(_timestamped_line(str(error), "red"), refresh=True)
                    continue
                now = _statuses(groups)
                if len(now) > 1:
                    shown = render_shards(name, before, now)
                else:
                    [(part, group)] = now.items()
                    shown = render_group(part, before.get(part, EMPTY_STATUS), group)
                live.update(Lines(shown, *_machine_lines(name, groups), *render_methods(now)), refresh=True)
                if not console.is_terminal:
                    return
                before = now


def _fetch_groups(name: str) -> dict[Cluster, GroupStatus]:
    """Return the status of the group, or of each shard if the object is sharded."""
    running = list_groups()
    clusters = [find_cluster(group, running) for group in groups_of(name, running)]
    return dict(map_concurrently(lambda cluster: (cluster, GroupStatus(cluster.status(), time.monotonic())), clusters))


def _statuses(groups: Mapping[Cluster, GroupStatus]) -> dict[str, GroupStatus]:
    return {cluster._display_name: status for cluster, status in groups.items()}


def _machine_lines(name: str, groups: Mapping[Cluster, GroupStatus]) -> list[Text]:
    """Name the draining and lost machines. The supervisor is not asked, because a refresh must not wait for it."""
    located = {each._display_name: locate_group(each.name, status, NOT_ASKED) for each, status in groups.items()}
    headlines = MachineStatus(name, located, machines_labelled).headlines(time.time())
    return [Text(f"{line}: see `rayraft status {name}`", "yellow") for line in headlines]


def render_shards(name: str, before: Mapping[str, GroupStatus], now: Mapping[str, GroupStatus]) -> Lines:
    """Render a sharded object, one line per shard."""
    output = make_table("", *SHARD_COLUMNS)
    for column in output.columns:
        column.min_width = 7  # keeps the columns from shifting between refreshes
    commands, reads, problems = 0.0, 0.0, []
    for part, group in now.items():
        earlier = before.get(part, EMPTY_STATUS)
        read = sum(
            traffic.reads_per_second for node in group.running_nodes if (traffic := group.traffic(earlier, node))
        )
        leader_traffic = group.traffic(earlier, group.leader)
        reads += read
        commands += leader_traffic.writes_per_second if leader_traffic else 0.0
        rates = format_rate(leader_traffic.writes_per_second) if leader_traffic else "-", format_rate(read)
        times = (
            (format_duration(leader_traffic.p50_latency), format_duration(leader_traffic.p99_latency))
            if leader_traffic
            else ("-", "-")
        )
        group.add_summary_row(output, part, *rates, *times, group.total_size("memory"), group.total_size("disk"))
        problems += group.problem_lines(f"{part}: ")
    headline = f"{name}: {len(now)} shards, writes {format_rate(commands)}, reads {format_rate(reads)}"
    if leaderless := [part for part, group in now.items() if group.leader is None]:
        headline += f"; unavailable (no leader): {', '.join(leaderless)}"
    notes = [line for part, group in now.items() for line in _storage_lines(group, f"{part}: ")]
    return Lines(_timestamped_line(headline), output, *notes, *problems)


def render_methods(now: Mapping[str, GroupStatus]) -> list[Table | Text]:
    """Render the statistics per method, summed over the shards."""
    totals = sum_method_stats(group.reports for group in now.values())
    table = make_table("", *METHOD_COLUMNS)
    for method, stats in [*totals.items()][:MAX_METHOD_ROWS]:
        times = map(format_duration, (stats.total_seconds, stats.longest_seconds))
        sizes = map(format_size, (stats.argument_bytes, stats.result_bytes))
        table.add_row(plain(method), f"{stats.calls:,}", f"{stats.errors:,}", *times, *sizes)
    candidates = [method for method, stats in totals.items() if stats.is_query_candidate]
    hints = [plain(f"{method} changed nothing in its sampled calls: consider @rayraft.query") for method in candidates]
    return [table, *hints] if totals else []


def _storage_lines(group: GroupStatus, prefix: str = "") -> list[Text]:
    warnings = [Text(warning, "yellow") for warning in group.warnings(prefix)]
    return [*group.disk_state_lines(prefix), *group.archive_lines(prefix), *warnings]


def render_group(name: str, before: GroupStatus, now: GroupStatus) -> Lines:
    """Render a single group."""
    output = make_table("", *column_headers(NODE_COLUMNS))
    for column, width in zip(output.columns, MIN_COLUMN_WIDTHS, strict=True):
        column.min_width = width  # keeps the columns from shifting between refreshes
    for node, row in now.rows_by_node.items():
        traffic = now.traffic(before, node)
        commands, reads = (
            (format_rate(traffic.writes_per_second), format_rate(traffic.reads_per_second)) if traffic else (None, None)
        )
        add_node_row(output, NODE_COLUMNS, row | {"commands": commands, "reads": reads})
    head = [_timestamped_line(f"{name}: {_group_summary_line(before, now)}")]
    if now.latency_breakdown:
        phases = ", ".join(
            f"{SPAN_LABELS[phase]} {format_duration(getattr(now.latency_breakdown, phase))}" for phase in LEADER_SPANS
        )
        head.append(Text(f"mean latency by phase: {phases}"))
    return Lines(*head, output, *_storage_lines(now), *now.problem_lines())


def _group_summary_line(before: GroupStatus, now: GroupStatus) -> str:
    if now.leader is None:
        return "unavailable (no leader)"
    leads, traffic = f"node {now.leader} is the leader", now.traffic(before, now.leader)
    if traffic is None:
        return leads
    if math.isnan(traffic.p50_latency):
        return f"{leads}, no writes"
    median, p99 = format_duration(traffic.p50_latency), format_duration(traffic.p99_latency)
    return f"{leads}, writes {format_rate(traffic.writes_per_second)}, latency p50 {median}, p99 {p99}"


def _timestamped_line(line: str, style: str = "") -> Text:
    return Text(f"{time.strftime('%H:%M:%S')}  {line}", style=style)
