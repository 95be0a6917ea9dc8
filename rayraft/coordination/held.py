"""The base class for locks, jobs and runs that a process holds until it releases or loses them."""

import threading
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, Protocol

from rayraft.client.handle import Handle
from rayraft.client.process.interrupts import wait_for
from rayraft.client.started import Returnable
from rayraft.client.waiting import LazyCall, WaitGenerator, sync_and_async
from rayraft.coordination.mailbox import Mailbox
from rayraft.errors import LockLost
from rayraft.util.parameters import Duration, normalize_arguments, to_seconds
from rayraft.util.uptime import uptime

MAX_CLOCK_DRIFT = 0.1  # the fraction by which this machine's clock may run slower than the leader's
NO_EXPIRY = float("inf")


class Grant(Protocol):
    """A lock or job that belongs to a workflow run, which records what the workflow learns about it."""

    @property
    def sure_until(self) -> float: ...

    @property
    def is_lost(self) -> bool: ...

    def current_token(self, first: int) -> int: ...

    def observe(self, name: str, check: Callable[[], bool]) -> bool: ...

    def observe_wait(self, wait: Callable[[Callable[[float], bool] | None], bool]) -> bool: ...

    def restart_ttl(self) -> bool: ...

    def release(self, command: str, *args: Any) -> bool: ...


class HoldingRequest(NamedTuple):
    """A workflow's request for a lock or job."""

    coordinator: Handle
    command: str
    place: str
    arguments: Callable[[bool], tuple[Any, ...]]  # those after the ticket, given whether the request may wait
    timeout: float | None
    ttl: float | None
    prepare: Callable[[], WaitGenerator[None]] | None = None  # precedes the request, and is not replayed
    seal_ids: Callable[[list[Any]], list[Any]] = list
    removes: bool = False  # whether the job is acknowledged before it is processed
    size: int = 1  # the number of permits of a lock, as the caller knows it
    amount: int = 1
    is_resizable: bool = False

    @property
    def is_lock(self) -> bool:
        return self.command == "acquire"


def format_fence(coordinator: Handle, place: str, token: int) -> str:
    return f"{coordinator.name}/{place}:{token}"


class OwnershipLostEvent(threading.Event):
    """An event that is also set when the TTL or the lease expires, even if the group is unreachable."""

    def __init__(self, holding: Holding) -> None:
        super().__init__()
        self._holding = holding

    def is_set(self) -> bool:
        return self._holding.is_lost or (self._holding._grant is None and super().is_set())

    @normalize_arguments
    def wait(self, timeout: Duration | None = None) -> bool:
        grant = self._holding._grant
        wait = partial(self._wait, timeout)
        return wait() if grant is None else grant.observe_wait(wait)

    def _wait(self, timeout: Duration | None, pause: Callable[[float], bool] | None = None) -> bool:
        end = NO_EXPIRY if timeout is None else uptime() + to_seconds(timeout)
        while not self.is_set() and (left := end - uptime()) > 0:
            # The deadline may be extended during the wait.
            left = min(left, self._holding.sure_until - uptime(), threading.TIMEOUT_MAX)
            if wait_for(super().wait, left) if pause is None else pause(left):
                return True
        return self.is_set()


class Holding(Returnable):
    """A grant from the coordinator, held until it is released, its TTL expires, or the process exits.

    1. A holding ends exactly once: it is released, finished or lost.
    2. Once the application has received it (`_hand_over`), garbage collection never ends it. Until then it does, so
       that an interrupted request leaves nothing behind.
    3. It stays with the process that acquired it. In a forked child it is lost, and releasing it does nothing.
    4. One that a workflow function acquires belongs to the run instead, and delegates to a `Grant`.
    """

    __slots__ = ("__weakref__", "_grant", "_lost", "_mailbox", "ended", "ticket", "ttl", "until", "was_lost")

    def __init__(self, mailbox: Mailbox, ticket: str, ttl: float | None, requested_at: float) -> None:
        """Count the TTL from ``requested_at``, which is conservative: the group starts counting later."""
        self._mailbox = mailbox
        self._grant: Grant | None = None
        self.ticket = ticket
        self.ttl = ttl
        self.ended = self.was_lost = False
        self._lost: OwnershipLostEvent | None = None
        self._start_ttl(requested_at)
        mailbox.track_holding(self)

    def _delegate_to(self, grant: Grant) -> None:
        self._mailbox.untrack_holding(self.ticket)
        self._grant = grant

    def _hand_over(self) -> None:
        self._mailbox.keep_holding(self)

    def _give_back(self) -> None:
        self._end("put_back")

    def _start_ttl(self, start: float) -> None:
        self.until = NO_EXPIRY if self.ttl is None else start + self.ttl * (1 - MAX_CLOCK_DRIFT)

    @property
    def lost(self) -> threading.Event:
        """An event that is set when ownership may be lost: the TTL expired or this process may be presumed dead."""
        if self._lost is None:
            self._lost = OwnershipLostEvent(self)
            if self.was_lost:  # another thread may have set the flag just now
                self._lost.set()
        return self._lost

    @property
    def sure_until(self) -> float:
        """The time, on the `uptime` clock, until which this process is guaranteed to keep the lock, job or run."""
        if self._grant is not None:
            return self._grant.sure_until
        return min(self.until, self._mailbox.lease.expires_at)

    @property
    def is_lost(self) -> bool:
        if self._mailbox.is_inherited:
            return True
        if (grant := self._grant) is not None:
            return grant.observe("lost", lambda: grant.is_lost)
        if not self.was_lost and not self.ended and self._mailbox.lease.is_expired():
            self.lose()  # the loss is permanent, because the holder may already have stopped its work
            self._mailbox.release_later(self.ticket)
        return self.was_lost or (self.until != NO_EXPIRY and uptime() >= self.until)

    @property
    def is_over(self) -> bool:
        """Whether the holding was released or lost."""
        return self.ended or (self._grant or self).is_lost

    @property
    def in_a_loop(self) -> bool:
        """Always False. Users' stored code may read it."""
        return False

    def update(self, answer: Any) -> None:
        """Apply an update that the group sends after the grant."""

    def lose(self) -> None:
        self.ended = self.was_lost = True
        if self._lost is not None:
            self._lost.set()

    def _end(self, command: str, *args: Any) -> None:
        """Send the command that releases the lock, job or run, without waiting. Later calls do nothing."""
        if self.ended:
            return
        self.ended = True
        if self._grant is None or self._mailbox.is_inherited:
            self._mailbox.post_command(command, self.ticket, *args)
        else:
            self._grant.release(command, *args)

    def __del__(self) -> None:
        if not getattr(self, "ended", True):
            self._mailbox.release_later(self.ticket)

    @sync_and_async
    def renew(self) -> WaitGenerator[None]:
        """Restart the TTL. Raise LockLost if it has already expired."""
        if self.ttl is None:
            return
        requested_at = uptime()
        if self._grant is not None:
            is_renewed = self._grant.observe("renew", self._grant.restart_ttl)
        else:
            is_renewed = not self.is_over and (yield LazyCall(self._mailbox.coordinator.renew, self.ticket, self.ttl))
        if not is_renewed:
            self.lose()
            raise LockLost(
                f"the TTL of {self.ttl} s expired before it was renewed, so another process may have taken over"
            )
        self._start_ttl(requested_at)

    def catch_up(self, asked: float) -> WaitGenerator[None]:
        """Renew the TTL if the grant arrived long after it was requested at ``asked``.

        This process cannot tell when during that wait the group started the TTL.
        """
        if self.ttl is not None and uptime() - asked > self.ttl / 4:
            self._start_ttl(uptime())
            try:
                yield from self.renew.generator()
            except BaseException:  # the caller may keep the exception, which keeps this holding alive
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
