"""Which Ray cluster this process uses: for `start`, for `connect`, and for a command or a measurement."""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import ray

from rayraft.errors import BadCall, ClientClosed, NoSuchGroup, RayraftError
from rayraft.ray.context import check_reachable, is_ray_client, refuse_a_fork, was_connected
from rayraft.ray.embedding import connecting, init_ray, keeping_variables
from rayraft.ray.ground import SESSION
from rayraft.ray.operate.actors import QUICK_DEATHS

log = logging.getLogger("rayraft")
OBJECT_STORE_BYTES = 256 << 20  # rayraft keeps nothing there
_parents_address = ""


class NoRayCluster(RayraftError):
    """There is no Ray cluster to connect to."""


@contextlib.contextmanager
def ray_session(
    address: str | None = None, *, local: bool = True, runtime_env: dict[str, Any] | None = None
) -> Iterator[None]:
    """Connect to Ray, unless this process is connected already, and disconnect at the end.

    The cluster is that at ``address``, or else at RAY_ADDRESS. Without both, ``local`` starts a new one; otherwise it
    is the one that runs on this machine. Raises NoRayCluster.
    """
    if ray.is_initialized():
        yield
        return
    address = address or os.environ.get("RAY_ADDRESS") or ("local" if local else "auto")
    with keeping_variables([*QUICK_DEATHS, "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "RAY_USAGE_STATS_ENABLED"]):
        _begin_session(address, local, runtime_env)
        try:
            yield
        finally:
            ray.shutdown()


def _begin_session(address: str, local: bool, runtime_env: dict[str, Any] | None) -> None:
    if not local:
        os.environ.update(QUICK_DEATHS)  # an operator looks at what has died
    os.environ.setdefault("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")  # or Ray prints a warning
    options: dict[str, Any] = {"runtime_env": runtime_env} if runtime_env else {}
    if address == "local":
        os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
        options |= {"include_dashboard": False, "object_store_memory": OBJECT_STORE_BYTES}
    try:
        check_reachable(address)
        # Without the lines about workers that died: they are killed on purpose.
        init_ray(address=address, log_to_driver=False, **options)
    except (OSError, ValueError, RuntimeError) as error:  # OSError: every ConnectionError
        if type(error).__name__ == "AuthenticationError":  # of newer versions of Ray
            raise NoRayCluster(f"the Ray cluster has refused this program: {error}") from error
        if isinstance(error, UnicodeEncodeError):  # Ray sends the command line to its head
            raise BadCall(f"an argument is not UTF-8: {error.object[-100:]!r}. Pass binary values on stdin") from error
        where = "runs on this machine" if address == "auto" else f"answers at {address!r} ({error})"
        raise NoRayCluster(
            f"no Ray cluster {where}: start one with `ray start --head`, or name one with --address HOST:PORT"
        ) from error


def find_ray(group: str) -> None:
    """Connect to a Ray cluster that runs; a new one would not have ``group``. Raises NoSuchGroup."""
    refuse_a_fork()
    with connecting:
        if not is_connected():
            _connect_to_running(group)
    ensure_ray()


def _connect_to_running(group: str) -> None:
    try:
        if (address := _parents_address or os.environ.get("RAY_ADDRESS", "")) == "local":
            raise ConnectionError("RAY_ADDRESS=local asks for a new one")
        try:
            check_reachable(address)
        except OSError as error:
            raise ConnectionError(
                f"nothing answers at {'' if _parents_address else 'RAY_ADDRESS='}{address}: {error}"
            ) from None
        init_ray(address=_parents_address or "auto", log_to_driver=True)
    except (OSError, ValueError, RuntimeError) as error:  # OSError: every ConnectionError
        reason, *_ = " ".join(str(error).split()).split(". ")
        raise NoSuchGroup(
            f"this process is connected to no Ray cluster, so it cannot find the group {group!r} ({reason}): where "
            "one runs, call ray.init(address=...) first or set RAY_ADDRESS. rayraft.start(...) starts a Ray of its "
            "own where none runs, and resumes the group from its data_dir"
        ) from None


def use_parents_cluster(address: str) -> None:
    """Note the Ray cluster of the process that has sent this one a handle."""
    global _parents_address
    _parents_address = address


def find_ray_for_handle(group: str) -> None:
    """Connect for a handle that came from another process, unless this one has left Ray. Raises ClientClosed."""
    if not was_connected() and not is_connected():
        try:
            find_ray(group)
        except NoSuchGroup as error:
            raise ClientClosed(str(error)) from None


def is_connected() -> bool:
    """Return whether this process is connected to a Ray cluster. If it is not, calls of Ray may start one."""
    return bool(ray.is_initialized()) or is_ray_client()


def is_own_ray() -> bool:
    """Whether this process has started the Ray cluster for itself, on this machine alone.

    The name of a Ray session ends with the number of the process that began it.
    """
    return session_name().endswith(f"_{os.getpid()}") and sum(bool(node["Alive"]) for node in ray.nodes()) == 1


def session_name() -> str:
    """Return the name of the Ray session, in whose folder its sockets are. Empty if they are elsewhere."""
    folders = Path(ray.nodes()[0].get("RayletSocketName", "")).parts
    return next((name for name in reversed(folders) if SESSION.fullmatch(name)), "")


def ensure_ray() -> None:
    """Connect to Ray if that is not done: at RAY_ADDRESS, to a cluster on this machine, or to a new one."""
    refuse_a_fork()
    if is_ray_client():
        log.warning(
            "this driver is connected through Ray Client (ray://), which makes some 500 calls a second: run what sends "
            "many commands as a Ray task or actor"
        )
        return
    with connecting:
        if not ray.is_initialized():
            init_ray(log_to_driver=True)
