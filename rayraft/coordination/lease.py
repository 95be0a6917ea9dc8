"""The process lease: how long this process can rely on the group considering it alive."""

from rayraft.client.process.interrupts import SafeCondition
from rayraft.util.uptime import uptime

RENEWAL_GRACE_SECONDS = 1.0  # time for a stalled process to read the poll responses waiting in its sockets


class ProcessLease:
    """Guards what a process holds. After ``expires_at``, the group may declare the process dead.

    See `rayraft.replica.client_liveness` for the group's side.

    1. The group declares this process dead only after ``expires_at``.
    2. An expired lease is extended only after the process has verified its holdings with the group.
    """

    def __init__(self) -> None:
        self.expires_at = float("inf")
        self._next_expiry = self.expires_at
        self._renewed = SafeCondition()

    def renew(self, seconds: float | None) -> bool:
        """Extend the lease to ``seconds`` from now, or indefinitely if ``seconds`` is None.

        Return False if the lease had already expired. The caller must then verify its holdings and call `resume`.
        """
        now = uptime()
        self._next_expiry = float("inf") if seconds is None else now + seconds
        if now >= self.expires_at:
            return False
        self.expires_at = self._next_expiry
        return True

    def resume(self) -> None:
        """Extend an expired lease after the process has verified its holdings."""
        with self._renewed:
            self.expires_at = self._next_expiry
            self._renewed.notify_all()

    def is_expired(self) -> bool:
        """Return whether the lease has expired. Wait briefly for a renewal first, in case the process stalled."""
        if uptime() < self.expires_at:
            return False
        with self._renewed:
            return not self._renewed.wait_for(lambda: uptime() < self.expires_at, RENEWAL_GRACE_SECONDS)
