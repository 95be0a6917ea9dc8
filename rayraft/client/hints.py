"""Errors for what is right with Ray, futures or plain objects and wrong here. They say what to write instead."""

from __future__ import annotations

import dis
import signal
import threading
import traceback
from collections.abc import Collection
from types import FrameType

from rayraft.errors import BadCall

CACHE = 0  # the opcode of the padding behind an instruction, from Python 3.11 on
GET_AWAITABLE = dis.opmap["GET_AWAITABLE"]
HOW_TO_WAIT = "result.result(timeout_s=...) waits for the value, or `await result` in a coroutine"
FOR_MANY = "[result.result() for result in results] waits for many, or `await asyncio.gather(*results)`"
OF_FUTURES = frozenset({"_condition", "_state", "add_done_callback", "_asyncio_future_blocking"})


class ShowsHowToWait(type):
    """A metaclass that makes a class show what to write: Ray's error for ``ray.get(result)`` shows only the class."""

    def __repr__(cls) -> str:
        return f"<class '{cls.__module__}.{cls.__qualname__}'> (not an ObjectRef: {HOW_TO_WAIT})"


def no_such_attribute(name: str) -> AttributeError:
    """Return the error for an attribute that a result does not have, such as `concurrent.futures.wait` looks for."""
    if name in OF_FUTURES:
        return AttributeError(f"a rayraft Result is not a future of concurrent.futures or asyncio: {FOR_MANY}")
    return AttributeError(f"a rayraft Result has no {name!r}: {HOW_TO_WAIT}, result.done() says whether it is there")


def refuse_await(frame: FrameType, method: str) -> None:
    """Raise BadCall if ``frame`` awaits the value of the call that it is making, as in ``await handle.put(1)``.

    This must come before the call is sent. Whoever sees an error sends the command again, and would have it twice.
    """
    behind = frame.f_code.co_code[frame.f_lasti + 2 :: 2]
    if next((code for code in behind if code != CACHE), None) == GET_AWAITABLE:
        raise BadCall(
            f"{method}(...) waits and returns the value itself, so there is nothing to await, and nothing was sent: "
            f"write `await handle.{method}.remote(...)`"
        )


def refuse_in_signal_handler() -> None:
    """Raise BadCall in a signal handler. The call that it has interrupted holds locks until it returns."""
    if threading.current_thread() is not threading.main_thread():
        return
    handlers = map(signal.getsignal, signal.valid_signals())
    codes = {getattr(getattr(handler, "func", handler), "__code__", None) for handler in handlers}
    if any(frame.f_code in codes for frame, _ in traceback.walk_stack(None)):
        raise BadCall(
            "a signal handler has interrupted a call of this handle, and cannot make another one; nothing was sent. "
            "Set a flag in the handler, and make the call from the program's loop or from a thread"
        )


def not_a_container(group: str, queries: Collection[str]) -> BadCall:
    """Return the error for ``handle[key]``, ``for item in handle`` and ``key in handle``."""
    known = ", ".join(sorted(queries)) or "none"
    return BadCall(
        f"the handle of {group!r} has only the methods of its object, and can be neither indexed nor iterated: call a "
        f"query that returns what you need (it has: {known})"
    )


def no_attribute_to_set(group: str, name: str) -> AttributeError:
    return AttributeError(
        f"{name!r} of {group!r} cannot be set here. Only a command changes it on all nodes: write a method marked with "
        f"@rayraft.command that sets self.{name}, and call that"
    )


def too_large(size: int, limit: int) -> BadCall:
    enough = 1 << size.bit_length()
    return BadCall(
        f"the arguments of this call take {size} bytes, which is above the limit of {limit} "
        "(ClientConfig.max_call_bytes), so nothing was sent. Send them in parts: while the group writes a very large "
        "call, it serves nobody else and may lose its leader. Or raise the limit: "
        f"rayraft.connect(name, config=rayraft.ClientConfig(max_call_bytes={enough})), or "
        f"settings=rayraft.Settings(client=rayraft.ClientConfig(max_call_bytes={enough})) for rayraft.start"
    )
