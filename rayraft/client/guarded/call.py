"""One call of a waiting method, which may be sent several times but takes effect at most once."""

import asyncio
import logging
import time
from collections.abc import Callable, Generator
from contextlib import suppress
from dataclasses import dataclass, field
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

from rayraft.client.guarded.cancellation import MAX_CANCELLATION_SECONDS, cancellation_requests, postpone_cancellation
from rayraft.client.process.unawaited import record_unawaited
from rayraft.client.reads import Reads
from rayraft.client.results import Packet, Result
from rayraft.client.waiting import MIN_REPLY_TIMEOUT_SECONDS
from rayraft.errors import CommandTimeout
from rayraft.machine.calls import Raised, unwrap_result, without_envelopes
from rayraft.machine.wire.wait_polls import ParkedCall

if TYPE_CHECKING:
    from rayraft.client.redirect import HandleSettings

log = logging.getLogger("rayraft")
MAX_LOGGED_CHARS = 1_000


class Outcome(Packet):
    """What the caller of a waiting method waits for. It is never sent, and it records what the caller did with it."""

    has_outlasted_wait: bool = False  # a caller gave up waiting for it, so this is not a fire-and-forget call
    is_claimed: bool = False  # its result was read

    def wait(self, timeout_s: float, position: int = -1) -> bool:
        has_arrived = super().wait(timeout_s, position)
        self.has_outlasted_wait |= not has_arrived
        return has_arrived

    def unsubscribe(self, completed: SimpleQueue[Packet]) -> None:
        self.has_outlasted_wait |= not self.done
        super().unsubscribe(completed)

    def results(self) -> list[Any]:
        self.is_claimed = True
        return super().results()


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
    on_cancel: Callable[[WaitingCall], None] = lambda call: None  # tells its room to withdraw it
    on_left: Callable[[WaitingCall], None] = lambda call: None  # tells its room that the caller has left
    has_left: bool = False
    received: list[Any] = field(default_factory=list)  # its result, from its arrival until it is logged
    line: object = field(init=False)  # the same for equal commands, whatever their fences and idempotency keys

    def __post_init__(self) -> None:
        self.line = without_envelopes(self.encoded) if self.reads is None else object()

    def cancel(self) -> None:
        """End the wait. An attempt that is on its way to the leader may still take effect."""
        self.deadline = 0.0
        self.on_cancel(self)

    def leave(self) -> None:
        """Record that nobody expects the result. Without `cancel`, the call keeps waiting."""
        if not self.has_left:
            self.has_left = True
            self.on_left(self)

    @property
    def is_cancelled(self) -> bool:
        return not self.deadline

    def log_if_unread(self) -> None:
        """Log the result of a command whose caller has left, at most once. Any thread may call this."""
        try:
            result = self.received.pop()
        except IndexError:
            return
        is_fire_and_forget = result is None and not self.is_cancelled
        if self.outcome.is_claimed or is_fire_and_forget:
            return
        why = (
            "A command that is on its way to the leader cannot be recalled"
            if self.is_cancelled
            else "A call keeps waiting after a timeout of result(), get() or wait_ready(), so wait for it again"
        )
        log.warning(
            f"{self.name}() ran after its caller had stopped waiting, so nobody received its outcome: "
            f"{_describe(result)}. {why}. To give up without an effect, call "
            f"handle.options(timeout=...).{self.name}(), and catch CommandTimeout"
        )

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
    """The `Result` of a waiting call. Cancelling a coroutine that awaits it ends the wait.

    If the command runs all the same, the coroutine gets its result, and is cancelled at its next ``await``.
    """

    __slots__ = ("_call",)

    def __init__(self, call: WaitingCall) -> None:
        self._call = call
        # The room reports the timeout, unless an attempt is still without a reply by this time.
        super().__init__(call.outcome, 0, call.settings.timeout_s + MIN_REPLY_TIMEOUT_SECONDS)
        call.outcome.add(call.encoded, self._call_timeout_s)
        call.outcome.close()
        call.outcome.seal()
        record_unawaited(call.outcome)

    def _abandon(self) -> None:
        """End the wait, unless the caller has its outcome or another caller still waits for it."""
        if not self._call.outcome.is_claimed and not self._packet.waiter_count:
            self._call.cancel()
            self._call.leave()

    def _block(self) -> Any:
        """Wait for a caller who never sees this object, and so cannot wait again after Ctrl-C."""
        try:
            return self.result()
        finally:
            self._abandon()

    def __await__(self) -> Generator[Any, None, Any]:
        task = asyncio.current_task()
        earlier_requests = cancellation_requests(task)
        try:
            return (yield from super().__await__())
        except asyncio.CancelledError:
            if task is None or not (yield from self._runs_despite_cancellation()):
                raise
        except BaseException:  # a timeout, or the coroutine was closed
            self._abandon()
            raise
        postpone_cancellation(task, earlier_requests)
        return self.result()

    def _runs_despite_cancellation(self) -> Generator[Any, None, bool]:
        """Withdraw the command, and return whether it has a result that only this caller can receive."""
        call, outcome = self._call, self._call.outcome
        if outcome.is_claimed or outcome.waiter_count:
            return False
        call.cancel()
        if call.reads is not None:
            return False
        # The room ends a parked call at once, so this takes at most one round trip while the group has a leader.
        deadline = time.monotonic() + min(self._call_timeout_s, MAX_CANCELLATION_SECONDS)
        while not outcome.done:
            arrived: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
            awaiters = outcome.add_awaiters(arrived, self._position, deadline)
            try:
                with suppress(asyncio.CancelledError):  # some libraries repeat a cancellation until the task ends
                    yield from arrived
                    break
            finally:
                awaiters.discard(arrived)
            if time.monotonic() >= deadline:
                break
        if not outcome.done:
            self._abandon()
            return False
        return outcome.error is None

    def __del__(self) -> None:
        if self._call.outcome.has_outlasted_wait and not self._call.outcome.is_claimed:
            self._call.leave()


def _describe(result: Any) -> str:
    """Return the text of a result or an exception. Unpickling and ``repr`` run the user's code, which may fail."""
    with suppress(Exception):
        value = result.error() if type(result) is Raised else unwrap_result(result)
        return repr(value)[:MAX_LOGGED_CHARS]
    return "a value that this process cannot display"
