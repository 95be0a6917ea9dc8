"""Log compaction (§7): the state is saved now and then, and the entries before it are deleted from the log."""

from __future__ import annotations

import gc
import logging
from collections import deque
from collections.abc import Sequence

from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.quorum import UNBOUNDED
from rayraft.raft.raft import Raft
from rayraft.raft.types import RECORD_BYTES, Entry, HardState, SnapshotMeta
from rayraft.replica.admission import Admission
from rayraft.replica.applying import Applying
from rayraft.replica.config import ReplicaConfig
from rayraft.replica.divergence_check import StateCheck
from rayraft.replica.health import StateHealth
from rayraft.replica.pausing import ApplyPause
from rayraft.replica.snapshotter import ForkSnapshotter, RetryWithoutFork, SnapshotNotSaved, Snapshotter
from rayraft.replica.status import Counters
from rayraft.replica.transfer import SnapshotSender
from rayraft.storage.protocol import LogStore, SnapshotStore

log = logging.getLogger("rayraft")
LARGE_SNAPSHOT = 8 << 20  # bytes; from here on, freeing the old state first is worth a full garbage collection


class Compaction:
    """The snapshots that one node's log begins with: its own, and those that came from other nodes.

    1. Entries are deleted only when a later snapshot is durable and the log's store has recorded it; only then is the
       previous snapshot deleted.
    2. No snapshot is taken of a state that is known to be wrong.
    3. If states are compared, a snapshot is recorded, and so sent to others, only after a comparison at its index or
       later has confirmed this node's state (`StateCheck.checked`). So a wrong state does not spread, a restart begins
       from a right one, and the log has everything since. The exception: the next snapshot is due and there was no
       verdict yet.
    4. One snapshot is saved at a time, or one waits to be recorded: recording it deletes all others.
    """

    def __init__(
        self,
        config: ReplicaConfig,
        raft: Raft,
        machine: ReplicatedMachine,
        store: LogStore,
        snapshots: SnapshotStore,
        snapshotter: Snapshotter,
        health: StateHealth,
        pause: ApplyPause,
        applying: Applying,
        state_check: StateCheck,
        sender: SnapshotSender,
        admission: Admission,
        counters: Counters,
    ) -> None:
        self._config, self._raft, self._machine = config, raft, machine
        self._store, self._snapshots, self._snapshotter = store, snapshots, snapshotter
        self._health, self._pause, self._applying, self._state_check = health, pause, applying, state_check
        self._sender, self._admission, self._counters = sender, admission, counters
        # The sizes of the last applied entries, which follow one another up to the last one.
        self._sizes = deque[int](maxlen=config.snapshot_trailing)
        self._due_after, self._bytes_since = self._staggered_start()
        # The index of the last attempt to save the state, or of the snapshot that it came from.
        self._tried_at = store.snapshot().index
        self._ordered = False
        self._handed_over = False  # it has tried to, for the snapshot that is due
        self._keep_from = 0  # the log's first index once the snapshot that is being saved is durable
        self._candidate: SnapshotMeta | None = None  # durable, and recorded only when it is checked
        self.has_work = True  # whether `compact_if_due` may have something to do
        self.error = ""  # why the last snapshot could not be saved, or received from another node

    def _staggered_start(self) -> tuple[int, int]:
        """Return after how many entries the first snapshot is due, and how many bytes count as applied already.

        Each member begins at another point of the interval, so that they do not all save their states at one moment.
        """
        config, members = self._config, sorted(self._raft.configuration.members())
        if self._raft.id not in members:
            return config.snapshot_entries, 0
        share = members.index(self._raft.id) / len(members)
        return max(1, round((1 - share) * config.snapshot_entries)), int(share * config.snapshot_bytes)

    # --- news from the replica ----------------------------------------------------------------------------------------

    def applied(self, entries: Sequence[Entry]) -> None:
        """Count the next entries, which were applied."""
        for entry in entries:
            size = len(entry.data) + RECORD_BYTES
            self._bytes_since += size
            self._sizes.append(size)
        applied = entries[-1].index - self._tried_at
        if applied >= self._due_after or self._bytes_since >= self._config.snapshot_bytes:
            self.has_work = True

    def replaced(self, index: int) -> None:
        """Note that the state now comes from a snapshot of ``index`` and the entries after it."""
        self._tried_at, self.has_work = max(self._tried_at, index), True

    def drop_unrecorded(self) -> None:
        """Drop a snapshot that is not recorded yet, because the state is wrong."""
        self._candidate, self._ordered = None, False

    # --- snapshots from which the state comes -------------------------------------------------------------------------

    def load(self, snapshot: SnapshotMeta) -> None:
        """Replace the state by that of ``snapshot``, which is recorded, and delete all others."""
        if snapshot.index:
            state = self._snapshots.load(snapshot)
            self._pause.wait()
            if self._snapshots.size(snapshot) >= LARGE_SNAPSHOT:
                self._machine.machine.discard_state()
                gc.collect()
            self._applying.restore(state, snapshot.index)
        self._snapshots.discard_except(snapshot)

    def adopt(self, snapshot: SnapshotMeta) -> None:
        """Replace the state by another node's ``snapshot``. The log has its entries, and stays."""
        keep_from = snapshot.index + 1 - self._config.snapshot_trailing
        self._store.compact(snapshot, max(self._store.first_index(), keep_from))
        self.load(snapshot)

    def install(self, snapshot: SnapshotMeta, hard_state: HardState, *, bare: bool) -> None:
        """Replace state and log by the leader's ``snapshot``. A ``bare`` one, for a witness, came without data."""
        if bare:
            self._snapshots.save(snapshot, self._machine.save)  # an empty state: a restart loads the snapshot
        # Entries after the snapshot may be committed already, but they are written later: until then the stored commit
        # index must not include them.
        self._store.install(snapshot, HardState(hard_state.term, hard_state.vote, snapshot.index))
        if bare:
            self._snapshots.discard_except(snapshot)
        else:
            self.load(snapshot)
        self._candidate, self._bytes_since, self.error = None, 0, ""
        self._sizes.clear()
        self._counters.snapshots_installed += 1

    # --- when a snapshot is due ---------------------------------------------------------------------------------------

    @property
    def saving(self) -> bool:
        return self._snapshotter.busy or self._ordered

    @property
    def busy(self) -> bool:
        """Return whether `compact_if_due` has something to do soon, even if nothing comes in."""
        return self.has_work and (self._snapshotter.busy or self._wants())

    @property
    def unchecked(self) -> int:
        """Return the index of the snapshot that waits for a comparison of states; 0 if none does."""
        return self._candidate.index if self._candidate is not None else 0

    def _due(self) -> bool:
        entries = self._raft.log.applied - self._tried_at
        return entries >= self._due_after or (entries > 0 and self._bytes_since >= self._config.snapshot_bytes)

    def _wants(self) -> bool:
        return self._health.halted is None and (self._ordered or self._due())

    def _may_save(self) -> bool:
        """Return whether saving can begin. A leader prepares first, because everyone waits while it is copied."""
        free = not self._snapshotter.busy and self._raft.apply_limit == UNBOUNDED
        return free and (not self._raft.is_leader or (not self._hands_over() and self._snapshotter.prepare()))

    def _hands_over(self) -> bool:
        """Transfer leadership before a long pause, once per snapshot; return whether that is under way.

        Not for a snapshot that was ordered: a node may wait for the leader's, and all may have got the same order.
        """
        snapshotter = self._snapshotter
        may = not (self._handed_over or self._ordered)
        if may and isinstance(snapshotter, ForkSnapshotter) and snapshotter.pauses_long():
            self._handed_over = True
            self._raft.hand_over()
        return self._handed_over and bool(self._raft.transferring)

    # --- taking and recording snapshots -------------------------------------------------------------------------------

    def order(self) -> None:
        """Have a snapshot taken as soon as that is prepared."""
        self._ordered, self.has_work = self._health.halted is None, True

    def compact_if_due(self) -> None:
        """Save the state when that is due, and cut the log when that is done."""
        try:
            if self._snapshotter.busy or self._candidate is not None:
                self._record_if_checked()
            if self._wants() and self._may_save():
                if self._due():
                    self._record()  # without a verdict for so long: the log must not grow for ever
                self.begin_snapshot()
        except RetryWithoutFork:
            self._tried_at, self._due_after = self._store.snapshot().index, 1
        except SnapshotNotSaved as error:  # the log is complete without it; the next attempt is when one is due
            if not self.error:
                log.warning("node %d: %s", self._raft.id, error)
            self.error = str(error)
        self.has_work = self._ordered or self._candidate is not None or self._snapshotter.busy or self._due()

    def begin_snapshot(self) -> None:
        """Begin to save the state as it is. Raise SnapshotNotSaved."""
        self._ordered, self._handed_over, self.has_work = False, False, True
        index = self._raft.log.applied
        term = self._raft.log.term(index)
        members = self._raft.log.configurations.at(index)
        if self._snapshotter.busy or self._health.halted is not None:
            return
        if term is None or index <= self._store.snapshot().index or index == self.unchecked:
            return
        if not members.voters:  # a node that has just joined must first learn the members from the log
            return
        self._candidate = None
        self._bytes_since, self._tried_at = 0, index
        self._due_after = self._config.snapshot_entries
        self._keep_from = index + 1 - self._trailing()
        reader = self._snapshotter.begin(SnapshotMeta(index, term, members), self._machine.save)
        self._pause.during(reader, index)

    def _trailing(self) -> int:
        """Return how many entries stay in the log, so that a follower a little behind needs no snapshot."""
        count, room = 0, self._config.snapshot_trailing_bytes
        for size in reversed(self._sizes):
            room -= size
            if room < 0:
                break
            count += 1
        return count

    def _record_if_checked(self) -> None:
        """Record a snapshot that is durable and checked."""
        done = self._snapshotter.poll() if self._snapshotter.busy else None
        if done is not None and self._health.halted is None:
            self._candidate = done
        if not self._config.digest_entries or self.unchecked <= self._state_check.checked:
            self._record()

    def record_for(self, index: int) -> None:
        """Record the snapshot that waits, for a node that needs one of ``index`` or later.

        The comparison found too few equal states to confirm it, but it did not find this node wrong.
        """
        if index <= self.unchecked <= self._state_check.settled:
            self._record()

    def _record(self) -> None:
        """Record the snapshot that waits, and cut the log."""
        done, self._candidate = self._candidate, None
        if done is None or done.index <= self._store.snapshot().index:
            return
        self._store.compact(done, max(self._store.first_index(), min(self._keep_from, done.index + 1)))
        if not self._sender.outgoing:  # else a slow follower would never get a whole one
            self._snapshots.discard_except(done)
        self._counters.snapshots += 1
        self._admission.prune()
        self.error = ""

    def close(self) -> None:
        self._snapshotter.close()
