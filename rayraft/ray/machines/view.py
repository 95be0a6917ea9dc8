"""One view of a group's machines: their condition, which can take a node, and which node leaves first.

This module is pure. Membership changes, the supervisor and the status all call `view_machines`, so they agree.
Invariants, which `MachineView.check_invariants` verifies:

1. Every node with a known home is on exactly one machine of the view. If Ray does not list that machine, it is lost.
2. A draining or lost machine is never free.
"""

import enum
import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from rayraft.raft.types import NO_NODE, NodeId
from rayraft.ray.machines.placement import Machine, Place, Placement, free_machines


class Condition(enum.Enum):
    UP = "up"
    DRAINING = "draining"  # its nodes still serve, but Ray starts nothing new there
    LOST = "lost"  # a node's home that is no longer in the Ray cluster


@dataclass(frozen=True, slots=True)
class MachineState:
    """A machine as one group sees it."""

    name: str
    condition: Condition
    drain_deadline: float | None = None  # wall-clock time, or inf if the drain has none; None unless it is draining
    nodes: tuple[NodeId, ...] = ()  # the group's nodes on it
    is_free: bool = False  # it can take a new node of the group
    zone: str = ""


@dataclass(frozen=True, slots=True)
class MachineView:
    """The machines of a Ray cluster at one moment, as one group sees them."""

    machines: tuple[MachineState, ...]  # the live and the lost machines, by name
    allow_colocated: bool = False  # from the group's placement

    @property
    def free(self) -> list[MachineState]:
        """The machines that can take a new node."""
        return [machine for machine in self.machines if machine.is_free]

    @property
    def leaving(self) -> list[MachineState]:
        """The draining and lost machines that still have nodes of the group."""
        return [machine for machine in self.machines if machine.nodes and machine.condition is not Condition.UP]

    def machine_of(self, node: NodeId) -> MachineState | None:
        """Return the machine of ``node``, or None if its home is unknown."""
        return next((machine for machine in self.machines if node in machine.nodes), None)

    def condition_of(self, node: NodeId) -> Condition:
        """Return the condition of the machine of ``node``. An unknown home counts as lost."""
        machine = self.machine_of(node)
        return Condition.LOST if machine is None else machine.condition

    def on_draining_machines(self, nodes: Iterable[NodeId]) -> list[NodeId]:
        return [node for node in nodes if self.condition_of(node) is Condition.DRAINING]

    def shared_machines(self, voters: Collection[NodeId]) -> dict[str, list[NodeId]]:
        """Return the machines that are up and hold several ``voters`` against the placement, with those voters."""
        if self.allow_colocated:
            return {}
        up = [machine for machine in self.machines if machine.condition is Condition.UP]
        held = {machine.name: [node for node in machine.nodes if node in voters] for machine in up}
        return {name: nodes for name, nodes in held.items() if len(nodes) > 1}

    def removal_order(
        self, nodes: Iterable[NodeId], serving: Collection[NodeId], leader: NodeId = NO_NODE
    ) -> list[NodeId]:
        """Return ``nodes`` in the order in which they should leave the group.

        Nodes that are not ``serving`` go first, because a draining node is still a working copy and a vote. Nodes on
        draining machines follow, by deadline, even if one of them leads. Of the rest, the leader goes last, and nodes
        on crowded machines and in crowded zones go first.
        """
        homes = {node: self.machine_of(node) or MachineState("", Condition.LOST) for node in nodes}

        def urgency(node: NodeId) -> tuple[Any, ...]:
            home = homes[node]
            is_draining = home.condition is Condition.DRAINING
            deadline = math.inf if home.drain_deadline is None else home.drain_deadline
            on_machine = sum(other == home for other in homes.values())
            in_zone = Counter(other.zone for other in homes.values() if other.zone)[home.zone]
            is_lost = home.condition is Condition.LOST
            return node not in serving, is_lost, is_draining, -deadline, node != leader, on_machine, in_zone, node

        order = []
        while homes:
            order.append(max(homes, key=urgency))
            del homes[order[-1]]
        return order

    def check_invariants(self, homes: Mapping[NodeId, Place]) -> None:
        placed = [node for machine in self.machines for node in machine.nodes]
        assert sorted(placed) == sorted(homes), "1: every node is on one machine"
        assert all(machine.condition is Condition.UP for machine in self.free), "2: a free machine is up"


def view_machines(machines: Iterable[Machine], rules: Placement, homes: Mapping[NodeId, Place]) -> MachineView:
    """Return the view of a group with the placement ``rules``, whose members are at ``homes``.

    ``machines`` are the live machines of the Ray cluster.
    """
    machines = list(machines)
    free = {machine.place for machine in free_machines(machines, rules, homes.values())}
    unplaced = dict(sorted(homes.items()))
    states = []
    # Several machines can share an address. A node bound to it can run as long as one of them stays.
    for machine in sorted(machines, key=lambda machine: machine.is_draining):
        nodes = tuple(node for node, home in unplaced.items() if machine.is_at(home))
        unplaced = {node: home for node, home in unplaced.items() if node not in nodes}
        condition = Condition.DRAINING if machine.is_draining else Condition.UP
        is_free = machine.place in free
        states.append(MachineState(machine.name, condition, machine.drain_deadline, nodes, is_free, machine.zone))
    for place in dict.fromkeys(unplaced.values()):
        nodes = tuple(node for node, home in unplaced.items() if home == place)
        states.append(MachineState(place.value, Condition.LOST, nodes=nodes))
    return MachineView(tuple(sorted(states, key=lambda state: state.name)), rules.allow_colocated)
