"""Interrupt a blocked actor method after `ray.cancel`. Ray itself only sets a flag."""

from __future__ import annotations

import threading

import ray
from ray.exceptions import TaskCancelledError

from rayraft.client.process import interrupts

_last_cancelled_task = threading.local()  # ``task`` is the last task interrupted on this thread; it may be cleaning up
_ForeignThread = getattr(threading, "_DummyThread", threading.Thread)  # how Python represents the threads of Ray


def raise_if_cancelled() -> bool:
    """Raise TaskCancelledError, once, if the method running on this thread was canceled.

    Return False on a thread that runs no actor method, so that hundreds of waiting workflows do not poll.
    """
    thread = threading.current_thread()
    if thread is not threading.main_thread() and not isinstance(thread, _ForeignThread):
        return False
    context = ray.get_runtime_context()
    try:
        cancelled = context.is_canceled()
    except Exception:  # an asyncio actor, which uses asyncio cancellation, or Ray was shut down
        return False
    task = context.get_task_id()
    if cancelled and task != getattr(_last_cancelled_task, "task", None):
        _last_cancelled_task.task = task
        raise TaskCancelledError
    return True


def install_cancellation_check() -> None:
    """Make blocked threads check for cancellation, if this worker runs an actor and Ray supports the check."""
    context = ray.get_runtime_context()
    if hasattr(context, "is_canceled") and context.get_actor_id() is not None:
        interrupts.check_cancelled = raise_if_cancelled
