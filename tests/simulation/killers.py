"""Commands that crash the nodes which apply them, and an operator who has them skipped."""

from __future__ import annotations

import enum
import random
from collections.abc import Callable
from dataclasses import replace

from rayraft.lab.history import Kind
from rayraft.lab.simulation.clients import Client
from rayraft.lab.simulation.effects import Crash
from rayraft.lab.simulation.model import Notebook
from rayraft.lab.simulation.node import CheckedMachine, ClientCall, Node, RequestKind
from rayraft.lab.simulation.plan import DISK_LOSS_FAULTS, AdminOperation, Plan, random_plan, random_stream
from rayraft.lab.simulation.record import Call
from rayraft.lab.simulation.run import Report, Simulation
from rayraft.machine.calls import decode_call
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.requests import Status, unpack_calls
from rayraft.raft.repairs import Repair
from rayraft.raft.types import NodeId
from rayraft.ray.operate import repairing
from rayraft.replica.administration import AdminRequest, RepairEntry, TryAgain, encode_admin_request
from rayraft.replica.status import Stuck

ADDRESS: NodeId = -2_000
POLL_EVERY = 0.3
FATAL = "fatal"  # the keys of crashing commands begin with this


class Killing(enum.Enum):
    """Which nodes a fatal command crashes."""

    ALL = "every node, at every try"
    SOME = "a node at two tries of three, until all heals"


def with_killers(plan: Plan, killing: Killing) -> Plan:
    """Return ``plan`` without what does not go with fatal commands.

    If a node can survive such a command, no node may leave or lose its disk for good: it may be the only one that has
    applied and answered a command that crashes all others.
    """
    plan = replace(plan, with_timers=False, detects_poison_commands=True)
    if killing is Killing.ALL:
        return plan
    calm = (AdminOperation.TRANSFER, AdminOperation.PREFER)
    return replace(
        plan,
        faults=tuple(fault for fault in plan.faults if fault not in DISK_LOSS_FAULTS),
        admin_operations=tuple(one for one in plan.admin_operations if one in calm),
    )


class FragileMachine(ObjectMachine):
    """Crashes on fatal commands, as a broken library would.

    ``is_mended`` says whether a better library was installed. Then only commands that crash every time still do.
    """

    def __init__(self, killing: Killing, rng: random.Random, is_mended: Callable[[], bool]) -> None:
        super().__init__(Notebook)
        self._killing, self._rng, self._is_mended = killing, rng, is_mended

    def apply(self, packet: bytes) -> bytes:
        if any(str(decode_call(call)[1][0]).startswith(FATAL) for call in unpack_calls(packet)) and self._dies():
            raise Crash
        return super().apply(packet)

    def _dies(self) -> bool:
        return self._killing is Killing.ALL or (self._rng.random() < 2 / 3 and not self._is_mended())


class Killer(Client):
    """A client that sends some fatal commands."""

    def _draw_command(self) -> Call:
        if self._rng.random() < 0.1:
            return self.history.make_call(Kind.WRITE, FATAL, self._rng.randint(0, 3))
        return super()._draw_command()


class Deadly(Simulation):
    """A run with fatal commands, and an operator who acts only when all members are stuck."""

    def __init__(self, plan: Plan, killing: Killing) -> None:
        self._killing, self._luck = killing, dict[NodeId, random.Random]()
        super().__init__(with_killers(plan, killing))
        self._skipped: set[Repair] = set()
        self._poll()

    def new_client(self, number: int) -> Client:
        return Killer(self.world, self.history, number)

    def new_machine(self, node: Node) -> CheckedMachine:
        luck = self._luck.setdefault(node.id, random_stream(self.plan.seed, f"luck of node {node.id}"))
        return CheckedMachine(node, FragileMachine(self._killing, luck, lambda: node.world.now >= self.plan.seconds))

    def _poll(self) -> None:
        self.scheduler.after(POLL_EVERY, self._poll)
        nodes = [node for node in self.world.members if not node.witness]
        found = [node.replica.stuck for node in nodes if node.replica is not None and node.replica.stuck is not None]
        if found and len(found) == len(nodes):
            self._decide(nodes, found)

    def _decide(self, nodes: list[Node], found: list[Stuck]) -> None:
        """Skip the fatal command at which the most advanced node is stuck, unless a node has applied it.

        In all other cases let the nodes try again, as `rayraft retry` does.
        """
        stuck = max(found, key=lambda one: one.index)
        applied = any(one.reached >= stuck.index for one in found)
        statuses = {node.id: node.replica.status() for node in nodes if node.replica is not None}
        if FATAL in stuck.command and stuck.place is not None and not applied:
            if repairing.nodes_awaiting_snapshot(statuses):
                return
            leader = next((node for node in nodes if node.is_leader), nodes[0])
            repair = Repair(stuck.index, skipped=stuck.place)
            if repair not in self._skipped:
                self._skipped.add(repair)
                self.recovery_timeout_reset_at = self.scheduler.now
            self._order(leader, RepairEntry(repair))
            return
        for id, own in repairing.retryable_nodes(statuses, max(status.commit for status in statuses.values())).items():
            self._order(self.world.nodes[id], TryAgain(own.index))

    def _order(self, node: Node, order: AdminRequest) -> None:
        self.world.trace.log_fault(f"surgeon: {type(order).__name__}", "{}, at node {}", order, node.id)
        self.world.send(ADDRESS, node.id, ClientCall(encode_admin_request(order), RequestKind.ADMIN, self._answered))

    def _answered(self, data: bytes, at: float) -> None:
        self.world.trace.event_counts[f"surgeon: {Status(data[0]).name.lower()}"] += 1


def simulate(seed: int, killing: Killing, seconds: float = 20.0) -> Report:
    return Deadly(random_plan(seed, None, seconds), killing).run()
