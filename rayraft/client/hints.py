"""Helpful errors for idioms that work with Ray, futures or plain objects but not with rayraft."""

import dis
import signal
import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Collection
from types import FrameType
from typing import Any, NoReturn

from rayraft.errors import BadCall
from rayraft.machine.pickling.arguments import CallTooLarge

CACHE_OPCODE = 0  # the opcode of the inline cache entries after an instruction
GET_AWAITABLE = dis.opmap["GET_AWAITABLE"]
WAIT_HINT = "use result.result(timeout=...) to wait for the value, or `await result` in a coroutine"
WAIT_FOR_MANY_HINT = (
    "use rayraft.get(results) or rayraft.wait_ready(results) to wait for several, or `await asyncio.gather(*results)`"
)
RAY_HINT = "rayraft.get and rayraft.wait_ready replace ray.get and ray.wait"
FUTURE_ATTRIBUTES = frozenset({"_condition", "_state", "add_done_callback", "_asyncio_future_blocking"})


def batch_command(add: Callable[..., Any], name: str) -> Callable[..., Any]:
    """Give the function that adds a command to a batch a ``remote`` that says what to write instead."""

    def remote(*_: Any, **__: Any) -> NoReturn:
        raise BadCall(f"a batch has no .remote: write batch.{name}(...), which returns a Result without waiting")

    vars(add)["remote"] = remote
    return add


class UsageHintMeta(type):
    """A metaclass that adds a usage hint to a class's repr, which is all that ``ray.get(result)`` reports."""

    def __repr__(cls) -> str:
        return f"<class '{cls.__module__}.{cls.__qualname__}'> (not an ObjectRef: {WAIT_HINT}. {RAY_HINT})"


def missing_attribute_error(name: str) -> AttributeError:
    """Return the error for a missing `Result` attribute, such as those that `concurrent.futures.wait` expects."""
    if name in FUTURE_ATTRIBUTES:
        return AttributeError(f"a rayraft Result is not a concurrent.futures or asyncio future: {WAIT_FOR_MANY_HINT}")
    return AttributeError(
        f"a rayraft Result has no attribute {name!r}: {WAIT_HINT}. result.done() checks whether it is ready"
    )


def reject_await(frame: FrameType, method: str) -> None:
    """Raise BadCall if ``frame`` awaits the value of a blocking call, as in ``await handle.put(1)``.

    Check this before sending the call. Otherwise a user who retries after the error would apply the command twice.
    """
    next_opcodes = frame.f_code.co_code[frame.f_lasti + 2 :: 2]
    if next((code for code in next_opcodes if code != CACHE_OPCODE), None) == GET_AWAITABLE:
        raise BadCall(
            f"{method}(...) blocks and returns the value, so it cannot be awaited. Nothing was sent: write `await "
            f"handle.{method}.remote(...)`"
        )


def reject_in_signal_handler() -> None:
    """Raise BadCall inside a signal handler, because the interrupted call holds locks until it returns."""
    if threading.current_thread() is not threading.main_thread():
        return
    handlers = map(signal.getsignal, signal.valid_signals())
    codes = {getattr(getattr(handler, "func", handler), "__code__", None) for handler in handlers}
    if any(frame.f_code in codes for frame, _ in traceback.walk_stack(None)):
        raise BadCall(
            "a signal handler interrupted a call on this handle and cannot make another call; nothing was sent. Set "
            "a flag in the handler, and make the call from the main loop or from a thread"
        )


def is_in_finalizer() -> bool:
    """Return whether this thread is running a finalizer, which the garbage collector may start at any point."""
    codes = (frame.f_code for frame, _ in traceback.walk_stack(sys._getframe()))
    return any(code.co_name == "__del__" or code is weakref.finalize.__call__.__code__ for code in codes)


def not_a_container_error(group: str, queries: Collection[str]) -> BadCall:
    """Return the error for ``handle[key]``, ``for item in handle`` and ``key in handle``."""
    known = ", ".join(sorted(queries)) or "none"
    return BadCall(
        f"the handle for {group!r} exposes only its object's methods and can be neither indexed nor iterated: call a "
        f"query that returns what you need (it has: {known}), or a special method by name: handle.__getitem__(key)"
    )


def cannot_set_attribute_error(group: str, name: str) -> AttributeError:
    return AttributeError(
        f"cannot set {name!r} through the handle for {group!r}. Only a command can change it on all nodes: write a "
        f"command that sets self.{name}, and call it"
    )


def call_too_large_error(size: int, limit: int) -> BadCall:
    enough = 1 << size.bit_length()
    return CallTooLarge(
        f"the arguments of this call take {size} bytes or more, which is above the limit of {limit} "
        "(ClientConfig.max_call_bytes), so nothing was sent. Split them across several calls: every node holds a "
        "call in memory several times, and serves no other clients while it runs. Alternatively, raise the "
        f"limit with rayraft.connect(name, config=rayraft.ClientConfig(max_call_bytes={enough})), or pass "
        f"settings=rayraft.Settings(client=rayraft.ClientConfig(max_call_bytes={enough})) to rayraft.start"
    )
