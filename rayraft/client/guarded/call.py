"""One call of a waiting method, which may be sent several times but takes effect at most once."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, NamedTuple

from rayraft.client.reads import Reads
from rayraft.client.results import Packet, Result
from rayraft.client.waiting import MIN_REPLY_TIMEOUT_SECONDS
from rayraft.errors import CommandTimeout
from rayraft.machine.calls import without_envelopes
from rayraft.machine.wire.wait_polls import ParkedCall

if TYPE_CHECKING:
    from rayraft.client.redirect import HandleSettings


class OtherCalls(NamedTuple):
    """How many calls of other methods a client has made so far."""

    commands: int = 0
    queries: int = 0


class Outcome(Packet):
    """What the caller of a waiting method waits for. It is never sent, and it records what the caller did with it."""

    has_outlasted_wait: bool = False  # a caller gave up waiting for it, so this is not a fire-and-forget call
    is_claimed: bool = False  # its result was read, or has gone to another call

    def wait(self, timeout_s: float, position: int = -1) -> bool:
        has_arrived = super().wait(timeout_s, position)
        self.has_outlasted_wait |= not has_arrived
        return has_arrived

    def unsubscribe(self, completed: SimpleQueue[Packet]) -> None:
        self.has_outlasted_wait |= not self.done
        super().unsubscribe(completed)

    def results(self) -> list[Any]:
        with self._lock:
            self.is_claimed = True
        return super().results()

    def revoke(self, error: BaseException) -> bool:
        """Replace the result with an error. Return False if it is too late, because the result was read."""
        with self._lock:
            if self.is_claimed:
                return False
            self.is_claimed = True
            self.error = error
            return True


@dataclass(slots=True, eq=False)
class WaitingCall:
    name: str
    encoded: bytes
    reads: Reads | None
    settings: HandleSettings  # of the handle for the group that owns the call's key
    locate: Callable[[], HandleSettings]  # finds these again after keys have moved; it may block
    deadline: float
    outcome: Outcome = field(default_factory=Outcome)
    parked: ParkedCall = field(default_factory=lambda: ParkedCall(b""))
    number: int = 0  # in its `WaitingRoom`
    attempt: Result | None = None  # set while the call is in the client's pipeline
    on_left: Callable[[WaitingCall], None] = lambda call: None  # tells its room that the caller has left
    has_left: bool = False
    received: list[Any] = field(default_factory=list)  # its result, once it has one
    others_at_start: OtherCalls = field(default_factory=OtherCalls)
    others_at_cancel: OtherCalls | None = None
    line: object = field(init=False)  # the same for equal commands, whatever their fences and idempotency keys

    def __post_init__(self) -> None:
        self.line = without_envelopes(self.encoded) if self.reads is None else object()

    def abandon(self) -> None:
        """End the wait, because the caller was cancelled or interrupted."""
        self.deadline = 0.0
        self.leave()

    def leave(self) -> None:
        """Record that nobody expects the result. Without `abandon`, the call keeps waiting."""
        if not self.has_left:
            self.has_left = True
            self.on_left(self)

    @property
    def is_cancelled(self) -> bool:
        return not self.deadline

    def revoke_result(self) -> bool:
        """Make a cancelled call fail after all, so that another can have its result. Return whether that worked."""
        return self.outcome.revoke(self._timeout_error())

    def reason_to_stop(self) -> BaseException | None:
        """Return the error to fail with if the call must not be sent again."""
        if (owner := self.settings.access.owner) is not None and owner.error is not None:
            return owner.error
        if time.monotonic() < self.deadline:
            return None
        return self._timeout_error()

    def _timeout_error(self) -> CommandTimeout:
        why = "was cancelled" if self.is_cancelled else f"timed out after {self.settings.timeout_s:g} s"
        return CommandTimeout(
            f"{self.name}() {why} while it waited for its guard (when=), and had no effect. To wait longer, use "
            "handle.options(timeout=...), which accepts math.inf",
            outcome_known=True,
        )


class WaitingResult(Result):
    """The `Result` of a waiting call. Cancelling a coroutine that awaits it ends the wait."""

    __slots__ = ("_call",)

    def __init__(self, call: WaitingCall) -> None:
        self._call = call
        # The room reports the timeout, unless an attempt is still without a reply by this time.
        super().__init__(call.outcome, 0, call.settings.timeout_s + MIN_REPLY_TIMEOUT_SECONDS)
        call.outcome.add(call.encoded, self._call_timeout_s)
        call.outcome.close()
        call.outcome.seal()

    def _abandon(self) -> None:
        """End the wait, unless the caller has its outcome or another caller still waits for it."""
        if not self._call.outcome.is_claimed and not self._packet.waiter_count:
            self._call.abandon()

    def _block(self) -> Any:
        """Wait for a caller who never sees this object, and so cannot wait again after Ctrl-C."""
        try:
            return self.result()
        finally:
            self._abandon()

    def __await__(self) -> Generator[Any, None, Any]:
        try:
            return (yield from super().__await__())
        finally:  # the result may have arrived between the cancellation and this line
            self._abandon()

    def __del__(self) -> None:
        if self._call.outcome.has_outlasted_wait and not self._call.outcome.is_claimed:
            self._call.leave()
