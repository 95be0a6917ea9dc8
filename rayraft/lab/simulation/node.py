"""A simulated node: the real `Replica` on a simulated disk, network and clock, with crashes and restarts."""

import enum
import math
import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, BinaryIO

from rayraft.errors import ClassNotLoadable, DiskFailed, LostDisk, StorageError
from rayraft.lab.simulation.checks.invariants import InvariantViolated
from rayraft.lab.simulation.checks.quorums import is_admin_request_survivable
from rayraft.lab.simulation.disk import DelayedSnapshotter, Drive, SimulatedLog, SimulatedSnapshots
from rayraft.lab.simulation.effects import (
    APPLY_ENTRY,
    SEND_MESSAGE,
    SEND_REPLY,
    SNAPSHOT_RESTORE,
    Crash,
    SideEffectTracker,
)
from rayraft.lab.simulation.images import WALL_CLOCK_START, DiskImage
from rayraft.lab.simulation.machines import MAX_RETAINED_WATCH_EVENTS, Hazards, comparable_state, initial_machine
from rayraft.lab.simulation.network import Clock
from rayraft.lab.simulation.packages import Installation
from rayraft.lab.simulation.plan import Fault, Feature, random_stream
from rayraft.lab.simulation.wrong_disks import Batch, GuardedDisk
from rayraft.machine.checks.packages import InstalledPackages
from rayraft.machine.coordination.coordinator import Coordinator
from rayraft.machine.protocol import CommandTarget, Replies
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.archived_calls import ENVELOPE_PREFIX
from rayraft.machine.wire.requests import ARCHIVE_SESSION, LATEST_RULES, Status, reply, request_header
from rayraft.raft.raft import Raft
from rayraft.raft.types import AnyMessage, AppendEntries, Configuration, Entry, Heartbeat, NodeId
from rayraft.replica import Replica
from rayraft.storage.crash_marker import CrashMarker, CrashRecord
from rayraft.storage.guards.identity import Identity, check_identity

if TYPE_CHECKING:
    from rayraft.lab.simulation.world import World

GROUP_NAME = "simulated"
CHECK_INTERVAL_ITERATIONS = 16  # iterations between calls of `Replica.check`
RESTART_DELAY_SECONDS = 0.2  # seconds before restarting a process that could not load a class
BUSY_LOOP_ITERATIONS, BUSY_LOOP_SECONDS = 4096, 0.05  # this many iterations in this little time indicate a busy loop


class RequestKind(enum.Enum):
    COMMAND = "command"
    READ = "read"
    ADMIN = "order"
    POLL = "poll"


@dataclass(slots=True)
class ClientCall:
    """A request to a node. ``reply`` is called with the response and the simulated time it was sent."""

    data: bytes
    kind: RequestKind
    reply: Callable[[bytes, float], None]


class CheckedMachine(ReplicatedMachine):
    """The real state machine, with invariant checks and a fault point before and after each side effect."""

    __slots__ = ("_node",)

    def __init__(self, node: Node, packages: InstalledPackages) -> None:
        machine = initial_machine(node.world.plan, node.hazards)
        if node.world.plan.has(Feature.COORDINATION):
            machine.services.feed.max_events = MAX_RETAINED_WATCH_EVENTS
        super().__init__(machine)
        self._node = node
        if node.world.plan.records_outcomes:
            # Only a user's class is recorded, and the simulator's classes count as built in.
            had_user_class = machine.has_user_class
            machine.has_user_class = True
            self.record_outcomes(lambda: packages)
            machine.has_user_class = had_user_class

    def apply(self, entry: Entry, target: CommandTarget | None = None) -> Replies:
        node = self._node
        node.effects.fault_point(APPLY_ENTRY)
        node.world.invariants.before_apply(node.id, entry)
        replies = super().apply(entry, target)
        node.effects.iteration_seconds += node.world.plan.apply_seconds
        node.world.invariants.after_apply(node.id, entry, replies)
        if self.inputs.recorder is not None and self.inputs.recorder.commands:
            node.installation.after_commands(entry)
        if self.fragments.received:
            node.world.trace.coverage.on_use(Feature.FRAGMENTS)
        node.effects.fault_point(APPLY_ENTRY)
        return replies

    def save(self, stream: BinaryIO) -> None:
        if self.inputs.recorder is not None and self._node.replica is not None and not self._node.witness:
            self._node.installation.before_snapshot(self._node.replica)
        super().save(stream)
        self._node.world.invariants.after_snapshot_save(self._node.id, self)

    def restore(self, stream: BinaryIO) -> None:
        self._node.effects.fault_point(SNAPSHOT_RESTORE)
        super().restore(stream)
        self._node.snapshots_installed += self._node.alive
        self._node.world.invariants.after_restore(self._node.id, self._node.snapshots.last_loaded_snapshot, self)

    def check(self) -> None:
        super().check()
        if isinstance(self.machine.instance.obj, Coordinator):
            self.machine.instance.obj.check()

    def state(self) -> dict[str, Any]:
        """Return the replicated object's state, for comparison with the model."""
        is_coordinator = self._node.world.plan.has(Feature.COORDINATION)
        return {} if self._node.witness and is_coordinator else comparable_state(self.machine)


class Node:
    """A simulated Raft node, whose disk persists across crashes and restarts of its process.

    The process is busy while an event-loop iteration waits for the disk. Messages queue up in the meantime, and the
    next iteration receives them all.
    """

    drive: Drive
    store: SimulatedLog
    hazards: Hazards
    installation: Installation
    guarded: GuardedDisk | None

    def __init__(self, world: World, node: NodeId, disk: DiskImage) -> None:
        """Create a node with an empty disk, which its world then fills from ``disk``."""
        plan, initial_configuration = world.plan, disk.log.snapshot().configuration
        self.id = node
        self.world = world
        self.witness, self.old_image = disk.is_witness, disk
        self.identity: Identity | None = Identity(
            group=GROUP_NAME,
            cluster_id=GROUP_NAME,
            node_id=node,
            disk_id=f"disk {node}",
            voters=initial_configuration.voters,
            witnesses=initial_configuration.witnesses,
            sealed=True,
        )
        # Another node's disk, which the next process opens instead of its own.
        self.wrong_disk_identity: Identity | None = None
        self._damage_disk_on_exit: Callable[[], None] | None = None  # damages the disk once the process has exited
        self.removed = not disk.is_usable  # removed from the group and permanently stopped
        self.disk_damage = "" if disk.is_usable else "its disk is lost"  # why the disk is permanently unusable
        self.effects = SideEffectTracker()
        self.rng = random_stream(plan.seed, f"node {node}")
        self.drive = Drive(world.scheduler, self.effects, self.rng, plan.sync_latency)
        self.drive.on_synced = self.wake
        self.clock = Clock(self.rng.uniform(0, 1000), plan.draw_clock_rate(self.rng))
        self.wall_clock_skew = self.rng.uniform(-0.5, 0.5)
        self._create_empty_disk(initial_configuration)
        self.hazards, self.installation = Hazards(self), Installation(self)
        self.guarded = GuardedDisk(self, disk.lineage) if plan.has(Feature.WRONG_DISKS) else None
        self.replica: Replica | None = None
        self.machine: CheckedMachine | None = None
        self.incarnation = 0
        self.snapshots_installed = 0  # snapshots received from a leader
        self.restart_after = 0.0
        self._inbox: list[AnyMessage | Batch | ClientCall | None] = []
        self._busy_until = self._iteration_ends_at = 0.0
        self._wake_at = math.inf
        self._iteration_count = 0
        self._last_busy_loop_check_at = 0.0
        self._deferred_kill_epoch = 0

    def _create_empty_disk(self, initial_configuration: Configuration) -> None:
        self.store = SimulatedLog(self.id, initial_configuration, self.drive, self.world.invariants)
        self.snapshots = SimulatedSnapshots(self.drive, self.world.plan.snapshot_chunk_bytes)
        self.crash_record = CrashRecord()

    def image(self) -> DiskImage:
        """Return a copy of the disk, including its unsynced writes."""
        image = DiskImage.empty(self.store.snapshot().configuration, is_witness=self.witness)
        image.is_usable, image.synced_writes = self.usable, self.store.synced_writes
        if self.usable:
            DiskImage(self.witness, self.store, self.snapshots).copy_to(image.log, image.snapshots)
            image.lineage = None if self.guarded is None else self.guarded.files.newest
        return image

    def clock_now(self) -> float:
        return self.clock.read(self.world.scheduler.now)

    def iteration_elapsed_seconds(self) -> float:
        """Return how long the current event-loop iteration has taken so far, as measured by this node's clock."""
        return self.effects.iteration_seconds * self.clock.rate

    @property
    def alive(self) -> bool:
        return self.replica is not None

    @property
    def usable(self) -> bool:
        """Whether the node still has its disk and has not been removed from the group."""
        return not self.disk_damage and not self.removed

    @property
    def raft(self) -> Raft | None:
        return None if self.replica is None else self.replica.raft

    @property
    def is_leader(self) -> bool:
        return self.replica is not None and self.replica.raft.is_leader

    # --- process lifecycle --------------------------------------------------------------------------------------------

    def start(self) -> None:
        if self.replica is not None or self.removed:
            return
        world = self.world
        self.incarnation += 1
        self._inbox.clear()
        self.effects.iteration_seconds = 0.0
        snapshotter = DelayedSnapshotter(self.snapshots, world.plan.snapshot_delay, world.scheduler)
        self.machine = CheckedMachine(self, self.installation.on_start())
        if (
            world.plan.starts_with_latest_rules
        ):  # `rayraft.start` records the rules in the initial state of a user's class
            self.machine.sessions.rules = LATEST_RULES
        try:
            self._open_disk()
            replica = Replica(
                replace(world.plan.replica_config(self.id), replay_check=self.installation.level),
                self.store,
                self.snapshots,
                snapshotter,
                self.machine,
                self,
                rng=random.Random(self.rng.getrandbits(64)),
                now=self.clock_now(),
                wall_clock=lambda: WALL_CLOCK_START + world.now + self.wall_clock_skew,
                clock=lambda: self.clock.read(world.scheduler.now + self.effects.iteration_seconds),
                deaths=self._crash_marker(),
                cluster_id=world.cluster_id,
                background_store=self.store if world.plan.has(Feature.BACKGROUND_SYNC) else None,
            )
            replica.set_group_commit(world.plan.has(Feature.GROUP_COMMIT))
            replica.writes.collector.crowd_size = 1  # so that the reads of a few clients join batches of commands
            if world.plan.has(Feature.FRAGMENTS):
                self._split_tiny_requests(replica)
            if world.plan.starts_with_latest_rules:
                replica.raft.rules = LATEST_RULES
            if self.guarded is not None:
                self.guarded.open(replica.raft, partial(self._receive, replica))
            self.replica = replica
        except Crash:
            self._terminate("crash in a turn", "crashes during startup")
            return
        except InvariantViolated:
            raise
        except StorageError as error:
            self._refuse_to_start(error)
            return
        except Exception as error:
            raise self._unexpected_error(error) from error
        world.invariants.after_start(self.replica.raft, self.store)
        if self.disk_damage:
            name = "lost disk" if self.identity is None else "damage"
            raise world.fail(name, f"node {self.id} started even though {self.disk_damage}")
        self._busy_until, self._wake_at = 0.0, math.inf
        world.trace.log("node {} starts: {}", self.id, self.store.hard_state())
        self._schedule_wake()

    def _crash_marker(self) -> CrashMarker | None:
        if not self.world.plan.poison_share:  # no operator repairs an entry at which crashes happen to coincide
            if not self.world.plan.records_outcomes:
                return None
            self.crash_record.applying = self.crash_record.applied
        return CrashMarker(self.crash_record)

    def _open_disk(self) -> None:
        """Run the real startup checks on the disk. Raise StorageError if the disk must not be used."""
        misplaced, self.wrong_disk_identity = self.wrong_disk_identity, None
        identity = misplaced or self.identity
        if identity is None:
            raise LostDisk(f"node {self.id} is known to its group, but its disk is empty")
        check_identity(identity, directory="disk", group=GROUP_NAME, cluster_id=GROUP_NAME, node_id=self.id)
        if misplaced is not None:
            raise self.world.fail("lost disk", f"node {self.id} started from node {misplaced.node_id}'s disk")
        self.store.open()
        self.store.check()

    def _refuse_to_start(self, error: StorageError) -> None:
        """Leave the node down after a failed disk check, because a node that forgot its votes could vote twice."""
        world, self.replica = self.world, None
        world.trace.log("node {} refuses to start: {}", self.id, error)
        world.invariants.after_stop(self.id)
        if not self.disk_damage:
            world.scheduler.after(self.restart_after + 0.01, self.start)

    def destroy_disk(self, reason: str, damage: Callable[[], None]) -> None:
        """Kill the process, and call ``damage`` to make its disk permanently unusable."""
        self.disk_damage = reason
        if self.replica is None:
            damage()
        else:
            self._damage_disk_on_exit = damage
            self.kill(Fault.CRASH.value)

    def wipe_disk(self) -> None:
        self._create_empty_disk(Configuration())
        self.identity = None

    def flip_bit(self) -> None:
        snapshot = self.store.snapshot()
        in_snapshot = snapshot.index and self.rng.random() < 0.5 and self.snapshots.flip_bit(snapshot, self.rng)
        if not in_snapshot:
            self.store.flip_bit(self.rng)

    def kill(self, kind: str) -> None:
        """Kill the process as soon as its iteration ends. A background sync may still be in flight."""
        if self.replica is None:
            return
        if self._busy_until > self.world.now:
            doomed = self.incarnation, self._deferred_kill_epoch
            self.world.scheduler.at(
                self._busy_until,
                lambda: self.kill(kind) if (self.incarnation, self._deferred_kill_epoch) == doomed else None,
            )
        else:
            self._terminate(kind)

    def _terminate(self, kind: str, how: str = "exits") -> None:
        world, unsynced = self.world, self.store.unsynced_write_count
        kept = self.rng.randint(0, unsynced)
        world.trace.log_fault(
            kind, "node {} {}; {} of {} unsynced writes reached its disk", self.id, how, kept, unsynced
        )
        self.replica = None
        self.effects.cancel_scheduled_faults()
        self.drive.fail_next_sync = False
        self.store.crash(kept, self.rng)
        self.snapshots.crash()
        if self.guarded is not None:
            self.guarded.crash()
        if self._damage_disk_on_exit is not None:
            self._damage_disk_on_exit()
            self._damage_disk_on_exit = None
        world.invariants.after_stop(self.id)
        world.scheduler.after(self.restart_after + self.effects.iteration_seconds, self.start)

    def pause(self, seconds: float) -> None:
        """Pause the process for at least ``seconds`` from now."""
        self._busy_until = max(self._busy_until, self.world.now + seconds)
        self._schedule_wake()

    def _split_tiny_requests(self, replica: Replica) -> None:
        plan, fragmenter = self.world.plan, replica.writes.fragmenter
        replica.raft.rules = LATEST_RULES
        fragmenter.fragment_bytes, fragmenter.max_whole_bytes = plan.fragment_bytes, 2 * plan.fragment_bytes
        fragmenter.max_fragments = 2 if plan.has(Feature.SHARDS) else 12  # resharding throttles slow commands
        # The archive logs its progress after a few entries, so the fragments of one such request would cause the next.
        take = fragmenter.take
        vars(fragmenter)["take"] = lambda request: request_header(request).session != ARCHIVE_SESSION and take(request)

    def heal(self) -> None:
        """Clear all faults, including a pause and any deferred `kill`, and start the process if it is down."""
        self.effects.cancel_scheduled_faults()
        self.drive.heal()
        self.clock.set_rate(self.world.now, 1.0)
        self.restart_after, self.wrong_disk_identity = 0.0, None
        if self.usable:
            self._deferred_kill_epoch += 1
            # An iteration that waits for a background sync timestamps entries afterward, so it cannot be cut short.
            ends_at = self._iteration_ends_at if self.world.plan.has(Feature.BACKGROUND_SYNC) else 0.0
            self._busy_until = min(self._busy_until, max(self.world.now, ends_at))
            self._schedule_wake()
            self.start()

    def report_peer_down(self, other: NodeId) -> None:
        """Report to this node that the process of ``other`` has exited. The report may be false."""
        if self.replica is not None and other != self.id:
            self.replica.raft.report_down(other, self.clock_now())
            self._schedule_wake()

    def report_process_exits(self, processes: list[str]) -> None:
        """Report to this node that these client processes have exited."""
        if self.replica is not None:
            self.replica.processes_ended(processes)
            self._schedule_wake()

    def declare_silent_clients_dead(self) -> int:
        """Declare dead the client processes whose heartbeats have timed out, and return how many there were."""
        assert self.replica is not None
        liveness = self.replica.timing.liveness
        before = liveness.death_count
        liveness.declare_dead(self.replica.awaited_processes)
        self._schedule_wake()
        return liveness.death_count - before

    # --- event loop ---------------------------------------------------------------------------------------------------

    def wake(self) -> None:
        self.deliver(None)

    def deliver(self, item: AnyMessage | Batch | ClientCall | None) -> None:
        """Receive a message, a request, or None as a wake-up. It is dropped if the process is down."""
        if self.replica is None:
            return
        self._inbox.append(item)
        now = self.world.scheduler.now
        due = now + self.world.plan.wake_latency
        if due <= now >= self._busy_until:
            self._run_iteration()
        elif due < self._wake_at:
            self._schedule_iteration_at(max(due, self._busy_until))

    def _schedule_iteration_at(self, at: float) -> None:
        """Schedule an iteration for the time ``at``, unless an earlier one is scheduled."""
        if at < self._wake_at:
            self._wake_at = at
            self.world.scheduler.at(at, partial(self._on_wake, self.incarnation, at))

    def _on_wake(self, incarnation: int, at: float) -> None:
        if incarnation != self.incarnation or self.replica is None or at != self._wake_at:
            return
        self._wake_at = math.inf
        now = self.world.scheduler.now
        if self._busy_until > now:
            self._schedule_iteration_at(self._busy_until)
        elif self._inbox or self.clock.read(now) >= self._next_deadline(self.replica):
            self._run_iteration()
        else:
            self._schedule_wake()

    def _schedule_wake(self) -> None:
        if self.replica is None:
            return
        due = (
            self._busy_until if self._inbox else self.clock.simulated_time_at_reading(self._next_deadline(self.replica))
        )
        if due < self._wake_at:
            self._schedule_iteration_at(max(due, self._busy_until, self.world.scheduler.now + 1e-6))

    def _next_deadline(self, replica: Replica) -> float:
        return (
            replica.next_deadline if self.guarded is None else min(replica.next_deadline, self.guarded.guard.next_tick)
        )

    def _run_iteration(self) -> None:
        replica, world, effects = self.replica, self.world, self.effects
        assert replica is not None
        now = world.scheduler.now
        if (ahead := replica.raft.now - self.clock_now()) > 1e-6:
            self.pause(ahead / self.clock.rate)  # healing or a new rate must not turn the core's clock back
            return
        effects.iteration_seconds = 0.0
        ended = ""
        try:
            self._drain_inbox(replica)
            replica.turn(self.clock.read(now))
            if self.guarded is not None:
                self.guarded.after_turn(replica.raft.now)
        except Crash:
            ended = "crash in a turn"
        except DiskFailed:
            ended = "disk failure"
        except ClassNotLoadable:
            ended, self.restart_after = "missing module", max(self.restart_after, RESTART_DELAY_SECONDS)
        except InvariantViolated:
            raise
        except Exception as error:
            raise self._unexpected_error(error) from error
        self._check_after_iteration(replica, now, completed=not ended)
        if ended:
            self._terminate(ended)
            return
        self._busy_until = self._iteration_ends_at = now + effects.iteration_seconds
        if replica.raft.removed and not replica.raft.is_leader:  # a removed leader transfers leadership first
            self._stop_after_removal()
        self._schedule_wake()

    def _stop_after_removal(self) -> None:
        """Stop this node permanently after it learns that it was removed from the group."""
        assert self.replica is not None
        with suppress(Crash):  # the process exits either way
            self.replica.reject_all(reply(Status.FAILED, b"removed"))
        self.removed, self.replica = True, None
        self.world.trace.log("node {} stops because it was removed", self.id)
        self.world.invariants.after_stop(self.id)

    def _drain_inbox(self, replica: Replica) -> None:
        inbox, self._inbox = self._inbox, []
        for item in filter(None, inbox):
            if isinstance(item, Batch):
                assert self.guarded is not None
                self.guarded.guard.receive(item.messages)
            elif not isinstance(item, ClientCall):
                self._receive(replica, item)
            elif self.guarded is not None and self.guarded.guard.error is not None:
                self._reply_callback(item)(reply(Status.FAILED))
            elif item.kind is RequestKind.READ:
                replica.query(item.data, self._reply_callback(item), link=item.data)  # one caller per key
            elif item.kind is RequestKind.COMMAND:
                replica.submit(item.data, self._reply_callback(item))
            elif item.kind is RequestKind.POLL:
                replica.watch(item.data, self._reply_callback(item))
            elif is_admin_request_survivable(self.world.nodes, replica.raft.configuration, item.data):
                replica.order(item.data, self._reply_callback(item))

    def _receive(self, replica: Replica, message: AnyMessage) -> None:
        if type(message) is AppendEntries:
            self.installation.on_append(replica, message)
        replica.receive(message)
        if type(message) is Heartbeat:
            self.world.invariants.log_time_checker.on_heartbeat(self, message)

    def _check_after_iteration(self, replica: Replica, now: float, *, completed: bool) -> None:
        world, raft, log = self.world, replica.raft, replica.raft.log
        if replica.checks.divergence_check.divergence is not None:
            raise world.fail("state machine safety", f"node {self.id}: {replica.checks.divergence_check.divergence}")
        if world.invariants.after_turn(raft, completed=completed):
            text = "node {} becomes leader in term {}; last index {}, commit index {}"
            world.trace.log(text, self.id, raft.term, log.last_index(), world.invariants.highest_commit_index)
        if replica.machine.inputs.recorder is not None:
            self.installation.after_turn(replica, completed=completed)
        if replica.writes.collector.shared_until > raft.now:
            world.trace.coverage.on_use(Feature.GROUP_COMMIT)
        world.trace.hash_node_state(self.id, raft.term, log.commit, log.last_index(), raft.is_leader)
        if self.store.truncated_entry_count:
            text = "node {} overwrites {} uncommitted entries; last index {}"
            world.trace.log(text, self.id, self.store.truncated_entry_count, log.last_index())
            self.store.truncated_entry_count = 0
        self._iteration_count += 1
        if self._iteration_count % BUSY_LOOP_ITERATIONS == 0:
            if now - self._last_busy_loop_check_at < BUSY_LOOP_SECONDS:
                raise world.fail("liveness", f"node {self.id} is busy-looping without doing any work")
            self._last_busy_loop_check_at = now
        if completed and self._iteration_count % CHECK_INTERVAL_ITERATIONS == 0:
            try:
                replica.check()
                if self.guarded is not None:
                    self.guarded.guard.check()
            except AssertionError as error:
                raise self._unexpected_error(error) from error

    def _unexpected_error(self, error: Exception) -> InvariantViolated:
        name = "false alarm" if isinstance(error, LostDisk) else "no unexpected error"
        return self.world.fail(name, f"node {self.id}: {type(error).__name__}: {error}")

    # --- outgoing messages and replies --------------------------------------------------------------------------------

    def send(self, messages: list[AnyMessage]) -> None:
        """Send messages to other nodes. The node acts as its replica's `Transport`."""
        world, effects, store = self.world, self.effects, self.store
        nodes, network, invariants = world.nodes, world.network, world.invariants
        at = world.scheduler.now + effects.iteration_seconds
        for message in messages:
            effects.fault_point(SEND_MESSAGE)
            if self.guarded is None:
                invariants.before_send(store, message)
                network.send((self.id, message.dst), at, nodes[message.dst].deliver, message)
            else:
                self.guarded.send(message, at)
        effects.fault_point(SEND_MESSAGE)

    def _reply_callback(self, call: ClientCall) -> Callable[[bytes], None]:
        """Return a callback that checks the reply to ``call`` against the invariants and sends it to the client."""
        invariants = self.world.invariants
        committed = invariants.highest_commit_index

        def answer(data: bytes) -> None:
            self.effects.fault_point(SEND_REPLY)
            if data[0] == Status.OK and call.data[:1] == ENVELOPE_PREFIX and call.kind is RequestKind.READ:
                invariants.on_archived_reply(self.id, committed, call.data, data)
            elif data[0] == Status.OK and call.kind is RequestKind.READ:
                invariants.on_read_reply(self.id, committed, call.data, data)
            elif data[0] == Status.OK and call.kind is RequestKind.COMMAND:
                invariants.on_command_reply(self.id, call.data, data)
            call.reply(data, self.world.now + self.effects.iteration_seconds)

        return answer
