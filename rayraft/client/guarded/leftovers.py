"""The results of waiting commands whose callers have left. Each goes to an equal call, or else to the log."""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from typing import Any, NamedTuple

from rayraft.client.guarded.call import WaitingCall
from rayraft.machine.calls import KEYED_CALL_METHOD, Raised, decode_msgpack_call, unwrap_result
from rayraft.machine.idempotency import ACTOR_KEYS

log = logging.getLogger("rayraft")
KEEP_SECONDS = 1.0  # a result may be a lease or a permit, which goes stale
MAX_LOGGED_CHARS = 1_000
_CANCELLED_ADVICE = (
    "A command that is on its way to the leader cannot be cancelled. To give up without an effect, call "
    "handle.options(timeout=...).%s(), and catch CommandTimeout"
)
_DROPPED_ADVICE = (
    "A call keeps waiting after a timeout of result(), get() or wait_ready(). Wait for the same Result again, or call "
    "handle.options(timeout=...).%s(), and catch CommandTimeout"
)


class Leftover(NamedTuple):
    result: Any
    expires_at: float


class Leftovers:
    """Keeps a result for a moment, because a caller who polls repeats its call at once.

    A later call can stand in for a cancelled one only if the object cannot tell them apart. So it needs the same
    arguments, fence and idempotency key, and no other command may lie between the two: that command may have undone
    the first call, as the ``release`` in a ``finally`` block does. A command without a result is called for its
    effect, so no query may lie between them either: its caller may have seen that effect, and want a second one.

    1. A result reaches at most one caller. Its original caller may still read it, until another call takes it.
    2. A result that reaches no caller is logged, by `expire` or `drop_all`.
    """

    def __init__(self) -> None:
        self._kept: dict[WaitingCall, Leftover] = {}  # oldest first

    def __bool__(self) -> bool:
        return bool(self._kept)

    def add(self, call: WaitingCall, result: Any) -> None:
        """Take the result of a call whose caller has left."""
        is_fire_and_forget = result is None and not call.is_cancelled
        if call.reads is None and not is_fire_and_forget:
            self._kept.setdefault(call, Leftover(result, time.monotonic() + KEEP_SECONDS))

    def take_for(self, heir: WaitingCall) -> Leftover | None:
        """Remove and return the oldest result that may go to this call, which must have no attempt in flight."""
        now = time.monotonic()
        for call, leftover in [*self._kept.items()]:
            is_usable = now < leftover.expires_at and type(leftover.result) is not Raised
            if is_usable and _can_stand_in(heir, call, leftover) and call.revoke_result():
                return self._kept.pop(call, leftover)
        return None

    def expire(self) -> None:
        now = time.monotonic()
        for call, leftover in [*self._kept.items()]:
            if now >= leftover.expires_at:
                self._drop(call)

    def drop_all(self) -> None:
        """Log every result. Any thread may call this."""
        for call in [*self._kept]:
            self._drop(call)

    def _drop(self, call: WaitingCall) -> None:
        leftover = self._kept.pop(call, None)
        if leftover is None or call.outcome.is_claimed:
            return
        advice = _CANCELLED_ADVICE if call.is_cancelled else _DROPPED_ADVICE
        text = f"%s() ran after its caller had stopped waiting, so nobody received its outcome: %s. {advice}"
        log.warning(text, call.name, _describe(leftover.result), call.name)

    def check_invariants(self) -> None:
        assert all(call.has_left for call in [*self._kept]), "1: a caller who waits keeps its result"


def _can_stand_in(heir: WaitingCall, call: WaitingCall, leftover: Leftover) -> bool:
    at_cancel = call.others_at_cancel
    if at_cancel is None or heir.others_at_start.commands > at_cancel.commands:
        return False
    if leftover.result is None and heir.others_at_start.queries > at_cancel.queries:
        return False
    return heir.line == call.line and _without_actor_key(heir.encoded) == _without_actor_key(call.encoded)


def _without_actor_key(encoded: bytes) -> bytes:
    """Remove the key that `as_actor` gives each call, because the caller has not asked for it."""
    call = decode_msgpack_call(encoded)
    has_actor_key = type(call) is list and call[:2] == [KEYED_CALL_METHOD, ACTOR_KEYS]
    return call[-1] if has_actor_key else encoded


def _describe(result: Any) -> str:
    """Return the text of a result or an exception. Unpickling and ``repr`` run the user's code, which may fail."""
    with suppress(Exception):
        value = result.error() if type(result) is Raised else unwrap_result(result)
        return repr(value)[:MAX_LOGGED_CHARS]
    return "a value that this process cannot display"
