"""One simulated group with its nodes, network, faults, operators and invariant checks."""

from __future__ import annotations

from collections.abc import Callable

from rayraft.lab.simulation.faults import FaultInjector
from rayraft.lab.simulation.invariants import Invariants, InvariantViolated, is_former_member
from rayraft.lab.simulation.model import ReferenceModel
from rayraft.lab.simulation.network import Network, Scheduler
from rayraft.lab.simulation.node import CheckedMachine, ClientCall, Node, RequestKind
from rayraft.lab.simulation.operators import Operators
from rayraft.lab.simulation.plan import Plan, random_stream
from rayraft.lab.simulation.record import EventTrace
from rayraft.raft.raft import Raft
from rayraft.raft.types import Configuration, NodeId


class World:
    """A simulated Raft group with its network and faults, whose behavior is checked against a reference ``model``.

    Several groups can share a ``scheduler``.
    """

    def __init__(
        self, plan: Plan, scheduler: Scheduler, model: ReferenceModel, new_machine: Callable[[Node], CheckedMachine]
    ) -> None:
        self.plan, self.scheduler, self.new_state_machine = plan, scheduler, new_machine
        self.trace = EventTrace(scheduler)
        self.network = Network(scheduler, random_stream(plan.seed, "network"), plan)
        self.nodes: dict[NodeId, Node] = {}
        self.faults_healed = False  # once set, there are no more faults or admin requests
        peers = tuple(range(1, plan.nodes + 1))
        initial_configuration = Configuration(peers, witnesses=peers[plan.nodes - plan.witnesses :])
        self.invariants = Invariants(self, initial_configuration, model)
        for peer in peers:
            self.add_node(initial_configuration, witness=peer in initial_configuration.witnesses)
        if plan.faults:
            FaultInjector(self).schedule_next_fault()
        if plan.admin_operations:
            Operators(self).schedule_next_request()

    @property
    def now(self) -> float:
        return self.scheduler.now

    @property
    def usable_nodes(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.usable]

    @property
    def leaders(self) -> list[Raft]:
        """The Raft cores of all nodes in the leader role, including deposed leaders."""
        return [raft for node in self.nodes.values() if (raft := node.raft) is not None and raft.is_leader]

    @property
    def members(self) -> list[Node]:
        """The members of the latest committed configuration that still have their disks."""
        return [
            self.nodes[node] for node in self.invariants.configuration.members() if not self.nodes[node].disk_damage
        ]

    def add_node(self, initial_configuration: Configuration, *, witness: bool) -> NodeId:
        """Start a node with an empty disk and a new ID. ``initial_configuration`` is empty for a joining node."""
        node = Node(self, len(self.nodes) + 1, initial_configuration, witness=witness)
        self.nodes[node.id] = node
        self.invariants.register_node(node)
        node.start()
        return node.id

    def fail(self, name: str, message: str) -> InvariantViolated:
        return InvariantViolated(name, message, self)

    def send(self, client: NodeId, node: NodeId, call: ClientCall) -> None:
        self.network.send((client, node), self.scheduler.now, self.nodes[node].deliver, call)

    def request(
        self, client: NodeId, node: NodeId, kind: RequestKind, data: bytes, on_answer: Callable[[bytes], None]
    ) -> None:
        """Send a client request to ``node``, and call ``on_answer`` if the reply makes it back over the network."""
        call = ClientCall(data, kind, lambda answer, at: self.network.send((node, client), at, on_answer, answer))
        self.send(client, node, call)

    # --- end of a run -------------------------------------------------------------------------------------------------

    def heal(self) -> None:
        """Stop all faults and admin requests, repair the network and disks, and start the nodes that are down."""
        self.faults_healed = True
        self.network.heal()
        self.invariants.log_time_checker.update_elapsed_time()
        for node in self.nodes.values():
            node.heal()
        self.trace.log("all faults healed")

    def converged(self) -> bool:
        """Return whether all members have converged, no timer is pending, and removed nodes have stopped."""
        members = self.members
        return (
            {node.raft.log.applied if node.raft else 0 for node in members} == {self.invariants.highest_commit_index}
            and not any(node.replica is not None and node.replica.halted is not None for node in members)
            and sum(node.is_leader for node in members) == 1
            and not self.invariants.configuration.is_joint
            and not self.invariants.model.pending_timers
            and not any(self._is_removed_but_running(node) for node in self.usable_nodes)
        )

    def _is_removed_but_running(self, node: Node) -> bool:
        """Return whether a removed node is still running although it can learn of its removal from a current member."""
        if node.raft is None or not is_former_member(node.id, self.invariants.configuration):
            return False
        return any(member.id in node.raft.configuration.all_voters() for member in self.members)

    def compare_states(self) -> None:
        machines = [node.machine for node in self.members if node.machine is not None and not node.witness]
        if len({machine.digest() for machine in machines}) != 1:
            raise self.fail("state machine safety", "nodes with the same applied index have different states")
        if any(machine.state() != self.invariants.model.state for machine in machines):
            raise self.fail("reference replay", "the final state differs from the model")
