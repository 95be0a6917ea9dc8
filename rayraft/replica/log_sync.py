"""Syncs the log in the background when an inline sync would hold up heartbeats and reads."""

from rayraft.raft.ready import Ready
from rayraft.raft.types import total_entry_size
from rayraft.replica.shared import Shared
from rayraft.replica.tracing import Tracing
from rayraft.storage.protocol import BackgroundSyncStore

# A handoff costs two thread wake-ups, which a fast sync does not repay. Durations between the two change nothing.
FAST_SYNC_SECONDS, SLOW_SYNC_SECONDS = 0.001, 0.0015
# A slow sync adds 1 to the score. A fast one counts for more, because preemption only ever makes a sync look slower.
BACKGROUND_SCORE, FAST_SYNC_WEIGHT = 8, 3
# A background sync's duration includes a wait for the GIL. If that may explain it, an occasional sync is timed inline.
MAX_GIL_WAIT_SECONDS, PROBE_INTERVAL_SYNCS = 0.02, 256
LARGE_WRITE_BYTES = 1 << 20  # a write of this size is slow on any disk
MIN_DISK_BYTES_PER_SECOND = 10 << 20  # the time that a write takes at this rate does not count as a stall
FORCE_BACKGROUND_ENV_VAR = "RAYRAFT_TEST_BACKGROUND_SYNC"  # lets chaos runs reach the thread on a fast disk


class SyncPolicy:
    """Decides from the durations of recent syncs whether the next one runs in the background."""

    __slots__ = ("_is_disk_slow", "_is_forced", "_syncs_since_probe", "prefers_background", "score")

    def __init__(self) -> None:
        self.prefers_background = self._is_disk_slow = self._is_forced = False
        self.score = self._syncs_since_probe = 0

    def force_background(self) -> None:
        self.prefers_background = self._is_forced = True

    def record(self, seconds: float) -> None:
        """Record a sync. While ``score`` is 0, only slow ones need to be recorded."""
        if self._is_forced:
            return
        if seconds < FAST_SYNC_SECONDS:
            self.score = max(self.score - FAST_SYNC_WEIGHT, 0)
        else:
            self.score = min(self.score + (seconds > SLOW_SYNC_SECONDS), BACKGROUND_SCORE)
            is_doubtful = seconds < MAX_GIL_WAIT_SECONDS
            self._syncs_since_probe = self._syncs_since_probe + is_doubtful if self.prefers_background else 0
        if self.score in (0, BACKGROUND_SCORE):
            self._is_disk_slow = self.score > 0
        self.prefers_background = self._is_disk_slow and self._syncs_since_probe < PROBE_INTERVAL_SYNCS


class BackgroundSync:
    """Starts a background sync, and reports its completion to the core.

    The event loop waits for a sync that is overdue by an election timeout. A node with a hung disk therefore goes
    silent: it loses leadership, and no longer counts as responsive.
    """

    def __init__(self, shared: Shared, store: BackgroundSyncStore, tracing: Tracing, policy: SyncPolicy) -> None:
        self._raft = shared.raft
        self._store = store
        self._clock = shared.clock
        self._tracing = tracing
        self._policy = policy
        self._durations = shared.latencies.sync
        self._send = shared.send
        self._written_bytes = 0
        self._due_at = 0.0

    def start(self, ready: Ready) -> None:
        """Start syncing the entries of ``ready``, which are written, and strip it of all that must wait for them."""
        self._written_bytes = total_entry_size(ready.entries)
        self._due_at = self._clock() + self._written_bytes / MIN_DISK_BYTES_PER_SECOND
        self._store.start_sync()
        self._raft.defer_sync(ready)
        if self._tracing.active:
            self._tracing.on_sync_started()

    def restart_timer(self) -> None:
        """Do not blame the disk for the time so far, because a long turn may have kept the GIL from the sync thread."""
        self._due_at = max(self._due_at, self._clock())

    def poll(self) -> float:
        """Finish the sync if it is done or must be waited for. Raise DiskFailed.

        Return for how long a finished sync had stalled before this turn, or 0.
        """
        raft = self._raft
        overdue = raft.now - self._due_at
        if self._store.is_syncing and not raft.is_blocked_by_sync and overdue < raft.config.election_timeout:
            return 0.0
        seconds = self._store.finish_sync()
        if self._tracing.active:
            self._tracing.on_sync_finished()
        if acknowledgments := raft.on_synced():
            self._send(acknowledgments)
        self._durations.add(seconds)
        if self._written_bytes < LARGE_WRITE_BYTES:
            self._policy.record(seconds)
        return min(overdue, seconds)
