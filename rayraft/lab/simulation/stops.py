"""A simulated operator who holds commands, waits for the snapshots before a stop, and then restarts the group."""

from typing import TYPE_CHECKING

from rayraft.lab.simulation.plan import Fault, Feature, random_stream
from rayraft.raft.types import EntryKind
from rayraft.replica import Replica

if TYPE_CHECKING:
    from rayraft.lab.simulation.node import Node
    from rayraft.lab.simulation.world import World

PLANNED_STOP = "planned stop"  # the name of the invariant
POLL_SECONDS = 0.1
HOLD_SECONDS = 2.0
MAX_SECONDS_BETWEEN_STOPS = 8.0


class StopOperator:
    """Follows the steps of `StopSnapshots`. It never ends a hold, as if it had died, so the hold has to expire.

    1. While the leader holds commands, its log has none after the index that the snapshots must cover.
    2. A node that reports its snapshot as recorded would restart from that index or a later one.
    """

    def __init__(self, world: World) -> None:
        self._world, self._rng = world, random_stream(world.plan.seed, "stops")
        self._holding: dict[Node, Replica] = {}
        self._goal = self._term = self._to_verify = 0
        self._gives_up_at = 0.0
        self._schedule_stop()

    def _schedule_stop(self) -> None:
        self._world.scheduler.after(self._rng.uniform(1.0, MAX_SECONDS_BETWEEN_STOPS), self._hold)

    def _hold(self) -> None:
        world = self._world
        if world.faults_healed:
            return
        self._holding = {node: node.replica for node in world.members if node.replica is not None and not node.witness}
        self._goal = self._term = self._to_verify = 0
        self._gives_up_at = world.now + HOLD_SECONDS
        world.trace.log_fault("commands held", "at nodes {}", [node.id for node in self._holding])
        for node, replica in self._holding.items():
            replica.snapshots.planned.hold_commands(node.clock_now() + HOLD_SECONDS)
        self._poll()

    def _poll(self) -> None:
        world = self._world
        if world.faults_healed or world.now >= self._gives_up_at:
            self._schedule_stop()
            return
        self._holding = {node: replica for node, replica in self._holding.items() if node.replica is replica}
        goal, progress = self._goal, []
        for node, replica in self._holding.items():
            progress.append(each := replica.snapshots.planned.advance(goal, self._to_verify))
            if each.is_recorded and node.store.snapshot().index < goal:
                raise world.fail(PLANNED_STOP, f"node {node.id} reported a snapshot at {goal} that it does not have")
            if each.leader_term > self._term:
                self._goal, self._term = each.last_index, each.leader_term
            elif each.leader_term == self._term > 0:
                self._check_hold(replica)
            world.scheduler.after(0.0, node.wake)
        self._to_verify = max((each.unverified_index for each in progress), default=0)
        if self._goal == goal > 0 and all(each.is_recorded or each.error for each in progress):
            self._stop()
        else:
            world.scheduler.after(POLL_SECONDS, self._poll)

    def _check_hold(self, leader: Replica) -> None:
        if not leader.snapshots.planned.holds_commands:  # it has expired by a fast clock, or the group was fenced
            return
        self._world.trace.coverage.on_use(Feature.PLANNED_SNAPSHOTS)
        log = leader.raft.log
        for index in range(max(self._goal + 1, log.first_index()), log.last + 1):
            if log.entries(index, 0, index + 1)[0].kind is EntryKind.COMMAND:
                raise self._world.fail(PLANNED_STOP, f"command entry {index} follows the snapshot at {self._goal}")

    def _stop(self) -> None:
        self._world.trace.log_fault("planned stops", "after snapshots at index {}", self._goal)
        for node in self._holding:
            node.restart_after = self._rng.uniform(0.0, 0.2)
            node.kill(Fault.CRASH.value)
        self._schedule_stop()
