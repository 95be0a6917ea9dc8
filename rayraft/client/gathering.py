"""Waits a moment for callers who were answered together, because they most likely call again together."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf

# How many seconds to wait, in all and for each caller: they are woken one after the other. A call to a node takes some
# milliseconds.
GATHERING_START, GATHERING_EACH, MAX_GATHERING = 0.001, 0.0001, 0.008
ROUNDS_OFF = 32  # answers after which nobody is waited for, once fewer than half of the callers came


@dataclass(slots=True)
class Gathering:
    """Counts the callers who were answered together, and who most likely call again together.

    Their next calls wait until all of them have called, so that one request carries them all.

    1. The waiting ends when all have called, or after a moment that is short compared with a call to a node.
    2. When fewer than half of them have called, the next few rounds wait for nobody: the callers have gone away.
    3. If more calls were answered than callers waited, some callers make many calls in series. ``in_series`` says so
       until the next answers. More calls most likely follow each one, so it should not be sent at once.
    """

    expected: int = 0  # callers who have not called again yet
    until: float = 0.0  # when to stop waiting for them
    called: int = 0  # how many callers were expected at first
    rounds_off: int = 0  # how many of the next rounds wait for nobody
    in_series: bool = False

    def begin(self, callers: int, calls: int, now: float) -> None:
        """Begin a round: ``calls`` calls are answered now, for which ``callers`` callers have waited."""
        self.in_series = calls > max(callers, 1)
        if self.rounds_off:
            self.rounds_off -= 1
        elif callers > 1:
            self.called = self.expected = callers
            self.until = now + min(MAX_GATHERING, GATHERING_START + callers * GATHERING_EACH)

    @property
    def due(self) -> float:
        """When to call `goes_on`."""
        return self.until if self.expected else inf

    def arrived(self) -> bool:
        """Count the call of an expected caller. Return whether that was the last one."""
        self.expected -= 1
        return not self.expected

    def goes_on(self, now: float) -> bool:
        """Return whether to go on waiting for callers."""
        if self.expected and now >= self.until:
            if self.expected > self.called // 2:
                self.rounds_off = ROUNDS_OFF
            self.expected = 0
        return self.expected > 0
