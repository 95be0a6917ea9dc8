"""Wait until the nodes of a resumed group have compared their disks (`rayraft.replica.faults.disk_guard`)."""

from __future__ import annotations

from collections.abc import Mapping

from rayraft.errors import NoQuorum
from rayraft.raft.types import NodeId
from rayraft.ray.admin.actors import error_message, format_node_reasons, gather
from rayraft.ray.admin.deadlines import poll
from rayraft.ray.admin.group import GroupActors
from rayraft.ray.dispatch import call_node
from rayraft.ray.spec import NodeReport
from rayraft.ray.wire import COLD_START_PROTOCOL

CALL_TIMEOUT_SECONDS = 5.0


def wait_until_disks_compared(group: GroupActors, reports: Mapping[NodeId, NodeReport]) -> None:
    """Tell the nodes which peers have failed, until none of them awaits a peer. Raises NoQuorum.

    A node cannot tell a failed peer from a slow one, and the slow one may have the only current disk.
    """
    pending = {node: "" for node, report in reports.items() if report.protocol >= COLD_START_PROTOCOL}
    nodes = list(pending)
    failed = {node for node, report in reports.items() if node not in pending and report.replica is None}
    for _ in poll():
        calls = {node: call_node(group.actor(node), "awaited_peers", tuple(failed)) for node in nodes}
        for node, answer in gather(calls, CALL_TIMEOUT_SECONDS).items():
            if answer is None:
                failed.add(node)
            if not answer:
                pending.pop(node, None)
            elif not isinstance(answer, Exception):
                pending[node] = f"it has not heard from nodes {answer}"
            elif node in pending:
                pending[node] = pending[node] or error_message(answer)
        if not pending:
            return
    raise NoQuorum(
        f"the nodes of {group.name!r} did not compare their disks in time, so some may be out of date: "
        f"{format_node_reasons(pending)}. Check the network between their machines, or pass a larger start_timeout_s"
    )
