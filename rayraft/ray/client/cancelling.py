"""Ends the waiting of an actor's method that `ray.cancel` has cancelled. Ray itself only sets a flag for it."""

from __future__ import annotations

import threading

import ray
from ray.exceptions import TaskCancelledError

from rayraft.client import interrupts


class Told(threading.local):
    task: str | None = None  # that was told last, and may be clearing up now


_told = Told()


def raise_if_cancelled() -> bool:
    """Raise TaskCancelledError, once, if the method that runs in this thread was cancelled. See `interrupts.look`."""
    context = ray.get_runtime_context()
    try:
        cancelled = context.is_canceled()
    except Exception:  # an asyncio actor, whose coroutines are cancelled as others are; or Ray was shut down
        return False
    task = context.get_task_id()
    if cancelled and task != _told.task:
        _told.task = task
        raise TaskCancelledError
    return True


def notice_in_a_worker() -> None:
    """Have threads that wait notice it, if this worker has an actor, and this version of Ray tells."""
    context = ray.get_runtime_context()
    if hasattr(context, "is_canceled") and context.get_actor_id() is not None:
        interrupts.look = raise_if_cancelled
