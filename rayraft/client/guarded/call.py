"""One call of a waiting method, which may be sent several times but takes effect at most once."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from rayraft.client.reads import Reads
from rayraft.client.results import Packet, Result
from rayraft.client.waiting import MIN_REPLY_TIMEOUT_SECONDS
from rayraft.errors import CommandTimeout
from rayraft.machine.calls import without_envelopes
from rayraft.machine.wire.wait_polls import ParkedCall

if TYPE_CHECKING:
    from rayraft.client.redirect import HandleSettings


@dataclass(slots=True, eq=False)
class WaitingCall:
    name: str
    encoded: bytes
    reads: Reads | None
    settings: HandleSettings  # of the handle for the group that owns the call's key
    locate: Callable[[], HandleSettings]  # finds these again after keys have moved; it may block
    deadline: float
    outcome: Packet = field(default_factory=Packet)  # what the caller waits for; it is never sent
    parked: ParkedCall = field(default_factory=lambda: ParkedCall(b""))
    number: int = 0  # in its `WaitingRoom`
    attempt: Result | None = None  # set while the call is in the client's pipeline
    notify: Callable[[WaitingCall], None] = lambda call: None  # makes its room look at it
    line: object = field(init=False)  # the same for equal commands, whatever their fences and idempotency keys

    def __post_init__(self) -> None:
        self.line = without_envelopes(self.encoded) if self.reads is None else object()

    def abandon(self) -> None:
        """End the wait, because the caller was cancelled or interrupted."""
        self.deadline = 0.0
        self.notify(self)

    def reason_to_stop(self) -> BaseException | None:
        """Return the error to fail with if the call must not be sent again."""
        if (owner := self.settings.access.owner) is not None and owner.error is not None:
            return owner.error
        if time.monotonic() < self.deadline:
            return None
        why = f"timed out after {self.settings.timeout_s:g} s" if self.deadline else "was cancelled"
        return CommandTimeout(
            f"{self.name}() {why} while it waited for its guard (when=), and had no effect. To wait longer, use "
            "handle.options(timeout_s=...), which accepts math.inf",
            outcome_known=True,
        )


class WaitingResult(Result):
    """The `Result` of a waiting call. Cancelling a coroutine that awaits it ends the wait."""

    __slots__ = ("_abandon",)

    def __init__(self, call: WaitingCall) -> None:
        # The room reports the timeout, unless an attempt is still without a reply by this time.
        super().__init__(call.outcome, 0, call.settings.timeout_s + MIN_REPLY_TIMEOUT_SECONDS)
        call.outcome.add(call.encoded, self._call_timeout_s)
        call.outcome.close()
        call.outcome.seal()
        self._abandon = call.abandon

    def _block(self) -> Any:
        """Wait for a caller who never sees this object, and so cannot wait again after Ctrl-C."""
        try:
            return self.result()
        finally:
            if not self.done():
                self._abandon()

    def __await__(self) -> Generator[Any, None, Any]:
        try:
            return (yield from super().__await__())
        finally:
            if not self.done() and not self._packet.waiter_count:
                self._abandon()
