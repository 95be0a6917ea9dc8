"""A simulated operator who takes backups, and who sometimes replaces the whole object with the latest one."""

from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from rayraft.lab.simulation.images import WALL_CLOCK_START, GroupImage, History
from rayraft.lab.simulation.node import Node, RequestKind
from rayraft.lab.simulation.operators import OPERATOR_NETWORK_ADDRESS
from rayraft.lab.simulation.plan import Feature, random_stream
from rayraft.lab.simulation.world import World
from rayraft.machine.wire.requests import Consistency, Status, encode_queries, pack_calls
from rayraft.raft.types import NO_NODE, HardState, SnapshotMeta
from rayraft.storage.guards.identity import cluster_creation_time, successor_time
from rayraft.storage.memory import MemorySnapshotStore

if TYPE_CHECKING:
    from rayraft.lab.simulation.run import Simulation

STEP_SECONDS = 0.3
RESTORE_PROBABILITY = 0.06  # per step
_READ_BARRIER = encode_queries(pack_calls([]), Consistency.FOLLOWER)


class BackupFile(NamedTuple):
    meta: SnapshotMeta
    content: bytes
    history: History


@dataclass(slots=True)
class Backup:
    sources: list[World]
    table_version: int
    has_manifest: bool
    begun_at: int  # by the clock of `ClientHistory`
    files: dict[int, BackupFile] = field(default_factory=dict)  # by shard


class BackupOperator:
    """Follows the steps of `Cluster.backup` and `rayraft.restore`, with the real read barrier and snapshot."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation, self._trace = simulation, simulation.trace
        self._rng = random_stream(simulation.plan.seed, "backups")
        self._unfinished: Backup | None = None
        self._latest: Backup | None = None
        self._step()

    def _step(self) -> None:
        simulation = self._simulation
        if simulation.is_healed:
            return
        simulation.scheduler.after(self._rng.uniform(0.0, 2 * STEP_SECONDS), self._step)
        if not all(deployment.is_serving for deployment in simulation.deployments):
            return
        if self._latest is not None and self._rng.random() < RESTORE_PROBABILITY:
            self._restore(self._latest)
        elif (backup := self._unfinished) is not None and self._is_consistent(backup):
            for world in backup.sources:
                if world.plan.shard not in backup.files:
                    node = self._rng.choice(world.usable_nodes)
                    on_reply = partial(self._on_barrier, backup, node, node.incarnation)
                    world.request(OPERATOR_NETWORK_ADDRESS, node.id, RequestKind.READ, _READ_BARRIER, on_reply)
        elif (version := self._table_version()) is not None and self._rng.random() < 0.5:
            self._unfinished = Backup(simulation.groups, version, self._has_manifest(), simulation.client_history.now())

    def _table_version(self) -> int | None:
        """Return the version of the routing table, or None while keys are moving."""
        if self._simulation.resharding is None:
            return 0
        table = self._simulation.resharding.table
        return table.version if table.settled else None

    def _has_manifest(self) -> bool:
        return self._simulation.resharding is not None and self._simulation.resharding.has_manifest

    def _is_consistent(self, backup: Backup) -> bool:
        # `restore` accepts shard IDs without a manifest because it assigns new ones. This operator does not.
        if backup.has_manifest != self._has_manifest():
            return False
        return backup.sources == self._simulation.groups and backup.table_version == self._table_version()

    def _on_barrier(self, backup: Backup, node: Node, incarnation: int, answer: bytes) -> None:
        replica = node.replica
        if answer[0] != Status.OK or backup is not self._unfinished or node.incarnation != incarnation:
            return
        if replica is None or replica.halted or (term := replica.raft.log.term(replica.raft.log.applied)) is None:
            return
        meta, store = SnapshotMeta(replica.raft.log.applied, term), MemorySnapshotStore()
        content = store.read(meta, 0, store.save(meta, replica.machine.backup_view()))
        backup.files[node.world.plan.shard] = BackupFile(meta, content, node.world.history.prefix(meta.index))
        self._trace.coverage.on_use(Feature.BACKUPS)
        if len(backup.files) == len(backup.sources) and self._is_consistent(backup):
            self._trace.log_fault("backups", "at indexes {}", [file.meta.index for file in backup.files.values()])
            self._latest, self._unfinished = backup, None

    def _restore(self, backup: Backup) -> None:
        self._trace.log_fault("backups restored", "the object is replaced")
        self._trace.coverage.on_use(Feature.BACKUPS)
        self._simulation.client_history.on_backup_restored(backup.sources, backup.begun_at)
        self._simulation.deploy([self._seeded_disks(world, backup.files[world.plan.shard]) for world in backup.sources])

    def _seeded_disks(self, source: World, file: BackupFile) -> GroupImage:
        simulation = self._simulation
        earlier = [world for world in simulation.worlds if world.plan.shard == source.plan.shard]
        bootstrap_time = successor_time(
            WALL_CLOCK_START + source.now + self._rng.choice((0.0, -500.0)),
            cluster_creation_time(source.cluster_id),
            entries=file.meta.index,
            others=max(cluster_creation_time(world.cluster_id) for world in earlier),
        )
        image = GroupImage.empty(simulation.plan, bootstrap_time, next(simulation.copy_numbers))
        meta = SnapshotMeta(file.meta.index, file.meta.term, image.configuration)
        for disk in image.disks:
            if disk.is_witness:
                disk.seed_witness(source.plan, meta)
            else:
                disk.snapshots.receive(meta, 0, file.content)
                disk.snapshots.finish(meta)
                disk.log.install(meta, HardState(meta.term, NO_NODE, meta.index))
        history = file.history.copy()
        history.states[-1] = history.states[-1]._replace(sessions={}, fenced="", is_backup=True)
        token = max(world.history.states[-1].last_token for world in earlier)
        return replace(image, history=history, highest_old_token=token)
