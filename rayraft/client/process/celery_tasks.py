"""Make a Celery task wait for its commands before anyone can learn that it has ended.

Celery has no signal between a task's end and the storing of its result, so the result backend is wrapped.
"""

import importlib
from collections.abc import Callable, Mapping
from functools import cache, wraps
from typing import Any

from rayraft.client.process import unawaited


@cache  # a child inherits the hooks
def wait_in_celery_tasks(end_work: Callable[[str], None]) -> None:
    """Install the hooks, in a process that has imported Celery. ``end_work`` waits for the commands of its thread."""
    current_task = importlib.import_module("celery").current_task
    signals = importlib.import_module("celery.signals")
    backend = importlib.import_module("celery.backends.base").Backend

    def wait(**_: object) -> None:
        if current_task:  # an event loop of the worker reports lost tasks through the same methods
            end_work("the end of this task")

    def wait_before_successor(headers: Mapping[str, Any] | None = None, **_: object) -> None:
        """A retry, a callback and the next task of a chain are sent before the result is stored."""
        request = current_task.request if current_task else None
        if request is not None and (request.chain or request.callbacks or request.id == (headers or {}).get("id")):
            wait()

    def after_commands(store: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(store)
        def wait_and_store(*args: Any, **kwargs: Any) -> Any:
            wait()
            return store(*args, **kwargs)

        return wait_and_store

    unawaited.is_recording = True
    for name in ("mark_as_done", "mark_as_failure", "mark_as_retry"):
        setattr(backend, name, after_commands(getattr(backend, name)))
    signals.before_task_publish.connect(wait_before_successor, weak=False)
    signals.task_postrun.connect(wait, weak=False)  # the task's handlers may send more, and SIGKILL may follow
