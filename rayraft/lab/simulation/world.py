"""One launch of a simulated group, with its nodes, network, faults, operators and invariant checks."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from rayraft.lab.simulation.checks.invariants import Invariants, InvariantViolated, is_former_member
from rayraft.lab.simulation.faults import FaultInjector
from rayraft.lab.simulation.images import DiskImage, GroupImage
from rayraft.lab.simulation.network import Network
from rayraft.lab.simulation.node import ClientCall, Node, RequestKind
from rayraft.lab.simulation.operators import Operators, RepairOperator
from rayraft.lab.simulation.packages import PackageOperator
from rayraft.lab.simulation.plan import Feature, Plan, random_stream
from rayraft.lab.simulation.stops import StopOperator
from rayraft.raft.raft import Raft
from rayraft.raft.types import Configuration, NodeId

if TYPE_CHECKING:
    from rayraft.lab.simulation.clients import SessionClient
    from rayraft.lab.simulation.run import Simulation
    from rayraft.lab.simulation.workers import WorkerInvariants


class World:
    """A Raft group from its start on the disks of ``image`` until its cluster is destroyed."""

    node_type: Callable[[Any, NodeId, DiskImage], Node] = Node
    invariants_type: Callable[[Any, GroupImage], Invariants] = Invariants

    def __init__(self, simulation: Simulation, plan: Plan, image: GroupImage) -> None:
        self.plan, self.scheduler, self.client_history = plan, simulation.scheduler, simulation.client_history
        self.cluster_id, self.copy, self.history = image.cluster_id, image.copy, image.history.copy()
        label = f"shard {plan.shard}, " * plan.has(Feature.SHARDS) + f"launch {len(simulation.worlds)}: "
        self.trace = simulation.trace.labeled(label if image.cluster_id or plan.has(Feature.SHARDS) else "")
        self.network = Network(self.scheduler, random_stream(plan.seed, "network"), plan)
        self.network.on_queued = partial(self.trace.coverage.on_use, Feature.BANDWIDTH)
        self.nodes: dict[NodeId, Node] = {}
        self.clients: list[SessionClient[Any]] = []
        self.worker_invariants: WorkerInvariants | None = None
        self.faults_healed = False  # once set, there are no more faults or admin requests
        self.is_stopped = self.is_superseded = False
        simulation.worlds.append(self)
        self.invariants = self.invariants_type(self, image)
        self.packages = PackageOperator(self)
        for node in [*map(self._create_node, image.disks)]:
            node.start()
        if plan.faults:
            FaultInjector(self).schedule_next_fault()
        if plan.has(Feature.PLANNED_SNAPSHOTS):
            StopOperator(self)
        for number in range(plan.operators):
            if plan.admin_operations:
                Operators(self, number).schedule_next_request()
            if plan.poison_share:
                RepairOperator(self, number)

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

    def _create_node(self, disk: DiskImage) -> Node:
        node = self.node_type(self, len(self.nodes) + 1, disk)
        self.nodes[node.id] = node
        self.invariants.register_node(node, disk.log)
        node.store.load(disk, node.snapshots)
        return node

    def add_node(self, *, witness: bool) -> NodeId:
        """Start a node with an empty disk and a new ID, for an operator to add to the group."""
        node = self._create_node(DiskImage.empty(Configuration(), is_witness=witness))
        node.start()
        return node.id

    def on_operator_request(self, operator: int) -> None:
        if operator:
            self.trace.coverage.on_use(Feature.TWO_OPERATORS)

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

    def image(self) -> GroupImage:
        """Copy all disks at one instant."""
        disks, configurations = [node.image() for node in self.nodes.values()], list(self.invariants.configurations)
        return GroupImage(self.cluster_id, self.copy, disks, configurations, self.history.copy(), is_resumed=True)

    def stop(self) -> GroupImage:
        """End all processes at once, and return their disks."""
        image = self.image()
        self.is_stopped = self.faults_healed = True
        for node in self.nodes.values():
            node.removed, node.replica = True, None
        return image

    def heal(self) -> None:
        """Stop all faults, admin requests and clients, repair the network and disks, and start the nodes."""
        for client in self.clients:
            client.stopped = True
        if self.is_stopped:
            return
        self.faults_healed = True
        self.network.heal()
        self.invariants.log_time_checker.update_elapsed_time()
        for node in self.nodes.values():
            node.heal()
        self.packages.heal()
        self.trace.log("all faults healed")

    def converged(self) -> bool:
        """Return whether all members have converged, no request or timer is pending, and removed nodes have stopped."""
        members = self.members
        return (
            all(client.idle for client in self.clients)
            and (self.worker_invariants is None or self.worker_invariants.idle)
            and {node.raft.log.applied if node.raft else 0 for node in members}
            == {self.invariants.highest_commit_index}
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

    def leader_state(self) -> dict[str, Any]:
        [machine] = [node.machine for node in self.members if node.is_leader and node.machine is not None]
        return machine.state()

    def check_final_state(self) -> None:
        machines = [node.machine for node in self.members if node.machine is not None and not node.witness]
        if len({machine.digest() for machine in machines}) != 1:
            raise self.fail("state machine safety", "nodes with the same applied index have different states")
        if any(machine.state() != self.invariants.model.data for machine in machines):
            raise self.fail("reference replay", "the final state differs from the model")
        if self.worker_invariants is not None:
            self.worker_invariants.check_final_state()
