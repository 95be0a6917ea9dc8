"""Ends the waiting of an actor's method that `ray.cancel` has cancelled. Ray itself only sets a flag for it."""

from __future__ import annotations

import threading

import ray
from ray.exceptions import TaskCancelledError

from rayraft.client import interrupts

_raised = threading.local()  # its ``task`` has got the exception last in this thread, and may be clearing up now


def raise_if_cancelled() -> bool:
    """Raise TaskCancelledError, once, if the method that runs in this thread was cancelled."""
    context = ray.get_runtime_context()
    try:
        cancelled = context.is_canceled()
    except Exception:  # an asyncio actor, whose coroutines are cancelled as others are; or Ray was shut down
        return False
    task = context.get_task_id()
    if cancelled and task != getattr(_raised, "task", None):
        _raised.task = task
        raise TaskCancelledError
    return True


def notice_in_a_worker() -> None:
    """Have threads that wait notice it, if this worker has an actor, and this version of Ray tells."""
    context = ray.get_runtime_context()
    if hasattr(context, "is_canceled") and context.get_actor_id() is not None:
        interrupts.check_cancelled = raise_if_cancelled
