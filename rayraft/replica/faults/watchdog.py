"""Detects a leader whose disk or machine stalls, so that it sends heartbeats but makes little progress."""

from collections import deque

from rayraft.machine.user_code import is_user_code_running
from rayraft.replica.fragmenting import Fragmenter
from rayraft.replica.keepalive import Keepalive
from rayraft.replica.log_sync import BackgroundSync
from rayraft.replica.shared import Shared
from rayraft.replica.snapshots.transfer import SnapshotSender

LEADERSHIP_TRANSFER_BACKOFF_WINDOWS = 5  # in multiples of the window


class SlowLeaderWatchdog:
    """Counts a replica's slow turns, in which the disk and the object took longer than ``slow`` seconds.

    A single slow turn may be a large command or a transient stall. ``strikes`` of them within ``window`` seconds make
    the node unfit to lead. A slow background sync counts like a slow turn. A turn longer than an election timeout ends
    its leadership anyway, because no heartbeats are sent.

    1. Leadership does not bounce around when all nodes are slow, as on a busy machine. After a transfer, neither of the
       two nodes transfers again for `LEADERSHIP_TRANSFER_BACKOFF_WINDOWS` windows.
    2. Only turns in the current leadership count, because the node may have had other work as a follower.
    """

    __slots__ = ("_backoff_until", "_max_slow_turns", "_window_seconds", "slow_turn_seconds", "slow_turns")

    def __init__(self, *, slow: float, window: float, strikes: int = 3) -> None:
        self.slow_turn_seconds = slow
        self._window_seconds = window
        self._max_slow_turns = strikes
        self.slow_turns: deque[float] = deque()
        self._backoff_until = 0.0

    def on_became_leader(self, now: float, *, handed_over: bool) -> None:
        """Record that the node became the leader, by a leadership transfer if ``handed_over`` is set."""
        self.slow_turns.clear()
        if handed_over:
            self.on_leadership_transfer(now)

    def record_turn(self, now: float, took: float) -> None:
        """Record an event-loop iteration that ended at ``now`` and took ``took`` seconds."""
        if took > self.slow_turn_seconds:
            self.slow_turns.append(now)

    def is_unfit_to_lead(self, now: float) -> bool:
        turns = self.slow_turns
        while turns and turns[0] < now - self._window_seconds:
            turns.popleft()
        return len(turns) >= self._max_slow_turns and now >= self._backoff_until

    def on_leadership_transfer(self, now: float) -> None:
        """Record that this node has transferred leadership, or has tried to."""
        self.slow_turns.clear()
        self._backoff_until = now + LEADERSHIP_TRANSFER_BACKOFF_WINDOWS * self._window_seconds


class StallMonitor:
    """Reports to the watchdog only the stalls that another leader would avoid, and acts on its verdict.

    1. A large request or result excuses a slow turn, because it slows every node. It never excuses a slow sync.
    2. Leadership moves between two large requests, because the next leader would start an incomplete one over.
    3. Nothing counts while user code on another thread competes for the GIL, as the dry run of an upgrade does on all
       nodes. `QueryStalls` decides about a slow query.
    """

    def __init__(
        self,
        shared: Shared,
        watchdog: SlowLeaderWatchdog,
        background_sync: BackgroundSync | None,
        fragmenter: Fragmenter,
        keepalive: Keepalive,
        snapshot_sender: SnapshotSender,
    ) -> None:
        self._watchdog = watchdog
        self._election_timeout = shared.config.raft.election_timeout
        self._raft = shared.raft
        self._fragments = shared.machine.fragments
        self._instance = shared.machine.instance
        self._turn_clock = shared.turn_clock
        self._background_sync = background_sync
        self._fragmenter = fragmenter
        self._keepalive = keepalive
        self._snapshot_sender = snapshot_sender
        self._disk = shared.disk
        self._counters = shared.counters
        self._slow_turn_index = 0  # the applied index when a slow turn last postponed the quorum check
        self._sync_wait = (0.0, 0.0)  # the start of a turn, and its longest wait for a sync

    def record_sync_wait(self, seconds: float) -> None:
        """Record that this turn has waited for the disk."""
        self._sync_wait = max(self._sync_wait, (self._turn_clock.turn_start, seconds))

    def poll_background_sync(self) -> None:
        """Finish the background sync if it is done, and count it as a stall if it is slow."""
        assert self._background_sync is not None
        stalled, slow = self._background_sync.poll(), self._watchdog.slow_turn_seconds
        if stalled > slow:
            now = self._turn_clock.read()
            if now - self._turn_clock.turn_start > slow:  # `end_turn` counts it, so that it counts only once
                self.record_sync_wait(stalled)
            else:
                self._record_stall(now, stalled)

    def end_turn(self, *, was_leader: bool) -> None:
        """Transfer leadership if this leader's disk or machine is too slow."""
        now = self._turn_clock.read()
        took = now - self._turn_clock.turn_start
        leading, applied = self._raft.leading, self._raft.log.applied
        if leading is not None and took > self._watchdog.slow_turn_seconds and applied > self._slow_turn_index:
            # A slow command, such as one that resizes a large dict, also silences the followers.
            leading.quorum_checked_at = now + min(took, self._election_timeout)
            self._slow_turn_index = applied
        fragmenter, (turn_start, sync_wait) = self._fragmenter, self._sync_wait
        if not (fragmenter.queue or self._keepalive.has_run or self._fragments.received):
            self._record_stall(now, took)
        elif turn_start == self._turn_clock.turn_start:
            self._record_stall(now, sync_wait)
        self._sync_wait, fragmenter.holds_next_request = (0.0, 0.0), False
        if self._background_sync is not None and took > self._watchdog.slow_turn_seconds:
            self._background_sync.restart_timer()
        if self._snapshot_sender.transfers_by_follower and not self._instance.is_in_memory:
            return  # the next leader has other files and would start over, so a long transfer might never finish
        if not (was_leader and self._watchdog.is_unfit_to_lead(now)):
            return
        if fragmenter.is_within_request:
            fragmenter.holds_next_request = True
        elif self._raft.transfer_to_best_follower():
            self._watchdog.on_leadership_transfer(now)
            self._counters.handed_over += 1

    def _record_stall(self, now: float, took: float) -> None:
        if took <= self._watchdog.slow_turn_seconds or is_user_code_running():
            return
        # All nodes flush and compact the same rows, so another leader would be just as slow.
        if not (self._disk and self._disk.database.has_worked_in_background()):
            self._watchdog.record_turn(now, took)
            self._fragmenter.window.in_flight.clear()  # their delay says nothing about the network
