"""Inject random process, network and disk faults into a simulated Raft group."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from rayraft.lab.simulation.checks.quorums import may_lose_disk
from rayraft.lab.simulation.effects import SideEffect
from rayraft.lab.simulation.images import DiskImage
from rayraft.lab.simulation.network import (
    Link,
    bridge_partition_links,
    links_between,
    one_way_links,
    ring_partition_links,
)
from rayraft.lab.simulation.node import Node
from rayraft.lab.simulation.plan import Fault, PartitionShape, random_stream
from rayraft.lab.simulation.wrong_disks import Impostor
from rayraft.raft.types import NodeId

if TYPE_CHECKING:
    from rayraft.lab.simulation.world import World


class FaultInjector:
    """Injects bursts of random faults into a simulated group until the fault phase ends. Most target leaders.

    Each `Fault` is implemented by the method of the same name, which takes the target node and an approximate duration
    in seconds. Only a minority of nodes can lose their disks permanently, because consensus cannot survive more.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = random_stream(world.plan.seed, "faults")
        self._fault_burst_ends_at = 0.0

    def schedule_next_fault(self) -> None:
        plan, now = self._world.plan, self._world.now
        delay = self._rng.expovariate(1 / plan.fault_interval)
        if now + delay > self._fault_burst_ends_at:
            delay += plan.seconds_between_fault_bursts * self._rng.uniform(0.5, 1.5)
            self._fault_burst_ends_at = now + delay + plan.fault_burst_seconds * self._rng.uniform(0.5, 1.5)
        self._world.scheduler.after(delay, self._inject)

    def _inject(self) -> None:
        if self._world.faults_healed:
            return
        rng, timeout = self._rng, self._world.plan.election_timeout
        seconds = timeout * rng.choice((0.05, 0.3, 1.0, 3.0)) * rng.uniform(0.5, 1.5)
        inject: Callable[[Node, float], None] = getattr(self, f"_{rng.choice(self._world.plan.faults).name.lower()}")
        self._world.trace.coverage.on_fault(max(seconds, timeout))  # even a short fault may cause an election
        inject(self._pick_target(), seconds)
        self.schedule_next_fault()

    def _pick_target(self) -> Node:
        nodes = self._world.usable_nodes
        leaders = [node for node in nodes if node.is_leader]
        return self._rng.choice(leaders if leaders and self._rng.random() < 0.6 else nodes)

    def _log(self, fault: Fault, text: str, *args: object) -> None:
        self._world.trace.log_fault(fault.value, text, *args)

    # --- processes ----------------------------------------------------------------------------------------------------

    def _crash(self, node: Node, seconds: float) -> None:
        alone = all(other.alive for other in self._world.usable_nodes)
        # If all other nodes are up, this one may stay down long enough to need a snapshot.
        node.restart_after = seconds * (self._rng.choice((1, 4, 12)) if alone else 1)
        node.kill(Fault.CRASH.value)
        if self._rng.random() < 0.5:  # the other nodes may be notified immediately, as in an actor system
            for other in self._world.nodes.values():
                self._world.scheduler.after(self._rng.uniform(0.005, 0.05), partial(other.report_peer_down, node.id))

    def _crash_in_turn(self, node: Node, seconds: float) -> None:
        node.restart_after = seconds
        if self._rng.random() < 0.5:
            node.effects.crash_after(self._rng.randint(1, 3), self._rng.choice(list(SideEffect)))
        else:
            node.effects.crash_after(self._rng.choice((1, 3, 10, 30)) + self._rng.randint(0, 9))

    def _blackout(self, _: Node, seconds: float) -> None:
        for node in self._world.usable_nodes:
            node.restart_after = seconds * self._rng.random()
            node.effects.crash_after(self._rng.randint(1, 12))
            if self._rng.random() < 0.5:
                node.kill(Fault.BLACKOUT.value)

    def _pause(self, node: Node, seconds: float) -> None:
        seconds *= self._rng.choice((1, 4))
        self._log(Fault.PAUSE, "node {} for {:.2f} s", node.id, seconds)
        node.pause(seconds)

    def _stall(self, node: Node, seconds: float) -> None:
        self._log(Fault.STALL, "node {} for {:.2f} s", node.id, seconds)
        node.effects.stall_after(self._rng.randint(1, 20), seconds)

    def _alarm(self, node: Node, _: float) -> None:
        self._log(Fault.ALARM, "node {} reported as down", node.id)
        for other in self._world.nodes.values():
            if other is not node and self._rng.random() < 0.7:
                other.report_peer_down(node.id)

    def _clock(self, node: Node, _: float) -> None:
        rate = self._rng.uniform(*self._world.plan.clock_rates)
        self._log(Fault.CLOCK, "node {} runs at rate {:.2f}", node.id, rate)
        self._world.invariants.log_time_checker.update_elapsed_time()
        node.clock.set_rate(self._world.now, rate)

    def _wall_clock(self, node: Node, seconds: float) -> None:
        jump = self._rng.choice((-1, 1)) * seconds * self._rng.choice((1, 10))
        self._log(Fault.WALL_CLOCK, "node {} by {:.2f} s", node.id, jump)
        node.wall_clock_skew += jump

    # --- network ------------------------------------------------------------------------------------------------------

    def _partition(self, node: Node, seconds: float) -> None:
        cut = self._rng.choice(self._world.plan.partition_shapes)
        links = self._links_to_cut(cut, node.id)
        seconds *= self._rng.choice((1, 4, 8))
        self._world.trace.event_counts[f"partition: {cut.value}"] += 1
        self._log(Fault.PARTITION, "{}, around node {}, for {:.2f} s", cut.value, node.id, seconds)
        self._world.scheduler.after(seconds, self._world.network.cut(links))

    def _links_to_cut(self, cut: PartitionShape, victim: NodeId) -> set[Link]:
        rng, nodes = self._rng, self._world.nodes
        others = [node for node in nodes if node != victim]
        rng.shuffle(others)
        middle = rng.randint(0, max(0, len(others) - 1))
        group, rest = [victim, *others[:middle]], others[middle:]
        if cut is PartitionShape.ISOLATE_NODE:
            return links_between([victim], others)
        if cut is PartitionShape.ISOLATE_LEADERS:
            leaders = [raft.id for raft in self._world.leaders]
            return set().union(
                *(links_between([leader], [node for node in nodes if node != leader]) for leader in leaders)
            )
        if cut is PartitionShape.HALVES:
            return links_between(group, rest)
        if cut is PartitionShape.DROP_INBOUND:
            return one_way_links(others, [victim])
        if cut is PartitionShape.DROP_OUTBOUND:
            return one_way_links([victim], others)
        if cut is PartitionShape.ONE_WAY:
            return one_way_links(group, rest)
        return (
            bridge_partition_links([victim, *others])
            if cut is PartitionShape.HALVES_WITH_BRIDGE_NODE
            else ring_partition_links([victim, *others])
        )

    def _clog(self, node: Node, seconds: float) -> None:
        network, until = self._world.network, self._world.now + seconds * self._rng.choice((1, 3, 8))
        inward, outward = self._rng.choice(((True, True), (True, False), (False, True)))
        self._log(Fault.CLOG, "node {} until {:.2f} s, inbound {}, outbound {}", node.id, until, inward, outward)
        share = self._rng.choice((0.4, 1.0))
        for other in self._world.nodes:
            if self._rng.random() > share:
                continue
            if inward:
                network.delay_link((other, node.id), until)
            if outward:
                network.delay_link((node.id, other), until)

    # --- disks --------------------------------------------------------------------------------------------------------

    def _slow_disk(self, node: Node, seconds: float) -> None:
        self._log(Fault.SLOW_DISK, "node {} for {:.2f} s", node.id, seconds)
        node.drive.slow_until = self._world.now + seconds

    def _full_disk(self, node: Node, seconds: float) -> None:
        self._log(Fault.FULL_DISK, "node {} for {:.2f} s", node.id, seconds)
        node.restart_after = seconds * self._rng.uniform(0.3, 1.5)
        node.drive.full_until = self._world.now + seconds

    def _damage(self, node: Node, seconds: float) -> None:
        if self._rng.random() < 0.2 and may_lose_disk(self._world.nodes, node):
            node.restart_after = seconds
            self._log(Fault.DAMAGE, "a bit flips on node {}'s disk", node.id)
            node.destroy_disk("a bit flipped on its disk", node.flip_bit)

    def _lost_disk(self, node: Node, seconds: float) -> None:
        if self._rng.random() < 0.2 and may_lose_disk(self._world.nodes, node):
            node.restart_after = seconds
            self._log(Fault.LOST_DISK, "node {} gets an empty disk", node.id)
            node.destroy_disk("its disk was wiped", node.wipe_disk)

    def _wrong_disk(self, node: Node, seconds: float) -> None:
        other = self._rng.choice(list(self._world.nodes.values()))
        if other is not node:
            self._log(Fault.WRONG_DISK, "node {} is started from node {}'s disk", node.id, other.id)
            node.restart_after = seconds
            node.wrong_disk_identity = other.identity
            node.kill(Fault.CRASH.value)

    def _rolled_back_disk(self, node: Node, seconds: float) -> None:
        is_rebooted = self._rng.random() < 0.7
        self._log(Fault.ROLLED_BACK_DISK, "node {}, machine rebooted: {}", node.id, is_rebooted)
        node.restart_after = 3 * seconds
        node.kill(Fault.CRASH.value)
        Impostor(node, self._old_copy(node), node.restart_after, is_on_same_host=not is_rebooted)

    def _cloned_disk(self, node: Node, seconds: float) -> None:
        self._log(Fault.CLONED_DISK, "node {}", node.id)
        Impostor(node, self._old_copy(node) if self._rng.random() < 0.5 else node.image(), 3 * seconds)

    def _foreign_disk(self, node: Node, seconds: float) -> None:
        self._log(Fault.FOREIGN_DISK, "node {}", node.id)
        Impostor(node, None, seconds)

    def _old_copy(self, node: Node) -> DiskImage:
        """Return the node's disk as it was at its previous wrong-disk fault, or else at its first start."""
        old, node.old_image = node.old_image, node.image()
        return old

    def _disk_failure(self, node: Node, seconds: float) -> None:
        node.restart_after = seconds
        node.drive.fail_next_sync = True
