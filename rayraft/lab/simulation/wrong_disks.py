"""The real `DiskGuard` on a simulated node, and the processes on wrong disks that it must keep out.

If no peer that knows better answers, an old copy is admitted and Raft's invariants no longer hold. Its process is
stopped at that moment, so a run stays within the guarantees. `tests/lab/simulation/wrong_disks.py` covers what follows.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from rayraft.errors import LostDisk
from rayraft.lab.simulation.disk import Drive
from rayraft.lab.simulation.effects import LOG_SYNC, Crash
from rayraft.lab.simulation.images import DiskImage
from rayraft.lab.simulation.plan import Feature
from rayraft.raft.raft import Raft
from rayraft.raft.types import AnyMessage, AppendResponse, Extension, Heartbeat, NodeId
from rayraft.replica.faults.disk_guard import STAMP_EXTENSION, DiskGuard, HostMemory
from rayraft.storage.guards.lineage_store import LineageRecord

if TYPE_CHECKING:
    from rayraft.lab.simulation.node import Node

FOREIGN_TERM = 1_000
NOTHING = (0, 0)


class Batch(NamedTuple):
    """Stamped messages. A report also carries the last term and index that its sender has seen acknowledged."""

    messages: list[AnyMessage]
    acknowledged: tuple[int, int] = NOTHING


@dataclass(slots=True)
class LineageFiles:
    """A `LineageStore`. Without a ``drive``, it has no latency and no faults."""

    synced: LineageRecord | None
    drive: Drive | None = None
    recent: LineageRecord | None = None

    @property
    def newest(self) -> LineageRecord | None:
        return self.recent or self.synced

    def load(self, cluster_id: str) -> LineageRecord:
        return self.newest or LineageRecord(cluster_id=cluster_id)

    def save(self, record: LineageRecord, *, sync: bool) -> None:
        if sync and self.drive is not None:
            self.drive.effects.fault_point(LOG_SYNC)
            self.drive.write()
            self.drive.sync()
        self.synced, self.recent = (record, None) if sync else (self.synced, record)


class GuardedDisk:
    """A node's lineage files, its machine's memory of them, and the `guard` of its current process."""

    guard: DiskGuard

    def __init__(self, node: Node, lineage: LineageRecord | None) -> None:
        self.files = LineageFiles(lineage, node.drive)
        self.host_incarnation = 0
        self.impostors: list[Impostor] = []
        self._node, self._world = node, node.world
        self._acknowledged: dict[NodeId, tuple[int, int]] = {}  # to the current process

    def open(self, raft: Raft, receive: Callable[[AnyMessage], None]) -> None:
        node = self._node
        self._acknowledged = {}
        try:
            self.guard = DiskGuard(
                raft,
                partial(self._receive, raft, receive),
                node.send,
                self.files,
                cluster_id=self._world.cluster_id,
                directory=f"disk {node.id}",
                rng=random.Random(node.rng.getrandbits(64)),
                is_new_disk=node.incarnation == 1 and self.files.newest is None,
                host=HostMemory(self.host_incarnation),
                on_active=partial(setattr, self, "host_incarnation"),
                highest_node_id=self._world.invariants.configuration.highest_id,
            )
        except LostDisk as error:
            raise self._world.fail("false alarm", str(error)) from error

    def _receive(self, raft: Raft, receive: Callable[[AnyMessage], None], message: AnyMessage) -> None:
        if message.term >= FOREIGN_TERM:
            raise self._world.fail("wrong disk", f"node {raft.id} accepted {message} from another group")
        if (
            isinstance(message, AppendResponse)
            and message.success
            and message.term == raft.term
            and raft.leading is not None
            and message.index >= raft.leading.noop_index
        ):
            self._acknowledged[message.src] = message.term, message.index
        receive(message)

    def after_turn(self, now: float) -> None:
        if now >= self.guard.next_tick:
            self.guard.tick(now)
        if self.files.synced is not None and self.files.synced.split:
            raise self._world.fail("false alarm", f"node {self._node.id} has stopped: {self.files.synced.split}")

    def crash(self) -> None:
        if self._node.rng.random() < 0.5:  # the machine has lost power
            self.files.recent, self.host_incarnation = None, 0

    def send(self, message: AnyMessage, at: float) -> None:
        if not (messages := self.guard.stamp(message.dst, [message])):
            return
        if isinstance(message, Extension) and message.kind == STAMP_EXTENSION:
            self.transmit(Batch(messages, self._acknowledged.get(message.dst, NOTHING)), at)
        else:
            self._world.invariants.before_send(self._node.store, message)
            self.transmit(Batch(messages), at)

    def transmit(self, batch: Batch, at: float) -> None:
        recipient = self._world.nodes[batch.messages[0].dst]
        assert recipient.guarded is not None
        self._world.network.send((self._node.id, recipient.id), at, recipient.guarded._deliver, batch)

    def _deliver(self, batch: Batch) -> None:
        for impostor in list(self.impostors):
            impostor.receive(batch)
        self._node.deliver(batch)


class Impostor:
    """A process that runs under a node's ID for ``seconds``, on a copy of its disk or else on another group's."""

    def __init__(self, node: Node, copy: DiskImage | None, seconds: float, *, is_on_same_host: bool = False) -> None:
        assert node.guarded is not None
        self._node, self._world, self._rightful = node, node.world, node.guarded
        self._is_foreign, self._stops_at = copy is None, node.world.now + seconds
        disk = DiskImage.empty(self._world.invariants.configuration, is_witness=node.witness)
        if copy is not None:
            copy.copy_to(disk.log, disk.snapshots)
        host = HostMemory()
        if copy is not None and is_on_same_host:
            host = HostMemory(self._rightful.host_incarnation, node.store.synced_writes > copy.synced_writes)
        self._evidence = "its machine remembers later writes" if host.is_ahead_of_log else ""
        self._log_tail = disk.log.hard_state().term, disk.log.last_index()
        rng = random.Random(node.rng.getrandbits(64))
        self._raft = Raft(self._world.plan.replica_config(node.id).raft, disk.log, rng, node.clock_now())
        self._rightful.impostors.append(self)

        def start() -> None:
            self._guard = DiskGuard(
                self._raft,
                lambda message: None,
                self._send,
                LineageFiles(None if copy is None else copy.lineage),
                cluster_id="another group" if copy is None else self._world.cluster_id,
                directory=f"a wrong disk {node.id}",
                rng=rng,
                is_new_disk=copy is None,
                host=host,
                on_active=self._on_admitted,
            )
            self._tick()

        self._run(start)

    def receive(self, batch: Batch) -> None:
        sender = batch.messages[0].src
        if batch.acknowledged > self._log_tail and sender in set(self._raft.configuration.members()):
            self._evidence = f"node {sender} has reported its acknowledgment of {batch.acknowledged}"
        self._run(partial(self._guard.receive, batch.messages))

    def _tick(self) -> None:
        if self._world.now >= self._stops_at or self._world.faults_healed:
            raise Crash
        self._raft.tick(now := self._node.clock_now())
        self._guard.tick(now)
        for peer in self._raft.configuration.members() if self._is_foreign else ():
            self._send([Heartbeat(FOREIGN_TERM, self._node.id, peer, 0)])
        self._world.scheduler.after(self._world.plan.heartbeat_interval, partial(self._run, self._tick))

    def _send(self, messages: list[AnyMessage]) -> None:
        if batch := self._guard.stamp(messages[0].dst, messages):
            self._rightful.transmit(Batch(batch), self._world.now)

    def _on_admitted(self, incarnation: int) -> None:
        if self._is_foreign:
            return
        if self._evidence:
            raise self._world.fail("wrong disk", f"an old copy of disk {self._node.id} is admitted: {self._evidence}")
        self._world.trace.log_fault("wrong disk: undetected", "a copy of disk {} is stopped", self._node.id)
        raise Crash

    def _run(self, action: Callable[[], None]) -> None:
        if self not in self._rightful.impostors:
            return
        self._world.trace.coverage.on_use(Feature.WRONG_DISKS)
        try:
            action()
        except (LostDisk, Crash) as error:
            self._rightful.impostors.remove(self)
            if isinstance(error, LostDisk):
                self._world.trace.log_fault("wrong disk: refused", "{}", str(error).partition(". ")[0])
