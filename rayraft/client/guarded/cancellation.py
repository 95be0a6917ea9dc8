"""Postpone a task's cancellation, so that the task first receives the result of a command that it could not stop."""

import asyncio
from asyncio import _get_running_loop as running_loop
from typing import Any

MAX_CANCELLATION_SECONDS = 30.0  # how long a cancelled coroutine waits for a reply, whatever its handle's timeout
# Each task is here only until it next suspends. The value is the number of its cancellation requests from before.
_postponed: dict[asyncio.Task[Any], int] = {}


def cancellation_requests(task: asyncio.Task[Any] | None) -> int:
    """Return how many requests to cancel a task are in force."""
    return 0 if task is None else task.cancelling()


def postpone_cancellation(task: asyncio.Task[Any], earlier_requests: int) -> None:
    """Cancel the running task again at its next ``await``, unless the request is withdrawn by then."""
    _postponed[task] = earlier_requests
    task.get_loop().call_soon(_cancel_again, task)


def raise_postponed_cancellation() -> None:
    """Raise before a task starts another waiting call. Otherwise a loop over a busy queue could never be cancelled."""
    if _postponed and running_loop() is not None and _take_request(asyncio.current_task()):
        raise asyncio.CancelledError


def _cancel_again(task: asyncio.Task[Any]) -> None:
    if _take_request(task):
        task.uncancel()  # it is the same request, so it must count once
        task.cancel()


def _take_request(task: asyncio.Task[Any] | None) -> bool:
    """Return whether a postponed cancellation is due. `asyncio.timeout` withdraws its request when its block ends."""
    if task is None or task not in _postponed:
        return False
    earlier_requests = _postponed.pop(task)
    return task.cancelling() > earlier_requests
