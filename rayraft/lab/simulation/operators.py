"""Simulated operators that add, remove, replace and demote nodes, and transfer leadership."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from rayraft.lab.simulation.node import ClientCall, RequestKind
from rayraft.lab.simulation.plan import AdminOperation, random_stream
from rayraft.lab.simulation.quorums import MAX_VOTERS
from rayraft.machine.requests import Status
from rayraft.raft.membership import ChangeKind, MembershipChange
from rayraft.raft.types import Configuration, NodeId
from rayraft.replica.administration import (
    AdminRequest,
    ChangeMembers,
    PreferLeaders,
    TransferLeadership,
    encode_admin_request,
)

if TYPE_CHECKING:
    from rayraft.lab.simulation.world import World

OPERATOR_NETWORK_ADDRESS: NodeId = -1_000
MAX_NODES = 16  # per run, including removed nodes
MIN_NON_WITNESS_VOTERS = 2  # operators always leave at least this many full voters


class Operators:
    """Sends admin requests to the current leader, over the same network as all other calls.

    Each `Operation` is implemented by the method of the same name, which returns a random request, or None if the
    operation is not possible now.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = random_stream(world.plan.seed, "operators")

    def schedule_next_request(self) -> None:
        self._world.scheduler.after(
            self._rng.expovariate(1 / self._world.plan.admin_operation_interval), self._send_random_request
        )

    def _send_random_request(self) -> None:
        if self._world.faults_healed:
            return
        what = self._rng.choice(self._world.plan.admin_operations)
        draw: Callable[[Configuration], AdminRequest | None] = getattr(self, f"_{what.name.lower()}")
        request = draw(self._world.invariants.configuration)
        if request is not None:
            self._send(what, request)
        self.schedule_next_request()

    def _send(self, what: AdminOperation, request: AdminRequest) -> None:
        world = self._world
        leaders = [node for node in world.usable_nodes if node.is_leader]
        node = self._rng.choice(leaders or world.usable_nodes)
        world.trace.log_fault(f"operator: {what.value}", "{}, at node {}", request, node.id)
        world.send(
            OPERATOR_NETWORK_ADDRESS,
            node.id,
            ClientCall(encode_admin_request(request), RequestKind.ADMIN, partial(self._on_reply, what)),
        )

    def _on_reply(self, what: AdminOperation, data: bytes, at: float) -> None:
        status = Status(data[0])
        self._world.trace.event_counts[f"admin requests: {status.name.lower()}"] += 1
        self._world.trace.log("operator: {}: {}", what.value, status.name)

    # --- node selection -----------------------------------------------------------------------------------------------

    def _new_node(self, *, witness: bool = False) -> NodeId | None:
        world = self._world
        return world.add_node(Configuration(), witness=witness) if len(world.nodes) < MAX_NODES else None

    def _pick_member_to_remove(self, configuration: Configuration) -> NodeId | None:
        """Return a member that can be removed, or None. Prefer a member that has lost its disk."""
        nodes = self._world.nodes
        members = list(configuration.members())
        spoilt = [node for node in members if nodes[node].disk_damage]
        if spoilt and self._rng.random() < 0.7:
            return self._rng.choice(spoilt)
        node = self._rng.choice(members)
        full = [voter for voter in configuration.voters if not nodes[voter].witness]
        return None if node in full and len(full) <= MIN_NON_WITNESS_VOTERS else node

    def _learners_with_intact_disks(self, configuration: Configuration) -> list[NodeId]:
        return [node for node in configuration.learners if not self._world.nodes[node].disk_damage]

    # --- admin requests -----------------------------------------------------------------------------------------------

    def _add(self, configuration: Configuration) -> AdminRequest | None:
        learners = self._learners_with_intact_disks(configuration)
        if learners and self._rng.random() < 0.7:
            return ChangeMembers([MembershipChange(ChangeKind.ADD_VOTER, self._rng.choice(learners))])
        if len(set(configuration.members())) >= MAX_VOTERS:
            return None
        new = self._new_node()
        kind = ChangeKind.ADD_LEARNER if self._rng.random() < 0.7 else ChangeKind.ADD_VOTER
        return None if new is None else ChangeMembers([MembershipChange(kind, new)])

    def _add_witness(self, configuration: Configuration) -> AdminRequest | None:
        if configuration.witnesses or len(configuration.voters) < MIN_NON_WITNESS_VOTERS:
            return None
        new = self._new_node(witness=True)
        return None if new is None else ChangeMembers([MembershipChange(ChangeKind.ADD_WITNESS, new)])

    def _remove(self, configuration: Configuration) -> AdminRequest | None:
        gone = self._pick_member_to_remove(configuration)
        return None if gone is None else ChangeMembers([MembershipChange(ChangeKind.REMOVE, gone)])

    def _replace(self, configuration: Configuration) -> AdminRequest | None:
        gone = self._pick_member_to_remove(configuration)
        learners = self._learners_with_intact_disks(configuration)
        if gone is None or gone in configuration.witnesses:
            return None
        new = learners[0] if learners else self._new_node()
        if new is None or new == gone:
            return None
        return ChangeMembers([MembershipChange(ChangeKind.ADD_VOTER, new), MembershipChange(ChangeKind.REMOVE, gone)])

    def _reshape(self, configuration: Configuration) -> AdminRequest | None:
        """Add, remove and demote several voters in one change."""
        rng = self._rng
        changes = [
            MembershipChange(ChangeKind.ADD_VOTER, node) for node in self._learners_with_intact_disks(configuration)[:2]
        ]
        if len(configuration.voters) < MAX_VOTERS - 2 and (new := self._new_node()) is not None:
            changes.append(MembershipChange(ChangeKind.ADD_VOTER, new))
        going = [node for node in configuration.voters if not self._world.nodes[node].witness]
        rng.shuffle(going)
        for node in going[: min(rng.randint(0, 2), len(going) + len(changes) - MIN_NON_WITNESS_VOTERS)]:
            changes.append(MembershipChange(rng.choice((ChangeKind.REMOVE, ChangeKind.ADD_LEARNER)), node))
        return ChangeMembers(changes) if changes else None

    def _demote(self, configuration: Configuration) -> AdminRequest | None:
        node = self._pick_member_to_remove(configuration)
        if node is None or node in configuration.witnesses:
            return None
        return ChangeMembers([MembershipChange(ChangeKind.ADD_LEARNER, node)])

    def _transfer(self, configuration: Configuration) -> AdminRequest | None:
        return TransferLeadership(self._rng.choice(list(configuration.members())))

    def _prefer(self, configuration: Configuration) -> AdminRequest | None:
        members = list(configuration.members())
        return PreferLeaders(self._rng.sample(members, min(len(members), self._rng.choice((0, 1, 1, 2)))))
