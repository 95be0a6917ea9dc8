"""Coalesce calls: callers that got their replies together are likely to call again together."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf

# Seconds to wait: a base delay, an increment per caller (callers are woken one at a time), and a cap. A call to a node
# takes a few milliseconds.
BASE_DELAY_SECONDS, DELAY_PER_CALLER_SECONDS, MAX_DELAY_SECONDS = 0.001, 0.0001, 0.008
COOLDOWN_ROUNDS = 32  # rounds without coalescing after fewer than half of the callers returned


@dataclass(slots=True)
class Coalescer:
    """Delays the next calls of callers that got their replies together, so that one request carries them all.

    1. The delay ends when all of them have called again, or after a time that is short compared with a call to a node.
    2. If fewer than half of them call again, the callers have probably left, so the next few rounds have no delay.
    3. If a round completes more calls than it had waiting callers, some callers are pipelining, and ``pipelined`` is
       set until the next round. More calls are then likely to follow each call, so it should not be sent immediately.
    """

    expected_callers: int = 0  # callers that have not called again yet
    deadline: float = 0.0  # when to stop waiting for them
    initial_expected_callers: int = 0  # the number of callers expected at the start of the round
    cooldown_rounds: int = 0  # the number of upcoming rounds without a delay
    pipelined: bool = False

    def begin_round(self, callers: int, calls: int, now: float) -> None:
        """Begin a round after completing ``calls`` calls that had ``callers`` waiting callers."""
        self.pipelined = calls > max(callers, 1)
        if self.cooldown_rounds:
            self.cooldown_rounds -= 1
        elif callers > 1:
            self.initial_expected_callers = self.expected_callers = callers
            self.deadline = now + min(MAX_DELAY_SECONDS, BASE_DELAY_SECONDS + callers * DELAY_PER_CALLER_SECONDS)

    @property
    def next_check_at(self) -> float:
        """Return the time at which to call `should_wait` again."""
        return self.deadline if self.expected_callers else inf

    def count_call(self) -> bool:
        """Count a call from an expected caller. Return whether it was the last one."""
        self.expected_callers -= 1
        return not self.expected_callers

    def should_wait(self, now: float) -> bool:
        """Return whether to keep waiting for callers."""
        if self.expected_callers and now >= self.deadline:
            if self.expected_callers > self.initial_expected_callers // 2:
                self.cooldown_rounds = COOLDOWN_ROUNDS
            self.expected_callers = 0
        return self.expected_callers > 0
