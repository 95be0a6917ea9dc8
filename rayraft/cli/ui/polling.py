"""Polls the nodes of all groups, builds the state that the web UI shows, and serves its queries and actions."""

import contextlib
import json
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict
from functools import cache, partial
from typing import Any, Final

from rayraft.cli.durable_actors import LISTING_TIMEOUT_SECONDS, actor_rows, is_available_store
from rayraft.cli.flows import describe_omitted_runs, recent_runs
from rayraft.cli.run_report import RunReport, RunRow
from rayraft.cli.ui.jobs import failed_job_fields, read_payload, retry_or_drop, retry_run
from rayraft.cli.ui.machines import machine_fields
from rayraft.cli.ui.server import CancelAction, JobAction, JobQuery, RetryAction, RunsQuery, StepsQuery
from rayraft.cli.ui.shards import MAX_ITEMS_PER_LIST, with_sharded_objects
from rayraft.client.handle import Handle, group_of, provider_of
from rayraft.client.reads import MONITORING_READS
from rayraft.client.trace import SPAN_LABELS
from rayraft.connecting import connect
from rayraft.coordination.coordinator_check import is_coordinator, is_current_coordinator
from rayraft.coordination.payloads import read_overview
from rayraft.errors import BadConfiguration, NoSuchGroup, RayraftError
from rayraft.machine.coordination.runs import CANCELLED, DONE, FAILED
from rayraft.machine.wire.spans import FOLLOWER_SPANS, LEADER_SPANS, LeaderSteps
from rayraft.ray.admin.actors import call_all
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.admin.events import fetch_events
from rayraft.ray.admin.group_status import GroupStatus, NodeTraffic
from rayraft.ray.admin.machine_lookup import locate_group, machines_labelled
from rayraft.ray.admin.machine_status import NOT_ASKED, GroupOnMachines, SupervisorAnswer
from rayraft.ray.discovery.names import (
    display_name,
    find_nodes,
    list_groups,
    object_name_of,
    resolve_group,
    shard_name,
    shard_number_of,
)
from rayraft.ray.reports import sum_method_stats
from rayraft.ray.spec import NodeReport
from rayraft.workflows.flow import Flow
from rayraft.workflows.flows import STATES, Flows

NODE_REPORT_INTERVAL_SECONDS = 0.25  # interval between a node's reports
MAX_REPORT_AGE_SECONDS = 1.0  # a node whose last report is older is shown as unreachable
POLL_INTERVAL_SECONDS = 1.0  # interval between chart points, and between polls of groups, members and events
COORDINATOR_POLL_INTERVAL_SECONDS = 2.0  # interval between polls of locks, queues and other primitives
ACTORS_POLL_INTERVAL_SECONDS = 5.0  # interval between listings of durable actors
ACTION_TIMEOUT_SECONDS = 10.0  # timeout for an action
STOP_TIMEOUT_SECONDS = 5.0
MAX_CHART_POINTS = 300
POLLER_THREAD_NAME = "rayraft-ui"  # the name of every thread that calls Ray
NO_TRAFFIC = NodeTraffic(0.0, 0.0, math.nan, math.nan)
STEPS_PER_PAGE: Final = 50
CANCELLABLE_STATES: Final = tuple(state for state in STATES if state not in (DONE, CANCELLED))


def _start_poller(
    action: Callable[[], None], seconds: float, stopped: threading.Event, needed: Callable[[], bool]
) -> None:
    """Call ``action`` periodically while ``needed`` returns True, in its own thread so that it blocks no other poll."""

    def run() -> None:
        while needed() and not stopped.is_set():
            with contextlib.suppress(Exception):  # Ray's head is down, there is no leader, or this process is exiting
                action()
            stopped.wait(seconds)

    threading.Thread(target=run, name=POLLER_THREAD_NAME, daemon=True).start()


class ClusterPoller:
    """Polls all groups in the Ray cluster."""

    def __init__(self) -> None:
        self._stopped = threading.Event()
        self._groups: dict[str, GroupPoller] = {}
        self._error = "loading groups from Ray"
        self._machine_fields: dict[str, dict[str, Any]] = {}  # by the name of an entry
        self._actor_fields: dict[str, dict[str, Any]] = {}  # by the name of a store

    def start(self) -> None:
        _start_poller(self._poll_groups, POLL_INTERVAL_SECONDS, self._stopped, lambda: True)
        _start_poller(self._poll_machines, POLL_INTERVAL_SECONDS, self._stopped, lambda: True)
        _start_poller(self._poll_durable_actors, ACTORS_POLL_INTERVAL_SECONDS, self._stopped, lambda: True)

    def stop(self) -> None:
        """Stop polling and join the threads, for at most `STOP_TIMEOUT_SECONDS` in case one is blocked on a node.

        The threads must exit before this process disconnects from Ray, because a later call would reconnect it.
        """
        self._stopped.set()
        deadline = time.monotonic() + STOP_TIMEOUT_SECONDS
        for thread in threading.enumerate():
            if thread.name == POLLER_THREAD_NAME and thread.is_alive():
                thread.join(max(0.0, deadline - time.monotonic()))

    def _poll_groups(self) -> None:
        try:
            names = list_groups()
        except Exception as error:
            self._error = f"Ray's head node is unreachable: {error}"
            return
        self._error = ""
        for name in names.keys() - self._groups.keys():
            self._groups[name] = GroupPoller(name, self._stopped)
        for name in self._groups.keys() - names.keys():
            self._groups.pop(name).exists = False

    def _poll_machines(self) -> None:
        groups = self._groups.copy()
        located = {name: group.locate() for name, group in groups.items() if not _transition(groups, name)}
        self._machine_fields = machine_fields(located, cache(machines_labelled), time.time())
        for name, group in groups.items():
            group.has_leaving_machine = bool(self._machine_fields.get(display_name(groups, name), {}).get("leaving"))

    def _poll_durable_actors(self) -> None:
        groups = self._groups.copy()
        objects: dict[str, dict[str, GroupStatus]] = {}
        for name, group in groups.items():
            objects.setdefault(object_name_of(name), {})[display_name(groups, name)] = group.status()
        self._actor_fields = {name: fields for name, fields in self._actor_fields.items() if name in objects}
        for name, statuses in objects.items():
            if is_available_store(statuses.values()):
                with suppress(RayraftError):  # the page keeps the last listing, with its time
                    self._actor_fields[name] = _fetch_durable_actors(statuses)

    def state(self) -> dict[str, Any]:
        pollers = self._groups.copy()
        states = [group.state() | {"transition": _transition(pollers, name)} for name, group in pollers.items()]
        groups = with_sharded_objects(states)
        entries = [entry | self._machine_fields.get(entry["name"], {}) for entry in groups]
        entries = [entry | self._actor_fields.get(entry["name"], {}) for entry in entries]
        entries = [entry | {"methods": self._method_rows(entry["name"])} for entry in entries]
        return {"time": time.time(), "error": self._error, "groups": entries}

    def _method_rows(self, entry: str) -> list[dict[str, Any]]:
        """Return the statistics per method of a group, or of all shards of an object."""
        groups = self._groups.copy()
        parts = [group for name, group in groups.items() if entry in (object_name_of(name), display_name(groups, name))]
        totals = sum_method_stats(part.status().reports for part in parts)
        return [asdict(each) | {"method": name, "candidate": each.is_query_candidate} for name, each in totals.items()]

    def apply_action(self, action: JobAction | CancelAction | RetryAction) -> str:
        """Call `perform` on the action's group. The thread must exit afterward."""
        threading.current_thread().name = POLLER_THREAD_NAME
        self._group_for_request(action.group)
        return perform(connect(action.group, timeout=ACTION_TIMEOUT_SECONDS), action)

    def answer_query(self, query: JobQuery | RunsQuery | StepsQuery) -> dict[str, Any]:
        handle = self._group_for_request(query.group).coordinator
        if handle is None:
            raise BadConfiguration(f"{query.group!r} is not a coordinator, or is unavailable")
        return look_up(handle, query)

    def _group_for_request(self, name: str) -> GroupPoller:
        if (group := self._groups.get(resolve_group(self._groups, name))) is None:
            raise NoSuchGroup(f"{name!r} is no longer running")
        return group


class GroupPoller:
    """Polls one group for its node reports, chart data and events, and for a coordinator's locks and queues."""

    def __init__(self, name: str, stopped: threading.Event) -> None:
        self.name = name
        self.exists = True  # whether the group still has an actor
        self.has_leaving_machine = False  # only then does the page show what the supervisor is doing
        self.coordinator_state: dict[str, Any] = {}
        self._stopped = stopped
        self._nodes: set[int] = set()
        self._reports: dict[int, tuple[float, NodeReport | Exception]] = {}
        self._previous_status = GroupStatus({})
        self._chart_points: deque[list[float | None]] = deque(maxlen=MAX_CHART_POINTS)
        self._events: list[dict[str, Any]] = []
        self._supervision: SupervisorAnswer = NOT_ASKED
        self.coordinator: Handle | None = None
        self._may_be_coordinator = True
        for action in (self._poll_members, self._add_chart_point, self._poll_events, self._poll_supervision):
            _start_poller(action, POLL_INTERVAL_SECONDS, stopped, lambda: self.exists)
        _start_poller(
            self._poll_coordinator_state,
            COORDINATOR_POLL_INTERVAL_SECONDS,
            stopped,
            lambda: self.exists and self._may_be_coordinator,
        )

    def _poll_members(self) -> None:
        handles = find_nodes(self.name)
        cluster, known, self._nodes = Cluster(self.name, handles), self._nodes, set(handles)
        for node in self._nodes - known:
            _start_poller(
                partial(self._poll_node, cluster, node),
                NODE_REPORT_INTERVAL_SECONDS,
                self._stopped,
                partial(self._has_node, node),
            )
        for node in known - self._nodes:
            self._reports.pop(node, None)

    def _has_node(self, node: int) -> bool:
        return self.exists and node in self._nodes

    def _poll_node(self, cluster: Cluster, node: int) -> None:
        asked_at = time.monotonic()
        try:
            answer = call_all({node: cluster.actor(node)}, "report", 10.0)[node]
        except Exception as error:  # this process lost its Ray connection or is exiting
            answer = error
        if type(answer) is TimeoutError:  # the silence still counts from the last response
            self._reports.setdefault(node, (asked_at, answer))
        else:
            self._reports[node] = time.monotonic(), answer

    def status(self) -> GroupStatus:
        """Return the status from the latest reports. A node with a stale report counts as unreachable."""
        now = time.monotonic()
        reports = {
            node: TimeoutError(f"no response for {now - at:.1f} s") if now - at > MAX_REPORT_AGE_SECONDS else report
            for node, (at, report) in sorted(self._reports.copy().items())
            if node in self._nodes  # a removed node may have reported once more
        }
        return GroupStatus(reports, now)

    def _add_chart_point(self) -> None:
        before, now = self._previous_status, self.status()
        self._previous_status = now
        traffic = now.traffic(before, now.leader) or NO_TRAFFIC
        self._chart_points.append([time.time(), *(None if math.isnan(value) else value for value in traffic)])

    def _poll_events(self) -> None:
        events, _ = fetch_events(Cluster(self.name, find_nodes(self.name)))
        self._events = [event._asdict() for event in events[-MAX_ITEMS_PER_LIST:]]

    def _poll_supervision(self) -> None:
        if self.has_leaving_machine:
            self._supervision = Cluster(self.name, find_nodes(self.name)).supervision()
        else:
            self._supervision = NOT_ASKED

    def locate(self) -> GroupOnMachines:
        return locate_group(self.name, self.status(), self._supervision)

    def _poll_coordinator_state(self) -> None:
        if self.coordinator is None:
            handle = connect(self.name, timeout=COORDINATOR_POLL_INTERVAL_SECONDS)
            self._may_be_coordinator = is_coordinator(handle)
            if not is_current_coordinator(handle):
                return
            self.coordinator = Handle(
                provider_of(handle), group_of(handle), COORDINATOR_POLL_INTERVAL_SECONDS, MONITORING_READS
            )
        self.coordinator_state = _fetch_coordinator_state(self.coordinator)

    def state(self) -> dict[str, Any]:
        now = self.status()
        return {
            "name": self.name,
            "leader": now.leader,
            "nodes": [
                row | {"well": node in now.running_nodes and not now.error(node)}
                for node, row in now.rows_by_node.items()
            ],
            "steps": _latency_breakdown_rows(now.latency_breakdown) if now.latency_breakdown else [],
            "troubles": [{"nodes": nodes, "text": text} for nodes, text in now.problems()],
            "archive": [{"text": text, "level": level} for text, level in now.archive_summary()],
            "reshard": [{"text": text, "level": level} for text, level in now.reshard_summary()],
            "keys": now.keys,
            "fenced": bool((now.archive or {}).get("fenced")),
            "points": list(self._chart_points.copy()),
            "events": self._events,
            **self.coordinator_state,
        }


def _transition(groups: Mapping[str, GroupPoller], name: str) -> str:
    first = groups.get(resolve_group(groups, shard_name(object_name_of(name), 0)))
    return first.status().shard_transition(shard_number_of(name)) if first else ""


def _fetch_durable_actors(shards: Iterable[str]) -> dict[str, Any]:
    """Ask each shard by itself, because a sharded handle has no reads that the charts leave out."""
    rows: dict[str, Any] = {}  # by name, because a reshard briefly keeps an actor in two shards
    for shard in shards:
        with connect(shard, timeout=LISTING_TIMEOUT_SECONDS) as handle:
            reader = Handle(provider_of(handle), group_of(handle), LISTING_TIMEOUT_SECONDS, MONITORING_READS)
            rows |= {row["actor"]: row for row in actor_rows(reader)}
    actors = [rows[name] for name in sorted(rows)]
    return {"actors": actors[:MAX_ITEMS_PER_LIST], "actor_count": len(actors), "actors_at": time.time()}


def _fetch_coordinator_state(handle: Handle) -> dict[str, Any]:
    """Return a coordinator's locks, queues and other primitives, workflow runs and failed jobs, with a timestamp."""
    runs = recent_runs(handle, "", MAX_ITEMS_PER_LIST)
    return {
        "places": dict(list(read_overview(handle).items())[:MAX_ITEMS_PER_LIST]),
        "places_at": time.time(),
        "runs": [run_row(run, facts) for run, facts in reversed(runs.items())],
        "runs_omitted": describe_omitted_runs(Flows(handle).counts(), runs) if len(runs) == MAX_ITEMS_PER_LIST else "",
        **failed_job_fields(handle),
    }


def _latency_breakdown_rows(steps: LeaderSteps) -> list[dict[str, Any]]:
    """Return the latency breakdown of recent commands: the leader's phases, then a follower's concurrent phases."""
    lanes = [{"who": "leader", "steps": [[SPAN_LABELS[name], getattr(steps, name)] for name in LEADER_SPANS]}]
    if steps.follower is not None:
        meanwhile = [[SPAN_LABELS[name], getattr(steps.follower, name)] for name in FOLLOWER_SPANS]
        lanes.append({"who": "follower (in parallel)", "steps": meanwhile})
    return lanes


def perform(handle: Handle, action: JobAction | CancelAction | RetryAction) -> str:
    """Retry or drop a failed job, or retry or cancel a run, and describe the result."""
    if isinstance(action, JobAction):
        return retry_or_drop(handle, action)
    return cancel_run(handle, action) if isinstance(action, CancelAction) else retry_run(handle, _run_name(action.id))


def look_up(handle: Handle, query: JobQuery | RunsQuery | StepsQuery) -> dict[str, Any]:
    if isinstance(query, JobQuery):
        return read_payload(handle, query)
    return find_runs(handle, query) if isinstance(query, RunsQuery) else run_steps(handle, query)


def run_row(name: str, status: dict[str, Any]) -> dict[str, Any]:
    row = RunRow.from_summary(name, status)
    return row._asdict() | {"id": json.dumps(name), "error": status["error"] if row.state == FAILED else ""}


def _run_name(id: str) -> str:
    with suppress(ValueError):
        if id.startswith('"'):
            return str(json.loads(id))
    raise BadConfiguration(f"the ID of a run must be its name as a JSON string, not {id!r}")


def find_runs(handle: Handle, query: RunsQuery) -> dict[str, Any]:
    states = CANCELLABLE_STATES if query.unfinished else None
    runs = [*Flows(handle).list(query.prefix, state=states, limit=MAX_ITEMS_PER_LIST + 1)]
    return {
        "runs": [run_row(*run) for run in runs[:MAX_ITEMS_PER_LIST]],
        "runs_omitted": "More runs match" if runs[MAX_ITEMS_PER_LIST:] else "",
    }


def run_steps(handle: Handle, query: StepsQuery) -> dict[str, Any]:
    report = RunReport(handle, name := _run_name(query.id))
    completed = report.completed_steps(-STEPS_PER_PAGE if query.start is None else query.start, STEPS_PER_PAGE)
    return run_row(name, report.status) | {
        "completed": completed,
        "in_flight": report.steps_in_flight()[:STEPS_PER_PAGE],
        "step_count": report.step_count,
        "page_size": STEPS_PER_PAGE,
        "doing": report.status["doing"],
        "traceback": report.traceback,
    }


def cancel_run(handle: Handle, action: CancelAction) -> str:
    run = Flow(handle, _run_name(action.id))
    if not (run.terminate() if action.terminate else run.cancel()):
        raise BadConfiguration(f"the run {run.name!r} has already finished, or was deleted")
    return f"{run.name!r} {'terminated' if action.terminate else 'cancelled'}"
