"""Collects and merges the event logs of a group's nodes."""

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from rayraft.raft.types import NO_NODE, NodeId
from rayraft.ray.admin.actors import errors_by_node, gather
from rayraft.ray.admin.cluster import Cluster
from rayraft.ray.machines.view import MachineView
from rayraft.ray.placement_events import describe_machine_changes, drained_machines, subject_of
from rayraft.storage.event_log import RETENTION_SECONDS, Event

RESPONSE_TIMEOUT_SECONDS = 10.0
TICK_SECONDS = 0.001  # enough to put one event after another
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


def merge_events(recorded: Mapping[NodeId, Sequence[tuple[float, str, bool]]]) -> list[MergedEvent]:
    """Merge the nodes' events chronologically. A group-wide event appears once, with its earliest timestamp.

    Each node records a group-wide event once, possibly hours later if the node was down. The same text from another
    node is therefore the same event. The same text from the same node is a new event, because membership can change
    back and forth, unless it repeats the latest event about its subject (`rayraft.ray.placement_events`).
    """
    merged: list[MergedEvent] = []
    newest: dict[str, MergedEvent] = {}
    latest_about: dict[str, MergedEvent] = {}
    for event, node in sorted((Event(*event[:3]), node) for node, events in recorded.items() for event in events):
        what = _current_wording(event.what) if event.of_group else event.what
        same = newest.get(what)
        if event.of_group and same is not None and node not in same.nodes:
            same.nodes.append(node)
            continue
        subject = subject_of(what) if event.of_group else None
        if subject is not None and same is not None and latest_about[subject] is same:
            continue
        merged.append(MergedEvent(event.time, [node], what, event.of_group))
        newest[what] = merged[-1]
        if subject is not None:
            latest_about[subject] = merged[-1]
    return merged


class PlacementHistory:
    """A supervisor's copy of the events in `rayraft.ray.placement_events`, which it keeps on every node.

    So the events outlive the nodes that recorded them, and a new supervisor learns from the nodes what is no news.
    """

    def __init__(self) -> None:
        self._events: list[Event] = []  # kept for new nodes, and for a time when no node is reachable

    def drained_machines(self) -> frozenset[str]:
        return drained_machines(event.what for event in self._events)

    def update(
        self, logs: Mapping[NodeId, Sequence[tuple[float, str, bool]]], view: MachineView, now: float
    ) -> dict[NodeId, list[tuple[float, str]]]:
        """Add the nodes' ``logs`` and the news in ``view``. Return the times and texts that each node lacks."""
        since = now - RETENTION_SECONDS
        relevant = {
            node: [(at, what, True) for at, what, of_group in events if of_group and at > since and subject_of(what)]
            for node, events in {NO_NODE: self._events, **logs}.items()
        }
        merged = merge_events(relevant)
        # The previous supervisor's clock may have been ahead, and news must not sort before what it supersedes.
        at = max(now, merged[-1].time + TICK_SECONDS) if merged else now
        news = list(describe_machine_changes((event.what for event in merged), view))
        merged += [MergedEvent(at, [], what, True) for what in news]
        self._events = [Event(event.time, event.what, True) for event in merged]
        missing = {node: [(event.time, event.what) for event in merged if node not in event.nodes] for node in logs}
        return {node: events for node, events in missing.items() if events}


def _current_wording(text: str) -> str:
    return next((match.expand(new) for old, new in OLDER_WORDINGS if (match := old.fullmatch(text))), text)
