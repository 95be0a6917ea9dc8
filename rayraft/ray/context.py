"""Track whether this process can call Ray."""

import socket

import ray

from rayraft.client.client import FORKED_MESSAGE
from rayraft.errors import BadCall, ClientClosed
from rayraft.ray.client.auto_init import guard_auto_init, is_direct_call_from_rayraft
from rayraft.ray.client.connection import current_connection, disconnected_error, has_used_ray_client
from rayraft.ray.private import uses_default_connection
from rayraft.util.per_process import current_process

REACHABILITY_TIMEOUT_SECONDS = 5.0

_shutting_down = _was_connected = False


def check_not_forked() -> None:
    """Raise ClientClosed in a forked child of a process that used Ray, since the connections are the parent's."""
    if current_process().is_forked_from_ray:
        raise ClientClosed(FORKED_MESSAGE)


def ray_is_up() -> bool:
    """Return whether it is safe to call Ray.

    `ray.is_initialized` briefly stays true while Ray shuts down, and a call at that point may silently start another
    cluster.
    """
    if (connection := current_connection()) is not None:
        return connection.is_open
    return ray.is_initialized() and not _shutting_down


def ray_session() -> object:
    """Return a hashable value that identifies this thread's connection to Ray, which must be up."""
    return current_connection() or ray.get_runtime_context().get_job_id()


def can_launch_steps() -> bool:
    """Return whether remote steps can run as Ray tasks. Raises BadCall if they would reach the wrong cluster."""
    if not uses_default_connection():  # the thread that launches them uses the default connection
        raise BadCall(
            "remote steps cannot be launched through a Ray Client connection with allow_multiple=True. Call "
            "Flow.start() to execute the run in the cluster, or connect without allow_multiple"
        )
    return ray_is_up()


def record_ray_shutdown(*, finished: bool = False) -> None:
    """Record that Ray's shutdown has begun in this process, or that it has finished and Ray may be restarted."""
    global _shutting_down, _was_connected
    _shutting_down, _was_connected = not finished, True
    guard_auto_init(_allows_auto_init, ray_shutdown_error)


def _allows_auto_init() -> bool | None:
    """Keep a thread that outlives a connection from starting a cluster, or joining whichever one Ray discovers."""
    if current_connection() is not None:  # Ray Client has its own rule
        return True
    if ray.is_initialized():
        return False  # the connection may close before Ray tests it
    return None if is_direct_call_from_rayraft() else True


def was_connected() -> bool:
    """Return whether this process has shut Ray down, or was forked from one that uses it."""
    return _was_connected or current_process().is_forked_from_ray


def ray_shutdown_error() -> ClientClosed:
    """Return the error for a call that needs Ray after it was shut down."""
    if has_used_ray_client():
        return disconnected_error()
    return ClientClosed(
        "Ray was shut down in this process. If the group is still running, call ray.init(...), then "
        "rayraft.connect(name)"
    )


def require_ray() -> None:
    """Raise ClientClosed if a Ray call would hang forever or silently start another Ray cluster."""
    check_not_forked()
    if (connection := current_connection()) is not None:
        connection.require_open()
    elif not ray.is_initialized():
        if has_used_ray_client():
            raise disconnected_error()
        raise ClientClosed("Ray is not initialized in this process. Call ray.init(...) first")


def check_reachable(address: str) -> None:
    """Raise OSError if nothing is listening at ``address``. Ray would take minutes to detect that."""
    host, _, port = address.rpartition(":")
    if host and port.isdigit() and "/" not in host:
        socket.create_connection((host.strip("[]"), int(port)), REACHABILITY_TIMEOUT_SECONDS).close()
