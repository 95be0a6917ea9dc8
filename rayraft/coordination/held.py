"""What a process has got from a coordinator, until it gives that back or loses it."""

from __future__ import annotations

import threading
from typing import Any

from rayraft.client.interrupts import wait_for
from rayraft.client.uptime import uptime
from rayraft.client.waiting import Calling, Steps, both
from rayraft.coordination.mailbox import Mailbox
from rayraft.errors import LockLost

MAX_DRIFT = 0.01  # by how much the clock of this machine may go slower than that of the leader
NEVER = float("inf")


class Lost(threading.Event):
    """An event that is also set when the time is over, even if nobody can be asked."""

    def __init__(self, holding: Holding) -> None:
        super().__init__()
        self._holding = holding

    def is_set(self) -> bool:
        return super().is_set() or self._holding.is_lost

    def wait(self, timeout: float | None = None) -> bool:
        end = NEVER if timeout is None else uptime() + timeout
        while not self.is_set() and (left := end - uptime()) > 0:
            left = min(left, self._holding.sure_until - uptime(), threading.TIMEOUT_MAX)  # which may move meanwhile
            if wait_for(super().wait, left):
                return True
        return self.is_set()


class Holding:
    """Something that this process has until it gives it back, its time is over, or the process ends.

    1. It is ended once: given back, finished or lost.
    2. It is given back when nobody refers to it any more.
    """

    __slots__ = ("__weakref__", "_lost", "_mailbox", "ended", "ticket", "ttl", "until", "was_lost")

    def __init__(self, mailbox: Mailbox, ticket: str, ttl: float | None, asked: float) -> None:
        """``asked`` is when this process has asked for it: its time to live began later."""
        self._mailbox = mailbox
        self.ticket = ticket
        self.ttl = ttl
        self.ended = self.was_lost = False
        self._lost: Lost | None = None
        self._live_from(asked)
        mailbox.hold(self)

    def _live_from(self, moment: float) -> None:
        self.until = NEVER if self.ttl is None else moment + self.ttl * (1 - MAX_DRIFT)

    @property
    def lost(self) -> threading.Event:
        """Is set when somebody else may have it: its time is over, or this process may have been taken for dead."""
        if self._lost is None:
            self._lost = Lost(self)
            if self.was_lost:  # perhaps just now, in another thread
                self._lost.set()
        return self._lost

    @property
    def sure_until(self) -> float:
        """Until when nobody else can have it, as far as is known now."""
        return min(self.until, self._mailbox.lease.until)

    @property
    def is_lost(self) -> bool:
        if not self.was_lost and not self.ended and self._mailbox.lease.is_over():
            self.lose()  # for good: whoever was told so may have stopped
            self._mailbox.release_later(self.ticket)
        return self.was_lost or (self.until != NEVER and uptime() >= self.until)

    @property
    def is_over(self) -> bool:
        """Whether it was given back, or is lost."""
        return self.ended or self.is_lost

    @property
    def in_a_loop(self) -> bool:
        """Nothing needs this any more, but a release has shown it."""
        return False

    def update(self, answer: Any) -> None:
        """Take what the group says about it after it was granted."""

    def lose(self) -> None:
        self.ended = self.was_lost = True
        if self._lost is not None:
            self._lost.set()

    def _end(self, command: str, *args: Any) -> None:
        """Send what ends it. This does not wait for the answer, and does nothing the second time."""
        if self.ended:
            return
        self.ended = True
        self._mailbox.post(command, self.ticket, *args)

    def __del__(self) -> None:
        if not getattr(self, "ended", True):
            self._mailbox.release_later(self.ticket)

    @both
    def renew(self) -> Steps[None]:
        """Begin its time to live anew. Raises LockLost if that was over."""
        if self.ttl is None:
            return
        asked = uptime()
        if self.is_over or not (yield Calling(self._mailbox.coordinator.renew, self.ticket, self.ttl)):
            self.lose()
            raise LockLost(f"its {self.ttl} s were over before it was renewed, so somebody else may have it")
        self._live_from(asked)

    def catch_up(self, asked: float) -> Steps[None]:
        """Renew it if it may have been granted long after ``asked``: nobody knows when its time began."""
        if self.ttl is not None and uptime() - asked > self.ttl / 4:
            self._live_from(uptime())
            try:
                yield from self.renew.steps()
            except BaseException:  # which may be kept, and this with it
                self._end("leave")
                raise

    def __enter__(self) -> Any:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._end("leave")

    async def __aenter__(self) -> Any:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.__exit__(kind, error, trace)
