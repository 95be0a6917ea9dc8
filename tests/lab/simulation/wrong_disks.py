"""Simulate the real Raft core and `DiskGuard` on disks that are rolled back, cloned and taken from other groups.

The main simulator stops a wrong disk that the guard admits, because Raft's invariants cannot hold from then on. This
one lets it run, and checks what is promised instead:

- foreign disk: no message from another group reaches Raft.
- stale disk: a disk that lacks an acknowledged entry sends no Raft message, if its machine remembers that entry, or if
  the process that got the acknowledgment is reachable.
- false alarm: only a node that was given a wrong disk is refused, and only such a disk stops the group.
- one history: after healing, either the group has stopped or it has every write that a surviving disk can prove.
- liveness: a group that has not stopped and has a majority of good disks accepts writes.
"""

import copy
import enum
import pickle
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial

import msgspec

from rayraft.errors import LostDisk
from rayraft.lab.simulation.network import Network, Scheduler, links_between
from rayraft.lab.simulation.plan import random_plan
from rayraft.raft.raft import Raft
from rayraft.raft.ready import ProposalRefused, RaftConfig
from rayraft.raft.types import AnyMessage, AppendResponse, Configuration, InstallSnapshot, NodeId, SnapshotMeta
from rayraft.replica.faults.disk_guard import DiskGuard, HostMemory
from rayraft.storage.guards.lineage_store import LineageRecord
from rayraft.storage.memory import MemoryLogStore

CLUSTER_ID = "production"
FAULT_SECONDS, RECOVERY_SECONDS, TICK_SECONDS = 30.0, 25.0, 0.1
BRIEF_SECONDS = 2.5  # long enough for an election, and within the grace period


class Violation(AssertionError):
    def __init__(self, name: str, message: str) -> None:
        super().__init__(f"{name}: {message}")
        self.name = name


class Fault(enum.Enum):
    CRASH = "crash"
    POWER_LOSS = "power loss"  # the host watermark and the unsynced lineage file are lost
    PARTITION = "partition"
    ROLLBACK = "rolled-back disk"  # the machine keeps running
    ROLLBACK_WITH_REBOOT = "rolled-back machine"
    CLONE = "cloned disk"  # a second process runs on a copy, and both get the node's messages
    FOREIGN = "foreign disk"  # a node of another group, with a higher term, sends to this one


@dataclass
class Disk:
    """A node's directory. It is also the node's `LineageStore`."""

    log: MemoryLogStore
    snapshot: list[bytes] = field(default_factory=list)
    synced: LineageRecord | None = None
    recent: LineageRecord | None = None
    sync_count: int = 0

    def load(self, cluster_id: str) -> LineageRecord:
        return self.recent or self.synced or LineageRecord(cluster_id=cluster_id)

    def save(self, record: LineageRecord, *, sync: bool) -> None:
        self.synced, self.recent = (record, None) if sync else (self.synced, record)


@dataclass
class Machine:
    """What a host watermark holds."""

    incarnation: int = 0
    sync_count: int = 0


class Process:
    def __init__(self, group: Group, node: NodeId, disk: Disk, machine: Machine, cluster_id: str = CLUSTER_ID) -> None:
        """Raises LostDisk."""
        self.group, self.node, self.disk, self.machine, self.cluster_id = group, node, disk, machine, cluster_id
        self.must_stay_silent = False
        self.state = list(disk.snapshot)  # the payloads of the applied entries
        self.proposed: set[bytes] = set()
        self.acknowledged_by: dict[NodeId, tuple[int, int]] = {}
        self._snapshots: dict[int, bytes] = {}
        rng = random.Random(group.rng.getrandbits(64))
        self.raft = Raft(RaftConfig(node, heartbeat_interval=0.2), disk.log, rng, group.scheduler.now)
        self.guard = DiskGuard(
            self.raft,
            self._step,
            self._send,
            disk,
            cluster_id=cluster_id,
            directory=f"disk {node}",
            rng=rng,
            is_new_disk=not group.scheduler.now or cluster_id != CLUSTER_ID,
            host=HostMemory(machine.incarnation, machine.sync_count > disk.sync_count),
            on_active=partial(setattr, machine, "incarnation"),
        )

    def _step(self, message: AnyMessage) -> None:
        if self.group.sender.cluster_id != self.cluster_id:
            raise Violation("foreign disk", f"node {self.node} accepted {message}")
        leading = self.raft.leading
        if isinstance(message, InstallSnapshot):
            self._snapshots[message.snapshot.index] = message.data
        elif isinstance(message, AppendResponse) and message.success and message.term == self.raft.term:  # noqa: SIM102
            if leading is not None and message.index >= leading.noop_index:
                known = self.acknowledged_by.get(message.src, (0, 0))
                self.acknowledged_by[message.src] = max(known, (message.term, message.index))
        self.raft.step(message)

    def _send(self, messages: list[AnyMessage]) -> None:
        for message in messages:
            if isinstance(message, InstallSnapshot):
                message = msgspec.structs.replace(message, data=pickle.dumps(self.disk.snapshot))
                self.raft.report_snapshot(message.dst, delivered=False)
            batch = self.guard.stamp(message.dst, [message])
            if len(batch) > 1 and self.must_stay_silent:
                raise Violation("stale disk", f"node {self.node} sent {message}")
            if batch:
                self.group.send(self, message.dst, batch)

    def turn(self, batch: list[AnyMessage]) -> None:
        """Raises LostDisk."""
        raft, disk, now = self.raft, self.disk, self.group.scheduler.now
        raft.tick(now)
        self.guard.receive(batch)
        while (ready := raft.ready()) is not None:
            if ready.snapshot is not None:
                disk.snapshot = pickle.loads(self._snapshots[ready.snapshot.index])
                self.state = list(disk.snapshot)
                disk.log.install(ready.snapshot, ready.hard_state or disk.log.hard_state())
            self._send(ready.messages)
            disk.log.write(ready.hard_state, ready.entries)
            disk.log.sync()
            if ready.must_sync or ready.snapshot is not None:
                self.machine.sync_count = disk.sync_count = disk.sync_count + 1
            self._send(ready.messages_after)
            for entry in ready.committed:
                self.state.append(entry.data)
                if entry.data in self.proposed and self.guard.error is None:
                    self.group.on_acknowledged(self, entry.index, entry.data)
            raft.advance(ready)
        if (applied := raft.log.applied) >= disk.log.snapshot().index + self.group.snapshot_entries:
            disk.snapshot = list(self.state)
            disk.log.compact(SnapshotMeta(applied, raft.log.term(applied) or 0, raft.configuration), applied + 1)
        if now >= self.guard.next_tick:
            self.guard.tick(now)
        self.guard.check()


class Group:
    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.scheduler = Scheduler()
        self.nodes = tuple(range(1, rng.choice((3, 3, 5)) + 1))
        self.snapshot_entries = rng.choice((5, 20, 1000))
        self.faults = [fault for fault in Fault if rng.random() < 0.45] or [Fault.ROLLBACK_WITH_REBOOT]
        if rng.random() < 0.2:
            self.faults = []  # one staged fault instead
        self.is_lossy = Fault.PARTITION in self.faults
        plan = replace(
            random_plan(seed, 3, 0),
            message_loss_probability=0.1 * self.is_lossy,
            median_message_delay=0.005,
            message_delay_sigma=1.0 if self.is_lossy else 0.2,
        )
        self.network = Network(self.scheduler, rng, plan)
        self.counts = Counter[str]()
        self.disks = {node: Disk(MemoryLogStore(Configuration(self.nodes))) for node in self.nodes}
        self.machines = {node: Machine() for node in self.nodes}
        self.images = {node: [copy.deepcopy(self.disks[node])] for node in self.nodes}
        self.processes: list[Process] = []
        self.tampered: set[NodeId] = set()  # the nodes that were given a wrong disk
        self.provable: list[tuple[Disk, int, bytes]] = []  # acknowledged writes, with the disk that can prove each
        self.acknowledged: list[bytes] = []
        self.on_write: Callable[[NodeId], None] = lambda _: None
        self.is_healed = self.may_fork = False
        for node in self.nodes:
            self.start(node)
        self.sender = self.processes[0]

    # --- processes ----------------------------------------------------------------------------------------------------

    def process_on(self, disk: Disk) -> Process | None:
        return next((process for process in self.processes if process.disk is disk), None)

    def start(self, node: NodeId) -> None:
        if self.process_on(self.disks[node]) is None:
            self._launch(node, self.disks[node], self.machines[node])

    def _launch(self, node: NodeId, disk: Disk, machine: Machine) -> None:
        is_behind_machine = machine.sync_count > disk.sync_count
        try:
            process = Process(self, node, disk, machine)
        except LostDisk as error:
            self._on_refused(node, error)
            return
        tail = disk.log.hard_state().term, disk.log.last_index()
        knowers = [other for other in self.processes if other.acknowledged_by.get(node, (0, 0)) > tail]
        # Without partitions and crashes, a process that knows better answers within the grace period.
        is_calm = bool(self.faults) and {Fault.CRASH, Fault.POWER_LOSS, Fault.PARTITION}.isdisjoint(self.faults)
        process.must_stay_silent = is_behind_machine or (is_calm and self.tampered == {node} and bool(knowers))
        self.counts["stale starts"] += process.must_stay_silent
        self.processes.append(process)

    def kill(self, disk: Disk) -> None:
        if (process := self.process_on(disk)) is not None:
            self.processes.remove(process)
            commit = max(disk.log.hard_state().commit, disk.log.snapshot().index)
            self.provable = [write for write in self.provable if write[0] is not disk or write[1] <= commit]

    def _on_refused(self, node: NodeId, error: LostDisk) -> None:
        self.counts["refusals"] += 1
        if node not in self.tampered:
            raise Violation("false alarm", f"node {node}: {error}")

    def send(self, sender: Process, node: NodeId, batch: list[AnyMessage]) -> None:
        self.network.send((sender.node, node), self.scheduler.now, partial(self._deliver, sender, node), batch)

    def _deliver(self, sender: Process, node: NodeId, batch: list[AnyMessage]) -> None:
        self.sender = sender
        for process in [process for process in self.processes if process.node == node]:
            self._turn(process, batch)

    def _turn(self, process: Process, batch: list[AnyMessage]) -> None:
        try:
            process.turn(batch)
        except LostDisk as error:
            self.kill(process.disk)
            self._on_refused(process.node, error)

    def _tick(self) -> None:
        for process in list(self.processes):
            if process.raft.is_leader and process.guard.error is None and self.rng.random() < self.load:
                payload = b"%d" % self.scheduler.events
                try:
                    process.raft.propose([payload])
                    process.proposed.add(payload)
                except ProposalRefused:
                    pass
            self._turn(process, [])
        self.scheduler.after(TICK_SECONDS, self._tick)

    def on_acknowledged(self, leader: Process, index: int, payload: bytes) -> None:
        self.acknowledged.append(payload)
        self.on_write(leader.node)
        if leader.node not in self.tampered:
            self.provable.append((leader.disk, index, payload))

    # --- faults -------------------------------------------------------------------------------------------------------

    def _inject(self) -> None:
        if self.is_healed:
            return
        rng = self.rng
        node, fault, seconds = rng.choice(self.nodes), rng.choice(self.faults), rng.choice((0.1, 1.0, 4.0, 10.0))
        self.load = rng.choice((0.0, 0.1, 0.7))
        for each in self.nodes:
            self.images[each] = [*self.images[each][-2:], copy.deepcopy(self.disks[each])]
        self.scheduler.after(rng.expovariate(1 / 2.5), self._inject)
        if fault is Fault.PARTITION:
            others = [other for other in self.nodes if other != node]
            side = [node, *rng.sample(others, rng.randrange(len(self.nodes) // 2))]
            links = links_between(side, [other for other in others if other not in side])
            self.scheduler.after(2 * seconds, self.network.cut(links))
        elif fault is Fault.FOREIGN:
            self._start_foreign_node(node, seconds)
        elif fault in (Fault.CRASH, Fault.POWER_LOSS):
            self.kill(self.disks[node])
            if fault is Fault.POWER_LOSS:
                self.disks[node].recent, self.machines[node] = None, Machine()
            self.scheduler.after(seconds, partial(self.start, node))
        elif len(self.tampered | {node}) < len(self.nodes) and rng.random() < 0.5:
            self._use_image(node, fault, seconds)
        else:
            return
        self.counts[fault.value] += 1

    def _use_image(self, node: NodeId, fault: Fault, seconds: float) -> None:
        image = copy.deepcopy(self.rng.choice(self.images[node]))
        self.tampered.add(node)
        self.may_fork |= fault is not Fault.ROLLBACK or Fault.POWER_LOSS in self.faults
        self.provable = [write for write in self.provable if write[0] is not self.disks[node]]
        if fault is Fault.CLONE:
            self._launch(node, image, Machine())
            return
        self.kill(self.disks[node])
        self.disks[node] = image
        if fault is Fault.ROLLBACK_WITH_REBOOT:
            self.machines[node] = Machine()
        self.scheduler.after(seconds, partial(self.start, node))

    def _start_foreign_node(self, node: NodeId, seconds: float) -> None:
        disk = Disk(MemoryLogStore(Configuration(self.nodes)))
        disk.log.write(msgspec.structs.replace(disk.log.hard_state(), term=1000), [])
        self.processes.append(Process(self, node, disk, Machine(), f"staging {self.scheduler.events}"))
        self.scheduler.after(seconds, partial(self.kill, disk))

    def _lose_write_behind_leader(self) -> None:
        """Stage the worst case: one follower misses some writes, the other forgets them, and the leader is cut off."""
        rng, after = self.rng, self.scheduler.after
        leader = next(process.node for process in self.processes if process.raft.is_leader)
        followers = [node for node in self.nodes if node != leader]
        rolled_back, *behind = rng.sample(followers, len(self.nodes) // 2 + 1)
        image, is_brief = copy.deepcopy(self.disks[rolled_back]), rng.random() < 0.4
        for node in behind:
            self.kill(self.disks[node])

        def roll_back() -> None:
            informed = [node for node in self.nodes if node not in (rolled_back, *behind)]
            mend = self.network.cut(links_between(informed, [rolled_back, *behind]))
            after(BRIEF_SECONDS if is_brief else 15.0, mend)
            self.kill(self.disks[rolled_back])
            self.tampered.add(rolled_back)
            self.disks[rolled_back], self.machines[rolled_back] = image, Machine()
            self.may_fork = not is_brief
            for node in (*behind, rolled_back):
                self.start(node)
            self.processes[-1].must_stay_silent = is_brief
            if not is_brief and rng.random() < 0.5:  # the leader returns right after the first write elsewhere
                self.on_write = lambda node: mend() if node not in informed else None

        self.load = 1.0
        after(rng.uniform(0.3, 3.0), roll_back)
        self.counts["staged rollbacks"] += 1

    # --- a run --------------------------------------------------------------------------------------------------------

    def run(self) -> Counter[str]:
        self.load = 0.5
        self._tick()
        self.scheduler.after(5.0, self._inject if self.faults else self._lose_write_behind_leader)
        self.scheduler.run_until(FAULT_SECONDS)
        self.is_healed, self.load = True, 0.2
        self.network.heal()
        for node in self.nodes:
            self.start(node)
        self.scheduler.run_until(FAULT_SECONDS + RECOVERY_SECONDS - 5)
        before = len(self.acknowledged)
        self.load = 1.0
        self.scheduler.run_until(FAULT_SECONDS + RECOVERY_SECONDS)
        self._check_outcome(is_serving=len(self.acknowledged) > before)
        return self.counts

    def _check_outcome(self, *, is_serving: bool) -> None:
        splits = [record.split for disk in self.disks.values() if (record := disk.load(CLUSTER_ID)).split]
        if splits and not self.may_fork:
            raise Violation("false alarm", splits[0])
        self.counts["splits"] += bool(splits)
        if not is_serving:
            if not splits and 2 * len(self.tampered) < len(self.nodes):
                raise Violation("liveness", "the group accepts no writes")
            return
        if splits:
            raise Violation("one history", f"the group serves although {splits[0]}")
        promised = {payload for _, _, payload in self.provable} if self.may_fork else set(self.acknowledged)
        for process in self.processes:
            if self.acknowledged[-1] in process.state and (lost := promised - set(process.state)):
                raise Violation("one history", f"node {process.node} serves without the writes {sorted(lost)}")


def simulate(seed: int) -> Counter[str]:
    """Run one seed, and return how often each fault and outcome occurred. Raise Violation."""
    return Group(seed).run()
