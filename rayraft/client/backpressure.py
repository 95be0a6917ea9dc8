"""The limit on the calls that have no answer yet."""

from __future__ import annotations

import threading
from collections.abc import Iterable

from rayraft.client.config import ClientConfig
from rayraft.client.interrupts import wait_for
from rayraft.client.results import Packet


class Backpressure:
    """Counts the calls without an answer, and lets callers wait while there are too many.

    Use it only with ``lock`` held, which `wait` releases while it waits.
    """

    def __init__(self, lock: threading.RLock, config: ClientConfig) -> None:
        self._max_bytes, self._max_calls = config.max_open_bytes, config.max_open_calls
        self._freed = threading.Condition(lock)
        self._callers = 0  # who wait for room
        self.bytes = 0
        self.calls = 0

    def fits(self, size: int) -> bool:
        """Return whether there is room for a call of ``size`` bytes. One above the limit is sent alone."""
        return (self.bytes + size <= self._max_bytes and self.calls < self._max_calls) or self.calls == 0

    def wait(self, timeout_s: float) -> bool:
        """Wait until there is more room. Return False after ``timeout_s`` seconds without any."""
        self._callers += 1
        try:
            return wait_for(self._freed.wait, timeout_s)
        finally:
            self._callers -= 1

    def free(self, packets: Iterable[Packet]) -> None:
        """Make room, because these packets have ended."""
        for packet in packets:
            self.bytes -= packet.size
            self.calls -= len(packet.calls)
        if self._callers:
            self._freed.notify_all()

    def recount(self, packets: Iterable[Packet]) -> None:
        """Count only these packets, and let all callers look again."""
        self.bytes = self.calls = 0
        for packet in packets:
            self.bytes += packet.size
            self.calls += len(packet.calls)
        self._freed.notify_all()
