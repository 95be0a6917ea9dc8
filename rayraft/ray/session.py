"""Select and connect to the Ray cluster for `start`, `connect`, a CLI command or a benchmark."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import ray

from rayraft.errors import BadCall, ClientClosed, NoSuchGroup, RayraftError
from rayraft.ray.client.connection import (
    current_connection,
    disconnected_error,
    has_used_ray_client,
    record_direct_connection,
)
from rayraft.ray.context import check_not_forked, check_reachable, was_connected
from rayraft.ray.embedding import connect_lock, init_ray
from rayraft.ray.machines.storage_checks import RAY_SESSION_NAME_PATTERN
from rayraft.ray.private import driver_pid, is_ray_client, set_uv_run_hook
from rayraft.util.env_vars import preserve_env_vars

# Makes a call to a dead process fail immediately instead of after a second or two.
FAIL_FAST_ENV = {"RAY_timeout_ms_task_wait_for_death_info": "0"}

OBJECT_STORE_BYTES = 256 << 20  # rayraft stores nothing there
_parent_ray_address = ""


class NoRayCluster(RayraftError):
    """No Ray cluster is available to connect to."""


@contextlib.contextmanager
def ray_session(
    address: str | None = None,
    *,
    local: bool = True,
    runtime_env: dict[str, Any] | None = None,
    starts_actors: bool = False,
) -> Iterator[None]:
    """Connect to Ray for the duration of the block, unless this process is already connected.

    Use the cluster at ``address``, or else at RAY_ADDRESS. If neither is set, start a new cluster if ``local`` is True,
    or else use the one running on this machine. Raises NoRayCluster.

    Under ``uv run``, Ray uploads the current directory as the job's environment. An operator's command skips that,
    unless it ``starts_actors`` that inherit the environment, or has a ``runtime_env`` for the nodes.
    """
    if is_connected():
        yield
        return
    if not address:
        _refuse_fallback()
    address = address or os.environ.get("RAY_ADDRESS") or ("local" if local else "auto")
    with preserve_env_vars([*FAIL_FAST_ENV, "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "RAY_USAGE_STATS_ENABLED"]):
        with contextlib.nullcontext() if local or starts_actors or runtime_env is not None else _without_uv_run_hook():
            _begin_session(address, local, runtime_env)
        try:
            yield
        finally:
            ray.shutdown()


@contextlib.contextmanager
def _without_uv_run_hook() -> Iterator[None]:
    was_enabled = set_uv_run_hook(False)
    try:
        yield
    finally:
        set_uv_run_hook(was_enabled)


def _begin_session(address: str, local: bool, runtime_env: dict[str, Any] | None) -> None:
    if not local:
        os.environ.update(FAIL_FAST_ENV)  # an operator's command must detect dead actors quickly
    os.environ.setdefault("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")  # suppresses a warning from Ray
    options: dict[str, Any] = {"runtime_env": runtime_env} if runtime_env else {}
    if address == "local":
        os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
        options |= {"include_dashboard": False, "object_store_memory": OBJECT_STORE_BYTES}
    try:
        try:
            check_reachable(address)
        except OSError as error:
            raise ConnectionError(str(error)) from error
        # Suppress Ray's messages about dead workers, which are killed on purpose.
        init_ray(address=address, log_to_driver=False, **options)
    except ray.exceptions.AuthenticationError as error:
        raise NoRayCluster(f"the Ray cluster rejected this client: {error}") from error
    except (OSError, ValueError, RuntimeError) as error:  # OSError covers ConnectionError
        if isinstance(error, UnicodeEncodeError):  # Ray sends the command line to its head
            raise BadCall(f"an argument is not UTF-8: {error.object[-100:]!r}. Pass binary values on stdin") from error
        if not isinstance(error, ConnectionError):
            raise NoRayCluster(_init_failure(error)) from error
        where = "is running on this machine" if address == "auto" else f"is reachable at {address!r} ({error})"
        raise NoRayCluster(
            f"no Ray cluster {where}. Start one with `ray start --head`, or specify one with --address HOST:PORT"
        ) from error


def _init_failure(error: Exception) -> str:
    """Describe an error of `ray.init` that does not mean that the cluster is missing."""
    message = f"ray.init failed: {' '.join(str(error).split()).rstrip('.')}"
    if "UV_RUN_RECURSION_DEPTH" in os.environ:  # `uv run` sets it
        message += (
            ". Under `uv run`, Ray uploads the current directory. Run this in the project's root, or set "
            "RAY_ENABLE_UV_RUN_RUNTIME_ENV=0 to use the packages that the cluster has"
        )
    return message


def connect_to_ray(group: str) -> None:
    """Connect to an existing Ray cluster, since a new one would not have ``group``. Raises NoSuchGroup.

    Raises ClientClosed if this process has closed or lost its Ray Client connection.
    """
    check_not_forked()
    with connect_lock:
        if not is_connected():
            _refuse_fallback()
            _connect_to_running(group)


def _refuse_fallback() -> None:
    """Raise ClientClosed if connecting would replace a Ray Client connection with one to a different cluster."""
    if current_connection() is not None or (has_used_ray_client() and not _ray_client_address()):
        raise disconnected_error()


def _ray_client_address() -> str:
    """Return RAY_ADDRESS if it is a Ray Client address, or else ""."""
    address = os.environ.get("RAY_ADDRESS", "")
    return address if address.startswith("ray://") else ""


def _connect_to_running(group: str) -> None:
    try:
        if (address := _parent_ray_address or os.environ.get("RAY_ADDRESS", "")) == "local":
            raise ConnectionError("RAY_ADDRESS=local requests a new cluster")
        try:
            check_reachable(address)
        except OSError as error:
            raise ConnectionError(
                f"nothing is listening at {'' if _parent_ray_address else 'RAY_ADDRESS='}{address}: {error}"
            ) from None
        init_ray(address=_parent_ray_address or _ray_client_address() or "auto", log_to_driver=True)
    except (OSError, ValueError, RuntimeError) as error:  # OSError covers ConnectionError
        if not isinstance(error, ConnectionError):
            raise NoSuchGroup(f"this process cannot look for the group {group!r}: {_init_failure(error)}") from None
        reason, *_ = " ".join(str(error).split()).split(". ")
        raise NoSuchGroup(
            f"this process is not connected to a Ray cluster, so it cannot find the group {group!r} ({reason}). If a "
            "cluster is running, call ray.init(address=...) first or set RAY_ADDRESS. Otherwise, rayraft.start(...) "
            "starts a local Ray cluster and resumes the group from its data_dir"
        ) from None


def remember_parent_ray_address(address: str) -> None:
    """Record the Ray address of the process that passed a handle to this one."""
    global _parent_ray_address
    _parent_ray_address = address


def connect_to_ray_for_handle(group: str) -> None:
    """Connect to Ray for a passed handle, unless this process has already disconnected. Raises ClientClosed."""
    if not was_connected() and not is_connected():
        try:
            connect_to_ray(group)
        except NoSuchGroup as error:
            raise ClientClosed(str(error)) from None


def is_connected() -> bool:
    """Return whether this process is connected to a Ray cluster. If not, a Ray call may start one."""
    if (connection := current_connection()) is not None:
        return connection.is_open
    if not ray.is_initialized():
        return False
    record_direct_connection()
    return True


def owns_ray_cluster() -> bool:
    """Return whether this process started its own single-machine Ray cluster."""
    return _is_local_cluster_of(os.getpid())


def job_owns_ray_cluster() -> bool:
    """Like `owns_ray_cluster`, but also true in the tasks and actors of the process that started the cluster."""
    if owns_ray_cluster():
        return True
    pid = None if is_ray_client() else driver_pid()
    return pid is not None and _is_local_cluster_of(pid)


def _is_local_cluster_of(pid: int) -> bool:
    """The name of a Ray session ends with the PID of the process that started it."""
    return session_name().endswith(f"_{pid}") and sum(bool(node["Alive"]) for node in ray.nodes()) == 1


def session_name() -> str:
    """Return the Ray session's name, taken from its socket path, or "" if the sockets are stored elsewhere."""
    folders = Path(ray.nodes()[0].get("RayletSocketName", "")).parts
    return next((name for name in reversed(folders) if RAY_SESSION_NAME_PATTERN.fullmatch(name)), "")


def ensure_ray() -> None:
    """Connect to Ray if not yet connected: at RAY_ADDRESS, to a cluster on this machine, or to a new one.

    Raises ClientClosed if this process has closed or lost its Ray Client connection.
    """
    check_not_forked()
    with connect_lock:
        if not is_connected():
            _refuse_fallback()
            init_ray(log_to_driver=True)
