"""The process lease: how long this process can rely on the group considering it alive."""

from __future__ import annotations

import threading

from rayraft.client.uptime import uptime

NEWS_SECONDS = 1.0  # time for a stalled process to read the poll responses waiting in its sockets


class ProcessLease:
    """Guards what a process holds. After ``expires_at``, the group may declare the process dead.

    See `rayraft.replica.liveness` for the group's side.

    1. The group declares this process dead only after ``expires_at``.
    2. An expired lease is extended only after the process has verified its holdings with the group.
    """

    def __init__(self) -> None:
        self.until = float("inf")
        self._next = self.until
        self._moved = threading.Condition()

    def renew(self, seconds: float | None) -> bool:
        """Extend the lease to ``seconds`` from now, or indefinitely if ``seconds`` is None.

        Return False if the lease had already expired. The caller must then verify its holdings and call `resume`.
        """
        now = uptime()
        self._next = float("inf") if seconds is None else now + seconds
        if now >= self.until:
            return False
        self.until = self._next
        return True

    def resume(self) -> None:
        """Extend an expired lease after the process has verified its holdings."""
        with self._moved:
            self.until = self._next
            self._moved.notify_all()

    def is_over(self) -> bool:
        """Return whether the lease has expired. Wait briefly for a renewal first, in case the process stalled."""
        if uptime() < self.until:
            return False
        with self._moved:
            return not self._moved.wait_for(lambda: uptime() < self.until, NEWS_SECONDS)
