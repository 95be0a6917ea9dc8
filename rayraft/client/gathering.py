"""Coalesce calls: callers that got their replies together are likely to call again together."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf

# Seconds to wait: a base delay, an increment per caller (callers are woken one at a time), and a cap. A call to a node
# takes a few milliseconds.
GATHERING_START, GATHERING_EACH, MAX_GATHERING = 0.001, 0.0001, 0.008
ROUNDS_OFF = 32  # rounds without coalescing after fewer than half of the callers returned


@dataclass(slots=True)
class Gathering:
    """Delays the next calls of callers that got their replies together, so that one request carries them all.

    1. The delay ends when all of them have called again, or after a time that is short compared with a call to a node.
    2. If fewer than half of them call again, the callers have probably left, so the next few rounds have no delay.
    3. If a round completes more calls than it had waiting callers, some callers are pipelining, and ``pipelined`` is
       set until the next round. More calls are then likely to follow each call, so it should not be sent immediately.
    """

    expected: int = 0  # callers that have not called again yet
    until: float = 0.0  # when to stop waiting for them
    called: int = 0  # the number of callers expected at the start of the round
    rounds_off: int = 0  # the number of upcoming rounds without a delay
    in_series: bool = False

    def begin(self, callers: int, calls: int, now: float) -> None:
        """Begin a round after completing ``calls`` calls that had ``callers`` waiting callers."""
        self.in_series = calls > max(callers, 1)
        if self.rounds_off:
            self.rounds_off -= 1
        elif callers > 1:
            self.called = self.expected = callers
            self.until = now + min(MAX_GATHERING, GATHERING_START + callers * GATHERING_EACH)

    @property
    def due(self) -> float:
        """When to call `should_wait` next."""
        return self.until if self.expected else inf

    def arrived(self) -> bool:
        """Count a call from an expected caller. Return whether it was the last one."""
        self.expected -= 1
        return not self.expected

    def goes_on(self, now: float) -> bool:
        """Return whether to keep waiting for callers."""
        if self.expected and now >= self.until:
            if self.expected > self.called // 2:
                self.rounds_off = ROUNDS_OFF
            self.expected = 0
        return self.expected > 0
