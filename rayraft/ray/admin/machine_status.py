"""The machines of an object as `status`, `top` and `ui` show them. This module is pure."""

import math
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

from rich.text import Text

from rayraft.raft.types import NodeId
from rayraft.ray.admin.group_status import STYLE_BY_LEVEL, GroupStatus
from rayraft.ray.admin.switching_off import Answer, Outcome, switch_off
from rayraft.ray.control.policy import Supervision
from rayraft.ray.machines.placement import MACHINE_LABEL, UNCONSTRAINED_PLACEMENT, Machine, Place, Placement
from rayraft.ray.machines.view import Condition, MachineState, view_machines

# A string says why the supervisor was not asked. None means that it is not running.
type SupervisorAnswer = Supervision | Exception | str | None
# Returns Ray's live machines, named by the given label, or None if they are unknown, as through a gateway.
type MachineLister = Callable[[str], Sequence[Machine] | None]
NOT_ASKED = "it was not asked"
MAX_LISTED = 5  # for the nodes of a machine and the actions on them, of which a sharded object has many


class GroupOnMachines(NamedTuple):
    """What is known about a group and its machines."""

    status: GroupStatus
    homes: Mapping[NodeId, Place]  # may include former members
    supervision: SupervisorAnswer
    placement: Placement | None = None  # None if it is unknown


class MachineStatus:
    """The machines of the object ``name``, which consists of ``groups``."""

    def __init__(self, name: str, groups: Mapping[str, GroupOnMachines], list_machines: MachineLister) -> None:
        live = list_machines(_machine_label(groups.values()))
        self._name, self._groups, self._knows_conditions = name, groups, live is not None
        self._views = {
            part: view_machines(live or (), group.placement or UNCONSTRAINED_PLACEMENT, _occupied_homes(group))
            for part, group in groups.items()
        }
        self._states: dict[str, MachineState] = {}  # by machine, as any group sees it; their conditions agree
        self._nodes: dict[str, dict[str, set[NodeId]]] = {}  # by machine and group
        for part, view in self._views.items():
            for machine in view.machines:
                self._states[machine.name] = machine
                on_machine = self._nodes.setdefault(machine.name, {})
                if machine.nodes:
                    on_machine.setdefault(part, set()).update(machine.nodes)
        self._states = dict(sorted(self._states.items()))

    # --- conditions ---------------------------------------------------------------------------------------------------

    def condition(self, machine: str) -> str:
        return self._states[machine].condition.value if self._knows_conditions else "unknown"

    @property
    def leaving(self) -> list[str]:
        """The draining and lost machines that hold nodes of the object. It is not healthy while there are any."""
        if not self._knows_conditions:
            return []
        return sorted({machine.name for view in self._views.values() for machine in view.leaving})

    @property
    def _draining(self) -> list[str]:
        return [machine for machine in self.leaving if self._states[machine].condition is Condition.DRAINING]

    @property
    def missing(self) -> int | None:
        """How many more machines the nodes of `leaving` need. None if that is unknown."""
        if not self._knows_conditions or any(group.placement is None for group in self._groups.values()):
            return None
        return max(map(self._missing_for, self._groups), default=0)  # a new machine is free for every shard

    def _missing_for(self, part: str) -> int:
        view, group = self._views[part], self._groups[part]
        if group.status.quorum_losses:  # no node can be replaced
            return 0
        leaving = [node for machine in view.leaving for node in machine.nodes]
        waiting = sum(node not in group.status.replacements for node in leaving)
        if group.placement is not None and group.placement.allow_colocated:
            return int(bool(waiting) and not view.free)
        return max(0, waiting - len(view.free))

    # --- what rayraft is doing ----------------------------------------------------------------------------------------

    def actions(self, machine: str) -> list[str]:
        """Say what rayraft is doing about the nodes on a draining or lost machine, or why it does nothing."""
        if machine not in self.leaving:
            return []
        actions = (self._action(part, node) for part, nodes in self._nodes[machine].items() for node in sorted(nodes))
        return list(dict.fromkeys(actions))

    def _action(self, part: str, node: NodeId) -> str:
        group, prefix = self._groups[part], f"{part}: " * (len(self._groups) > 1)
        supervision = group.supervision
        if (successor := group.status.replacements.get(node)) is not None:
            return f"{prefix}node {successor} on {group.homes[successor]} has been started to replace node {node}"
        if supervision is None:
            return "no supervisor is running, so no node is moved or replaced; rayraft.start starts one"
        if not isinstance(supervision, Supervision):
            return "the supervisor has not reported what it is doing"
        if supervision.rules.replace_after is None:
            return "replacement is disabled (replace_after=None): move the nodes with `rayraft replace`"
        if note := dict(zip(supervision.about, supervision.notes, strict=False)).get(node):
            return f"supervisor: {prefix}{note}"
        if group.status.leader is None:
            return f"{prefix}no node can be replaced until the group has a leader"
        if supervision.steps:
            return f"supervisor: {prefix}handles one node at a time; its latest step: {supervision.steps[-1]}"
        return "the supervisor has not acted yet"

    def explains(self, part: str) -> set[NodeId]:
        """Return the nodes of a group that `actions` covers."""
        return {node for machine in self.leaving for node in self._nodes[machine].get(part, ())}

    # --- switching off ------------------------------------------------------------------------------------------------

    def answer(self, machine: str) -> Answer:
        """Say whether one machine may be switched off. For one that is not draining, assume that the drains finish."""
        alone = self._answer_for([machine])
        if alone.outcome is Outcome.UNUSED and not self._knows_all_homes:
            return Answer(Outcome.FAILS, f"it may hold a node of {self._name} that does not respond")
        if alone.outcome is not Outcome.SURVIVES or not self._draining or machine in self._draining:
            return alone
        later = self._answer_for([machine, *self._draining])
        drained = f"{', '.join(self._draining)} {'has' if len(self._draining) == 1 else 'have'} gone"
        return later._replace(reason=f"{later.reason} once {drained}")

    def _answer_for(self, machines: Iterable[str]) -> Answer:
        nodes: dict[str, set[NodeId]] = {part: set() for part in self._groups}
        for machine in machines:
            for part, held in self._nodes[machine].items():
                nodes[part] |= held
        return switch_off(self._name, {part: group.status for part, group in self._groups.items()}, nodes)

    # --- output -------------------------------------------------------------------------------------------------------

    def problem_summary(self, now: float) -> list[tuple[str, str]]:
        """Return plain-text lines about draining and lost machines and lost quorums, each with its level."""
        lines = []
        for machine in self.leaving:
            is_lost = self._states[machine].condition is Condition.LOST
            lines.append((self._headline(machine, now), "bad" if is_lost else "warn"))
            lines += [(f"  {action}", "") for action in _shortened(self.actions(machine))]
        lines += [(text, "bad") for text in self.quorum_advice()]
        if missing := self.missing:
            machines = f"{missing} free machine{'s' * (missing != 1)}"
            lines.append((f"missing: {machines} that the placement of {self._name} allows", "warn"))
        return lines

    def quorum_advice(self) -> list[str]:
        """Say which groups have lost their quorum, and what to do about it."""
        lines = []
        for part, group in self._groups.items():
            if down := group.status.quorum_losses:
                nodes = [
                    f"node {node} on {group.homes[node]}" if node in group.homes else f"node {node}" for node in down
                ]
                lines.append(f"{part} has no quorum, because these voters are down: {', '.join(nodes)}")
        if not lines:
            return []
        has_archive = any(group.status.archive for group in self._groups.values())
        restore = ", or restore the archive with `rayraft restore`" * has_archive
        return [
            *_shortened(lines),
            "  Bring those nodes back with their disks until a majority is up. The group then resumes by itself. "
            "New machines without those disks do not help.",
            f"  Only if the disks are lost for good: run `rayraft shutdown {self._name}`. Then run `rayraft recover` "
            f"on all surviving data directories{restore}. That can lose the latest commands.",
        ]

    def colocation_warnings(self) -> list[str]:
        """Return a warning for each machine that holds several voters of a group whose placement forbids that."""
        warnings = []
        for part, group in self._groups.items():
            if group.placement is None or group.status.configuration is None:
                continue
            voters = group.status.configuration.voters
            for machine, nodes in self._views[part].shared_machines(voters).items():
                warnings.append(
                    f"machine {machine} holds voters {', '.join(map(str, nodes))} of {part}, so losing it costs "
                    f"{len(nodes)} votes: once a machine is free, move one with `rayraft replace {part} {nodes[-1]}`"
                )
        return warnings

    def headlines(self, now: float) -> list[str]:
        return [self._headline(machine, now) for machine in self.leaving]

    def _headline(self, machine: str, now: float) -> str:
        nodes = [
            f"node {node}" + f" of {part}" * (len(self._groups) > 1)
            for part, held in self._nodes[machine].items()
            for node in sorted(held)
        ]
        deadline = self._states[machine].drain_deadline
        condition = "lost" if deadline is None else f"draining ({_describe_deadline(deadline, now)})"
        return f"machine {machine} is {condition} and holds {', '.join(_shortened(nodes))}"

    def switch_off_summary(self) -> list[tuple[str, str]]:
        """Like `problem_summary`, for which machines may be switched off. Those with the same answer share a line."""
        rows = self._answers_for_single_machines()
        if len(self._draining) > 1:
            rows.append((f"{', '.join(self._draining)} together", self._answer_for(self._draining)))
        if self._knows_all_homes:
            unused = self._answer_for([])
            if self.leaving:
                reason = f"{unused.reason}, but the nodes on {', '.join(self.leaving)} may need a free machine"
                unused = unused._replace(reason=reason)
            rows.append(("any other machine", unused))
        return [(f"{label}: {answer}", "warn" if answer.outcome is Outcome.FAILS else "") for label, answer in rows]

    def _answers_for_single_machines(self) -> list[tuple[str, Answer]]:
        """Return the answers for draining machines and for live ones with nodes, each labeled with its machines."""
        alike: dict[tuple[str, Answer], list[str]] = {}  # by the label's suffix and the answer
        for machine in self._states:
            condition = self.condition(machine)
            if condition == Condition.DRAINING.value:
                alike.setdefault((" (draining)", self.answer(machine)), []).append(machine)
            elif condition != Condition.LOST.value and self._nodes[machine]:
                alike.setdefault(("", self.answer(machine)), []).append(machine)
        return [(", ".join(machines) + suffix, answer) for (suffix, answer), machines in alike.items()]

    @property
    def _knows_all_homes(self) -> bool:
        return all(
            group.homes and group.status.rows_by_node.keys() <= group.homes.keys() for group in self._groups.values()
        )

    @property
    def switch_off_question(self) -> str:
        unknown = "" if self._knows_conditions else "; drains are not visible from here"
        return f"may I switch off one machine? (for {self._name} only: other groups may use it too{unknown})"

    def problem_lines(self) -> list[Text]:
        return [Text(text, STYLE_BY_LEVEL[level]) for text, level in self.problem_summary(time.time())]

    def switch_off_lines(self) -> list[Text]:
        answers = [Text(f"  {text}", STYLE_BY_LEVEL[level]) for text, level in self.switch_off_summary()]
        return [Text(self.switch_off_question), *answers] if answers else []

    def to_json(self) -> dict[str, Any]:
        """Return the keys that `rayraft status --json` has for machines."""
        draining = self._draining
        return {
            "machines": [self._machine_json(machine) for machine in self._states],
            "missing_machines": self.missing,
            "quorum_advice": [line.strip() for line in self.quorum_advice()],
            "switch_off_draining": _answer_json(self._answer_for(draining)) if self._knows_conditions else None,
        }

    def _machine_json(self, machine: str) -> dict[str, Any]:
        deadline = self._states[machine].drain_deadline
        return {
            "machine": machine,
            "condition": self.condition(machine),
            "drain_deadline": None if deadline == math.inf else deadline,
            "nodes": {part: sorted(nodes) for part, nodes in self._nodes[machine].items()},
            "actions": self.actions(machine),
            "switch_off": _answer_json(self.answer(machine)),
        }


class ObjectStatus(NamedTuple):
    """What `rayraft status` shows about an object."""

    name: str
    groups: dict[str, GroupStatus]  # by name; several if the object is sharded
    shards: int  # the target number of shards
    supervision: SupervisorAnswer
    warnings: list[str]
    machines: MachineStatus
    shard_supervision: Mapping[str, Supervision] = MappingProxyType({})  # for each shard that the supervisor reports on
    durable_actors: Sequence[Mapping[str, Any]] = ()  # if the object is their store

    @property
    def is_healthy(self) -> bool:
        is_complete = len(self.groups) == self.shards
        return is_complete and not self.machines.leaving and all(group.is_healthy for group in self.groups.values())


def _machine_label(groups: Collection[GroupOnMachines]) -> str:
    labels = [group.placement.label for group in groups if group.placement is not None]
    labels += [home.key for group in groups for home in group.homes.values() if home.key]
    return labels[0] if labels else MACHINE_LABEL


def _occupied_homes(group: GroupOnMachines) -> dict[NodeId, Place]:
    """Return the homes of the members and of other nodes that respond. A removed node may still have a dead actor."""
    configuration = group.status.configuration
    if configuration is None:
        return dict(group.homes)
    nodes = {*configuration.members(), *group.status.running_nodes}
    return {node: home for node, home in group.homes.items() if node in nodes}


def _describe_deadline(deadline: float, now: float) -> str:
    if deadline == math.inf:
        return "no deadline"
    clock = time.strftime("%H:%M:%S", time.localtime(deadline))
    if deadline < now:
        return f"its deadline passed at {clock}"
    minutes, seconds = divmod(round(deadline - now), 60)
    return f"deadline {clock}, in {f'{minutes} min ' * bool(minutes)}{seconds} s"


def _shortened(items: list[str]) -> list[str]:
    if len(items) <= MAX_LISTED:
        return items
    return [*items[: MAX_LISTED - 1], f"and {len(items) - MAX_LISTED + 1} more"]


def _answer_json(answer: Answer) -> dict[str, Any]:
    return {
        "allowed": answer.outcome is not Outcome.FAILS,
        "outcome": answer.outcome.value,
        "tolerance": answer.tolerance,
        "text": str(answer),
    }
