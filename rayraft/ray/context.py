"""Whether this process can call Ray."""

from __future__ import annotations

import os
import socket

import ray

from rayraft.client.client import FORKED
from rayraft.errors import ClientClosed

CONNECT_SECONDS = 5.0

_forked = False
_ending = _was_connected = False


def refuse_a_fork() -> None:
    """Raise ClientClosed in a forked child of a process that used Ray: the connections belong to the parent."""
    if _forked:
        raise ClientClosed(FORKED)


def is_ray_client() -> bool:
    """Return whether this process uses Ray Client (``ray://``): then it has neither a Ray nor Ray's shared memory."""
    return bool(ray.util.client.ray.is_connected())


def ray_is_up() -> bool:
    """Return whether Ray can be called.

    While Ray shuts down, `ray.is_initialized` is still true for a moment; a call may then quietly start another
    cluster.
    """
    return ray.is_initialized() and not _ending


def ray_goes_down(*, over: bool = False) -> None:
    """Note that Ray's shutdown begins in this process, or that it is over: then Ray may be started again."""
    global _ending, _was_connected
    _ending, _was_connected = not over, True


def was_connected() -> bool:
    """Return whether this process has shut Ray down, or was forked from one that uses it."""
    return _was_connected or _forked


def shut_down() -> ClientClosed:
    """Return the error of a call that needs Ray after its end."""
    return ClientClosed(
        "Ray was shut down in this process. If the group still runs, call ray.init(...), then rayraft.connect(name)"
    )


def require_ray() -> None:
    """Raise ClientClosed where a call of Ray would wait for ever, or quietly start another Ray cluster."""
    refuse_a_fork()
    if not ray.is_initialized():
        raise ClientClosed("Ray is not initialised in this process: call ray.init(...) first")


def check_reachable(address: str) -> None:
    """Raise OSError if nothing listens at ``address``: Ray would take minutes to find out."""
    host, _, port = address.rpartition(":")
    if host and port.isdigit() and "/" not in host:
        socket.create_connection((host.strip("[]"), int(port)), CONNECT_SECONDS).close()


def _after_fork() -> None:
    global _forked
    _forked = ray.is_initialized()


os.register_at_fork(after_in_child=_after_fork)
