"""Look at each group before and after its load, to report where the calls went and what happened in between."""

import contextlib
import math
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any, Final

import ray

from rayraft.bench.load.bottleneck import warn
from rayraft.bench.observe import Reports, ReportsByShard, describe_group, look_at
from rayraft.bench.report.groups import GroupDescription
from rayraft.bench.report.paths import CallPath, disturbances
from rayraft.client.handle import provider_of
from rayraft.errors import RayraftError
from rayraft.ray.admin.group import newest_leader
from rayraft.ray.machines.disk_survey import alive_machines
from rayraft.ray.machines.placement import UNCONSTRAINED_PLACEMENT
from rayraft.ray.private import is_ray_client
from rayraft.ray.spec import NodeReport

ADVICE: Final = "Its figures do not describe a steady group, so run the benchmark again."


@dataclass(slots=True)
class Watch:
    """What is known about the groups of one section."""

    kills_nodes: bool
    open: dict[str, tuple[Any, ReportsByShard]] = field(default_factory=dict)  # by name: the handle and its first look
    paths: list[CallPath] = field(default_factory=list)
    descriptions: dict[object, GroupDescription] = field(default_factory=dict)


_watch: Final[ContextVar[Watch | None]] = ContextVar("watched_groups", default=None)


@contextlib.contextmanager
def watch_groups(kills_nodes: bool = False) -> Iterator[Watch]:
    """Collect what this thread learns about groups in the block, and warn of changes to those groups.

    The paths are complete when the block ends. With ``kills_nodes``, changes are the block's own work and are left out.
    """
    watch = Watch(kills_nodes)
    try:
        with _watch.set(watch):
            yield watch
            for handle, _ in [*watch.open.values()]:  # a group that outlives the section
                end_watch(handle)
    finally:
        for message in disturbances(watch.paths):
            warn(message, f"{message} {ADVICE}")


def record_group(handle: Any, records: int | None = None, value_bytes: int | None = None) -> None:
    """Add a group to the current section's results. A later call replaces it, unless the group was resharded.

    Whatever happens to the group from the last such call on counts as a disturbance of its measurement.
    """
    begin_watch(handle)
    if (watch := _watch.get()) is not None and (group := describe_group(handle, records, value_bytes)):
        watch.descriptions[handle.name, group.shards] = group


def record_description(group: GroupDescription | None) -> None:
    """Add the result of `describe_group` to the current section's results."""
    if (watch := _watch.get()) is not None and group is not None:
        watch.descriptions[object()] = group


def begin_watch(handle: Any) -> None:
    """Note the state of a group whose measurement begins now. Call it again after moving the leader on purpose."""
    if (watch := _watch.get()) is not None and (before := look_at(handle)):
        watch.open[handle.name] = (handle, before)


def end_watch(handle: Any) -> None:
    """Compare a group with its state at `begin_watch`, and add its path to the section's results."""
    watch = _watch.get()
    if watch is None or handle.name not in watch.open:
        return
    _, before = watch.open.pop(handle.name)
    path = locate_group(before)
    if not watch.kills_nodes:
        path = replace(path, changes=find_changes(before, look_at(handle)))
    watch.paths.append(replace(path, client=client_machine(), transport=_transport(handle)))


def locate_group(shards: ReportsByShard) -> CallPath:
    """Return the machines of a group and of its leaders."""
    machines = {_machine(reports, node) for reports in shards.values() for node in reports}
    leaders = {_machine(reports, leader.leader) for reports in shards.values() if (leader := newest_leader(reports))}
    return CallPath(sum(map(len, shards.values())), tuple(sorted(machines)), tuple(sorted(leaders)))


def find_changes(before: ReportsByShard, after: ReportsByShard) -> tuple[str, ...]:
    """Compare the nodes' reports before and after a load. ``after`` is empty if no node answered."""
    changes = [] if after else ["it stopped responding"]
    for shard in sorted(before.keys() & after.keys()):
        suffix = f" of shard {shard}" if len(before) > 1 else ""
        changes += _node_changes(before[shard], after[shard], suffix)
        changes += _leader_changes(before[shard], after[shard], suffix)
    return tuple(changes)


def _node_changes(before: Reports, after: Reports, suffix: str) -> Iterator[str]:
    for node in sorted({*before, *after}):
        name = f"node {node}{suffix} on {_machine(before if node in before else after, node)}"
        old = _pid(before.get(node))
        new = _pid(after.get(node))
        if node not in before:
            yield f"{name} joined"
        elif node not in after:
            yield f"{name} left the group"
        elif old is None:
            yield f"{name} was down"
        elif new is None:
            yield f"{name} was lost"
        elif old != new:
            yield f"{name} died and was restarted"


def _leader_changes(before: Reports, after: Reports, suffix: str) -> Iterator[str]:
    old = newest_leader(before)
    new = newest_leader(after)
    if new is None:
        yield f"no leader{suffix} was left"
    elif old is not None and old.leader != new.leader:
        machines = f"from {_machine(before, old.leader)} to {_machine(after, new.leader)}"
        yield f"the leader{suffix} changed from node {old.leader} to node {new.leader} ({machines})"
    elif old is None or old.term != new.term:
        yield f"an election{suffix} was held"


def _pid(report: NodeReport | Exception | None) -> int | None:
    """Return the process of a running node."""
    return report.pid if isinstance(report, NodeReport) and report.replica else None


def _machine(reports: Reports, node: int) -> str:
    """Return the name of a node's machine. The other nodes know it if the node itself does not respond."""
    if isinstance(own := reports.get(node), NodeReport):
        return own.home.value or own.host
    known = (each.places[node] for each in reports.values() if isinstance(each, NodeReport) and node in each.places)
    return str(next(known, "an unknown machine"))


def client_machine() -> str:
    """Return the name of this process's machine, or an empty string if it is not in the Ray cluster."""
    with contextlib.suppress(Exception):
        if ray.is_initialized() and not is_ray_client():
            here = ray.get_runtime_context().get_node_id()
            return next(each.name for each in alive_machines(UNCONSTRAINED_PLACEMENT.label) if here in each.ray_nodes)
    return ""


def _transport(handle: Any) -> str:
    """Return how the handle's client calls the nodes, or an empty string if it has not called them.

    The nodes cannot say: they offer links even if a firewall keeps this process from opening one.
    """
    with contextlib.suppress(AttributeError, RayraftError):  # a sandbox or no client yet, or a sharded handle
        client: Any = provider_of(handle).current_client
        endpoints = client.endpoints
        if endpoints.gateway is not None:
            return "a gateway"
        if endpoints.ray_client is not None:
            return "Ray Client"
        callers = [*endpoints._callers.values()]
        if any(caller.link is not None for caller in callers):
            return "direct TCP connections"
        if any(
            caller._backoff.retry_at > -math.inf for caller in callers
        ):  # each call through Ray tries to open a link
            return "Ray actor calls"
    return ""
