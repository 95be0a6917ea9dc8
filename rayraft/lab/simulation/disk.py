"""A simulated disk that has latency, loses unsynced data in a crash, and fails or corrupts data on demand."""

import io
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, BinaryIO

from rayraft.errors import DamagedLog, DiskFailed
from rayraft.lab.simulation import effects
from rayraft.lab.simulation.images import DiskImage
from rayraft.lab.simulation.network import Scheduler
from rayraft.raft.membership import decode_configuration
from rayraft.raft.types import Configuration, Entry, HardState, NodeId, SnapshotMeta
from rayraft.replica.snapshots.snapshotter import SnapshotNotSaved
from rayraft.replica.snapshots.trial_load import TrialLoad
from rayraft.storage.log.invariants import last_write_to_keep
from rayraft.storage.log.records import HARD_STATE, BadRecord, entry_key, pack, unpack
from rayraft.storage.memory import MemoryLogStore, MemorySnapshotStore, UndoRecord

if TYPE_CHECKING:
    from rayraft.lab.simulation.checks.invariants import Invariants

MAX_INDEX = 1 << 62
MAX_SYNC_WATERMARK_LAG_WRITES = 30  # how many writes the sync watermark can lag behind
SYNC_STALL_PROBABILITY = 0.02  # the share of background syncs that last long enough to overlap an election


class Drive:
    """The latency and injected faults of one simulated disk. I/O time is added to the node's current iteration."""

    def __init__(
        self, scheduler: Scheduler, process_effects: effects.SideEffectTracker, rng: random.Random, latency: float
    ) -> None:
        self.effects = process_effects
        self.latency = latency
        self.fail_next_sync = False
        self.full_until = self.slow_until = 0.0
        self._scheduler, self._rng = scheduler, rng
        self.on_synced: Callable[[], None] = lambda: None  # wakes the node after a background sync
        self._stall_probability = SYNC_STALL_PROBABILITY

    def heal(self) -> None:
        self.fail_next_sync = False
        self.full_until = self.slow_until = 0.0
        self._stall_probability = 0.0
        self.latency = min(self.latency, 0.01)

    def write(self) -> None:
        """Simulate the latency of one write, or raise DiskFailed."""
        if self._scheduler.now < self.slow_until:
            self.effects.iteration_seconds += self._rng.uniform(0.0, 1.0) ** 3
        if self._scheduler.now < self.full_until:
            raise DiskFailed("the simulated disk is full")

    @property
    def now(self) -> float:
        return self._scheduler.now + self.effects.iteration_seconds

    def _draw_sync_seconds(self) -> float:
        slow = self._scheduler.now < self.slow_until
        return self._rng.uniform(0.1, 1.0) if slow else self.latency * self._rng.uniform(0.5, 2.0)

    def start_sync(self) -> float:
        """Start a sync in the background, and return how long it will take."""
        stalls = self._rng.random() < self._stall_probability
        seconds = self._rng.uniform(0.1, 1.5) if stalls else self._draw_sync_seconds()
        self._scheduler.at(self.now + seconds, self.on_synced)
        return seconds

    def sync(self, done_at: float | None = None) -> None:
        """Simulate the latency of one sync, or of the rest of one that ends at ``done_at``. May raise DiskFailed."""
        self.effects.iteration_seconds += self._draw_sync_seconds() if done_at is None else max(done_at - self.now, 0.0)
        if self.fail_next_sync:
            self.fail_next_sync = False
            raise DiskFailed("the simulated disk failed a sync")


class SimulatedLog(MemoryLogStore):
    """A log that tracks what is synced. ``durable_hard_state`` and the entries below ``first_unsynced_index`` survive a
    crash.

    After a crash, the tail of the log is uncertain: any unsynced write may have survived, even one that follows a lost
    write, and the sync watermark may be out of date. The real recovery rules (`rayraft.storage.log.torn_tail`) decide
    which writes are kept.
    """

    def __init__(self, node: NodeId, initial: Configuration, drive: Drive, invariants: Invariants) -> None:
        super().__init__(initial)
        self.node = node
        self.durable_hard_state = HardState()
        self.first_unsynced_index = MAX_INDEX
        self.truncated_entry_count = 0  # entries overwritten since the node's last iteration
        self.synced_writes = 0  # total number of synced writes
        self._synced_undo_records: list[UndoRecord] = []  # undo records for the most recent synced writes
        self._sync_done_at: float | None = None  # when the unfinished background sync ends
        self._background_sync_seconds = 0.0
        self._corrupt_record: tuple[bytes, bytes] | None = None
        self._drive = drive
        self._effects = drive.effects
        self._invariants = invariants

    def load(self, disk: DiskImage, snapshots: MemorySnapshotStore) -> None:
        """Fill this empty disk from an image."""
        disk.copy_to(self, snapshots)
        self._mark_durable()

    def write(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        self.finish_sync()
        cut = max(0, self.last_index() + 1 - entries[0].index) if entries else 0
        effect = effects.LOG_TRUNCATE if cut else effects.LOG_WRITE
        self._effects.fault_point(effect)
        self._drive.write()
        self._invariants.before_write(self, entries)
        super().write(hard_state, entries)
        self.truncated_entry_count += cut
        if entries:
            self.first_unsynced_index = min(self.first_unsynced_index, entries[0].index)
        self._effects.fault_point(effect)

    def sync(self, then: Callable[[], None] | None = None) -> None:
        self._effects.fault_point(effects.LOG_SYNC)
        self._drive.sync(self._sync_done_at)
        self._sync_done_at = None
        self.synced_writes += self.unsynced_write_count
        self._synced_undo_records = [*self._synced_undo_records, *self._undo_records][-MAX_SYNC_WATERMARK_LAG_WRITES:]
        super().sync()
        self._mark_durable()
        self._effects.fault_point(effects.LOG_SYNC)
        if then is not None:
            then()

    def start_sync(self) -> None:
        self._effects.fault_point(effects.LOG_SYNC)
        self._invariants.on_background_sync()
        self._background_sync_seconds = self._drive.start_sync()
        self._sync_done_at = self._drive.now + self._background_sync_seconds

    @property
    def is_syncing(self) -> bool:
        return self._sync_done_at is not None and self._drive.now < self._sync_done_at

    def finish_sync(self) -> float:
        if self._sync_done_at is not None:
            self.sync()
        return self._background_sync_seconds

    def compact(self, snapshot: SnapshotMeta, first_index: int) -> None:
        self._effects.fault_point(effects.LOG_COMPACT)
        self._drive.write()
        self._invariants.before_compact(self, snapshot)
        super().compact(snapshot, first_index)
        self._synced_undo_records = []
        self._effects.fault_point(effects.LOG_COMPACT)

    def install(self, snapshot: SnapshotMeta, hard_state: HardState) -> None:
        self._effects.fault_point(effects.SNAPSHOT_INSTALL)
        self._drive.write()
        self._invariants.before_compact(self, snapshot)
        super().install(snapshot, hard_state)
        self._synced_undo_records = []
        self._mark_durable()
        self._effects.fault_point(effects.SNAPSHOT_INSTALL)

    def crash(self, keep: int = 0, rng: random.Random | None = None) -> None:
        """Simulate a power loss. The first lost write may be torn, which its checksum must detect."""
        self._sync_done_at = None
        if rng is not None and self._entries and keep < self.unsynced_write_count:
            key = entry_key(self.last_index())
            whole = pack(key, self._entries[-1])
            try:
                unpack(key, whole[: rng.randrange(len(whole))])
            except BadRecord:
                pass
            else:
                raise self._invariants.fail("damage", f"node {self.node} accepted a partially written record")
        kept = self._last_surviving_write(self.synced_writes + keep)
        undone = self._synced_undo_records
        self._undo_records = [*self._synced_undo_records, *self._undo_records]
        self._synced_undo_records = []
        super().crash(kept - self.synced_writes + len(undone))
        self.synced_writes = kept
        self._mark_durable()

    def _last_surviving_write(self, held: int) -> int:
        """Return the number of the last write that crash recovery keeps.

        All writes up to number ``held`` reached the disk. The next write is lost, but later ones may have survived.
        """
        rng = random.Random(held)  # a separate generator, so these draws do not affect the rest of the run
        watermark = self.synced_writes - rng.randint(0, len(self._synced_undo_records))
        behind = (
            [self.synced_writes] if held < self.synced_writes + self.unsynced_write_count and rng.random() < 0.5 else []
        )
        return last_write_to_keep(held, watermark, behind)

    def flip_bit(self, rng: random.Random) -> None:
        """Flip a bit in the on-disk encoding of the hard state or an entry."""
        key, stored = HARD_STATE, pack(HARD_STATE, self.hard_state())
        if self._entries and rng.random() < 0.7:
            entry = rng.choice(self._entries)
            key = entry_key(entry.index)
            stored = pack(key, entry)
        self._corrupt_record = key, flip_random_bit(stored, rng)

    def open(self) -> None:
        """Verify the log, as a process does at startup. Raise DamagedLog if a checksum does not match."""
        if self._corrupt_record is not None:
            try:
                unpack(*self._corrupt_record)
            except BadRecord as error:
                raise DamagedLog(str(error)) from error

    def _mark_durable(self) -> None:
        self.durable_hard_state, self.first_unsynced_index = self.hard_state(), MAX_INDEX
        self._invariants.after_sync(self)

    def configurations(self) -> list[Configuration]:
        """Return the membership configuration of the latest snapshot, followed by all later ones in the log."""
        entries = [self.entries(index, index + 1, 0)[0] for index in self.configuration_indexes()]
        return [self.snapshot().configuration, *(decode_configuration(entry.data) for entry in entries)]

    def has_synced(self, index: int, term: int) -> bool:
        """Return whether the entry of ``term`` at ``index`` is synced or covered by a snapshot."""
        if index < self.first_index():
            return True
        return index < self.first_unsynced_index and index <= self.last_index() and self.term(index) == term


class SimulatedSnapshots(MemorySnapshotStore):
    """The snapshots on one disk. ``last_loaded_snapshot`` is the most recently loaded snapshot.

    Reads return at most ``chunk_bytes``, so a transfer takes many messages.
    """

    def __init__(self, drive: Drive, chunk_bytes: int) -> None:
        super().__init__()
        self.last_loaded_snapshot = SnapshotMeta()
        self._chunk_bytes = chunk_bytes
        self._drive = drive
        self._effects = drive.effects

    def save(self, meta: SnapshotMeta, write: Callable[[BinaryIO], None]) -> int:
        self._effects.fault_point(effects.SNAPSHOT_SAVE)
        self._drive.write()
        self._drive.sync()
        size = super().save(meta, write)
        self._effects.fault_point(effects.SNAPSHOT_SAVE)
        return size

    def read(self, meta: SnapshotMeta, offset: int, length: int) -> bytes:
        return super().read(meta, offset, min(length, self._chunk_bytes))

    def load(self, meta: SnapshotMeta) -> BinaryIO:
        self._effects.fault_point(effects.SNAPSHOT_RESTORE)
        self.last_loaded_snapshot = meta
        return super().load(meta)

    def receive(self, meta: SnapshotMeta, offset: int, data: bytes, total: int = 0) -> int:
        self._effects.fault_point(effects.SNAPSHOT_RECEIVE)
        self._drive.write()
        return super().receive(meta, offset, data, total)

    def finish(self, meta: SnapshotMeta) -> None:
        self._effects.fault_point(effects.SNAPSHOT_RECEIVE)
        self._drive.sync()
        super().finish(meta)
        self._effects.fault_point(effects.SNAPSHOT_RECEIVE)

    def discard_except(self, keep: SnapshotMeta, *in_use: SnapshotMeta) -> None:
        self._effects.fault_point(effects.SNAPSHOT_DELETE)
        super().discard_except(keep, *in_use)
        self._effects.fault_point(effects.SNAPSHOT_DELETE)

    def flip_bit(self, meta: SnapshotMeta, rng: random.Random) -> bool:
        """Corrupt a saved snapshot. Return False if it does not exist."""
        name = meta.index, meta.term
        if name not in self._saved:
            return False
        self._saved[name] = flip_random_bit(self._saved[name], rng)
        return True


def flip_random_bit(data: bytes, rng: random.Random) -> bytes:
    """Return ``data`` with one bit flipped."""
    damaged = bytearray(data)
    damaged[rng.randrange(len(damaged))] ^= 1 << rng.randrange(8)
    return bytes(damaged)


@dataclass
class DelayedSnapshotter:
    """Copies the state immediately and saves the snapshot after a delay, simulating a background process."""

    store: SimulatedSnapshots
    delay: float
    scheduler: Scheduler
    _pending_save: tuple[float, SnapshotMeta, bytes] | None = None

    @property
    def busy(self) -> bool:
        return self._pending_save is not None

    def would_pause_long(self) -> bool:
        return False

    def begin(
        self, meta: SnapshotMeta, save: Callable[[BinaryIO], None], pause: object, trial: TrialLoad | None = None
    ) -> None:
        stream = io.BytesIO()
        save(stream)
        if trial is not None:
            trial(io.BytesIO(stream.getvalue()))
        self._pending_save = (self.scheduler.now + self.delay, meta, stream.getvalue())

    def poll(self) -> SnapshotMeta | None:
        if self._pending_save is None or self._pending_save[0] > self.scheduler.now:
            return None
        (_, meta, content), self._pending_save = self._pending_save, None
        try:
            self.store.save(meta, lambda stream: stream.writelines([content]))
        except DiskFailed as error:
            raise SnapshotNotSaved(str(error)) from error
        return meta

    def close(self) -> None:
        self._pending_save = None
