"""The events that say where a group's nodes are, and what has happened to their machines. This module is pure.

Each is a group-wide event that states the new condition of one subject, such as a machine. Its text does not depend on
the previous condition, so observers that look at different times agree on it, and a repetition is no news. The subject
is read from the text, so a change of wording must keep `_SUBJECT` matching the events of all versions.
"""

import math
import re
from collections.abc import Iterable, Iterator, Mapping

from rayraft.archive.restoring import format_time
from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.machines.placement import Place
from rayraft.ray.machines.view import Condition, MachineState, MachineView

_SUBJECT = re.compile(r"machine \S+ |node \d+ (moved from machine |on machine \S+ was replaced |on machine )")
_SERVICE = re.compile(r"machine (\S+) (began draining|is back in service)")
# A node's role, as the event that announces it. Every voter but the founding ones was a learner first.
_LEARNER, _VOTER, _WITNESS = "became a learner", "was promoted to voter", "became a witness"
_REMOVED = "was removed from the group"


def subject_of(what: str) -> str | None:
    """Return what a group-wide event is about, or None if it is not one of this module's."""
    match = _SUBJECT.match(what)
    return match[0] if match else None


def is_about_machine(what: str) -> bool:
    """Return whether a group-wide event is about a machine, so that several shards may record it."""
    return what.startswith("machine ")


class MachineNews:
    """Filters the chronological events of all shards of an object, so that a machine's event appears once."""

    def __init__(self) -> None:
        self._latest: dict[str | None, str] = {}

    def admits(self, what: str, of_group: bool) -> bool:
        if not of_group or not is_about_machine(what):
            return True
        subject = subject_of(what)
        is_news = self._latest.get(subject) != what
        self._latest[subject] = what
        return is_news


def describe_machine_changes(history: Iterable[str], view: MachineView) -> Iterator[str]:
    """Yield what ``view`` adds to ``history``, the group-wide events so far.

    A machine matters while it has a node of the group. Once it has been reported, so is its return. The
    ``view`` may still list a node that has been removed, and a drained machine leaves as soon as it is empty.
    """
    latest = {subject_of(what): what for what in history}
    events = {*latest.values()}
    for machine in view.machines:
        nodes = [node for node in machine.nodes if _describe_role(node, machine.name, _REMOVED) not in events]
        what = _describe_machine(machine)
        before = latest.get(subject_of(what))
        is_relevant = before is not None if machine.condition is Condition.UP else bool(nodes)
        if is_relevant and what != before:
            yield what


def drained_machines(history: Iterable[str]) -> frozenset[str]:
    """Return the names of the machines that began draining in ``history``, and have not been back in service since."""
    is_drained = {match[1]: match[2] == "began draining" for what in history if (match := _SERVICE.match(what))}
    return frozenset(name for name in is_drained if is_drained[name])


def _describe_machine(machine: MachineState) -> str:
    if machine.condition is Condition.LOST:
        return f"machine {machine.name} was lost: it is no longer in the Ray cluster"
    if machine.drain_deadline is None:
        return f"machine {machine.name} is back in service"
    if math.isinf(machine.drain_deadline):
        return f"machine {machine.name} began draining, with no deadline"
    return f"machine {machine.name} began draining, with the deadline {format_time(machine.drain_deadline)}"


def describe_moves(old: Mapping[NodeId, Place], new: Mapping[NodeId, Place]) -> Iterator[str]:
    for node, home in sorted(new.items()):
        if node in old and old[node].value != home.value:
            yield f"node {node} moved from machine {old[node]} to machine {home}"


def describe_role_changes(
    old: Configuration,
    new: Configuration,
    homes: Mapping[NodeId, Place],
    observer: NodeId,
    replaces: NodeId,
    *,
    replaces_learner: bool = False,
) -> Iterator[str]:
    """Yield what the node ``observer``, which was started to replace ``replaces``, records about a membership change.

    A node that was down may not know a newer node's machine. It leaves that event to the others.
    """
    before, after = _roles(old), _roles(new)
    # A joining node replays the group's earlier configurations, which are no news.
    nodes = {*before, *after} if observer in before else {observer}
    for node in sorted(nodes & homes.keys(), reverse=True):  # newer nodes come before those that they succeed
        if before.get(node) != after.get(node):
            yield _describe_role(node, homes[node].value, after.get(node, _REMOVED))
    was_pending = observer not in before or replaces in before
    was_learner = before[replaces] == _LEARNER if replaces in before else replaces_learner
    has_its_role = observer in after and (after[observer] == _LEARNER) == was_learner
    if was_pending and has_its_role and replaces not in after and homes.keys() >= {observer, replaces}:
        successor = f"node {observer} on machine {homes[observer]}"
        yield f"node {replaces} on machine {homes[replaces]} was replaced by {successor}"


def _describe_role(node: NodeId, machine: str, role: str) -> str:
    return f"node {node} on machine {machine} {role}"


def _roles(configuration: Configuration) -> dict[NodeId, str]:
    """Return each member's role. A joint configuration counts as the one that it leads to."""
    roles = dict.fromkeys((*configuration.learners, *configuration.learners_next), _LEARNER)
    return roles | {node: _WITNESS if node in configuration.witnesses else _VOTER for node in configuration.voters}
