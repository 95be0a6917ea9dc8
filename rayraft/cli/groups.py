"""Combines node reports into the group status shown by `status`, `top` and `ui`."""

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
from rayraft.ray.operate.locations import node_locations
from rayraft.ray.placement import NOWHERE, Place
from rayraft.ray.spec import NodeReport, NodeState, explain_no_reply
from rayraft.replica.durations import quantile
from rayraft.replica.status import ReplicaStatus

Reports: TypeAlias = Mapping[int, NodeReport | Exception]

# A node's fields by JSON key, split into three tables that each fit in 80 columns.
MEMBER_COLUMNS = ("node", "state", "member", "role", "term", "lag", "machine")
LOG_COLUMNS = ("node", "first", "last", "commit", "applied", "snapshot")
PROCESS_COLUMNS = ("node", "host", "pid", "nice", "memory", "disk", "directory")
# Column headers for the fields whose JSON key is not self-explanatory.
HEADERS = {
    "lag": "lag (entries)",
    "first": "first index",
    "last": "last index",
    "commit": "commit index",
    "applied": "applied index",
    "snapshot": "snapshot index",
    "commands": "writes",
}
# Display names for the phases of a command's latency.
PHASE_LABELS = {
    "turn": "event loop",
    "write": "log write",
    "sync": "fsync",
    "followers": "quorum wait",
    "apply": "apply",
    "link": "network",
}


class Traffic(NamedTuple):
    """A node's throughput and latency between two reports. Only the leader measures request latency."""

    commands: float  # write requests per second; one request may batch many commands
    reads: float
    median: float  # in seconds; NaN if there were no requests
    p99: float


class GroupStatus:
    """A group's status at one point in time. ``at`` is in seconds, on any clock."""

    def __init__(self, reports: Reports, at: float = 0.0) -> None:
        self.at = at
        self._reports = {node: report for node, report in reports.items() if isinstance(report, NodeReport)}
        self._replicas = _replicas(reports)
        self.rows = {row["node"]: row for row in status_rows(reports)}
        self.running = [node for node, row in self.rows.items() if row["state"] == NodeState.RUNNING.value]
        # A partitioned leader can briefly still report that it is serving, so the highest term wins.
        serving = [(replica.term, node) for node, replica in self._replicas.items() if replica.serves]
        self.leader = max(serving)[1] if serving else None

    @property
    def latency_breakdown(self) -> LeaderSteps | None:
        """The leader's latency breakdown for recent requests."""
        return None if self.leader is None else self._replicas[self.leader].steps

    @property
    def voters(self) -> dict[int, Place]:
        """The machine that each voting node runs on, where known."""
        newest, places = newest_log(self._reports), node_locations(self._reports.values())
        return {node: places.get(node, NOWHERE) for node in newest.configuration.voters} if newest else {}

    def total_size(self, field: str) -> str:
        """Return the formatted sum of ``memory`` or ``disk`` over all nodes."""
        return format_size(sum(row[field] or 0 for row in self.rows.values()))

    def traffic(self, before: GroupStatus, node: int | None) -> Traffic | None:
        """Return a node's traffic since ``before``, or None if its process is down or has restarted since."""
        if node not in before._replicas or node not in self._replicas:
            return None
        old, new = before._replicas[node].counters, self._replicas[node].counters
        if before._reports[node].pid != self._reports[node].pid or len(old.commits) != len(new.commits):
            return None
        span = self.at - before.at
        counts = [now - then for now, then in zip(new.commits, old.commits, strict=True)]
        median, p99 = (quantile(counts, share) if sum(counts) else nan for share in (0.5, 0.99))
        return Traffic((new.requests - old.requests) / span, (new.reads - old.reads) / span, median, p99)

    def error(self, node: int) -> str | None:
        """Return a node's error, if any, except replica divergence, which is reported once for the whole group."""
        return None if _only_diverged(self._reports.get(node)) else self.rows[node]["error"]

    def problems(self) -> list[tuple[list[int], str]]:
        """Return each problem with the nodes it affects. Running nodes with the same error share one entry."""
        by_error: dict[tuple[str, int], list[int]] = {}
        for node in self.rows:
            if error := self.error(node):
                by_error.setdefault((error, 0 if node in self._replicas else node), []).append(node)
        return [*self._divergence(), *((nodes, error) for (error, _), nodes in by_error.items())]

    def _divergence(self) -> list[tuple[list[int], str]]:
        """Describe the latest divergence between replicas, merging what the individual nodes report about it."""
        known = [replica.divergence for replica in self._replicas.values() if replica.divergence is not None]
        if not known:
            return []
        newest = max(known, key=lambda divergence: divergence.index)
        same = [divergence for divergence in known if divergence.index == newest.index]
        cause = next((divergence.culprit for divergence in same if divergence.culprit), "")
        rebuilding = any(replica.diverged for replica in self._replicas.values())
        resolved = not rebuilding and any(divergence.over for divergence in same)
        now = (
            ". The replica is being rebuilt from another node"
            if rebuilding
            else ". All replicas match again"
            if resolved
            else ""
        )
        return [(list(newest.nodes), f"{replace(newest, culprit=cause, over=resolved)}{now}")]

    # --- terminal output ----------------------------------------------------------------------------------------------

    def problem_lines(self, prefix: str = "") -> list[str]:
        """Return one line of Rich markup per problem."""
        return [
            f"{escape(prefix)}[red]node{'s' * (len(nodes) != 1)} {', '.join(map(str, nodes))}:[/] {escape(problem)}"
            for nodes, problem in self.problems()
        ]

    def add_summary_row(self, table: Table, group: str, *cells: object) -> None:
        """Add a row for this group, colored by health: name, running nodes, leader, then ``cells``."""
        style = "red" if self.leader is None else "yellow" if len(self.running) < len(self.rows) else ""
        cells = group, f"{len(self.running)} of {len(self.rows)}", self.leader or "none", *cells
        table.add_row(*(escape(str(cell)) for cell in cells), style=style)


def column_headers(columns: Sequence[str]) -> list[str]:
    return [HEADERS.get(column, column) for column in columns]


def add_node_row(table: Table, columns: Sequence[str], row: Mapping[str, Any]) -> None:
    """Add a row for a node, colored by role."""
    style = {"leader": "bold green", "follower": ""}.get(row["role"] or "", "yellow")
    table.add_row(*(_format_cell(column, row[column]) for column in columns), style=style)


def _format_cell(column: str, value: Any) -> str:
    if value is None:
        return "-"
    return format_size(value) if column in ("disk", "memory") else escape(str(value))


def status_rows(reports: Reports) -> list[dict[str, Any]]:
    """Return the status fields of each node.

    ``lag`` is the number of committed log entries that the node has not applied yet, measured against the highest
    commit index that any node reports.
    """
    running = _replicas(reports).values()
    committed = max((replica.commit for replica in running), default=0)
    places = node_locations(report for report in reports.values() if isinstance(report, NodeReport))
    newest = max(
        running, key=lambda replica: (replica.term, replica.role == "leader", replica.last_index), default=None
    )
    members = newest.configuration.members() if newest is not None else []
    rows = [_status_row(node, reports.get(node), committed) for node in sorted({*reports, *members})]
    return [row | {"machine": str(places[row["node"]]) if row["node"] in places else None} for row in rows]


def _replicas(reports: Reports) -> dict[int, ReplicaStatus]:
    return {node: each.replica for node, each in reports.items() if isinstance(each, NodeReport) and each.replica}


def _status_row(node: int, report: NodeReport | Exception | None, committed: int) -> dict[str, Any]:
    row: dict[str, Any] = {**dict.fromkeys((*MEMBER_COLUMNS, *LOG_COLUMNS, *PROCESS_COLUMNS, "error")), "node": node}
    if report is None:
        return {
            **row,
            "state": "no actor",
            "error": "this member has no actor: wait for the supervisor to start one, or use cluster.replace_node",
        }
    if isinstance(report, Exception):
        return {**row, "state": "no answer", "error": explain_no_reply(report)}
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
    """Return whether the node is a voter, learner or witness, according to its own log."""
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
    """Return whether the node's only problem is that its replica's state differs from the others."""
    if report is None or report.replica is None or report.replica.divergence is None:
        return False
    return isinstance(report.error, StateDiverged) or not (report.error or report.replica.snapshot_error)
