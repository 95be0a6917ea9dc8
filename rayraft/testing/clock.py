"""The clock of a sandbox."""

from __future__ import annotations

import time


class SandboxClock:
    """Runs in real time, plus what a test has skipped. Setting the system's clock does not affect it."""

    def __init__(self) -> None:
        self.skipped = 0.0
        self._epoch = time.time() - time.monotonic()

    def monotonic(self) -> float:
        return time.monotonic() + self.skipped

    def now(self) -> float:
        return self._epoch + self.monotonic()
