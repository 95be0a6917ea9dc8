"""Track whether this process can call Ray."""

from __future__ import annotations

import os
import socket

import ray

from rayraft.client.client import FORKED_MESSAGE
from rayraft.errors import ClientClosed
from rayraft.lazy import was_forked_from_ray

REACHABILITY_TIMEOUT_SECONDS = 5.0

_forked = was_forked_from_ray()  # the fork may precede this import
_shutting_down = _was_connected = False


def check_not_forked() -> None:
    """Raise ClientClosed in a forked child of a process that used Ray, since the connections are the parent's."""
    if _forked:
        raise ClientClosed(FORKED_MESSAGE)


def is_ray_client() -> bool:
    """Return whether this process uses Ray Client (``ray://``), and so has no raylet or Ray shared memory."""
    return bool(ray.util.client.ray.is_connected())


def ray_is_up() -> bool:
    """Return whether it is safe to call Ray.

    `ray.is_initialized` briefly stays true while Ray shuts down, and a call at that point may silently start another
    cluster.
    """
    return ray.is_initialized() and not _shutting_down


def record_ray_shutdown(*, finished: bool = False) -> None:
    """Record that Ray's shutdown has begun in this process, or that it has finished and Ray may be restarted."""
    global _shutting_down, _was_connected
    _shutting_down, _was_connected = not finished, True


def was_connected() -> bool:
    """Return whether this process has shut Ray down, or was forked from one that uses it."""
    return _was_connected or _forked


def ray_shutdown_error() -> ClientClosed:
    """Return the error for a call that needs Ray after it was shut down."""
    return ClientClosed(
        "Ray was shut down in this process. If the group is still running, call ray.init(...), then "
        "rayraft.connect(name)"
    )


def require_ray() -> None:
    """Raise ClientClosed if a Ray call would hang forever or silently start another Ray cluster."""
    check_not_forked()
    if not ray.is_initialized():
        raise ClientClosed("Ray is not initialized in this process. Call ray.init(...) first")


def check_reachable(address: str) -> None:
    """Raise OSError if nothing is listening at ``address``. Ray would take minutes to detect that."""
    host, _, port = address.rpartition(":")
    if host and port.isdigit() and "/" not in host:
        socket.create_connection((host.strip("[]"), int(port)), REACHABILITY_TIMEOUT_SECONDS).close()


def _after_fork() -> None:
    global _forked
    _forked = ray.is_initialized()


os.register_at_fork(after_in_child=_after_fork)
