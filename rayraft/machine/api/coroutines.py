"""Run an ``async def`` method to its end in one step, without an event loop."""

import asyncio
import inspect
import traceback
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

from rayraft.errors import BadCall
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.user_class import MARK_ATTRIBUTE
from rayraft.machine.wire.requests import ACTOR_RULES, EXIT_RULES

# These modules of asyncio raise RuntimeError if there is no current task, or if the loop lacks a method.
_MODULES_THAT_NEED_A_LOOP = ("asyncio.events", "asyncio.taskgroups", "asyncio.timeouts")


class _WouldSuspend(BaseException):
    """Unwinds the method as a cancellation does, so that a loop with ``except Exception`` cannot retry forever."""


class _RefusingLoop(asyncio.AbstractEventLoop):
    """The running loop while a method runs. Whatever asyncio needs a loop for would outlast the call."""

    def _refuse(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise _WouldSuspend

    create_future = create_task = getaddrinfo = time = _refuse
    call_soon = call_later = call_at = run_in_executor = _refuse  # type: ignore[assignment]

    def __reduce__(self) -> str:
        return "_LOOP"  # asyncio's primitives store the loop on which a caller has tried to wait


_LOOP = _RefusingLoop()  # type: ignore[abstract]


def is_async(function: Any) -> bool:
    """Return whether a function is ``async def``, or decorates one that is."""
    return inspect.iscoroutinefunction(inspect.unwrap(function, stop=inspect.iscoroutinefunction))


def synchronous(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that returns the method's result. A plain method is returned as it is."""
    return partial(_call, method) if is_async(method) else method


def _call(method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    if not inspect.iscoroutine(coroutine := method(*args, **kwargs)):  # a decorator has run it
        return coroutine
    if APPLY_CONTEXT.predates(ACTOR_RULES) and not (
        inspect.iscoroutinefunction(method) and hasattr(method, MARK_ATTRIBUTE)
    ):
        return coroutine  # older versions accept such a timer or wrapper but never run it, and a replay must not either
    outer = asyncio._get_running_loop()
    asyncio._set_running_loop(_LOOP)
    try:
        coroutine.send(None)
        coroutine.throw(_WouldSuspend())
        coroutine.close()
    except StopIteration as end:
        return end.value
    except _WouldSuspend as unwound:
        raise _suspension_error(coroutine.__qualname__).with_traceback(unwound.__traceback__) from None
    except RuntimeError as error:
        if APPLY_CONTEXT.predates(EXIT_RULES) or _raising_module(error) not in _MODULES_THAT_NEED_A_LOOP:
            raise
        raise _suspension_error(coroutine.__qualname__).with_traceback(error.__traceback__) from None
    finally:
        asyncio._set_running_loop(outer)
    raise _suspension_error(coroutine.__qualname__)


def _raising_module(error: BaseException) -> str:
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return str(frames[-1].f_globals.get("__name__"))


def _suspension_error(method: str) -> BadCall:
    return BadCall(
        f"{method} would suspend or start a task, but a replicated method runs to its end in one step. It may await "
        "only other methods and free locks. To wait for a condition, use @rayraft.command(when=...). To do something "
        "later, use rayraft.after(seconds, self.method). Do I/O in the caller. Changes made before the await remain, "
        "unless the command is atomic"
    )
