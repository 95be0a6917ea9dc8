"""Log compaction (§7): take periodic snapshots and delete the entries that they cover."""

import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import BinaryIO

import rayraft.replica.snapshots.compaction_policy as policy
from rayraft.raft.quorum import UNBOUNDED_INDEX
from rayraft.raft.types import ENTRY_OVERHEAD_BYTES, Entry, HardState, SnapshotMeta
from rayraft.replica.admission import Admission
from rayraft.replica.applying import EntryApplier
from rayraft.replica.faults.divergence_check import DivergenceCheck
from rayraft.replica.memory.heap import collect_all
from rayraft.replica.memory.pausing import Unfinished
from rayraft.replica.memory.stopwatch import Stopwatch
from rayraft.replica.queries.standby_thread import on_node_thread
from rayraft.replica.shared import Shared
from rayraft.replica.snapshots.set_order import SetSearch
from rayraft.replica.snapshots.snapshotter import RetryWithoutFork, SnapshotNotSaved, Snapshotter
from rayraft.replica.snapshots.transfer import SnapshotSender
from rayraft.replica.snapshots.trial_load import trial_for

log = logging.getLogger("rayraft")
LARGE_SNAPSHOT_BYTES = 8 << 20  # bytes; at this size, freeing the old state first is worth a full garbage collection
QUICK_DIGEST_SECONDS = 1.0  # a state that is hashed in this time may be saved in a pause


class Compaction:
    """Manages the snapshots at the start of a node's log, both its own and those received from other nodes.

    A node's own snapshot is first *saved* in the background. It is then *pending*: durable, but waiting for the
    replicas' states to be compared. Finally it is *recorded* in the log store, as the start of the log. A snapshot is
    *due* once the *interval* since the last one has enough entries or bytes. A *halted* node has no usable state.

    1. Entries are deleted only after a later snapshot is durable, has passed its trial load, and is recorded in the
       log store. Only then is the previous snapshot deleted.
    2. No snapshot is taken of a state that is known to be incorrect.
    3. If states are compared, a snapshot is recorded, and so becomes available to other nodes, only after a comparison
       at or after its index has confirmed this node's state (`DivergenceCheck.verified_index`). An incorrect state
       therefore cannot spread, a restart begins from a correct one, and the log has everything since. The exception is
       when the next snapshot falls due before there is a verdict.
    4. At most one snapshot is being saved or waiting to be recorded. Recording it deletes all others, except those
       that are *in use*: being sent or uploaded. Each of them is deleted when its use has ended.
    5. Entries that are not archived yet are kept, unless they exceed the archive's backlog limit.
    6. For a state on disk, a leader keeps the entries that a follower needs while they are smaller than the snapshot.
    7. A snapshot that only shortens the replay never causes the exception in 3, and is not taken while an older one is
       in use, because both would take disk space.
    8. A snapshot is recorded only if it has a leader's results (`StateHealth.matched_results`). One that a leader takes
       to impose its state (`rayraft.replica.agreement.leader`) needs no comparison.
    9. Replies wait for such a snapshot, so it is urgent (`StateReader`) and replaces a save that is not.
    10. A loaded set has another order, and a *lone* replica, the only voter with a state, has no peer to notice that.
       If its state holds a set, it records a snapshot only at the entry that it has applied last, and continues from
       the loaded copy, as its replay would. It applies nothing while it saves such a state.
    """

    def __init__(
        self,
        shared: Shared,
        snapshotter: Snapshotter,
        applier: EntryApplier,
        divergence_check: DivergenceCheck,
        snapshot_sender: SnapshotSender,
        admission: Admission,
    ) -> None:
        self._config = shared.config
        self._raft = shared.raft
        self._machine = shared.machine
        self._instance = shared.machine.instance
        self._observer = shared.machine.observer
        self._archive = shared.machine.archive
        self._store = shared.log_store
        self._snapshots = shared.snapshot_store
        self._snapshotter = snapshotter
        self._health = shared.health
        self._apply_pause = shared.apply_pause
        self._applier = applier
        self._divergence_check = divergence_check
        self._snapshot_sender = snapshot_sender
        self._admission = admission
        self._counters = shared.counters
        self._disk = shared.disk
        self._interval = policy.first_interval(
            self._config, self._raft.id, self._raft.configuration.members(), self._store.snapshot().index
        )
        # The log size between consecutive snapshots, by the index of the later one; only for snapshots with files.
        self._interval_bytes: dict[int, int] = {}
        self._recent_entry_sizes = deque[int](maxlen=policy.trailing_limit(self._config, is_idle=True))  # in log order
        self._snapshot_began_at = 0.0
        self._last_snapshot_seconds = 0.0  # from the start of the last snapshot until this node found it saved
        self._stopwatch = Stopwatch(shared.clock)  # of the last save and its trial load
        self._snapshot_requested = False
        self._is_request_idle = False  # whether idleness is the only reason for the last request
        self._leadership_transfer_attempted = False  # for the snapshot that is due
        self._first_index_to_keep = 0  # the first log index to keep once the snapshot in progress is durable
        self._pending_snapshot: SnapshotMeta | None = None  # durable, but not recorded until it is verified
        self._results_index = 0  # of the last results in the snapshot that is being saved or pending
        self._salt_index = 0  # likewise, of the last salt
        self._was_save_awaited = False  # by replies, when the last save began
        self._set_search: SetSearch | None = None  # of the last save, if this node was lone
        self._may_differ_from_replay = False  # whether it has recorded a snapshot that it did not search for sets
        self.reloaded_index = 0  # of the last snapshot that it has continued from
        self.pinned_snapshot: SnapshotMeta | None = None  # being uploaded, so it and the log after it are kept
        self.superseded_snapshots: list[SnapshotMeta] = []  # older than the recorded one, and kept while in use
        self.has_work = True  # whether `compact_if_due` may have work to do
        self.last_snapshot_error = ""  # why the last snapshot could not be saved or received
        self._observer.replays_sets = self._replays_sets

    # --- notifications from the replica -------------------------------------------------------------------------------

    def on_applied(self, entries: Sequence[Entry], replay_seconds: float) -> None:
        """Count newly applied entries toward the next snapshot. Applying them took ``replay_seconds``."""
        interval = self._interval
        for entry in entries:
            size = len(entry.data) + ENTRY_OVERHEAD_BYTES
            interval.log_bytes += size
            self._recent_entry_sizes.append(size)
        # This is `is_snapshot_due`, inlined because every put comes here.
        entry_count = entries[-1].index - interval.start_index
        if entry_count >= interval.max_entries or interval.log_bytes >= interval.max_bytes:
            self.has_work = True
        interval.replay_seconds += replay_seconds
        if interval.replay_seconds >= interval.max_replay_seconds and not self.has_work:
            self.has_work = self._is_replay_too_long()

    def on_state_replaced(self, index: int) -> None:
        """Record that the state was rebuilt from a snapshot at ``index`` and the entries after it."""
        self._interval.start_index = max(self._interval.start_index, index)
        self.has_work = True

    def drop_pending_snapshot(self) -> None:
        """Drop any snapshot that is requested or not yet recorded in the log store, because the state is incorrect."""
        self._pending_snapshot = None
        self._snapshot_requested = False

    def abandon_snapshot(self) -> None:
        """Like `drop_pending_snapshot`, but also stop saving one, and delete what has been saved."""
        self._snapshotter.close()
        self.drop_pending_snapshot()
        self._snapshots.discard_except(self._store.snapshot())

    # --- restoring from a snapshot ------------------------------------------------------------------------------------

    def load(self, snapshot: SnapshotMeta) -> None:
        """Restore the state from the recorded ``snapshot``, and delete all other snapshots."""
        if snapshot.index:  # 0 means that there is no snapshot yet
            self._load_with(lambda state: self._applier.restore(state, snapshot.index), snapshot)
        self._snapshots.discard_except(snapshot)

    def reload(self) -> None:
        """Put the state back to the start of the log, and give up any snapshot of the present state."""
        self._snapshotter.close()
        self.drop_pending_snapshot()
        snapshot = self._store.snapshot()
        if snapshot.index:
            self._load_with(self._machine.restore, snapshot)
            return
        if self._disk is not None:
            self._disk.clear()
        self._machine.start_over()

    def _load_with(self, restore: Callable[[BinaryIO], object], snapshot: SnapshotMeta) -> None:
        """Switch the disk to ``snapshot``, and pass the rest of its state to ``restore``."""
        state = self._snapshots.load(snapshot)
        self._apply_pause.wait()  # for any thread that still reads the old state
        if self._snapshots.size(snapshot) >= LARGE_SNAPSHOT_BYTES:  # do not hold both states in memory
            self._instance.discard_state()
            collect_all()
        if self._disk is not None:
            self._snapshotter.close()  # a snapshot of the old state must not be committed after the others are deleted
            self._disk.load(snapshot)
        on_node_thread(lambda: restore(state))

    def restore_from_peer_snapshot(self, snapshot: SnapshotMeta) -> None:
        """Restore the state from another node's ``snapshot``. The log already covers it and is kept."""
        keep_from = snapshot.index + 1 - self._config.snapshot_trailing
        self._compact(snapshot, keep_from)
        self.load(snapshot)

    def install(self, snapshot: SnapshotMeta, hard_state: HardState, *, bare: bool) -> None:
        """Replace the state and the log with the leader's ``snapshot``.

        ``bare`` means that it contains no state, which is how a witness receives it.
        """
        if bare:
            self._snapshots.save(snapshot, self._machine.save)  # an empty state for a restart to load
        # Entries after the snapshot may already be committed, but they are written later. Until then, the stored commit
        # index must not include them.
        self._store.install(snapshot, HardState(hard_state.term, hard_state.vote, snapshot.index))
        if bare:
            self._snapshots.discard_except(snapshot)
        else:
            self.load(snapshot)
        self._pending_snapshot = None
        self.last_snapshot_error = ""
        self._interval.log_bytes = 0
        self._interval.replay_seconds = 0.0
        self._recent_entry_sizes.clear()
        self._counters.snapshots_installed += 1

    # --- deciding when to take a snapshot -----------------------------------------------------------------------------

    @property
    def is_writing_snapshot(self) -> bool:
        return self._snapshotter.busy

    @property
    def is_saving_snapshot(self) -> bool:
        return self._snapshotter.busy or self._snapshot_requested

    @property
    def busy(self) -> bool:
        """Return whether `compact_if_due` has work to do soon, even without any input."""
        return self.has_work and (self._snapshotter.busy or self._needs_snapshot())

    @property
    def recorded_index(self) -> int:
        return self._store.snapshot().index

    @property
    def unverified_snapshot_index(self) -> int:
        """Return the index of the snapshot that is waiting to be verified against other replicas, or 0."""
        return self._pending_snapshot.index if self._pending_snapshot is not None else 0

    @property
    def is_awaited_by_replies(self) -> bool:
        """Whether this node leads, and holds back its replies until it has recorded a snapshot."""
        is_unsaved = self._observer.results.salted_at > self.recorded_index
        is_paused = self._must_reload and bool(self._apply_pause.readers)
        return self._raft.is_leader and (is_unsaved or is_paused)

    @property
    def _must_reload(self) -> bool:
        return self._set_search is not None and self._set_search.has_found_set

    @property
    def _is_lone(self) -> bool:
        return self._machine.queries.has_user_class and self._raft.configuration.voters_with_state() == {self._raft.id}

    @property
    def has_lone_snapshot(self) -> bool:
        """Whether this node was already lone at its recorded snapshot."""
        voters = self._store.snapshot().configuration.voters_with_state()
        return self._machine.queries.has_user_class and voters == {self._raft.id}

    def _replays_sets(self, index: int) -> bool:
        """Return whether invariant 10 covers all replays of an entry. A restore may start from an older snapshot."""
        voters = self._raft.log.configurations.in_effect_at(index).voters_with_state()
        return len(voters) == 1 and self._archive.attachment is None

    @property
    def is_snapshot_in_use(self) -> bool:
        """Whether a snapshot is being sent or uploaded."""
        return bool(self._snapshots_in_use())

    def _snapshots_in_use(self) -> list[SnapshotMeta]:
        sent = [transfer.request.snapshot for transfer in self._snapshot_sender.transfers_by_follower.values()]
        return sent if self.pinned_snapshot is None else [*sent, self.pinned_snapshot]

    def is_state_small(self, max_bytes: int) -> bool:
        """Return whether the last snapshot had at most ``max_bytes``, and the next one needs no long pause.

        The snapshotter goes by the heap, which includes imported libraries. A digest has measured the state itself.
        """
        last = self._store.snapshot()
        if last.index and self._snapshots.size(last) > max_bytes:
            return False
        is_quick_to_read = 0 < self._divergence_check.digest_seconds <= QUICK_DIGEST_SECONDS
        return is_quick_to_read or not self._snapshotter.would_pause_long()

    def _snapshot_due(self) -> bool:
        return policy.is_snapshot_due(self._interval, self._raft.log.applied)

    @property
    def snapshot_seconds(self) -> float:
        """The cost of the last snapshot. For a state in memory, that includes the digest that verifies it."""
        if not self._instance.is_in_memory:
            return self._last_snapshot_seconds
        return self._stopwatch.seconds + self._divergence_check.digest_seconds

    def _is_replay_too_long(self) -> bool:
        """Return whether the state should be saved early, because that is cheaper than replaying the log."""
        limit = policy.replay_limit(self._config, self.snapshot_seconds, is_in_memory=self._instance.is_in_memory)
        self._interval.max_replay_seconds = limit
        if self._interval.replay_seconds < limit:
            return False
        return self._pending_snapshot is None and not self.is_snapshot_in_use  # invariant 7

    def _needs_snapshot(self) -> bool:
        if self._health.halted is not None or self._health.wanted_snapshot:
            return False
        return self._snapshot_requested or self._snapshot_due() or self._is_replay_too_long()

    def _may_start_snapshot(self) -> bool:
        """Return whether a snapshot can start. A leader first hands over if the snapshot would pause it for long."""
        is_applying_paused = self._raft.apply_limit != UNBOUNDED_INDEX
        if self._snapshotter.busy or is_applying_paused:
            return False
        if not self._raft.is_leader:
            return True
        is_handing_over = self._transfer_leadership_before_pause()
        return not is_handing_over

    def _transfer_leadership_before_pause(self) -> bool:
        """Transfer leadership before a long pause, once per snapshot. Return whether a transfer is in progress.

        Requested snapshots are exempt, because a node may be waiting for the leader's snapshot, and every node may have
        received the same request. So is one that replies wait for, because the next leader would have to take it too.
        """
        is_exempt = self._snapshot_requested or self.is_awaited_by_replies
        may_transfer = not (self._leadership_transfer_attempted or is_exempt)
        if may_transfer and self._snapshotter.would_pause_long():
            self._leadership_transfer_attempted = True
            self._raft.transfer_to_best_follower()
        return self._leadership_transfer_attempted and bool(self._raft.transferring)

    # --- taking and recording snapshots -------------------------------------------------------------------------------

    def request_snapshot(self, *, is_idle: bool = False) -> None:
        """Request a snapshot as soon as one can be taken."""
        self._is_request_idle = is_idle
        self._snapshot_requested = self._health.halted is None
        self.has_work = True

    def request_snapshot_if_left_alone(self) -> None:
        """Make the state equal to its replay, once the group has shrunk to this node (invariant 10).

        An archive needs a snapshot from then on too, because a restore replays all later entries with one hash seed.
        """
        is_needed_by_archive = self._archive.attachment is not None and not self.has_lone_snapshot
        is_needed = self._may_differ_from_replay or is_needed_by_archive
        if is_needed and not (self.has_work or self.last_snapshot_error) and self._is_lone:
            self.request_snapshot()

    def cancel_background_save(self) -> None:
        """Stop a save that began before replies waited, since it may be queued behind other nodes (invariant 9)."""
        if self._snapshotter.busy and not self._was_save_awaited:
            self._snapshotter.close()

    def compact_if_due(self) -> None:
        """Take a snapshot if one is due, and compact the log once it is complete."""
        try:
            if self._snapshotter.busy or self._pending_snapshot is not None:
                self._record_snapshot_if_verified()
            if self._needs_snapshot() and self._may_start_snapshot():
                # The new snapshot supersedes a pending one. If it is due, record the pending one even without a
                # verdict, because the log must not grow forever (invariant 3).
                if self._snapshot_due():
                    self._record_snapshot_and_compact()
                self.begin_snapshot()
        except RetryWithoutFork:  # make the snapshot due again at once
            self._interval.start_index = self._store.snapshot().index
            self._interval.max_entries = 1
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
        """Start a snapshot of the current state, if one is possible and new. Raise SnapshotNotSaved on failure.

        A request for a snapshot is consumed even if none is started.
        """
        is_idle = self._snapshot_requested and self._is_request_idle
        self._snapshot_requested = False
        self._leadership_transfer_attempted = False
        self.has_work = True
        self._interval.replay_seconds = 0.0
        self._snapshot_began_at = self._raft.now

        index = self._raft.log.applied
        term = self._raft.log.term(index)
        configuration = self._raft.log.configurations.in_effect_at(index)
        if self._snapshotter.busy or self._health.halted is not None or self._health.wanted_snapshot:
            return
        is_already_saved = index <= self._store.snapshot().index or index == self.unverified_snapshot_index
        if term is None or is_already_saved:
            return
        if not configuration.voters:  # a node that has just joined must first learn the membership from the log
            return

        self._pending_snapshot = None  # the new one supersedes it
        self._results_index = self._observer.results.latest.entry
        self._salt_index = self._observer.results.salted_at
        self._was_save_awaited = self.is_awaited_by_replies
        if not self._instance.is_in_memory:
            self._interval_bytes[index] = self._interval.log_bytes
            self._instance.rows.drop_unused_tables()
        self._interval = policy.Interval(index, self._config.snapshot_entries, self._interval.max_bytes)
        # Keep some entries that the snapshot covers, so that a slightly lagging follower needs no snapshot.
        trailing_count = policy.trailing_entry_count(self._config, self._recent_entry_sizes, is_idle=is_idle)
        self._first_index_to_keep = index + 1 - trailing_count
        meta = SnapshotMeta(index, term, configuration)
        pause = self._apply_pause.at(index)
        if not self._is_lone:
            self._set_search = None
        elif self._set_search is None:
            self._set_search = SetSearch(self._instance.roots, self._machine.save)
        elif self._must_reload:  # as of the last snapshot
            self._apply_pause.pause_for_reader(Unfinished(self._is_about_to_reload), index)
        save = self._machine.save if self._set_search is None else self._set_search.search_and_save
        trial = trial_for(self._machine)
        stopwatch = self._stopwatch
        stopwatch.reset()
        self._snapshotter.begin(meta, stopwatch.timed(save), pause, None if trial is None else stopwatch.timed(trial))

    def _is_about_to_reload(self) -> bool:
        is_waiting_for_digest = self._pending_snapshot is not None and self._divergence_check.digester.busy
        return self._snapshotter.busy or is_waiting_for_digest

    def _record_snapshot_if_verified(self) -> None:
        """Record the new snapshot in the log store once it is durable and matches the other replicas' state."""
        if self._snapshotter.busy:
            saved = self._snapshotter.poll()  # None while it is still being saved
            if saved is not None and self._health.halted is None:
                self._pending_snapshot = saved
                self._last_snapshot_seconds = self._raft.now - self._snapshot_began_at
        # Without a pending snapshot, the unverified index is 0. The test then passes, but the call does nothing.
        is_imposed = self._salt_index > self.recorded_index
        # A lone replica needs only the digest that it may be computing, which checks its replay.
        is_checked = self._must_reload and not self._divergence_check.digester.busy
        needs_comparison = bool(self._config.digest_entries) and not (is_imposed or is_checked)
        if not needs_comparison or self.unverified_snapshot_index <= self._divergence_check.verified_index:
            self._record_snapshot_and_compact()

    def record_snapshot_for_halted_peer(self, index: int) -> None:
        """Record the pending snapshot for a node that needs one at ``index`` or later.

        This applies when the comparison had too few matching states to confirm the snapshot, but did not show this node
        to be incorrect.
        """
        if index <= self.unverified_snapshot_index <= self._divergence_check.last_decided_index:
            self._record_snapshot_and_compact()

    def _record_snapshot_and_compact(self) -> None:
        """Record the pending snapshot and compact the log. Do nothing without one that is newer than the recorded."""
        if self._results_index > self._health.matched_results:  # invariant 8
            return
        snapshot = self._pending_snapshot
        self._pending_snapshot = None
        if snapshot is None or snapshot.index <= self._store.snapshot().index:
            return
        if self._must_reload and snapshot.index < self._raft.log.applied:  # the set is new, so nothing has paused
            self.request_snapshot()
            return
        keep_from = min(self._first_index_to_keep, snapshot.index + 1)  # never delete what the snapshot lacks
        self._compact(snapshot, keep_from)
        self._may_differ_from_replay = self._set_search is None
        if self._must_reload:
            self._load_with(self._machine.reload_object, snapshot)
            self.reloaded_index = snapshot.index
        self._discard_unused_snapshots()
        self._counters.snapshots += 1
        self._admission.prune_idle_sessions()
        self.last_snapshot_error = ""

    def _discard_unused_snapshots(self) -> None:
        """Those in use are kept, or a slow follower might never receive a complete snapshot."""
        recorded = self._store.snapshot()
        self.superseded_snapshots = [each for each in self._snapshots_in_use() if each.index < recorded.index]
        self._snapshots.discard_except(recorded, *self.superseded_snapshots)

    def discard_superseded_snapshots(self) -> None:
        """Delete the snapshots whose use has ended, unless the store may hold a new one that is not recorded yet."""
        if self._snapshotter.busy or self._pending_snapshot is not None or self._health.halted is not None:
            return
        in_use = self._snapshots_in_use()
        if any(each not in in_use for each in self.superseded_snapshots):
            self._discard_unused_snapshots()

    def _compact(self, snapshot: SnapshotMeta, keep_from: int) -> None:
        """Record ``snapshot``, and delete the entries before ``keep_from`` that no archive or follower needs."""
        first_index = self._store.first_index()
        if self._disk is not None:  # a new node that is sent entry 1 instead of a snapshot would run the constructor
            keep_from = max(keep_from, 2)
        first_for_archive = policy.first_index_for_archive(self._archive, self.pinned_snapshot)
        keep_from = min(keep_from, first_for_archive)
        if self._snapshots.has_files(snapshot):  # a state on disk (invariant 6)
            followers = {node: progress for node, progress in self._raft.progress.items() if node != self._raft.id}
            transfers = self._snapshot_sender.transfers_by_follower
            receiving = {node: transfer.request.snapshot.index for node, transfer in transfers.items()}
            # Beyond the size of the snapshot, sending the snapshot is cheaper than sending the entries.
            max_log_bytes = self._snapshots.size(snapshot)
            first_for_followers = policy.first_index_for_followers(
                followers, receiving, first_index, self._interval_bytes, max_log_bytes
            )
            keep_from = min(keep_from, first_for_followers)
        self._store.compact(snapshot, max(first_index, keep_from))
        self._interval_bytes = {index: size for index, size in self._interval_bytes.items() if index >= keep_from}
        # A snapshot with files shares most of them with the last one, so its size says nothing about its cost.
        saved_bytes = 0 if self._snapshots.has_files(snapshot) else self._snapshots.size(snapshot)
        self._interval.max_bytes = policy.log_limit(self._config, saved_bytes, self._snapshots.free_bytes())

    def close(self) -> None:
        self._snapshotter.close()
