"""Simulated operators that add, remove, replace and demote nodes, transfer leadership, and repair poison commands."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from rayraft.lab.simulation.checks.invariants import is_former_member
from rayraft.lab.simulation.checks.quorums import MAX_VOTERS
from rayraft.lab.simulation.machines import POISON
from rayraft.lab.simulation.node import ClientCall, RequestKind
from rayraft.lab.simulation.plan import AdminOperation, Feature, random_stream
from rayraft.machine.wire.fragments import Reassembly
from rayraft.machine.wire.requests import Fragment, Status, decode_batch
from rayraft.raft.membership import ChangeKind, MembershipChange
from rayraft.raft.repairs import Repair
from rayraft.raft.types import Configuration, Entry, EntryKind, NodeId
from rayraft.replica.administration import (
    AdminRequest,
    ChangeMembers,
    CommitRepair,
    PreferLeaders,
    TransferLeadership,
    encode_admin_request,
)
from rayraft.replica.faults.call_by_call import encoded_call_at
from rayraft.replica.faults.repair_decision import Goal, RepairVerdict, decide, furthest_stuck
from rayraft.replica.status import ReplicaStatus

if TYPE_CHECKING:
    from rayraft.lab.simulation.world import World

OPERATOR_NETWORK_ADDRESS: NodeId = -1_000
MAX_NODES = 16  # per run, including removed nodes
MIN_NON_WITNESS_VOTERS = 2  # operators always leave at least this many full voters
REPAIR_POLL_SECONDS = 0.1  # mean interval between the steps of a `RepairOperator`
MAX_REPAIR_DELAY_SECONDS = 1.0  # for a request that is sent late


class Operators:
    """Sends admin requests to the current leader, over the same network as all other calls.

    Each `Operation` is implemented by the method of the same name, which returns a random request, or None if the
    operation is not possible now.
    """

    def __init__(self, world: World, number: int) -> None:
        self._world, self._number = world, number
        self._rng = random_stream(world.plan.seed, f"operator {number}" if number else "operators")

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
        world.on_operator_request(self._number)
        world.send(
            OPERATOR_NETWORK_ADDRESS,
            node.id,
            ClientCall(encode_admin_request(request), RequestKind.ADMIN, partial(self._on_reply, what)),
        )

    def _on_reply(self, what: AdminOperation, data: bytes, at: float) -> None:
        status = Status(data[0])
        self._world.trace.event_counts[f"admin requests: {status.name.lower()}"] += 1
        self._world.trace.log("operator: {}: {}", what.value, status.name)
        if status is Status.OK:
            self._world.trace.coverage.on_use(Feature.MEMBERSHIP)

    # --- node selection -----------------------------------------------------------------------------------------------

    def _new_node(self, *, witness: bool = False) -> NodeId | None:
        world = self._world
        return world.add_node(witness=witness) if len(world.nodes) < MAX_NODES else None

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


class RepairOperator:
    """Skips poison commands and retries all others, with the real `decide`. Several may run at once.

    Until the faults are healed, it also retries poison commands, abandons repairs halfway, and sends requests late,
    twice or not at all. It reads the statuses one at a time, so they are never a consistent view.
    """

    def __init__(self, world: World, number: int) -> None:
        self._world, self._number = world, number
        self._address = OPERATOR_NETWORK_ADDRESS - 1 - number
        self._rng = random_stream(world.plan.seed, f"repair operator {number}")
        self._statuses: dict[NodeId, ReplicaStatus] = {}
        self._goal: Goal | None = None
        self._step()

    def _step(self) -> None:
        if self._world.is_stopped:
            return
        self._read_statuses()
        stall = self._pursue_goal()
        self._world.scheduler.after(stall + self._rng.uniform(0, 2 * REPAIR_POLL_SECONDS), self._step)

    def _pursue_goal(self) -> float:
        """Take the next step, and return for how long this operator stalls between deciding and acting."""
        if self._goal is None or self._has_mishap(0.05):
            self._goal = self._choose_goal()
        if self._goal is None:
            return 0.0
        decision = decide(self._goal, self._statuses)
        stall = 0.0
        commits = any(isinstance(request, CommitRepair) for _, request in decision.requests)
        if self._goal.repair is not None and decision.requests and self._has_mishap(0.8 if commits else 0.1):
            # A retry that reaches only some nodes falls between the decision and its request.
            self._send_all([each for each in decide(Goal(), self._statuses).requests if self._rng.random() < 0.5])
            stall = self._rng.uniform(0, MAX_REPAIR_DELAY_SECONDS)
        self._world.scheduler.after(stall, partial(self._send_all, decision.requests))
        are_gone = all(map(self._is_gone, decision.nodes))
        if decision.verdict is RepairVerdict.APPLIED:
            self._goal = Goal()
        elif decision.verdict is RepairVerdict.ABSENT and are_gone:
            self._send_all(decide(Goal(self._goal.repair, ignore_unreachable=True), self._statuses).requests)
        elif self._goal.repair is None or decision.verdict in (RepairVerdict.PAST, RepairVerdict.NOT_STUCK):
            self._goal = None
        return stall

    def _is_gone(self, node: NodeId) -> bool:
        """A removed node that never learns of its removal keeps running."""
        return not self._world.nodes[node].usable or is_former_member(node, self._world.invariants.configuration)

    def _has_mishap(self, probability: float) -> bool:
        return not self._world.faults_healed and self._rng.random() < probability

    def _read_statuses(self) -> None:
        nodes = self._world.nodes.values()
        if self._goal is None and not any(node.replica is not None and node.replica.stuck for node in nodes):
            self._statuses = {}
            return
        for node in nodes:
            if self._has_mishap(0.2):
                continue  # the previous status stays
            if node.replica is None:
                self._statuses.pop(node.id, None)
            else:
                self._statuses[node.id] = node.replica.status()

    def _choose_goal(self) -> Goal | None:
        stuck = furthest_stuck(self._statuses.values())
        if stuck is None:
            return None
        entry = _last_entry_whole(self._world.history.entries[: stuck.index])
        if stuck.place is None or POISON.encode() not in encoded_call_at(entry, stuck.place):
            return Goal()
        return Goal(Repair(stuck.index, skipped=stuck.place))

    def _send_all(self, requests: list[tuple[NodeId, AdminRequest]]) -> None:
        for node, request in requests:
            send = partial(self._send, node, request)
            if self._has_mishap(0.3):
                self._world.scheduler.after(self._rng.uniform(0, MAX_REPAIR_DELAY_SECONDS), send)
            if not self._has_mishap(0.3):
                send()

    def _send(self, node: NodeId, request: AdminRequest) -> None:
        if self._world.is_stopped:
            return
        self._world.on_operator_request(self._number)
        self._world.trace.coverage.on_use(Feature.POISON_COMMANDS)
        self._world.trace.log_fault(f"operator: {type(request).__name__}", "{}, at node {}", request, node)
        on_reply = partial(self._on_reply, request)
        self._world.request(self._address, node, RequestKind.ADMIN, encode_admin_request(request), on_reply)

    def _on_reply(self, request: AdminRequest, data: bytes) -> None:
        status = Status(data[0])
        self._world.trace.event_counts[f"{type(request).__name__}: {status.name.lower()}"] += 1
        if isinstance(request, CommitRepair) and status is Status.OK:
            self._goal = None


def _last_entry_whole(entries: list[Entry]) -> Entry:
    fragments = Reassembly()
    for entry in entries[:-1]:
        if entry.kind is EntryKind.COMMAND and isinstance(fragment := decode_batch(entry.data).requests, Fragment):
            fragments.add(entry.term, fragment)
    return fragments.whole_entry(entries[-1])
