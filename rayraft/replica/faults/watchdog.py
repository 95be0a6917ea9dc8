"""Detects a leader whose disk or machine stalls, so that it sends heartbeats but makes little progress."""

from __future__ import annotations

from collections import deque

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
