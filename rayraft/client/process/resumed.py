"""Tells whether the running asyncio task has just been resumed by the reply to its own call."""

import asyncio
import threading
from asyncio import _get_running_loop as running_loop


class _Resuming(threading.local):
    loop: asyncio.AbstractEventLoop | None = None  # not a flag, which Ctrl-C could leave set for the next loop


_resuming = _Resuming()


def resume_tasks(loop: asyncio.AbstractEventLoop, futures: list[asyncio.Future[bool]], answered: bool) -> None:
    """Resolve the futures. A loop runs callbacks in order, so only their tasks run between the two marks."""
    loop.call_soon(setattr, _resuming, "loop", loop)
    for future in futures:
        future.set_result(answered)
    loop.call_soon(setattr, _resuming, "loop", None)


def is_resumed_by_reply() -> bool:
    loop = running_loop()
    return loop is not None and _resuming.loop is loop
