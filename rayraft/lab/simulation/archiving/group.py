"""A simulated group that runs the real `ArchiveWriter` on each node."""

import math
import random
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from rayraft.archive.upload.writer import ArchiveWriter
from rayraft.errors import ArchiveUnavailable
from rayraft.lab.simulation.archiving.store import StoreConnection
from rayraft.lab.simulation.checks.invariants import Invariants, InvariantViolated
from rayraft.lab.simulation.effects import Crash
from rayraft.lab.simulation.images import DiskImage, EntryTimes, GroupImage
from rayraft.lab.simulation.node import Node, RequestKind
from rayraft.lab.simulation.operators import OPERATOR_NETWORK_ADDRESS
from rayraft.lab.simulation.plan import Plan
from rayraft.lab.simulation.world import World
from rayraft.machine.protocol import Replies
from rayraft.machine.wire.archived_calls import ArchivedCall
from rayraft.machine.wire.requests import Status, request_header
from rayraft.raft.raft import Raft
from rayraft.raft.types import Entry, NodeId
from rayraft.storage.memory import MemorySnapshotStore

if TYPE_CHECKING:
    from rayraft.lab.simulation.archiving.scenario import ArchivedDeployment

INITIAL_CLASS = b"the initial class"
CALL_RETRY_SECONDS = 0.3


class WriterBug(Exception):
    """An error that the writer does not expect, such as one from a library. Its thread carries on."""


class ArchivedGroupInvariants(Invariants):
    """Also records when each entry is proposed, applied and acknowledged, for `ArchiveInvariants`."""

    _world: ArchivedGroup

    def _record_proposals(self, raft: Raft) -> None:
        """The first node on which an entry is seen is the one that has just proposed it."""
        proposals, index = self._world.proposals, raft.log.last_index()
        while index > self.highest_commit_index and (key := (index, raft.log.term(index) or 0)) not in proposals:
            proposals[key] = self._world.now, self._nodes[raft.id].wall_clock_skew
            index -= 1

    def _check_commit(self, raft: Raft) -> None:
        self._record_proposals(raft)
        super()._check_commit(raft)

    def after_turn(self, raft: Raft, *, completed: bool) -> bool:
        self._record_proposals(raft)
        if raft.is_leader:
            self._world.archived_node(raft.id).observe_clock()
        return super().after_turn(raft, completed=completed)

    def _on_first_apply(self, node: Node, entry: Entry, replies: Replies) -> None:
        super()._on_first_apply(node, entry, replies)
        group = self._world
        proposed, skew = group.proposals.get((entry.index, entry.term), (group.now, 0.0))
        group.history.times.append(EntryTimes(proposed, skew, group.now))
        group.deployment.rules.on_first_apply(group)

    def on_command_reply(self, node: NodeId, request: bytes, answer: bytes) -> None:
        super().on_command_reply(node, request, answer)
        if index := self.model.index_by_request.get(request_header(request).key):
            self._world.acknowledgments.append((self._world.now, index))

    def on_archived_reply(self, node: NodeId, committed: int, envelope: bytes, answer: bytes) -> None:
        index = max((index for _, index in self._world.acknowledgments), default=0)
        if envelope[1] == ArchivedCall.COMMAND:
            super().on_command_reply(node, envelope[2:], answer)
            index = self.model.index_by_request[request_header(envelope[2:]).key]
        elif envelope[1] == ArchivedCall.QUERY:
            index = committed
        self._world.deployment.rules.on_archived_reply(self._world, index)


class ArchivedNode(Node):
    """A node with an archiver thread. A writer step runs between two event-loop iterations or waits for the store."""

    def __init__(self, group: ArchivedGroup, node: NodeId, disk: DiskImage) -> None:
        super().__init__(group, node, disk)
        self.group = group
        self.wall_clock_skew += group.clock_skew
        self._writer: ArchiveWriter | None = None
        self._tasks: list[Callable[[], None]] = []
        self._step_at = math.inf
        self._is_in_step = self._is_woken = False

    def start(self) -> None:
        if self.replica is not None:
            return
        super().start()
        if (replica := self.replica) is None:
            return
        deployment, group = self.group.deployment, self.group
        connection = StoreConnection(
            deployment.store,
            partial(self._check_process, self.incarnation),
            partial(deployment.rules.on_created, group.copy, group),
            deployment.rules.on_deleted,
        )
        self._writer = ArchiveWriter(
            replica.writes.archiving,
            partial(MemorySnapshotStore.read, self.snapshots),
            INITIAL_CLASS,
            lambda url: connection,
            self.clock_now,
            random.Random(self.rng.getrandbits(64)),
            deployment.tuning,
            self._tasks.append,
        )
        replica.writes.archiving.wake_writer, replica.writes.archiving.launch = self._wake_writer, group.launch

    def observe_clock(self) -> None:
        assert self.raft is not None
        leadership = self, self.raft.term
        self.group.deployment.clocks.observe(leadership, self.world.now, self.wall_clock_skew, self.clock.rate)

    def _check_process(self, incarnation: int) -> None:
        if self.replica is None or incarnation != self.incarnation:
            raise Crash
        if self.world.now < self.group.store_unreachable_until:
            raise ArchiveUnavailable("this cluster cannot reach the simulated store")
        if self.rng.random() < self.group.deployment.store.failure_probability / 20:
            raise WriterBug

    def _wake_writer(self) -> None:
        self._is_woken = True
        self._schedule_step(0.0)

    def _schedule_step(self, delay: float) -> None:
        at = self.world.now + delay + 1e-4
        if at < self._step_at and not self._is_in_step:
            self._step_at = at
            self.world.scheduler.at(at, partial(self._step, at))

    def _step(self, at: float) -> None:
        if at != self._step_at:
            return
        self._step_at = math.inf
        if self._writer is None or self.replica is None:
            return
        if self._busy_until > self.world.now:
            self._schedule_step(min(self._busy_until - self.world.now, CALL_RETRY_SECONDS))
        elif self.is_leader:
            self._is_in_step, self._is_woken, self.effects.iteration_seconds = True, False, 0.0
            self.observe_clock()
            if (wait := self._run_writer_code(self._writer.step)) is None:
                wait = CALL_RETRY_SECONDS
            self._is_in_step = False
            self._schedule_step(0.0 if self._is_woken else wait / self.clock.rate)
            self._schedule_wake()
            self._run_tasks()

    def _run_tasks(self) -> None:
        """Run the background tasks that a step has started. Later steps run while these wait for the store."""
        while self._tasks:
            self._run_writer_code(self._tasks.pop(0))
            self._wake_writer()

    def _run_writer_code(self, code: Callable[[], float | None]) -> float | None:
        incarnation = self.incarnation
        try:
            return code()
        except WriterBug:
            self.world.trace.log_fault("unexpected writer error", "node {}", self.id)
        except Crash:
            if self.replica is not None and incarnation == self.incarnation:  # while it was sending a reply
                self._terminate("crash in a turn")
        except InvariantViolated:
            raise
        except Exception as error:
            raise self._unexpected_error(error) from error
        finally:
            if (caught := self.group.deployment.store.error_in_wait) is not None:
                raise caught
        return None

    def _run_iteration(self) -> None:
        snapshot, first_index, installed = self.store.snapshot(), self.store.first_index(), self.snapshots_installed
        super()._run_iteration()
        if self.store.snapshot() is not snapshot and self.snapshots_installed == installed and self.replica is not None:
            self.group.deployment.rules.on_compaction(self, first_index)


class ArchivedGroup(World):
    """One launch of a group with an archive."""

    node_type, invariants_type = ArchivedNode, ArchivedGroupInvariants

    def __init__(self, deployment: ArchivedDeployment, plan: Plan, image: GroupImage, clock_skew: float) -> None:
        self.deployment, self.clock_skew = deployment, clock_skew
        self.launch = f"launch {plan.seed}" if image.is_resumed else ""
        self.may_upload = not image.is_resumed  # until `start` has confirmed its archive
        self.proposals = dict(image.proposals)  # the true time and the leader's clock skew, by index and term
        self.acknowledgments: list[tuple[float, int]] = []  # the time and the index of each acknowledged command
        self.store_unreachable_until = 0.0
        super().__init__(deployment.simulation, plan, image)

    def archived_node(self, node: NodeId) -> ArchivedNode:
        archived = self.nodes[node]
        assert isinstance(archived, ArchivedNode)
        return archived

    @property
    def serving_leader(self) -> Node | None:
        leaders = [raft for raft in self.leaders if raft.serves]
        return self.nodes[max(leaders, key=lambda raft: raft.term).id] if leaders else None

    @property
    def is_fenced(self) -> bool:
        return any(node.machine is not None and node.machine.archive.fenced for node in self.nodes.values())

    def jump_clocks(self, seconds: float) -> None:
        self.trace.log("all wall clocks jump by {:g} s", seconds)
        self.clock_skew += seconds
        for node in self.nodes.values():
            node.wall_clock_skew += seconds

    def call(self, kind: RequestKind, data: bytes, on_success: Callable[[], None]) -> None:
        """Send a request to the leader until it succeeds or the group stops."""
        is_done = False

        def on_reply(answer: bytes) -> None:
            nonlocal is_done
            if answer[0] == Status.OK and not is_done and not self.is_stopped:
                is_done = True
                on_success()

        def send() -> None:
            if not is_done and not self.is_stopped:
                if (leader := self.serving_leader) is not None:
                    self.request(OPERATOR_NETWORK_ADDRESS, leader.id, kind, data, on_reply)
                self.scheduler.after(CALL_RETRY_SECONDS, send)

        send()

    def image(self) -> GroupImage:
        return replace(super().image(), proposals=dict(self.proposals))

    def heal(self) -> None:
        self.store_unreachable_until = 0.0
        super().heal()
