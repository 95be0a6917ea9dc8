"""Combines node reports into the group status shown by `status`, `top`, `ui` and ``cluster.status()``."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from math import ceil, nan
from typing import Any, NamedTuple

from rich.markup import escape
from rich.table import Table
from rich.text import Text

from rayraft.archive.inspection import gaps_after
from rayraft.archive.restoring import format_time
from rayraft.errors import StateDiverged
from rayraft.machine.sharding.reshard_request import DONE, ENDINGS, LEASE_MS
from rayraft.machine.wire.spans import LeaderSteps
from rayraft.raft.quorum import VoteResult, vote_result
from rayraft.raft.types import Configuration
from rayraft.ray.machines.placement import UNKNOWN_LOCATION, Place
from rayraft.ray.reports import node_locations, nodes_in_slow_command, reshard_request, status_with_newest_log
from rayraft.ray.spec import NodeReport, NodeState, explain_no_reply
from rayraft.replica.histograms import quantile
from rayraft.replica.status import ReplicaStatus
from rayraft.util.console import format_duration, format_size, make_table, plain

type ReportsByNode = Mapping[int, NodeReport | Exception]

# A node's fields by JSON key, split into three tables that each fit in 80 columns.
MEMBER_COLUMNS = ("node", "state", "member", "role", "term", "lag", "machine")
LOG_COLUMNS = ("node", "first", "last", "commit", "applied", "snapshot")
PROCESS_COLUMNS = ("node", "host", "pid", "nice", "memory", "disk", "directory")
MAX_HEALTHY_ARCHIVE_LAG_SECONDS = 60.0  # as in the alert RayraftArchiveBehind
STYLE_BY_LEVEL = {"": "", "warn": "yellow", "bad": "red"}
# Column headers for the fields whose JSON key is not self-explanatory.
COLUMN_HEADER_OVERRIDES = {
    "lag": "lag (entries)",
    "first": "first index",
    "last": "last index",
    "commit": "commit index",
    "applied": "applied index",
    "snapshot": "snapshot index",
    "commands": "writes",
}


class NodeTraffic(NamedTuple):
    """A node's throughput and latency between two reports. Only the leader measures request latency."""

    writes_per_second: float  # write requests per second; one request may batch many commands
    reads_per_second: float
    p50_latency: float  # in seconds; NaN if there were no requests
    p99_latency: float


class GroupStatus:
    """A group's status at one point in time. ``at`` is in seconds, on any clock."""

    def __init__(self, reports: ReportsByNode, at: float = 0.0) -> None:
        self.timestamp = at
        self.reports = {node: report for node, report in reports.items() if isinstance(report, NodeReport)}
        self._replica_reports = _replica_reports(reports)
        self._busy_nodes = nodes_in_slow_command(reports)
        self.rows_by_node = {row["node"]: row for row in status_rows(reports)}
        self.running_nodes = [
            node for node, row in self.rows_by_node.items() if row["state"] == NodeState.RUNNING.value
        ]
        # A partitioned leader can briefly still report that it is serving, so the highest term wins.
        serving = [(replica.term, node) for node, replica in self._replica_reports.items() if replica.serves]
        self.leader = max(serving)[1] if serving else None

    @property
    def is_healthy(self) -> bool:
        """Whether the group has a leader and all its nodes, with no problem and no unfinished reshard to report."""
        if self.leader is None or len(self.running_nodes) < len(self.rows_by_node):
            return False
        archive = self.archive
        if archive and (archive["gaps"] or (archive["lag_s"] or 0) > MAX_HEALTHY_ARCHIVE_LAG_SECONDS):
            return False
        return not self.problems() and not self.reshard_summary()

    @property
    def latency_breakdown(self) -> LeaderSteps | None:
        """The leader's latency breakdown for recent requests."""
        return None if self.leader is None else self._replica_reports[self.leader].steps

    @cached_property
    def configuration(self) -> Configuration | None:
        """The latest membership, or None if no node is running."""
        newest = status_with_newest_log(self.reports)
        return None if newest is None else newest.configuration

    @property
    def quorum_losses(self) -> list[int]:
        """The voters that are down, if the others are too few to elect a leader. Otherwise, none."""
        if self.leader is not None:
            return []
        configuration = self.configuration or Configuration(voters=tuple(self.rows_by_node))
        up = {node for node, report in self.reports.items() if report.state is not NodeState.FAILED}
        up.update(self._busy_nodes)
        voters = configuration.all_voters()
        if vote_result(configuration, {node: node in up for node in voters}) is VoteResult.WON:
            return []
        return sorted(voters - up)

    @property
    def current_followers(self) -> set[int]:
        """The nodes that the leader knows to have every committed entry."""
        if self.leader is None:
            return set()
        leader = self._replica_reports[self.leader]
        return {node for node, index in leader.match.items() if index >= leader.commit}

    @property
    def replacements(self) -> dict[int, int]:
        """Maps each node for which a replacement has been started to that replacement."""
        return {report.replaces: node for node, report in self.reports.items() if report.replaces}

    @property
    def voter_machines(self) -> dict[int, Place]:
        """The machine that each voting node runs on, where known."""
        voters, places = (self.configuration or Configuration()).voters, node_locations(self.reports.values())
        return {node: places.get(node, UNKNOWN_LOCATION) for node in voters}

    @property
    def archive(self) -> dict[str, Any] | None:
        """The archive's fields by JSON key, or None without an archive. The progress is None without a leader."""
        replicas = self._replica_reports
        newest = self.leader or max(replicas, key=lambda node: replicas[node].applied, default=None)
        if newest is None or (status := replicas[newest].archive) is None:
            return None
        progress = {
            "archived_index": status.archived_index,
            "archived_until": status.archived_until or None,
            "lag_s": status.lag,
            "backlog_bytes": status.backlog_bytes,
        }
        errors = {node: each.archive.error for node, each in replicas.items() if each.archive and each.archive.error}
        if status.fenced:
            state = "fenced"
        elif errors:
            state = "failing"
        else:
            state = "ok" if self.leader else "no leader"
        return {
            "url": status.url,
            "state": state,
            "epoch": status.epoch,
            "retention_s": status.retention,
            **(progress if self.leader and not status.fenced else dict.fromkeys(progress)),
            "errors": errors,
            "fenced": status.fenced or None,
            "gaps": gaps_after(status.gaps, time.time() - status.retention),
        }

    def archive_summary(self) -> list[tuple[str, str]]:
        """Return plain-text lines about the archive, each with its level: "", "warn" or "bad"."""
        if (archive := self.archive) is None:
            return []
        parts = [] if archive["state"] == "ok" else [archive["state"]]
        if archive["errors"] and not archive["fenced"]:
            parts = [f"failing on node{'s' * (len(archive['errors']) > 1)} {', '.join(map(str, archive['errors']))}"]
        if archive["lag_s"]:
            parts.append(f"lag {format_duration(archive['lag_s'])}, backlog {format_size(archive['backlog_bytes'])}")
        elif archive["lag_s"] is not None:
            parts.append("up to date")
        level = {"ok": "", "no leader": "warn"}.get(archive["state"], "bad")
        return [
            (f"archive {archive['url']}: {', '.join(parts)}", level),
            *(
                (f"archive gap: {format_time(start)} to {format_time(ceil(end))} cannot be restored", "warn")
                for start, end in archive["gaps"]
            ),
        ]

    @property
    def keys(self) -> int | None:
        """The number of keys on the leader, or None if that is unknown."""
        return None if self.leader is None else self._replica_reports[self.leader].keys

    @property
    def actor_options(self) -> Mapping[str, Any]:
        """The Ray options of the nodes' actors, without the values of a ``runtime_env``."""
        return next((report.actor_options for report in self.reports.values() if report.actor_options), {})

    def actor_option_lines(self) -> list[Text]:
        options = ", ".join(f"{key}={value!r}" for key, value in self.actor_options.items())
        return [plain(f"actor options: {options}")] if options else []

    @property
    def writing_queries(self) -> list[str]:
        """The queries that run as commands, because they have been found to change the object."""
        return sorted({name for replica in self._replica_reports.values() for name in replica.writing_queries})

    @property
    def reshard(self) -> dict[str, Any] | None:
        """The fields of the object's latest reshard by JSON key, if this is its first shard and it has had one."""
        if (request := reshard_request(self.reports.values())) is None:
            return None
        return {
            "shards": request.shards,
            "previous_shards": request.previous,
            "state": request.state,
            "phase": request.phase or None,
            "slots_left": request.slots_left,
            "slots_total": request.slots_total,
            "percent_moved": request.percent_moved,
            "driver": request.driver.rpartition(" #")[0] or None,
            "reported_at": request.reported_at or None,
            "error": request.error or None,
        }

    def shard_transition(self, number: int) -> str:
        """On a first shard, say what another shard is doing if it holds no keys because of a reshard."""
        if self.leader is None or (request := reshard_request(self.reports.values())) is None:
            return ""
        if number < (self._replica_reports[self.leader].joined_shards or request.previous):
            return ""
        return "starting" if request.is_running and number < request.shards else "shutting down"

    def reshard_summary(self) -> list[tuple[str, str]]:
        """Like `archive_summary`, for a reshard that is running or did not finish."""
        if (request := reshard_request(self.reports.values())) is None or request.state == DONE:
            return []
        parts = [request.phase or "waiting for its driver"] if request.is_running else []
        if request.slots_left:
            parts.append(f"{request.percent_moved}% moved")
        if request.is_running and request.driver:
            parts.append(f"driven by {request.driver.rpartition(' #')[0]}")
            if (silence := time.time() - request.reported_at) > LEASE_MS / 1000:
                parts.append(f"last heard from {format_duration(silence)} ago")
        heading = f"{request.title} {'is running' if request.is_running else ENDINGS[request.state]}"
        lines = [(heading + (f": {', '.join(parts)}" if parts else ""), "" if request.is_running else "warn")]
        if request.error:
            lines.append((f"the reshard's last error: {request.error}", "warn"))
        if not request.is_running and request.slots_left:
            lines.append((f"reshard to {request.shards} to resume it, or to {request.previous} to roll it back", ""))
        return lines

    def total_size(self, field: str) -> str:
        """Return the formatted sum of ``memory`` or ``disk`` over all nodes."""
        return format_size(sum(row[field] or 0 for row in self.rows_by_node.values()))

    def traffic(self, before: GroupStatus, node: int | None) -> NodeTraffic | None:
        """Return a node's traffic since ``before``, or None if its process is down or has restarted since."""
        if node not in before._replica_reports or node not in self._replica_reports:
            return None
        old, new = before._replica_reports[node].counters, self._replica_reports[node].counters
        if before.reports[node].pid != self.reports[node].pid or len(old.commits) != len(new.commits):
            return None
        span = self.timestamp - before.timestamp
        counts = [now - then for now, then in zip(new.commits, old.commits, strict=True)]
        median, p99 = (quantile(counts, share) if sum(counts) else nan for share in (0.5, 0.99))
        return NodeTraffic((new.requests - old.requests) / span, (new.reads - old.reads) / span, median, p99)

    def error(self, node: int) -> str | None:
        """Return a node's error, if any, except replica divergence, which is reported once for the whole group."""
        return None if _is_divergence_only_problem(self.reports.get(node)) else self.rows_by_node[node]["error"]

    def problems(self) -> list[tuple[list[int], str]]:
        """Return each problem with the nodes it affects. Running nodes with the same error share one entry."""
        by_error: dict[tuple[str, int], list[int]] = {}
        for node in self.rows_by_node:
            if error := self.error(node):
                by_error.setdefault((error, 0 if node in self._replica_reports else node), []).append(node)
        return [*self._describe_divergence(), *((nodes, error) for (error, _), nodes in by_error.items())]

    def warnings(self, prefix: str = "") -> list[str]:
        """Return a warning for each node whose object is too large for its machine, and the leader's for callers."""
        reports = sorted(self.reports.items())
        texts = [f"node {node}: {report.memory_warning}" for node, report in reports if report.memory_warning]
        if self.leader is not None:
            texts += [text for _, text in self._replica_reports[self.leader].warnings]
        if self.writing_queries:
            texts.append(f"these queries change the object, so they run as commands: {', '.join(self.writing_queries)}")
        return [prefix + text for text in texts]

    def _describe_divergence(self) -> list[tuple[list[int], str]]:
        """Describe the latest divergence between replicas, merging what the individual nodes report about it."""
        known = [replica.divergence for replica in self._replica_reports.values() if replica.divergence is not None]
        if not known:
            return []
        newest = max(known, key=lambda divergence: divergence.index)
        same = [divergence for divergence in known if divergence.index == newest.index]
        cause = next((divergence.culprit for divergence in same if divergence.culprit), "")
        rebuilding = any(replica.diverged for replica in self._replica_reports.values())
        resolved = not rebuilding and any(divergence.over for divergence in same)
        now = ""
        if rebuilding:
            now = ". The replica is being rebuilt from another node"
        elif resolved:
            now = ". All replicas match again"
        return [(list(newest.nodes), f"{replace(newest, culprit=cause, over=resolved)}{now}")]

    # --- terminal output ----------------------------------------------------------------------------------------------

    def node_table(self, title: str, columns: Sequence[str]) -> Table:
        """Return a table with one row per node."""
        table = make_table(escape(title), *column_headers(columns))
        for row in self.rows_by_node.values():
            add_node_row(table, columns, row)
        return table

    def notes(self) -> list[str]:
        """Return the actor options, the state of the archive and of a reshard, problems and warnings as plain text."""
        lines = *self.actor_option_lines(), *self.archive_lines(), *self.reshard_lines(), *self.problem_lines()
        return [*(line.plain for line in lines), *self.warnings()]

    def problem_lines(self, prefix: str = "") -> list[Text]:
        lines = []
        for nodes, problem in self.problems():
            subject = f"node{'s' * (len(nodes) != 1)} {', '.join(map(str, nodes))}:"
            lines.append(Text.assemble(prefix, (subject, "red"), " ", plain(problem)))
        return lines

    def disk_state_lines(self, prefix: str = "") -> list[Text]:
        """Return a line with the size of the object's DiskDicts, if it has any. Compactions make the nodes differ."""
        sizes = [size for row in self.rows_by_node.values() if (size := row["disk_state"])]
        if not sizes:
            return []
        span = " to ".join(dict.fromkeys(map(format_size, (min(sizes), max(sizes)))))
        return [Text(f"{prefix}state on disk: {span} per node")]

    def archive_lines(self, prefix: str = "") -> list[Text]:
        return [Text(f"{prefix}{text}", STYLE_BY_LEVEL[level]) for text, level in self.archive_summary()]

    def reshard_lines(self) -> list[Text]:
        return [Text(text, STYLE_BY_LEVEL[level]) for text, level in self.reshard_summary()]

    def add_summary_row(self, table: Table, group: str, *cells: object) -> None:
        """Add a row for this group, colored by health: name, running nodes, leader, then ``cells``."""
        archive_state = archive["state"] if (archive := self.archive) else None
        is_degraded = len(self.running_nodes) < len(self.rows_by_node) or archive_state == "failing"
        style = "yellow" if is_degraded else ""
        if self.leader is None or archive_state == "fenced":
            style = "red"
        cells = group, f"{len(self.running_nodes)} of {len(self.rows_by_node)}", self.leader or "none", *cells
        table.add_row(*(plain(str(cell)) for cell in cells), style=style)


def shard_table(name: str, groups: Mapping[str, GroupStatus], shards: int) -> Table:
    """Return a table with one row per shard. ``shards`` is the target number of shards."""
    title = f"{escape(name)} ({shards} shard{'s' * (shards != 1)})"
    table = make_table(title, "shard", "nodes up", "leader", "machine", "applied index", "keys", "disk")
    for part, group in groups.items():
        leader = {"machine": "-", "applied": "-"} if group.leader is None else group.rows_by_node[group.leader]
        keys = "-" if group.keys is None else group.keys
        group.add_summary_row(table, part, leader["machine"], leader["applied"], keys, group.total_size("disk"))
    return table


def column_headers(columns: Sequence[str]) -> list[str]:
    return [COLUMN_HEADER_OVERRIDES.get(column, column) for column in columns]


def add_node_row(table: Table, columns: Sequence[str], row: Mapping[str, Any]) -> None:
    """Add a row for a node, colored by role."""
    style = {"leader": "bold green", "follower": ""}.get(row["role"] or "", "yellow")
    table.add_row(*(plain(_format_cell(column, row[column])) for column in columns), style=style)


def _format_cell(column: str, value: Any) -> str:
    if value is None:
        return "-"
    return format_size(value) if column in ("disk", "memory") else str(value)


def status_rows(reports: ReportsByNode) -> list[dict[str, Any]]:
    """Return the status fields of each node.

    ``lag`` is the number of committed log entries that the node has not applied yet, measured against the highest
    commit index that any node reports.
    """
    running = _replica_reports(reports).values()
    committed = max((replica.commit for replica in running), default=0)
    places = node_locations(report for report in reports.values() if isinstance(report, NodeReport))
    newest = max(
        running, key=lambda replica: (replica.term, replica.role == "leader", replica.last_index), default=None
    )
    members = newest.configuration.members() if newest is not None else []
    rows = [_status_row(node, reports.get(node), committed) for node in sorted({*reports, *members})]
    return [row | {"machine": str(places[row["node"]]) if row["node"] in places else None} for row in rows]


def _replica_reports(reports: ReportsByNode) -> dict[int, ReplicaStatus]:
    return {node: each.replica for node, each in reports.items() if isinstance(each, NodeReport) and each.replica}


def _status_row(node: int, report: NodeReport | Exception | None, committed: int) -> dict[str, Any]:
    row: dict[str, Any] = {
        **dict.fromkeys((*MEMBER_COLUMNS, *LOG_COLUMNS, *PROCESS_COLUMNS, "disk_state", "error")),
        "node": node,
    }
    if report is None:
        return {
            **row,
            "state": "no actor",
            "error": "this member has no actor: wait for the supervisor to start one, or, while the group has a "
            "quorum, run `rayraft replace`",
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
        "error": _node_error_message(report),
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
            "disk_state": replica.disk_state_bytes,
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


def _node_error_message(report: NodeReport) -> str | None:
    if report.error is not None:
        return str(report.error)
    if report.replica is None:
        return None
    divergence = report.replica.divergence
    return _background_problems(report.replica) or (str(divergence) if divergence is not None else None)


def _background_problems(replica: ReplicaStatus) -> str:
    """Describe a running node's problems with snapshots and the archive."""
    archive = replica.archive
    if archive is not None and archive.fenced:
        return f"fenced: {archive.fenced}"
    archive_error = f"archive error: {archive.error}" if archive is not None and archive.error else ""
    return "; ".join(filter(None, (replica.snapshot_error, archive_error)))


def _is_divergence_only_problem(report: NodeReport | None) -> bool:
    """Return whether the node's only problem is that its replica's state differs from the others."""
    if report is None or report.replica is None or report.replica.divergence is None:
        return False
    return isinstance(report.error, StateDiverged) or not (report.error or _background_problems(report.replica))
