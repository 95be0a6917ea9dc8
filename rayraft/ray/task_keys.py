"""Idempotency keys for Ray tasks. Ray keeps a task's ID in a retry, but every new cluster issues the same IDs again."""

import hashlib
from functools import cache

import ray

from rayraft.client import idempotency, task_key_uses
from rayraft.errors import BadCall
from rayraft.ray import private


def task_key() -> str:
    """Return an idempotency key for the running Ray task or actor call.

    The key is the same when Ray retries the task. It differs from that of every other task, in this cluster and in any
    other. It identifies one command or batch. If the task sends several, call this once and add a suffix for each:
    ``f"{key}/{number}"``. `Handle.options` refuses a key that a task has made twice.

    Raises:
        BadCall: The caller is a driver, a thread that the task has started, or a function that a Ray library calls,
            such as Ray Data or Serve. Those run many units of work in one task.
    """
    context = ray.get_runtime_context() if ray_session_name() else None
    # In a thread that runs no task, Ray makes up a random task ID, but no name.
    if context is None or not (function := context.get_task_function_name()):
        raise BadCall(
            "rayraft.task_key() must be called in a Ray task or an actor's method. If the task starts threads, call it "
            "first and pass them the key. In a driver, use an ID of the work itself as the idempotency key, or create "
            "one with uuid.uuid4() before the first attempt"
        )
    if function.startswith("ray.") or function.endswith(".__ray_call__"):  # compiled graphs use the latter
        raise BadCall(
            f"rayraft.task_key() must be called in a Ray task or actor method of your own, but this is {function}, "
            "which may call your function for many units of work. Use an ID of the work itself as the idempotency key, "
            "such as a row's ID, a file's path or an ID that the client sends with its request"
        )
    _observe_attempts()
    key = _key_of(context.get_task_id())
    task_key_uses.count_call(key)
    return key


@cache
def _observe_attempts() -> None:
    """Ray may retry a task in the same process."""
    private.call_before_tasks(lambda task_id: task_key_uses.begin_attempt(_key_of(task_id)))


def _key_of(task_id: str) -> str:
    # A digest, so that the key does not look like a task ID. Retries across an upgrade depend on this formula.
    return hashlib.blake2b(f"{ray_session_name()} {task_id}".encode(), digest_size=16).hexdigest()


def ray_session_name() -> str:
    """Return the unique name of this process's Ray cluster, or "" without a direct connection to one."""
    if private.is_ray_client() or not ray.is_initialized():
        return ""
    return str(ray.get_runtime_context().get_session_name())


idempotency.ray_session_name = ray_session_name
