"""Idempotency keys for Ray tasks. Ray keeps a task's ID in a retry, but every new cluster issues the same IDs again."""

from __future__ import annotations

import hashlib

import ray

from rayraft.client import idempotency
from rayraft.errors import BadCall
from rayraft.ray import private


def task_key() -> str:
    """Return an idempotency key for the running Ray task or actor call.

    The key is the same when Ray retries the task. It differs from that of every other task, in this cluster and in any
    other. It identifies one command or batch, so add a suffix if the task sends several: ``f"{key}/{number}"``.

    Raises:
        BadCall: The caller is a driver, or a thread that the task has started. Call this in the task's own function,
            and pass the key to the thread.
    """
    session = ray_session_name()
    context = ray.get_runtime_context() if session else None
    # In a thread that runs no task, Ray makes up a random task ID, but no name.
    if context is None or not context.get_task_function_name():
        raise BadCall(
            "rayraft.task_key() must be called in a Ray task or an actor's method. If the task starts threads, call it "
            "first and pass them the key. In a driver, use an ID of the work itself as the idempotency key, or create "
            "one with uuid.uuid4() before the first attempt"
        )
    # A digest, so that the key does not look like a task ID. Retries across an upgrade depend on this formula.
    return hashlib.blake2b(f"{session} {context.get_task_id()}".encode(), digest_size=16).hexdigest()


def ray_session_name() -> str:
    """Return the unique name of this process's Ray cluster, or "" without a direct connection to one."""
    if private.is_ray_client() or not ray.is_initialized():
        return ""
    return str(ray.get_runtime_context().get_session_name())


idempotency.ray_session_name = ray_session_name
