"""Finding out that a leader's disk or machine stalls: its heartbeats go on, but nothing else does."""

from __future__ import annotations

from collections import deque

BACKOFF = 5  # windows


class Watchdog:
    """Counts the slow turns of a replica: those in which the disk and the object took longer than ``slow`` seconds.

    One slow turn may be a large command or a passing stall. ``strikes`` of them within ``window`` seconds make the node
    unfit to lead. A stall longer than an election timeout ends its leadership anyway, because no heartbeats are sent.

    1. Where all nodes are slow, as on a busy machine, leadership is not passed on and on: after it was handed over,
       neither of the two nodes hands over again for `BACKOFF` windows.
    2. Only turns of the present leadership count: as a follower the node may have had other work.
    """

    __slots__ = ("_backoff_until", "_strikes", "_window", "slow", "slow_turns")

    def __init__(self, *, slow: float, window: float, strikes: int = 3) -> None:
        self.slow = slow
        self._window = window
        self._strikes = strikes
        self.slow_turns: deque[float] = deque()
        self._backoff_until = 0.0

    def leads(self, now: float, *, handed_over: bool) -> None:
        """Note that the node begins to lead, perhaps because the leader before has handed over to it."""
        self.slow_turns.clear()
        if handed_over:
            self.handed_over(now)

    def turned(self, now: float, took: float) -> None:
        """Note that a turn ended at ``now`` and took ``took`` seconds."""
        if took > self.slow:
            self.slow_turns.append(now)

    def unfit(self, now: float) -> bool:
        turns = self.slow_turns
        while turns and turns[0] < now - self._window:
            turns.popleft()
        return len(turns) >= self._strikes and now >= self._backoff_until

    def handed_over(self, now: float) -> None:
        """Note that this node has handed over, or has tried to."""
        self.slow_turns.clear()
        self._backoff_until = now + BACKOFF * self._window
