"""Waits for open commands before Ray shuts down in this process, and before a task returns its result.

After that the process may be killed at any time, without notice to Python.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import logging
from collections.abc import Callable
from typing import Any

import ray

from rayraft.client.client import wait_for_open_commands
from rayraft.coordination.mailbox import give_back_all
from rayraft.ray.client.cancelling import notice_in_a_worker
from rayraft.ray.context import is_ray_client, ray_goes_down

log = logging.getLogger("rayraft")
_is_outside = False  # whether this program may run outside of the Ray cluster, where nobody can see that it has ended


def wait_at_every_end() -> None:
    """Have open commands waited for whenever Ray or this process ends.

    Call this whenever a client connects to Ray, which may have registered something for the end since the last time.
    """
    worker = ray._private.worker.global_worker
    if worker.mode == ray.WORKER_MODE:  # a worker is killed before it gets to `atexit`
        _wait_at_the_end_of_tasks(worker)
        notice_in_a_worker()
        return
    global _is_outside
    _is_outside |= is_ray_client()
    atexit.unregister(_at_exit)
    atexit.register(_at_exit)  # the last one registered runs first: before those that Ray has registered by now
    for module, name in ((ray, "shutdown"), (getattr(ray.util, "client_connect", None), "disconnect")):
        shutdown = getattr(module, name, None)
        if shutdown is not None and not hasattr(shutdown, "waits"):
            setattr(module, name, _waiting(shutdown))


def _waiting(shutdown: Callable[..., None]) -> Callable[..., None]:
    """Return a function that first waits: ``shutdown`` may end the nodes, or the only way to them.

    Whoever leaves Ray in another way loses nothing as long as there are links, because these outlive Ray.
    """

    @functools.wraps(shutdown)
    def wait_and_shut_down(*args: Any, **kwargs: Any) -> None:
        give_back_all()  # nobody can use it any more, and the process may go on for long
        wait_for_open_commands("the shutdown of Ray in this process")
        ray_goes_down()
        try:
            shutdown(*args, **kwargs)
        finally:
            ray_goes_down(over=True)

    wait_and_shut_down.waits = True  # type: ignore[attr-defined]
    return wait_and_shut_down


def _at_exit() -> None:
    with contextlib.suppress(KeyboardInterrupt):
        wait_for_open_commands("the end of this process")
        if _is_outside:
            give_back_all()
            wait_for_open_commands("the end of this process")
    ray_goes_down()


def _wait_at_the_end_of_tasks(worker: Any) -> None:
    """Have open commands waited for at the end of each task.

    Ray has no hook for that. But before the caller gets a task's result, Ray notes in its log where the task has ended.
    """
    note_end = getattr(worker, "record_task_log_end", None)
    if note_end is None:
        _say_that_tasks_do_not_wait()
    elif not isinstance(note_end, EndOfTask):
        worker.record_task_log_end = EndOfTask(worker, note_end)


@functools.cache
def _say_that_tasks_do_not_wait() -> None:
    log.warning(
        "with Ray %s, a task may end before the commands that it has sent with .remote() are carried out: wait for "
        "their results in the task",
        ray.__version__,
    )


class EndOfTask:
    """Takes the place of Ray's function that notes the end of a task, and waits for open commands first."""

    def __init__(self, worker: Any, note_end: Any) -> None:
        self._worker = worker
        self._note_end = note_end

    def __call__(self, *args: Any, **kwargs: Any) -> None:
        core = self._worker.core_worker
        # An asyncio actor runs its other methods meanwhile, so it only waits when it ends.
        if not core.current_actor_is_asyncio() or core.get_current_actor_should_exit():
            with contextlib.suppress(KeyboardInterrupt):  # the task was cancelled, and is over already
                wait_for_open_commands("the end of this task")
        self._note_end(*args, **kwargs)
