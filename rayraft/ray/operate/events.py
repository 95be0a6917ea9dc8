"""What has happened to a group: what its nodes have noted, put together."""

from __future__ import annotations

from typing import NamedTuple

from rayraft.raft.types import NodeId
from rayraft.ray.cluster import Cluster
from rayraft.ray.operate.actors import failures, gather
from rayraft.storage.journal import Event

ANSWER_SECONDS = 10.0


class Happened(NamedTuple):
    time: float  # of day
    nodes: list[NodeId]  # who has noted it
    what: str
    of_group: bool


def events_of(cluster: Cluster) -> tuple[list[Happened], dict[NodeId, Exception]]:
    """Return the events of a group in order, and the nodes that have not told theirs."""
    answers = gather({node: cluster.actor(node).events.remote() for node in cluster.nodes}, ANSWER_SECONDS)
    silent = failures(answers)
    return merge({node: answer for node, answer in answers.items() if node not in silent}), silent


def merge(noted: dict[NodeId, list[tuple[float, str, bool]]]) -> list[Happened]:
    """Put the events of all nodes in order. Those of the group come once, with the time of the first who noted them.

    Each node notes such an event once, one that was away perhaps hours later. So the same words of another node are the
    same event, and the same words of the same node are another one: members can change to and fro.
    """
    found: list[Happened] = []
    newest: dict[str, Happened] = {}
    for event, node in sorted((Event(*event[:3]), node) for node, events in noted.items() for event in events):
        same = newest.get(event.what)
        if event.of_group and same is not None and node not in same.nodes:
            same.nodes.append(node)
            continue
        found.append(Happened(event.time, [node], event.what, event.of_group))
        newest[event.what] = found[-1]
    return found
