"""Summarize the reports of a group's nodes. This module needs no Ray, so it also serves clients of a gateway."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

import msgspec

from rayraft.errors import RayraftError, WrongDirectory
from rayraft.machine.sharding.reshard_request import ReshardRequest, decode_request
from rayraft.machine.statistics.record import MethodStats
from rayraft.raft.types import NodeId
from rayraft.ray.machines.placement import Place
from rayraft.ray.spec import NodeReport
from rayraft.replica import ReplicaStatus

if TYPE_CHECKING:
    from rayraft.ray.discovery.registry import GroupRecord

type Reports = Mapping[NodeId, NodeReport | Exception]
# Identifies a `slow_command_error`, which has no class of its own.
SLOW_COMMAND_TEXT = "has been running for at least"


def received_reports(reports: Reports) -> dict[NodeId, NodeReport]:
    return {node: report for node, report in reports.items() if isinstance(report, NodeReport)}


def slow_command_error(command: str, seconds: float) -> RayraftError:
    """Return what a node sends in place of a report while a command occupies it."""
    return RayraftError(
        f"{command} {SLOW_COMMAND_TEXT} {seconds:.0f} s, and the node does nothing else until it returns. If it never "
        "will, remove it with `rayraft skip`. A command that has to wait needs @rayraft.command(when=...)"
    )


def is_slow_command_error(answer: object) -> bool:
    return type(answer) is RayraftError and SLOW_COMMAND_TEXT in str(answer)


def nodes_in_slow_command(reports: Reports) -> list[NodeId]:
    return [node for node, report in reports.items() if is_slow_command_error(report)]


def running_replicas(reports: Reports) -> dict[NodeId, ReplicaStatus]:
    """Return the replica status of each running node."""
    return {node: report.replica for node, report in received_reports(reports).items() if report.replica is not None}


def status_with_newest_log(reports: Reports) -> ReplicaStatus | None:
    """Return the status of the node with the most recent log, which has the latest membership."""
    return max(running_replicas(reports).values(), key=lambda status: (status.term, status.last_index), default=None)


def sum_method_stats(groups: Iterable[Reports]) -> dict[str, MethodStats]:
    """Add up the statistics of all running nodes. The method with the most total time comes first."""
    totals: defaultdict[str, MethodStats] = defaultdict(MethodStats)
    for reports in groups:
        for replica in running_replicas(reports).values():
            for method, fields in replica.method_stats.items():
                totals[method].add(msgspec.convert(fields, MethodStats))
    called = [method for method, stats in totals.items() if stats.calls]
    return {method: totals[method] for method in sorted(called, key=lambda each: -totals[each].total_seconds)}


def reshard_request(reports: Iterable[NodeReport | Exception]) -> ReshardRequest | None:
    """Return the request that the most up-to-date node of a first shard has, if any."""
    stored = [
        (each.replica.applied, each.replica.reshard, each.identity.cluster_id)
        for each in reports
        if isinstance(each, NodeReport) and each.identity and each.replica and each.replica.reshard
    ]
    return decode_request(*max(stored)[1:]) if stored else None


def node_locations(reports: Iterable[NodeReport], record: GroupRecord | None = None) -> dict[NodeId, Place]:
    """Return the machine that each node runs on.

    The node's own report takes precedence, then the Ray head's ``record``, then the locations stored by its peers.
    """
    reports = list(reports)
    on_own_disk = [report for report in reports if not isinstance(report.error, WrongDirectory)]
    remembered = {node: place for report in on_own_disk for node, place in report.places.items()}
    return {**remembered, **(record.places if record else {}), **{report.node_id: report.home for report in reports}}
