"""Constructs a new group's object on one node, and copies that state to the others.

1. No node is sealed until every node has durably stored the state from the same attempt.
2. The log starts after that state, so a node that restarts or joins always loads a snapshot.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from rayraft.errors import NoQuorum
from rayraft.raft.types import INITIAL_SNAPSHOT, Configuration, NodeId
from rayraft.ray.admin.actors import errors_by_node, format_node_reasons, gather
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.dispatch import call_node
from rayraft.ray.spec import NodeReport
from rayraft.ray.startup.initial_class import is_built_in
from rayraft.ray.wire import DISPATCH_PROTOCOL

log = logging.getLogger("rayraft")
CallNodes = Callable[..., dict[NodeId, Any]]  # `call_nodes`, bound to a cluster


def call_nodes(cluster: Cluster, nodes: Iterable[NodeId], operation: str, *arguments: Any) -> dict[NodeId, Any]:
    """Run one step on all ``nodes``. Raises NoQuorum, or the error that a node reports."""
    answers = gather({node: call_node(cluster.actor(node), operation, *arguments) for node in nodes})
    if failed := errors_by_node(answers):
        raise NoQuorum(
            f"could not bootstrap {cluster.name!r}: {format_node_reasons(failed)}. Start it again, with a larger "
            "start_timeout_s if __init__ is slow or creates a large state"
        )
    for answer in answers.values():
        if isinstance(answer, NodeReport) and answer.error is not None:
            raise answer.error
    return answers


def should_construct_once(call: CallNodes, cls: type, reports: Mapping[NodeId, NodeReport]) -> bool:
    """Return False for nodes of an earlier version, an interrupted restore, or a class that always starts empty."""
    if any(report.protocol < DISPATCH_PROTOCOL for report in reports.values()):
        return False
    if used := [node for node, report in reports.items() if report.identity is not None]:
        return not any(call(used, "holds_restored_state").values())  # they may hold the state of another class
    return not is_built_in(cls.__module__)


def construct_once(call: CallNodes, cluster_id: str, configuration: Configuration) -> None:
    """Give every node an identity and the initial state."""
    voters, witnesses = configuration.voters, configuration.witnesses
    first, *others = voters
    for nodes in [first], others:  # in this order, so that nothing is written if the constructor fails
        call(nodes, "prepare_initial_state", cluster_id, voters, witnesses)
    for warning in call([first], "initial_state_warnings")[first]:
        log.warning("%s", warning)
    receivers, offset = [node for node in others if node not in witnesses], 0
    while receivers and (chunk := call([first], "read_initial_state", offset)[first]):
        call(receivers, "plant", INITIAL_SNAPSHOT, offset, chunk)
        offset += len(chunk)
    call(voters, "install_initial_state")
