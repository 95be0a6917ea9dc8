"""Nodes whose package versions change, an operator who ends their refusals, and the checks of the replay."""

from typing import TYPE_CHECKING

from rayraft.lab.simulation.plan import Fault, Feature, random_stream
from rayraft.machine.checks.packages import PYTHON, InstalledPackages
from rayraft.raft.types import AppendEntries, Entry
from rayraft.replica import Replica
from rayraft.replica.config import ReplayCheckLevel
from rayraft.replica.faults.health import HaltReason

if TYPE_CHECKING:
    from rayraft.lab.simulation.node import Node
    from rayraft.lab.simulation.world import World

REPLAY = "replay"  # the name of the invariant
VERSIONS = ("3.11", "3.12", "3.13")  # of Python, on which every class depends
STEP_SECONDS = 0.5
CHANGE_PROBABILITY = 0.2  # per step


class Installation:
    """The packages on one node's machine. It checks the replay of the node's current process.

    1. A strict node does not serve after it has replayed a command that it missed and that ran with other packages.
    2. No other difference of packages is refused, and a tolerant node refuses none.
    3. No snapshot is taken before the committed part of the stored log has been replayed.
    """

    def __init__(self, node: Node) -> None:
        self._node, self._world = node, node.world
        self.version: str = node.world.packages.version
        self.level: ReplayCheckLevel = "strict"
        self.next_version = self.version  # from the next start on
        self.next_level: ReplayCheckLevel = "strict"
        self._stored_index = 0
        self._versions_so_far: set[str] = set()
        self._is_new_version = False
        self._missed_until: int | None = None  # the commit index of the first leader that the process has heard from
        self._must_refuse = 0  # an index

    def on_start(self) -> InstalledPackages:
        """Return the packages of a new process. While faults last, tolerance applies to one start."""
        self.version, self.level = self.next_version, self.next_level
        if not self._world.faults_healed:
            self.next_level = "strict"
        self._is_new_version = self.version not in self._versions_so_far
        self._versions_so_far.add(self.version)
        self._stored_index, self._missed_until, self._must_refuse = self._node.store.last_index(), None, 0
        return InstalledPackages({PYTHON: self.version})

    def on_append(self, replica: Replica, message: AppendEntries) -> None:
        if self._missed_until is None and message.term >= replica.raft.term:
            self._missed_until = message.commit

    def after_commands(self, entry: Entry) -> None:
        is_missed = entry.index <= (self._missed_until or 0)
        is_exempt = entry.index <= self._stored_index and not self._is_new_version
        if is_missed and not is_exempt and self.level == "strict" and self._ran_elsewhere(entry.term):
            self._must_refuse = entry.index

    def _ran_elsewhere(self, term: int) -> bool:
        return self._world.packages.version_by_term.get(term, self.version) != self.version

    def before_snapshot(self, replica: Replica) -> None:
        log = replica.raft.log
        if log.applied < min(self._stored_index, log.commit):
            raise self._world.fail(REPLAY, f"node {self._node.id} took a snapshot at {log.applied}, during its replay")

    def after_turn(self, replica: Replica, *, completed: bool) -> None:
        raft, world, node = replica.raft, self._world, self._node.id
        if raft.is_leader:
            world.packages.version_by_term[raft.term] = self.version
            self._missed_until = self._missed_until or 0
        index, self._must_refuse = self._must_refuse, 0
        if index and completed and replica.halted is None:
            raise world.fail(REPLAY, f"node {node} replayed entry {index}, which first ran with other packages")
        if (term := self.refused_term) is not None:
            world.trace.coverage.on_use(Feature.REPLAY_CHECK)
            is_inherited = term not in world.packages.version_by_term
            if self.level != "strict" or not (is_inherited or self._ran_elsewhere(term)):
                raise world.fail(REPLAY, f"node {node} refused without a reason: {replica.status().replay_refusal}")

    @property
    def refused_term(self) -> int | None:
        """The term of the entry that the node has refused, if there is one."""
        replica = self._node.replica
        if replica is None or replica.halted is None or replica.halted.reason is not HaltReason.REFUSED:
            return None
        return self._world.history.entries[replica.halted.index - 1].term


class PackageOperator:
    """Restarts some or all nodes with other packages, and ends refusals in the ways that their error suggests."""

    def __init__(self, world: World) -> None:
        self._world, self._rng = world, random_stream(world.plan.seed, "packages")
        self._has_inherited_log = bool(world.history.entries)
        self.version: str = VERSIONS[0]  # of new nodes
        self.version_by_term: dict[int, str] = {}  # of the leaders of this launch
        if world.plan.has(Feature.REPLAY_CHECK):
            world.scheduler.after(STEP_SECONDS, self._step)

    def _step(self) -> None:
        world, rng = self._world, self._rng
        if world.faults_healed:
            return
        world.scheduler.after(rng.uniform(0.0, 2 * STEP_SECONDS), self._step)
        nodes = world.usable_nodes
        if refused := [node for node in nodes if node.installation.refused_term is not None]:
            if rng.random() < 0.4:  # until then, a healthy leader may send its snapshot
                self._end_refusals(refused)
        elif rng.random() < CHANGE_PROBABILITY:
            self.version = rng.choice(VERSIONS)
            for node in nodes if rng.random() < 0.4 else [rng.choice(nodes)]:
                node.restart_after = rng.uniform(0.0, 1.5)
                self._restart("packages changed", node, self.version, "strict")

    def _end_refusals(self, nodes: list[Node]) -> None:
        tolerates = self._rng.random() < 0.5
        for node in nodes:
            old = self.version_by_term.get(node.installation.refused_term or 0)
            if tolerates or old is None:
                self._restart("replay tolerated", node, node.installation.version, "outcomes")
            else:
                self._restart("packages put back", node, old, "strict")

    def heal(self) -> None:
        """Give all nodes the version that has run the whole log. If there is none, tolerate the replay."""
        if not self._world.plan.has(Feature.REPLAY_CHECK):
            return
        versions = set(self.version_by_term.values())
        level: ReplayCheckLevel = "outcomes"
        if len(versions) == 1 and not self._has_inherited_log:
            [self.version], level = versions, "strict"
        for node in self._world.usable_nodes:
            self._restart("packages settled", node, self.version, level)

    def _restart(self, kind: str, node: Node, version: str, level: ReplayCheckLevel) -> None:
        self._world.trace.log_fault(kind, "node {} gets Python {}, replay_check={!r}", node.id, version, level)
        node.installation.next_version, node.installation.next_level = version, level
        node.kill(Fault.CRASH.value)
