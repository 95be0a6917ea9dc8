"""The sandbox clock."""

import time


class SandboxClock:
    """Real time plus the time that a test has skipped. Changes to the system clock do not affect it."""

    def __init__(self) -> None:
        self.skipped_seconds = 0.0
        self._wall_clock_offset = time.time() - time.monotonic()

    def monotonic(self) -> float:
        return time.monotonic() + self.skipped_seconds

    def now(self) -> float:
        return self._wall_clock_offset + self.monotonic()
