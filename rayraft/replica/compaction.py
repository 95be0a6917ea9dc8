"""Log compaction (§7): take periodic snapshots and delete the entries that they cover."""

from __future__ import annotations

import gc
import logging
from collections import deque
from collections.abc import Sequence

from rayraft.machine.protocol import StateMachine
from rayraft.raft.quorum import UNBOUNDED_INDEX
from rayraft.raft.raft import Raft
from rayraft.raft.types import ENTRY_OVERHEAD_BYTES, Entry, HardState, SnapshotMeta
from rayraft.replica.admission import Admission
from rayraft.replica.applying import EntryApplier
from rayraft.replica.config import ReplicaConfig
from rayraft.replica.disk_state import DiskState
from rayraft.replica.divergence_check import DivergenceCheck
from rayraft.replica.health import StateHealth
from rayraft.replica.pausing import ApplyPause
from rayraft.replica.snapshotter import ForkSnapshotter, RetryWithoutFork, SnapshotNotSaved, Snapshotter
from rayraft.replica.status import Counters
from rayraft.replica.transfer import SnapshotSender
from rayraft.storage.protocol import LogStore, SnapshotStore

log = logging.getLogger("rayraft")
LARGE_SNAPSHOT_BYTES = 8 << 20  # bytes; at this size, freeing the old state first is worth a full garbage collection


class Compaction:
    """Manages the snapshots at the start of a node's log, both its own and those received from other nodes.

    1. Entries are deleted only after a later snapshot is durable and recorded in the log store. Only then is the
       previous snapshot deleted.
    2. No snapshot is taken of a state that is known to be incorrect.
    3. If states are compared, a snapshot is recorded, and so becomes available to other nodes, only after a comparison
       at or after its index has confirmed this node's state (`DivergenceCheck.verified_index`). An incorrect state
       therefore cannot spread, a restart begins from a correct one, and the log has everything since. The exception is
       when the next snapshot falls due before there is a verdict.
    4. At most one snapshot is being saved or waiting to be recorded. Recording it deletes all others.
    5. Entries that are not archived yet are kept, unless they exceed the archive's backlog limit.
    6. For a state on disk, a leader keeps the entries that a follower needs while they are smaller than the snapshot.
    7. A snapshot that only shortens the replay never causes the exception in 3, and is not taken while an older one is
       being sent or uploaded, because all snapshots are kept until then.
    """

    def __init__(
        self,
        config: ReplicaConfig,
        raft: Raft,
        machine: StateMachine,
        store: LogStore,
        snapshots: SnapshotStore,
        snapshotter: Snapshotter,
        health: StateHealth,
        pause: ApplyPause,
        applier: EntryApplier,
        divergence_check: DivergenceCheck,
        sender: SnapshotSender,
        admission: Admission,
        counters: Counters,
        disk: DiskState | None = None,
    ) -> None:
        self._disk = disk
        self._replay_seconds = 0.0  # spent applying entries since the last snapshot began
        self._snapshot_began_at = self._last_snapshot_seconds = 0.0
        # The log size between consecutive snapshots, by the index of the later one; only for snapshots with files.
        self._interval_bytes: dict[int, int] = {}
        self._config, self._raft, self._machine = config, raft, machine
        self._store, self._snapshots, self._snapshotter = store, snapshots, snapshotter
        self._health, self._apply_pause, self._applier, self._divergence_check = (
            health,
            pause,
            applier,
            divergence_check,
        )
        self._snapshot_sender, self._admission, self._counters = sender, admission, counters
        # The sizes of the most recently applied entries, in log order.
        self._recent_entry_sizes = deque[int](maxlen=config.snapshot_trailing)
        self._entries_between_snapshots, self._bytes_since_snapshot = self._staggered_first_snapshot_schedule()
        # The index of the last snapshot attempt, or of the snapshot that the state was restored from.
        self._last_snapshot_attempt_index = store.snapshot().index
        self._snapshot_requested = False
        self._leadership_transfer_attempted = (
            False  # whether a leadership transfer was attempted for the snapshot that is due
        )
        self._first_index_to_keep = 0  # the first log index to keep once the snapshot in progress is durable
        self._pending_snapshot: SnapshotMeta | None = None  # durable, but not recorded until it is verified
        self.pinned_snapshot: SnapshotMeta | None = None  # being uploaded, so it and the log after it are kept
        self.has_work = True  # whether `compact_if_due` may have work to do
        self.last_snapshot_error = ""  # why the last snapshot could not be saved or received

    def _staggered_first_snapshot_schedule(self) -> tuple[int, int]:
        """Return the number of entries until the first snapshot, and the byte count to start from.

        Each member starts at a different point in the interval, so that members do not all take snapshots at once.
        """
        config, members = self._config, sorted(self._raft.configuration.members())
        if self._raft.id not in members:
            return config.snapshot_entries, 0
        share = members.index(self._raft.id) / len(members)
        return max(1, round((1 - share) * config.snapshot_entries)), int(share * config.snapshot_bytes)

    # --- notifications from the replica -------------------------------------------------------------------------------

    def on_applied(self, entries: Sequence[Entry], seconds: float) -> None:
        """Count newly applied entries, which took ``seconds``, toward the next snapshot."""
        for entry in entries:
            size = len(entry.data) + ENTRY_OVERHEAD_BYTES
            self._bytes_since_snapshot += size
            self._recent_entry_sizes.append(size)
        applied = entries[-1].index - self._last_snapshot_attempt_index
        if applied >= self._entries_between_snapshots or self._bytes_since_snapshot >= self._config.snapshot_bytes:
            self.has_work = True
        if self._disk is not None and self._disk.rows.next_table:
            self._replay_seconds += seconds
            self.has_work = self.has_work or self._is_replay_too_long()

    def on_state_replaced(self, index: int) -> None:
        """Record that the state was rebuilt from a snapshot at ``index`` and the entries after it."""
        self._last_snapshot_attempt_index, self.has_work = max(self._last_snapshot_attempt_index, index), True

    def drop_pending_snapshot(self) -> None:
        """Drop any snapshot that is requested or not yet recorded in the log store, because the state is incorrect."""
        self._pending_snapshot, self._snapshot_requested = None, False

    # --- restoring from a snapshot ------------------------------------------------------------------------------------

    def load(self, snapshot: SnapshotMeta) -> None:
        """Restore the state from the recorded ``snapshot``, and delete all other snapshots."""
        if snapshot.index:
            state = self._snapshots.load(snapshot)
            self._apply_pause.wait()
            if self._snapshots.size(snapshot) >= LARGE_SNAPSHOT_BYTES:
                self._machine.discard_state()
                gc.collect()
            if self._disk is not None:
                self._snapshotter.close()  # a snapshot of the old state must not be committed after the cleanup below
                self._disk.load(snapshot)
            self._applier.restore(state, snapshot.index)
        self._snapshots.discard_except(snapshot)

    def restore_from_peer_snapshot(self, snapshot: SnapshotMeta) -> None:
        """Restore the state from another node's ``snapshot``. The log already covers it and is kept."""
        keep_from = snapshot.index + 1 - self._config.snapshot_trailing
        self._compact(snapshot, keep_from)
        self.load(snapshot)

    def install(self, snapshot: SnapshotMeta, hard_state: HardState, *, bare: bool) -> None:
        """Replace the state and the log with the leader's ``snapshot``. ``bare`` means that it contains no state."""
        if bare:
            self._snapshots.save(snapshot, self._machine.save)  # an empty state for a restart to load
        # Entries after the snapshot may already be committed, but they are written later. Until then, the stored commit
        # index must not include them.
        self._store.install(snapshot, HardState(hard_state.term, hard_state.vote, snapshot.index))
        if bare:
            self._snapshots.discard_except(snapshot)
        else:
            self.load(snapshot)
        self._pending_snapshot, self._bytes_since_snapshot, self.last_snapshot_error = None, 0, ""
        self._replay_seconds = 0.0
        self._recent_entry_sizes.clear()
        self._counters.snapshots_installed += 1

    # --- deciding when to take a snapshot -----------------------------------------------------------------------------

    @property
    def is_saving_snapshot(self) -> bool:
        return self._snapshotter.busy or self._snapshot_requested

    @property
    def busy(self) -> bool:
        """Return whether `compact_if_due` has work to do soon, even without any input."""
        return self.has_work and (self._snapshotter.busy or self._needs_snapshot())

    @property
    def unverified_snapshot_index(self) -> int:
        """Return the index of the snapshot that is waiting to be verified against other replicas, or 0."""
        return self._pending_snapshot.index if self._pending_snapshot is not None else 0

    def _snapshot_due(self) -> bool:
        entries = self._raft.log.applied - self._last_snapshot_attempt_index
        return entries >= self._entries_between_snapshots or (
            entries > 0 and self._bytes_since_snapshot >= self._config.snapshot_bytes
        )

    def _is_replay_too_long(self) -> bool:
        """Return whether a state on disk should be saved early, because that is cheaper than replaying the log."""
        limit = self._config.max_replay_time
        return (
            limit is not None
            and self._replay_seconds >= max(limit, self._last_snapshot_seconds)
            and self._pending_snapshot is None
            and self.pinned_snapshot is None
            and not self._snapshot_sender.transfers_by_follower
        )

    def _needs_snapshot(self) -> bool:
        return self._health.halted is None and (
            self._snapshot_requested or self._snapshot_due() or self._is_replay_too_long()
        )

    def _may_start_snapshot(self) -> bool:
        """Return whether a snapshot can start. A leader first prepares its memory, because forking stalls clients."""
        free = not self._snapshotter.busy and self._raft.apply_limit == UNBOUNDED_INDEX
        return free and (
            not self._raft.is_leader or (not self._transfer_leadership_before_pause() and self._snapshotter.prepare())
        )

    def _transfer_leadership_before_pause(self) -> bool:
        """Transfer leadership before a long pause, once per snapshot. Return whether a transfer is in progress.

        Requested snapshots are exempt, because a node may be waiting for the leader's snapshot, and every node may have
        received the same request.
        """
        snapshotter = self._snapshotter
        may = not (self._leadership_transfer_attempted or self._snapshot_requested)
        if may and isinstance(snapshotter, ForkSnapshotter) and snapshotter.would_pause_long():
            self._leadership_transfer_attempted = True
            self._raft.transfer_to_best_follower()
        return self._leadership_transfer_attempted and bool(self._raft.transferring)

    # --- taking and recording snapshots -------------------------------------------------------------------------------

    def request_snapshot(self) -> None:
        """Request a snapshot as soon as one can be taken."""
        self._snapshot_requested, self.has_work = self._health.halted is None, True

    def compact_if_due(self) -> None:
        """Take a snapshot if one is due, and compact the log once it is complete."""
        try:
            if self._snapshotter.busy or self._pending_snapshot is not None:
                self._record_snapshot_if_verified()
            if self._needs_snapshot() and self._may_start_snapshot():
                if self._snapshot_due():
                    self._record_snapshot_and_compact()  # there is still no verdict, and the log must not grow forever
                self.begin_snapshot()
        except RetryWithoutFork:
            self._last_snapshot_attempt_index, self._entries_between_snapshots = self._store.snapshot().index, 1
        except SnapshotNotSaved as error:  # the log is still complete, so retry when the next snapshot is due
            if not self.last_snapshot_error:
                log.warning("node %d: %s", self._raft.id, error)
            self.last_snapshot_error = str(error)
        self.has_work = (
            self._snapshot_requested
            or self._pending_snapshot is not None
            or self._snapshotter.busy
            or self._snapshot_due()
        )

    def begin_snapshot(self) -> None:
        """Start a snapshot of the current state. Raise SnapshotNotSaved on failure."""
        self._snapshot_requested, self._leadership_transfer_attempted, self.has_work = False, False, True
        self._replay_seconds, self._snapshot_began_at = 0.0, self._raft.now
        index = self._raft.log.applied
        term = self._raft.log.term(index)
        members = self._raft.log.configurations.in_effect_at(index)
        if self._snapshotter.busy or self._health.halted is not None:
            return
        if term is None or index <= self._store.snapshot().index or index == self.unverified_snapshot_index:
            return
        if not members.voters:  # a node that has just joined must first learn the membership from the log
            return
        self._pending_snapshot = None
        if not self._machine.is_in_memory:
            self._interval_bytes[index] = self._bytes_since_snapshot
            self._machine.collect_garbage()
        self._bytes_since_snapshot, self._last_snapshot_attempt_index = 0, index
        self._entries_between_snapshots = self._config.snapshot_entries
        self._first_index_to_keep = index + 1 - self._trailing_entry_count()
        reader = self._snapshotter.begin(SnapshotMeta(index, term, members), self._machine.save)
        self._apply_pause.pause_for_reader(reader, index)

    def _trailing_entry_count(self) -> int:
        """Return how many entries to keep in the log, so that a slightly lagging follower needs no snapshot."""
        count, remaining = 0, self._config.snapshot_trailing_bytes
        for size in reversed(self._recent_entry_sizes):
            remaining -= size
            if remaining < 0:
                break
            count += 1
        return count

    def _record_snapshot_if_verified(self) -> None:
        """Record the new snapshot in the log store once it is durable and matches the other replicas' state."""
        done = self._snapshotter.poll() if self._snapshotter.busy else None
        if done is not None and self._health.halted is None:
            self._pending_snapshot, self._last_snapshot_seconds = done, self._raft.now - self._snapshot_began_at
        if not self._config.digest_entries or self.unverified_snapshot_index <= self._divergence_check.verified_index:
            self._record_snapshot_and_compact()

    def record_snapshot_for_halted_peer(self, index: int) -> None:
        """Record the pending snapshot for a node that needs one at ``index`` or later.

        This applies when the comparison had too few matching states to confirm the snapshot, but did not show this node
        to be incorrect.
        """
        if index <= self.unverified_snapshot_index <= self._divergence_check.last_decided_index:
            self._record_snapshot_and_compact()

    def _record_snapshot_and_compact(self) -> None:
        """Record the pending snapshot and compact the log."""
        done, self._pending_snapshot = self._pending_snapshot, None
        if done is None or done.index <= self._store.snapshot().index:
            return
        self._compact(done, min(self._first_index_to_keep, done.index + 1))
        # Otherwise a slow follower might never receive a complete snapshot.
        if not self._snapshot_sender.transfers_by_follower and self.pinned_snapshot is None:
            self._snapshots.discard_except(done)
        self._counters.snapshots += 1
        self._admission.prune_idle_sessions()
        self.last_snapshot_error = ""

    def _compact(self, snapshot: SnapshotMeta, keep_from: int) -> None:
        archive = self._machine.archive
        if archive.attachment is not None and not archive.fenced:
            if archive.log_bytes - archive.archived_bytes <= archive.attachment.settings.max_backlog_bytes:
                keep_from = min(keep_from, archive.archived_index + 1)
            if self.pinned_snapshot is not None:
                keep_from = min(keep_from, self.pinned_snapshot.index + 1)
        if self._snapshots.has_files(snapshot):
            keep_from = min(keep_from, self._first_index_for_followers(self._snapshots.size(snapshot)))
        self._store.compact(snapshot, max(self._store.first_index(), keep_from))
        self._interval_bytes = {index: size for index, size in self._interval_bytes.items() if index >= keep_from}

    def _first_index_for_followers(self, limit: int) -> int:
        """Return the first entry that a lagging follower needs, if that takes at most ``limit`` bytes of log.

        A large state takes longer to transfer than the interval between snapshots, so without this the follower would
        need another snapshot each time that it has received one.
        """
        transfers, first = self._snapshot_sender.transfers_by_follower, self._store.first_index()
        positions = [
            transfers[node].request.snapshot.index
            if node in transfers
            else (progress.match if progress.match + 1 >= first else progress.next - 1)  # it may be installing one
            for node, progress in self._raft.progress.items()
            if node != self._raft.id and not progress.witness
        ]
        affordable = [
            position + 1
            for position in positions
            if position + 1 >= first
            and sum(size for index, size in self._interval_bytes.items() if index > position) <= limit
        ]
        return min(affordable, default=UNBOUNDED_INDEX)

    def close(self) -> None:
        self._snapshotter.close()
