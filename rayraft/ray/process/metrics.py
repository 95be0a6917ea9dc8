"""Export a node's metrics through Ray, alongside Ray's own metrics.

In Prometheus, each name has the prefix ``ray_``, and counters have the suffix ``_total``.
"""

import contextlib
import logging
import os
import resource
import sys
import threading
from copy import deepcopy
from itertools import accumulate
from typing import Final

from rayraft.errors import RayraftError
from rayraft.raft.types import NO_NODE, NodeId
from rayraft.ray.process.loop import RaftLoop
from rayraft.ray.process.runtime import Runtime
from rayraft.ray.spec import NodeSpec
from rayraft.replica import Replica
from rayraft.replica.histograms import BUCKET_BOUNDS_SECONDS, LatencyHistogram
from rayraft.storage.space import free_space
from rayraft.util.text import printable

log = logging.getLogger(__name__)
EXPORT_INTERVAL_SECONDS = 5.0  # Ray exports every 10 s and drops a gauge that was not set for 20 s

HAS_LEADER_METRIC: Final = "rayraft_has_leader"
DISK_AVAILABLE_METRIC: Final = "rayraft_disk_room_bytes"
GAUGES: Final = {
    HAS_LEADER_METRIC: "1 if the node knows of a leader",
    "rayraft_is_leader": "1 if the node is the leader",
    "rayraft_members": "number of group members, as seen by the node",
    "rayraft_term": "the node's current term",
    "rayraft_committed": "highest log index known to be committed",
    "rayraft_applied": "highest log index applied to the object",
    "rayraft_log_entries": "number of entries retained in the log",
    "rayraft_open_requests": "number of requests waiting to be applied",
    "rayraft_watchers": "number of watch long polls waiting for a change",
    "rayraft_connections": "number of processes with a link to the node",
    "rayraft_memory_bytes": "resident memory of the node process",
    "rayraft_disk_state_bytes": "size of the object's DiskDicts on the node's disk",
    DISK_AVAILABLE_METRIC: "disk space available to the node; the node stops at 0",
    "rayraft_diverged": "1 if the replica has diverged and is being rebuilt",
    "rayraft_stuck": "1 if the node is stuck on a poison command",
}
ARCHIVE_GAUGES: Final = {  # exported only while the group has an archive
    "rayraft_archive_lag_seconds": "time for which committed entries have waited for their upload; 0 on a follower",
    "rayraft_archive_backlog_bytes": "size of the committed commands that are not archived yet; 0 on a follower",
    "rayraft_archive_failing": "1 if the node cannot upload to, clean up or reach the archive",
    "rayraft_archive_fenced": "1 if the archive has another writer, so the group rejects all calls",
}
DRAINING_METRIC: Final = "rayraft_nodes_on_draining_machines"
LOST_METRIC: Final = "rayraft_nodes_on_lost_machines"
MACHINE_GAUGES: Final = {  # exported by the supervisor (`rayraft.ray.control.machine_monitor`)
    DRAINING_METRIC: "number of group members whose machine is draining",
    LOST_METRIC: "number of group members whose machine is no longer in the Ray cluster",
}
COUNTERS: Final = {
    "rayraft_leader_changes": "leader changes seen by the node",
    "rayraft_commands": "requests applied; a request may contain many commands",
    "rayraft_reads": "query batches served, excluding those from `rayraft ui`",
    "rayraft_snapshots": "snapshots written",
    "rayraft_handed_over": "leadership transfers caused by a slow disk or machine",
    "rayraft_archive_requests": "requests sent to the archive's store",
}
METHOD_COUNTERS: Final = {  # with the label ``method``; the field of `MethodStats`, and the description
    "rayraft_method_calls": ("calls", "calls of the method; a command counts only on its leader"),
    "rayraft_method_errors": ("errors", "calls of the method that raised an exception"),
    "rayraft_method_seconds": ("total_seconds", "time that the method's calls took on the node"),
    "rayraft_method_argument_bytes": ("argument_bytes", "size of the method's encoded calls"),
    "rayraft_method_result_bytes": ("result_bytes", "size of the method's encoded results"),
}
METHOD_LONGEST_METRIC: Final = "rayraft_method_longest_seconds"
METHOD_LONGEST_DESCRIPTION: Final = "time of the method's slowest call since the node started"
DURATION_HISTOGRAMS: Final = {
    "rayraft_commit_seconds": "time on the leader from receiving a request to applying it",
    "rayraft_sync_seconds": "time to sync the log to disk",
    "rayraft_apply_seconds": "time to apply one batch of committed entries",
}
FOLLOWER_LAG_METRIC: Final = "rayraft_lag_entries"  # log entries by which ``peer`` trails the leader
TAGS: Final = ("group", "node")


class Metrics:
    """Exports one node's metrics from a background thread.

    1. The node thread only counts, because every call to Ray's metrics API takes a process-wide lock.
    2. A histogram is exported as one counter per bucket, with the bound in ``le``, because Ray's histograms need one
       call per observation.
    """

    def __init__(self, spec: NodeSpec, loop: RaftLoop, runtime: Runtime) -> None:
        self._loop = loop
        self._flush = runtime.flush_metrics
        Gauge, Counter = runtime.gauge, runtime.counter
        self._directory = spec.directory
        self._tags = {"group": spec.group, "node": str(spec.node_id)}
        self._gauges = {name: Gauge(name, text, TAGS) for name, text in (GAUGES | ARCHIVE_GAUGES).items()}
        self._follower_lag_gauge = Gauge(
            FOLLOWER_LAG_METRIC, "number of log entries by which the peer trails the leader", (*TAGS, "peer")
        )
        self._counters = {name: Counter(name, text, TAGS) for name, text in COUNTERS.items()}
        for name, text in DURATION_HISTOGRAMS.items():
            self._counters[f"{name}_bucket"] = Counter(
                f"{name}_bucket", f"{text}: observations of at most le seconds", (*TAGS, "le")
            )
            self._counters[f"{name}_sum"] = Counter(f"{name}_sum", f"{text}: total seconds", TAGS)
        for name, (_, text) in METHOD_COUNTERS.items():
            self._counters[name] = Counter(name, text, (*TAGS, "method"))
        self._longest_gauge = Gauge(METHOD_LONGEST_METRIC, METHOD_LONGEST_DESCRIPTION, (*TAGS, "method"))
        self._last_counts: dict[tuple[str, ...], float] = {}  # each counter's value at the last report

    def start(self) -> None:
        threading.Thread(target=self._run, name="rayraft-metrics", daemon=True).start()

    def _run(self) -> None:
        try:
            while not self._loop.wait(EXPORT_INTERVAL_SECONDS):
                with contextlib.suppress(RayraftError, OSError):  # the node or its disk hangs; try next time
                    self.report()
        except Exception as error:  # the node keeps running without metrics
            if not self._loop.stopped.is_set():
                log.warning(
                    "node %s of %r stopped reporting metrics: %s", self._tags["node"], self._tags["group"], error
                )

    def report(self) -> None:
        gauges, counters, lag = self._loop.run(self._read)
        gauges["rayraft_connections"] = self._loop.link_count
        gauges["rayraft_memory_bytes"] = resident_bytes()
        gauges[DISK_AVAILABLE_METRIC] = writable_bytes(self._directory)
        for name, value in gauges.items():
            self._gauges[name].set(value, self._tags)
        for name, value in counters.items():
            self._export_counter(name, value)
        for peer, entries in lag.items():
            self._follower_lag_gauge.set(entries, {**self._tags, "peer": str(peer)})
        timing = self._loop.timing
        for name, durations in zip(DURATION_HISTOGRAMS, (timing.commit, timing.sync, timing.apply), strict=True):
            self._export_histogram(name, durations)
        for method, stats in self._loop.run(lambda replica: deepcopy(replica.machine.stats.totals)).items():
            label = printable(method)
            self._longest_gauge.set(stats.longest_seconds, {**self._tags, "method": label})
            for name, (field, _) in METHOD_COUNTERS.items():
                self._export_counter(name, getattr(stats, field), method=label)
        self._flush()

    def _read(self, replica: Replica) -> tuple[dict[str, float], dict[str, int], dict[NodeId, int]]:
        """Return the gauges, the counters and each follower's lag. Runs on the node thread."""
        raft, status = replica.raft, replica.status()
        gauges: dict[str, float] = {
            HAS_LEADER_METRIC: status.leader != NO_NODE,
            "rayraft_is_leader": raft.is_leader,
            "rayraft_members": len(status.configuration.members()),
            "rayraft_term": status.term,
            "rayraft_committed": status.commit,
            "rayraft_applied": status.applied,
            "rayraft_log_entries": status.last_index - status.first_index + 1,
            "rayraft_open_requests": replica.pending_requests,
            "rayraft_watchers": replica.pending_polls,
            "rayraft_disk_state_bytes": status.disk_state_bytes,
            "rayraft_diverged": status.diverged,
            "rayraft_stuck": status.stuck is not None,
        }
        counters = {
            "rayraft_leader_changes": self._loop.leader_changes,
            "rayraft_commands": status.counters.requests,
            "rayraft_reads": status.counters.reads,
            "rayraft_snapshots": status.counters.snapshots,
            "rayraft_handed_over": status.counters.handed_over,
        }
        if (archive := status.archive) is not None:
            gauges["rayraft_archive_lag_seconds"] = archive.lag
            gauges["rayraft_archive_backlog_bytes"] = archive.backlog_bytes
            gauges["rayraft_archive_failing"] = bool(archive.error) and not archive.fenced
            gauges["rayraft_archive_fenced"] = bool(archive.fenced)
            counters["rayraft_archive_requests"] = archive.requests
        return gauges, counters, {node: status.last_index - match for node, match in status.match.items()}

    def _export_histogram(self, name: str, durations: LatencyHistogram) -> None:
        """Export a histogram. Prometheus expects cumulative buckets."""
        for bound, count in zip((*BUCKET_BOUNDS_SECONDS, "+Inf"), accumulate(durations.counts), strict=True):
            self._export_counter(f"{name}_bucket", count, le=str(bound))
        self._export_counter(f"{name}_sum", durations.sum)

    def _export_counter(self, name: str, value: float, **labels: str) -> None:
        series = (name, *labels.values())
        new = value - self._last_counts.get(series, 0)
        if new > 0:
            self._counters[name].inc(new, self._tags | labels)
            self._last_counts[series] = value


class DiskOutageMetrics:
    """Exports metrics while a node waits for a full or failed disk, and so has no event loop or leader."""

    def __init__(self, spec: NodeSpec, runtime: Runtime) -> None:
        self._flush = runtime.flush_metrics
        self._directory, self._tags = spec.directory, {"group": spec.group, "node": str(spec.node_id)}
        self._gauges = {
            name: runtime.gauge(name, GAUGES[name], TAGS) for name in (HAS_LEADER_METRIC, DISK_AVAILABLE_METRIC)
        }
        self._stopped = threading.Event()

    def __enter__(self) -> None:
        threading.Thread(target=self._run, name="rayraft-metrics", daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self._stopped.set()

    def _run(self) -> None:
        while True:
            self._gauges[HAS_LEADER_METRIC].set(0, self._tags)
            with contextlib.suppress(OSError):  # the disk is lost
                self._gauges[DISK_AVAILABLE_METRIC].set(writable_bytes(self._directory), self._tags)
            self._flush()
            if self._stopped.wait(EXPORT_INTERVAL_SECONDS):
                return


def writable_bytes(directory: str) -> int:
    """Return the number of bytes that a node can still write to ``directory``."""
    free, reserve = free_space(directory)
    return max(0, free - reserve)


def resident_bytes() -> int:
    """Return this process's resident memory in bytes. On macOS, return the peak."""
    if sys.platform != "linux":
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
