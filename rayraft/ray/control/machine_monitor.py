"""The supervisor's watch on a group's machines, for the event log and the metrics."""

import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from ray.util.metrics import Gauge

from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.admin.actors import errors_by_node, gather
from rayraft.ray.admin.events import PlacementHistory
from rayraft.ray.dispatch import call_node
from rayraft.ray.machines.disk_survey import alive_machines
from rayraft.ray.machines.placement import Place, Placement
from rayraft.ray.machines.view import Condition, MachineView, view_machines
from rayraft.ray.process.metrics import DRAINING_METRIC, EXPORT_INTERVAL_SECONDS, LOST_METRIC, MACHINE_GAUGES
from rayraft.ray.process.runtime import Instrument
from rayraft.ray.spec import NodeReport

log = logging.getLogger(__name__)
REPLY_TIMEOUT_SECONDS = 5.0  # two of these and an export interval must pass before Ray drops a gauge
RECHECK_SECONDS = 3.0  # by then, the nodes have recorded their own events about a change


class Roster(NamedTuple):
    """A group as a reconciliation pass has found it."""

    actors: Mapping[NodeId, Any]
    configuration: Configuration
    placement: Placement
    homes: Mapping[NodeId, Place]  # of the members
    reports: Mapping[NodeId, NodeReport]


def _names_of(view: MachineView, condition: Condition) -> set[str]:
    return {machine.name for machine in view.machines if machine.condition is condition}


class MachineMonitor:
    """Records drains and lost machines in the nodes' event logs, and exports the number of nodes that they affect.

    It has its own thread, because a pass can spend minutes on one operation, and idle shards skip their passes.
    """

    def __init__(self, group: str, ray_nodes: Callable[[], frozenset[str]], gauge: Instrument = Gauge) -> None:
        """``ray_nodes`` returns the cached IDs of the live Ray nodes that are not draining."""
        self._group, self._ray_nodes = group, ray_nodes
        self._gauges = {name: gauge(name, text, ("group",)) for name, text in MACHINE_GAUGES.items()}
        self._history = PlacementHistory()
        self._roster: Roster | None = None
        self._view = MachineView(())
        self._viewed: tuple[Any, ...] = ()  # what `_view` was made from
        self._recorded: tuple[Any, ...] = ()  # the situation when the event logs were last updated
        self._recheck_at = math.inf
        self._paused_until = -math.inf  # no event is recorded before this
        self._wakeup, self._stopped = threading.Event(), threading.Event()

    def start(self) -> None:
        threading.Thread(target=self._run, name="rayraft-machines", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()
        self._wakeup.set()

    def follow(self, roster: Roster | None) -> None:
        """Take note of a pass's findings. None means that the group is not running."""
        self._roster = roster
        self._wakeup.set()

    def knows(self, nodes: Iterable[NodeId]) -> bool:
        """Return whether the last pass found exactly these nodes."""
        roster = self._roster
        return roster is not None and roster.actors.keys() == set(nodes)

    def drained_machines(self) -> frozenset[str]:
        """Return the machines that the event logs last saw draining, also under an earlier supervisor."""
        return self._history.drained_machines()

    def _run(self) -> None:
        while not self._stopped.is_set():
            try:
                self.check(time.monotonic())
            except Exception as error:  # the Ray head is down; try next time
                log.debug("cannot check the machines of %r: %s", self._group, error)
            self._wakeup.wait(EXPORT_INTERVAL_SECONDS)
            self._wakeup.clear()
        with contextlib.suppress(Exception):  # Ray is shutting down
            self._export(MachineView(()))  # this process may go on to supervise other shards

    def check(self, now: float) -> None:
        roster = self._roster
        if roster is None:
            self._export(MachineView(()))
            return
        # The cache only says when to look. It may be older than the roster, and so lack a new node's machine.
        viewed = (self._ray_nodes(), roster.homes)
        if viewed != self._viewed or self._view.leaving:
            before = self._view
            self._view = view_machines(alive_machines(roster.placement.label), roster.placement, roster.homes)
            not_draining = _names_of(before, Condition.UP) | _names_of(before, Condition.LOST)
            if _names_of(self._view, Condition.LOST) - not_draining:
                # A drained machine leaves once it is empty, possibly before the removal of its nodes is recorded.
                self._paused_until = now + RECHECK_SECONDS
            self._viewed = viewed
        self._export(self._view)
        if now < self._paused_until:
            return
        processes = {
            node: report.pid
            for node, report in roster.reports.items()
            if report.replica is not None and self._view.condition_of(node) is not Condition.LOST
        }
        situation = (self._view, roster.configuration, processes)
        has_changed = situation != self._recorded
        if has_changed or now >= self._recheck_at:
            is_complete = self._update_event_logs({node: roster.actors[node] for node in processes})
            self._recheck_at = math.inf if is_complete and not has_changed else now + RECHECK_SECONDS
            self._recorded = situation

    def _export(self, view: MachineView) -> None:
        for name, condition in ((DRAINING_METRIC, Condition.DRAINING), (LOST_METRIC, Condition.LOST)):
            count = sum(len(machine.nodes) for machine in view.machines if machine.condition is condition)
            self._gauges[name].set(count, {"group": self._group})

    def _update_event_logs(self, actors: Mapping[NodeId, Any]) -> bool:
        """Give each node the events that it lacks. Return whether all of them responded."""
        seen_at = time.time()
        logs = gather({node: call_node(actor, "events") for node, actor in actors.items()}, REPLY_TIMEOUT_SECONDS)
        silent = errors_by_node(logs)
        missing = self._history.update({node: logs[node] for node in logs if node not in silent}, self._view, seen_at)
        calls = {node: call_node(actors[node], "record_events", events) for node, events in missing.items()}
        failed = errors_by_node(gather(calls, REPLY_TIMEOUT_SECONDS))
        return not silent and not failed
