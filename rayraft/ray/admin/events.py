"""Collects and merges the event logs of a group's nodes."""

from __future__ import annotations

import re
from typing import NamedTuple

from rayraft.raft.types import NodeId
from rayraft.ray.admin.actors import errors_by_node, gather
from rayraft.ray.admin.cluster import Cluster
from rayraft.storage.event_log import Event

RESPONSE_TIMEOUT_SECONDS = 10.0
# Group-wide events as version 0.1 records them. They are merged by text, so both wordings must become one.
OLDER_WORDINGS = (
    (re.compile(r"(node \d+) leads, in (term \d+)"), r"\1 became the leader in \2"),
    (re.compile(r"the nodes of the group are (.*); before: (.*)"), r"membership changed from \2 to \1"),
    (re.compile(r"the group's class was upgraded, to its (version \d+)"), r"the class was upgraded to \1"),
)


class MergedEvent(NamedTuple):
    time: float  # Unix time
    nodes: list[NodeId]  # the nodes that recorded the event
    what: str
    of_group: bool


def fetch_events(cluster: Cluster) -> tuple[list[MergedEvent], dict[NodeId, Exception]]:
    """Return a group's events in chronological order, and the error for each node that did not respond."""
    answers = gather({node: cluster.actor(node).events.remote() for node in cluster.nodes}, RESPONSE_TIMEOUT_SECONDS)
    unreachable = errors_by_node(answers)
    return merge_events({node: answer for node, answer in answers.items() if node not in unreachable}), unreachable


def merge_events(recorded: dict[NodeId, list[tuple[float, str, bool]]]) -> list[MergedEvent]:
    """Merge the nodes' events chronologically. A group-wide event appears once, with its earliest timestamp.

    Each node records a group-wide event once, possibly hours later if the node was down. The same text from another
    node is therefore the same event. The same text from the same node is a new event, because membership can change
    back and forth.
    """
    merged: list[MergedEvent] = []
    newest: dict[str, MergedEvent] = {}
    for event, node in sorted((Event(*event[:3]), node) for node, events in recorded.items() for event in events):
        what = _current_wording(event.what) if event.of_group else event.what
        same = newest.get(what)
        if event.of_group and same is not None and node not in same.nodes:
            same.nodes.append(node)
            continue
        merged.append(MergedEvent(event.time, [node], what, event.of_group))
        newest[what] = merged[-1]
    return merged


def _current_wording(text: str) -> str:
    return next((match.expand(new) for old, new in OLDER_WORDINGS if (match := old.fullmatch(text))), text)
