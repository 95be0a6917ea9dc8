"""Commands that show groups, `list` and `status`, and the simple orders `snapshot` and `shutdown`."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import msgspec
import typer
from rich.markup import escape
from rich.table import Table

from rayraft.cli.common import OPERATE, Address, AsJson, Group, command, out
from rayraft.console import format_size, make_console, table
from rayraft.errors import StateDiverged
from rayraft.raft.types import Configuration
from rayraft.ray.cluster import find_cluster, shut_down
from rayraft.ray.names import list_groups, number_of
from rayraft.ray.operate.members import places_of
from rayraft.ray.session import ray_session
from rayraft.ray.spec import NodeReport, NodeState, why_silent
from rayraft.ray.spread.cluster import ShardedCluster, groups_of
from rayraft.ray.supervision import Supervision


@command(OPERATE, "list")
def list_(address: Address = None, as_json: AsJson = False) -> None:
    """List the groups that run, and their nodes."""
    with ray_session(address, local=False):
        groups = list_groups()
    if as_json:
        typer.echo(json.dumps(groups, indent=2))
    elif not groups:
        typer.echo("no groups run in this Ray cluster")
    else:
        found = table("", "group", "nodes")
        for name, nodes in groups.items():
            found.add_row(name, ", ".join(map(str, nodes)))
        make_console().print(found)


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
            _show_spread(name, {group: find_cluster(group).status() for group in groups}, wanted, as_json)
            return
        cluster = find_cluster(groups[0])
        reports, watch = cluster.status(), cluster.supervision()
    rows = status_rows(reports)
    if as_json:
        typer.echo(json.dumps({"group": name, "nodes": rows, "supervisor": _supervisor_row(watch)}, indent=2))
        return
    out = make_console()
    for title, columns in ((f"group {name}", _GROUP), ("log", _LOG), ("processes", _PROCESS)):
        found = table(title, *columns)
        found.columns[-1].overflow = "fold"  # a long name or path
        for row in rows:
            add_node(found, columns, row)
        out.print(found)
    for nodes, line in troubles(rows, reports):
        out.print(format_trouble(nodes, line), highlight=False, soft_wrap=True)
    for line in _supervisor_lines(watch, {row["node"] for row in rows if row["state"] == NodeState.RUNNING.value}):
        out.print(f"supervisor: {escape(line)}", highlight=False, soft_wrap=True)


def _show_spread(
    name: str, groups: Mapping[str, Mapping[int, NodeReport | Exception]], wanted: int, as_json: bool
) -> None:
    """Show a line for each group of an object that is spread over several. ``wanted`` of them are to have keys."""
    rows = {group: status_rows(reports) for group, reports in groups.items()}
    if as_json:
        typer.echo(json.dumps({"object": name, "groups": rows}, indent=2))
        return
    out, found = make_console(), table(f"{name}, spread over {wanted} groups", *_SPREAD)
    for group, nodes in rows.items():
        leader = leader_of(nodes)
        up = [row for row in nodes if row["state"] == "running"]
        cells = (leader["node"], leader["machine"], leader["applied"]) if leader is not None else ("none", "-", "-")
        style = "red" if leader is None else "yellow" if len(up) < len(nodes) else ""
        disk = format_size(sum(row["disk"] or 0 for row in nodes))
        found.add_row(escape(group), f"{len(up)} of {len(nodes)}", *map(str, cells), disk, style=style)
    out.print(found)
    for group, reports in groups.items():
        for nodes_with_it, line in troubles(rows[group], reports):
            out.print(f"{escape(group)}: {format_trouble(nodes_with_it, line)}", highlight=False, soft_wrap=True)
    for group in rows:
        if number_of(group) >= wanted:
            out.print(f"{escape(group)} ends when it has no keys left, and no program is connected to it")
    out.print(f"[dim]rayraft status '{escape(next(iter(rows)))}' shows one of them[/]", highlight=False)


_SPREAD = ("group", "running", "leader", "machine", "applied", "disk")
# Columns of the tables, each narrow enough for 80 characters; the names are also those of the fields in JSON.
_GROUP = ("node", "state", "member", "role", "term", "lag", "machine")
_LOG = ("node", "first", "last", "commit", "applied", "snapshot")
_PROCESS = ("node", "host", "pid", "nice", "memory", "disk", "directory")


def status_rows(reports: Mapping[int, NodeReport | Exception]) -> list[dict[str, Any]]:
    """Return the fields of each node.

    ``lag`` counts the entries that the node has not applied and some node knows to be committed.
    """
    running = [report.replica for report in reports.values() if isinstance(report, NodeReport) and report.replica]
    committed = max((replica.commit for replica in running), default=0)
    places = places_of(report for report in reports.values() if isinstance(report, NodeReport))
    newest = max(
        running, key=lambda replica: (replica.term, replica.role == "leader", replica.last_index), default=None
    )
    members = newest.configuration.members() if newest is not None else []
    rows = [_status_row(node, reports.get(node), committed) for node in sorted({*reports, *members})]
    return [row | {"machine": str(places[row["node"]]) if row["node"] in places else None} for row in rows]


def leader_of(rows: Iterable[dict[str, Any]]) -> dict[str, Any] | None:
    """Return the row of the node that leads now."""
    return next((row for row in rows if row["role"] == "leader" and row["state"] == "running"), None)


def is_well(row: dict[str, Any], report: NodeReport | Exception | None) -> bool:
    """Return whether a node runs, and nothing is wrong with it now: it may tell of states that differed."""
    return row["state"] == NodeState.RUNNING.value and (not row["error"] or _tells_of_divergence(report))


def _supervisor_row(found: Supervision | Exception | None) -> Any:
    return {"error": f"no answer: {found}"} if isinstance(found, Exception) else msgspec.to_builtins(found)


def troubles(rows: list[dict[str, Any]], reports: Mapping[int, NodeReport | Exception]) -> list[tuple[list[int], str]]:
    """Return each problem with the nodes that have it; nodes that run and report the same one share a line."""
    found: dict[tuple[str, int], list[int]] = {}
    for row in rows:
        if row["error"] and not _tells_of_divergence(reports.get(row["node"])):
            runs = row["role"] is not None
            found.setdefault((row["error"], 0 if runs else row["node"]), []).append(row["node"])
    return [*_divergence(reports), *((nodes, error) for (error, _), nodes in found.items())]


def _tells_of_divergence(report: NodeReport | Exception | None) -> bool:
    """Whether the node reports that states differ, and no other problem."""
    if not isinstance(report, NodeReport) or report.replica is None or report.replica.divergence is None:
        return False
    return isinstance(report.error, StateDiverged) or not (report.error or report.replica.snapshot_error)


def _divergence(reports: Mapping[int, NodeReport | Exception]) -> list[tuple[list[int], str]]:
    """Describe the last time that states differed. One node may know the command, another that it is over."""
    running = [report.replica for report in reports.values() if isinstance(report, NodeReport) and report.replica]
    known = [replica.divergence for replica in running if replica.divergence is not None]
    if not known:
        return []
    newest = max(known, key=lambda divergence: divergence.index)
    same = [divergence for divergence in known if divergence.index == newest.index]
    culprit = next((divergence.culprit for divergence in same if divergence.culprit), "")
    rebuilding = any(replica.diverged for replica in running)
    over = not rebuilding and any(divergence.over for divergence in same)
    now = ". It is being rebuilt from another's" if rebuilding else ". All are equal again" if over else ""
    return [(list(newest.nodes), f"{replace(newest, culprit=culprit, over=over)}{now}")]


def _supervisor_lines(found: Supervision | Exception | None, well: Collection[int] = ()) -> list[str]:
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


def _trouble(report: NodeReport) -> str | None:
    if report.error is not None:
        return str(report.error)
    if report.replica is None:
        return None
    divergence = report.replica.divergence
    return report.replica.snapshot_error or (str(divergence) if divergence is not None else None)


def _status_row(node: int, report: NodeReport | Exception | None, committed: int) -> dict[str, Any]:
    row: dict[str, Any] = {**dict.fromkeys((*_GROUP, *_LOG, *_PROCESS, "error")), "node": node}
    if report is None:
        return {
            **row,
            "state": "no actor",
            "error": "a member without an actor: wait for the supervisor to start one, or use cluster.replace_node",
        }
    if isinstance(report, Exception):
        return {**row, "state": "no answer", "error": why_silent(report)}
    row |= {
        "state": "stuck" if report.replica is not None and report.replica.stuck else report.state.value,
        "disk": report.disk_bytes,
        "memory": report.rss_bytes,
        "pid": report.pid,
        "nice": report.niceness,
        "host": report.host,
        "directory": report.directory,
        "error": _trouble(report),
    }
    if (replica := report.replica) is not None:
        row |= {
            "member": _membership(node, replica.configuration),
            "role": replica.role,
            "term": replica.term,
            "commit": replica.commit,
            "applied": replica.applied,
            "lag": committed - replica.applied,
            "first": replica.first_index,
            "last": replica.last_index,
            "snapshot": replica.snapshot,
        }
    return row


def _membership(node: int, configuration: Configuration) -> str:
    """Return the node's part in the group, by its own log."""
    if node in configuration.witnesses:
        return "witness"
    if node in configuration.voters:
        return "voter"
    if node in configuration.outgoing:
        return "leaving"
    return "learner" if node in configuration.learners else "none"


def add_node(found: Table, columns: Sequence[str], row: Mapping[str, Any]) -> None:
    """Add a node to a table, in the colour of its role."""
    style = {"leader": "bold green", "follower": ""}.get(row["role"] or "", "yellow")
    found.add_row(*(_cell(column, row[column]) for column in columns), style=style)


def format_trouble(nodes: Sequence[int], line: str) -> str:
    """Return a problem and the nodes that have it, with rich's markup."""
    names = f"node {nodes[0]}" if len(nodes) == 1 else f"nodes {', '.join(map(str, nodes))}"
    return f"[red]{names}:[/] {escape(line)}"


def _cell(column: str, figure: Any) -> str:
    if figure is None:
        return "-"
    return format_size(figure) if column in ("disk", "memory") else escape(str(figure))


@command(OPERATE, exit_codes="0 when at least one node did it, 1 when none did, 2 for a wrong argument.")
def snapshot(name: Group, address: Address = None) -> None:
    """Have every node save its state and shorten its log now.

    Nodes do so by themselves from time to time. Use it to free disk space, or to make the next start faster. They go
    one after the other, the leader last. Prints which nodes have saved their state, and why others have not.
    """
    with ray_session(address, local=False):
        clusters = {group: find_cluster(group) for group in groups_of(name)}
        failures = [cluster.take_snapshot() for cluster in clusters.values()]
    some = False
    for (group, cluster), failed in zip(clusters.items(), failures, strict=True):
        for node, reason in failed.items():
            out.print(f"[yellow]node {node} did not save it:[/] {escape(' '.join(reason.split()))}", soft_wrap=True)
        done = [node for node in cluster.nodes if node not in failed]
        if done:
            some = True
            typer.echo(f"nodes {', '.join(map(str, done))} of {group} have saved their state")
    if not some:
        raise typer.Exit(1)


@command(OPERATE)
def shutdown(name: Group, address: Address = None) -> None:
    """Stop a group. Its data stays on disk.

    rayraft.start with the same name and data_dir starts it again, with all its data.
    """
    with ray_session(address, local=False):
        if groups_of(name) == [name]:
            shut_down(name)
        else:
            ShardedCluster(name).shutdown()
    typer.echo(f"{name} is shut down; its data directories are kept")
