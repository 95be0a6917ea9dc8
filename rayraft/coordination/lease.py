"""The lease of this process: for how long it may trust that the group takes it for alive."""

from __future__ import annotations

import threading

from rayraft.client.uptime import uptime

NEWS_SECONDS = 1.0  # for the news that a process which stood still finds in its sockets


class ProcessLease:
    """A process has what it holds only until ``until``: then the group may give it up (`rayraft.replica.liveness`).

    1. The group gives this process up only after ``until``.
    2. Once that is over, it moves on only after the group was asked what this process still has.
    """

    def __init__(self) -> None:
        self.until = float("inf")
        self._next = self.until
        self._moved = threading.Condition()

    def renew(self, seconds: float | None) -> bool:
        """Note that the group trusts this process for so long from now. None: for ever.

        Return False if the time was over before: find out what this process still has, and call `resume`.
        """
        now = uptime()
        self._next = float("inf") if seconds is None else now + seconds
        if now >= self.until:
            return False
        self.until = self._next
        return True

    def resume(self) -> None:
        """Note that this process knows what it still has."""
        with self._moved:
            self.until = self._next
            self._moved.notify_all()

    def is_over(self) -> bool:
        """Return whether this process may have been given up. It may only have stood still: then wait for the news."""
        if uptime() < self.until:
            return False
        with self._moved:
            return not self._moved.wait_for(lambda: uptime() < self.until, NEWS_SECONDS)
