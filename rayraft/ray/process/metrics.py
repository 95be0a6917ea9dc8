"""Reports what a node does through Ray, so that it stands where Ray's own metrics are.

Prometheus shows each name with ``ray_`` before it, and counters with ``_total`` behind it.
"""

from __future__ import annotations

import contextlib
import logging
import os
import resource
import sys
import threading
from itertools import accumulate
from typing import Final

from rayraft.errors import RayraftError
from rayraft.raft.types import NO_NODE, NodeId
from rayraft.ray.process.loop import RaftLoop
from rayraft.ray.process.runtime import Runtime
from rayraft.ray.spec import NodeSpec
from rayraft.replica import Replica
from rayraft.replica.durations import BOUNDS, Durations
from rayraft.storage.space import room

log = logging.getLogger(__name__)
REPORT_SECONDS = 5.0  # Ray sends metrics every 10 s, and drops a gauge that was not set for 20

HAS_LEADER: Final = "rayraft_has_leader"
DISK_ROOM: Final = "rayraft_disk_room_bytes"
GAUGES: Final = {
    HAS_LEADER: "1 if the node knows a leader",
    "rayraft_is_leader": "1 if the node leads",
    "rayraft_members": "nodes of the group, as the node knows them",
    "rayraft_term": "the term that the node is in",
    "rayraft_committed": "the last index of the log that is known to be on a majority",
    "rayraft_applied": "the last index that the object has",
    "rayraft_log_entries": "entries that are kept in the log",
    "rayraft_open_requests": "requests that wait to be applied",
    "rayraft_watchers": "polls of watches that wait for a change",
    "rayraft_connections": "other processes with a link to the node",
    "rayraft_memory_bytes": "memory of the node's process",
    DISK_ROOM: "what the node can still write on its disk; at 0 it stops",
    "rayraft_diverged": "1 if the node's object differs from the others and is being replaced",
    "rayraft_stuck": "1 if the node has stopped at a command that ends its process",
}
COUNTERS: Final = {
    "rayraft_leader_changes": "new leaders that the node has heard of",
    "rayraft_commands": "requests applied; one may have many commands",
    "rayraft_reads": "packets of queries answered, without those of `rayraft ui`",
    "rayraft_snapshots": "snapshots written",
    "rayraft_handed_over": "times that the node gave up leading, because its disk or machine was too slow",
}
DURATIONS: Final = {
    "rayraft_commit_seconds": "from the arrival of a request until it is applied, at the leader",
    "rayraft_sync_seconds": "of a sync of the log",
    "rayraft_apply_seconds": "of applying what was committed together",
}
LAG: Final = "rayraft_lag_entries"  # of the log, by which ``peer`` is behind the leader
TAGS: Final = ("group", "node")


class Metrics:
    """Reports the metrics of one node, in a thread of its own.

    1. The node's thread only counts. A call of Ray's metrics takes a lock of the whole process.
    2. A duration is a counter for each bucket, with the bound as ``le``: Ray's histograms take a call for each value.
    """

    def __init__(self, spec: NodeSpec, loop: RaftLoop, runtime: Runtime) -> None:
        self._loop = loop
        self._reported = runtime.reported
        Gauge, Counter = runtime.gauge, runtime.counter
        self._directory = spec.directory
        self._tags = {"group": spec.group, "node": str(spec.node_id)}
        self._gauges = {name: Gauge(name, text, TAGS) for name, text in GAUGES.items()}
        self._lag = Gauge(LAG, "entries of the log by which the peer is behind", (*TAGS, "peer"))
        self._counters = {name: Counter(name, text, TAGS) for name, text in COUNTERS.items()}
        for name, text in DURATIONS.items():
            self._counters[f"{name}_bucket"] = Counter(f"{name}_bucket", f"seconds {text}: up to le", (*TAGS, "le"))
            self._counters[f"{name}_sum"] = Counter(f"{name}_sum", f"seconds {text}: all together", TAGS)
        self._counted: dict[tuple[str, str], float] = {}  # what each counter had at the last report

    def start(self) -> None:
        threading.Thread(target=self._run, name="rayraft-metrics", daemon=True).start()

    def _run(self) -> None:
        try:
            while not self._loop.wait(REPORT_SECONDS):
                with contextlib.suppress(RayraftError, OSError):  # the node or its disk hangs: the next report may come
                    self.report()
        except Exception as error:  # the node does its work without them, too
            if not self._loop.stopped.is_set():
                log.warning("node %s of %r reports no more metrics: %s", self._tags["node"], self._tags["group"], error)

    def report(self) -> None:
        gauges, counters, lag = self._loop.run(self._read)
        gauges["rayraft_connections"] = self._loop.links
        gauges["rayraft_memory_bytes"] = resident_bytes()
        gauges[DISK_ROOM] = writable(self._directory)
        for name, value in gauges.items():
            self._gauges[name].set(value, self._tags)
        for name, value in counters.items():
            self._count(name, value)
        for peer, entries in lag.items():
            self._lag.set(entries, {**self._tags, "peer": str(peer)})
        timing = self._loop.timing
        for name, durations in zip(DURATIONS, (timing.commit, timing.sync, timing.apply), strict=True):
            self._count_durations(name, durations)
        self._reported()

    def _read(self, replica: Replica) -> tuple[dict[str, int], dict[str, int], dict[NodeId, int]]:
        """Return the gauges, the counters, and how far the followers are behind. This runs in the node's thread."""
        raft, status = replica.raft, replica.status()
        gauges = {
            HAS_LEADER: status.leader != NO_NODE,
            "rayraft_is_leader": raft.is_leader,
            "rayraft_members": len(status.configuration.members()),
            "rayraft_term": status.term,
            "rayraft_committed": status.commit,
            "rayraft_applied": status.applied,
            "rayraft_log_entries": status.last_index - status.first_index + 1,
            "rayraft_open_requests": replica.open_requests,
            "rayraft_watchers": replica.open_polls,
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
        return gauges, counters, {node: status.last_index - match for node, match in status.match.items()}

    def _count_durations(self, name: str, durations: Durations) -> None:
        """Prometheus wants in each bucket what is in the smaller ones, too."""
        for bound, count in zip((*BOUNDS, "+Inf"), accumulate(durations.counts), strict=True):
            self._count(f"{name}_bucket", count, str(bound))
        self._count(f"{name}_sum", durations.sum)

    def _count(self, name: str, value: float, le: str = "") -> None:
        new = value - self._counted.get((name, le), 0)
        if new > 0:
            self._counters[name].inc(new, {**self._tags, "le": le} if le else self._tags)
            self._counted[name, le] = value


class WaitingMetrics:
    """Reports that a node waits for its disk, which has no room or has failed: it has no loop, and knows no leader."""

    def __init__(self, spec: NodeSpec, runtime: Runtime) -> None:
        self._reported = runtime.reported
        self._directory, self._tags = spec.directory, {"group": spec.group, "node": str(spec.node_id)}
        self._gauges = {name: runtime.gauge(name, GAUGES[name], TAGS) for name in (HAS_LEADER, DISK_ROOM)}
        self._over = threading.Event()

    def __enter__(self) -> None:
        threading.Thread(target=self._run, name="rayraft-metrics", daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self._over.set()

    def _run(self) -> None:
        while True:
            self._gauges[HAS_LEADER].set(0, self._tags)
            with contextlib.suppress(OSError):  # the disk is gone
                self._gauges[DISK_ROOM].set(writable(self._directory), self._tags)
            self._reported()
            if self._over.wait(REPORT_SECONDS):
                return


def writable(directory: str) -> int:
    """Return how many bytes a node can still write there."""
    free, reserve = room(directory)
    return max(0, free - reserve)


def resident_bytes() -> int:
    """Return the memory that this process uses. On macOS it is the peak."""
    if sys.platform != "linux":
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
