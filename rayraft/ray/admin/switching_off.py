"""Decides what becomes of an object if some of its nodes are switched off. This module is pure."""

import enum
from collections.abc import Mapping, Set
from typing import NamedTuple

from rayraft.raft.quorum import majority
from rayraft.raft.types import NodeId
from rayraft.ray.admin.group_status import GroupStatus


class Outcome(enum.Enum):
    """The values are those of `rayraft status --json`."""

    UNUSED = "unused"  # the machine holds no node
    SURVIVES = "survives"
    FAILS = "fails"


class Answer(NamedTuple):
    """The answer to "may I switch this off?"."""

    outcome: Outcome
    reason: str
    tolerance: int | None = None  # how many more voters may fail afterward, if the outcome is `SURVIVES`

    def __str__(self) -> str:
        return f"{'no' if self.outcome is Outcome.FAILS else 'yes'}, {self.reason}"


def switch_off(name: str, groups: Mapping[str, GroupStatus], nodes: Mapping[str, Set[NodeId]]) -> Answer:
    """Return the answer for the object ``name``, which is that of its worst affected group. ``nodes`` is by group."""
    affected = {part: (groups[part], stopped) for part, stopped in nodes.items() if stopped}
    if not affected:
        return Answer(Outcome.UNUSED, f"it holds no node of {name}")
    for part, (group, stopped) in affected.items():
        if reason := _reason_for_failure(part, group, stopped):
            return Answer(Outcome.FAILS, reason)
    tolerance = min(_tolerance(group, stopped) for group, stopped in affected.values())
    failures = f"{tolerance} more failure{'s' * (tolerance != 1)}" if tolerance else "no further failure"
    if any(_tolerance(group, stopped) < _tolerance(group, set()) for group, stopped in affected.values()):
        return Answer(Outcome.SURVIVES, f"but {name} then tolerates {failures}", tolerance)
    return Answer(Outcome.SURVIVES, f"and {name} then tolerates as many failures as now ({tolerance})", tolerance)


def _reason_for_failure(name: str, group: GroupStatus, stopped: Set[NodeId]) -> str:
    """Return why the group could not go on without the ``stopped`` nodes, or "" if it could."""
    if group.configuration is None or _tolerance(group, set()) < 0:
        return f"{name} already has too few working voters, and may need it to recover"
    copies = _running_copies(group)
    if copies <= stopped:
        lost = "its only running copy" if len(copies) == 1 else "all its running copies"
        return f"{name} would lose {lost}"
    if _tolerance(group, stopped) < 0:
        return f"{name} would lose its majority"
    # A witness's acknowledgement can commit an entry that only the leader stores.
    if group.configuration.witnesses and group.leader in stopped and not (copies - stopped) & group.current_followers:
        return f"{name} would lose the only copy of its latest writes: transfer leadership first"
    return ""


def _tolerance(group: GroupStatus, stopped: Set[NodeId]) -> int:
    """Return how many more voters may fail after ``stopped``. It is negative if the group cannot serve."""
    assert group.configuration is not None
    running = set(group.running_nodes) - stopped
    halves = [voters for voters in (group.configuration.voters, group.configuration.outgoing) if voters]
    spare_votes = [len(running.intersection(voters)) - majority(len(voters)) for voters in halves]
    return min([len(_running_copies(group) - stopped) - 1, *spare_votes])


def _running_copies(group: GroupStatus) -> set[NodeId]:
    """Return the nodes that could lead. A witness has no copy, and a learner is never elected."""
    assert group.configuration is not None
    return set(group.running_nodes).intersection(group.configuration.voters).difference(group.configuration.witnesses)
