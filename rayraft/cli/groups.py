"""What the reports of a group's nodes say together: the facts that `status`, `top` and `ui` show."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import nan
from typing import Any, NamedTuple, TypeAlias

from rich.markup import escape
from rich.table import Table

from rayraft.console import format_size
from rayraft.errors import StateDiverged
from rayraft.machine.steps import LeaderSteps
from rayraft.raft.types import Configuration
from rayraft.ray.operate.group import newest_log
from rayraft.ray.operate.places import places_of
from rayraft.ray.placement import NOWHERE, Place
from rayraft.ray.spec import NodeReport, NodeState, why_silent
from rayraft.replica.durations import quantile
from rayraft.replica.status import ReplicaStatus

Reports: TypeAlias = Mapping[int, NodeReport | Exception]

# The fields of a node, as JSON names them, in three tables that are each narrow enough for 80 characters.
IN_GROUP = ("node", "state", "member", "role", "term", "lag", "machine")
OF_LOG = ("node", "first", "last", "commit", "applied", "snapshot")
OF_PROCESS = ("node", "host", "pid", "nice", "memory", "disk", "directory")


class Traffic(NamedTuple):
    """What a node has done between two reports. The times are those of requests, which only a leader knows."""

    commands: float  # a second
    reads: float
    median: float  # seconds; NaN without requests
    p99: float


class GroupStatus:
    """A group at one time. ``at`` is in seconds, of any clock."""

    def __init__(self, reports: Reports, at: float = 0.0) -> None:
        self.at = at
        self._answers = {node: report for node, report in reports.items() if isinstance(report, NodeReport)}
        self._replicas = _replicas(reports)
        self.rows = {row["node"]: row for row in status_rows(reports)}
        self.running = [node for node, row in self.rows.items() if row["state"] == NodeState.RUNNING.value]
        # A leader that is cut off believes for a while that it serves: the newest term counts.
        serving = [(replica.term, node) for node, replica in self._replicas.items() if replica.serves]
        self.leader = max(serving)[1] if serving else None

    @property
    def steps(self) -> LeaderSteps | None:
        """Where the leader's time for recent requests went."""
        return None if self.leader is None else self._replicas[self.leader].steps

    @property
    def voters(self) -> dict[int, Place]:
        """The machine of each voter, as far as it is known."""
        newest, places = newest_log(self._answers), places_of(self._answers.values())
        return {node: places.get(node, NOWHERE) for node in newest.configuration.voters} if newest else {}

    def total_size(self, field: str) -> str:
        """Return the ``memory`` or the ``disk`` of all nodes together."""
        return format_size(sum(row[field] or 0 for row in self.rows.values()))

    def traffic(self, before: GroupStatus, node: int | None) -> Traffic | None:
        """Return what a node has done since ``before``; None if its process is not the one that was there."""
        if node not in before._replicas or node not in self._replicas:
            return None
        old, new = before._replicas[node].counters, self._replicas[node].counters
        if before._answers[node].pid != self._answers[node].pid or len(old.commits) != len(new.commits):
            return None
        span = self.at - before.at
        counts = [now - then for now, then in zip(new.commits, old.commits, strict=True)]
        median, p99 = (quantile(counts, share) if sum(counts) else nan for share in (0.5, 0.99))
        return Traffic((new.requests - old.requests) / span, (new.reads - old.reads) / span, median, p99)

    def error(self, node: int) -> str | None:
        """Return what is wrong with a node. That states have differed is said of the group, by `troubles`."""
        return None if _only_diverged(self._answers.get(node)) else self.rows[node]["error"]

    def troubles(self) -> list[tuple[list[int], str]]:
        """Return each problem with the nodes that have it; nodes that run and report the same one share a line."""
        found: dict[tuple[str, int], list[int]] = {}
        for node in self.rows:
            if error := self.error(node):
                found.setdefault((error, 0 if node in self._replicas else node), []).append(node)
        return [*self._divergence(), *((nodes, error) for (error, _), nodes in found.items())]

    def _divergence(self) -> list[tuple[list[int], str]]:
        """Describe the last time that states differed. One node may know the command, another that it is over."""
        known = [replica.divergence for replica in self._replicas.values() if replica.divergence is not None]
        if not known:
            return []
        newest = max(known, key=lambda divergence: divergence.index)
        same = [divergence for divergence in known if divergence.index == newest.index]
        culprit = next((divergence.culprit for divergence in same if divergence.culprit), "")
        rebuilding = any(replica.diverged for replica in self._replicas.values())
        over = not rebuilding and any(divergence.over for divergence in same)
        now = ". It is being rebuilt from another's" if rebuilding else ". All are equal again" if over else ""
        return [(list(newest.nodes), f"{replace(newest, culprit=culprit, over=over)}{now}")]

    # --- in a terminal ------------------------------------------------------------------------------------------------

    def trouble_lines(self, prefix: str = "") -> list[str]:
        """Return a line for each problem, with rich's markup."""
        return [
            f"{escape(prefix)}[red]node{'s' * (len(nodes) != 1)} {', '.join(map(str, nodes))}:[/] {escape(problem)}"
            for nodes, problem in self.troubles()
        ]

    def add_to(self, found: Table, group: str, *cells: object) -> None:
        """Add the group to a table of groups, in the colour of its health: name, nodes that run, leader, ``cells``."""
        style = "red" if self.leader is None else "yellow" if len(self.running) < len(self.rows) else ""
        cells = group, f"{len(self.running)} of {len(self.rows)}", self.leader or "none", *cells
        found.add_row(*(escape(str(cell)) for cell in cells), style=style)


def add_node(found: Table, columns: Sequence[str], row: Mapping[str, Any]) -> None:
    """Add a node to a table, in the colour of its role."""
    style = {"leader": "bold green", "follower": ""}.get(row["role"] or "", "yellow")
    found.add_row(*(_cell(column, row[column]) for column in columns), style=style)


def _cell(column: str, figure: Any) -> str:
    if figure is None:
        return "-"
    return format_size(figure) if column in ("disk", "memory") else escape(str(figure))


def status_rows(reports: Reports) -> list[dict[str, Any]]:
    """Return the fields of each node.

    ``lag`` counts the entries that the node has not applied and some node knows to be committed.
    """
    running = _replicas(reports).values()
    committed = max((replica.commit for replica in running), default=0)
    places = places_of(report for report in reports.values() if isinstance(report, NodeReport))
    newest = max(
        running, key=lambda replica: (replica.term, replica.role == "leader", replica.last_index), default=None
    )
    members = newest.configuration.members() if newest is not None else []
    rows = [_status_row(node, reports.get(node), committed) for node in sorted({*reports, *members})]
    return [row | {"machine": str(places[row["node"]]) if row["node"] in places else None} for row in rows]


def _replicas(reports: Reports) -> dict[int, ReplicaStatus]:
    return {node: each.replica for node, each in reports.items() if isinstance(each, NodeReport) and each.replica}


def _status_row(node: int, report: NodeReport | Exception | None, committed: int) -> dict[str, Any]:
    row: dict[str, Any] = {**dict.fromkeys((*IN_GROUP, *OF_LOG, *OF_PROCESS, "error")), "node": node}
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
        "error": _error(report),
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


def _error(report: NodeReport) -> str | None:
    if report.error is not None:
        return str(report.error)
    if report.replica is None:
        return None
    divergence = report.replica.divergence
    return report.replica.snapshot_error or (str(divergence) if divergence is not None else None)


def _only_diverged(report: NodeReport | None) -> bool:
    """Whether the node reports that states differ, and no other problem."""
    if report is None or report.replica is None or report.replica.divergence is None:
        return False
    return isinstance(report.error, StateDiverged) or not (report.error or report.replica.snapshot_error)
