"""Exponential backoff. It reads no clock and never sleeps, so event loops and the simulator can use it."""

import random
from dataclasses import dataclass

_RNG = random.SystemRandom()  # unaffected by the application's seed and by forks
_MAX_DOUBLINGS = 64  # a larger power would eventually overflow


@dataclass(slots=True)
class Backoff:
    """A delay in seconds that doubles with each attempt, from ``initial`` up to ``maximum``."""

    initial: float
    maximum: float
    attempts: int = 0
    retry_at: float = float("-inf")  # set by `postpone`

    @property
    def delay(self) -> float:
        return min(self.initial * 2.0 ** min(self.attempts, _MAX_DOUBLINGS), self.maximum)

    def next_delay(self) -> float:
        """Return the delay, and count an attempt."""
        delay, self.attempts = self.delay, self.attempts + 1
        return delay

    def next_jittered(self, rng: random.Random = _RNG, lowest: float = 0.5) -> float:
        """Return a random fraction of `next_delay`, so that processes that failed together do not retry together."""
        return self.next_delay() * rng.uniform(lowest, 1.0)

    def postpone(self, now: float) -> float:
        """Set `retry_at` to one `next_delay` after ``now``, and return that delay."""
        self.retry_at = now + (delay := self.next_delay())
        return delay

    def reset(self) -> None:
        """Return to the initial delay. A retry that is already postponed stays so."""
        self.attempts = 0
