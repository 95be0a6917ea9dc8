"""Every use of Ray's private API, so that a Ray upgrade is checked in one place.

Each function has a `_fallback`: what it returns if this version of Ray lacks the API.
"""

from __future__ import annotations

import copy
import functools
import json
import logging
import sys
import threading
from collections.abc import Callable, Mapping
from importlib.util import find_spec
from typing import Any, BinaryIO, ParamSpec, TypeVar

import ray

log = logging.getLogger("rayraft")
Arguments = ParamSpec("Arguments")
T = TypeVar("T")

CLIENT_WORKER_MODULE = "ray.util.client.worker"  # Ray imports it when it first opens a Ray Client connection
CLIENT_SERVER_MODULE = "ray.util.client.server"  # only benchmarked, and reported as failed if it does not start
HEAD_SERVICE_METHOD = "/ray.rpc.NodeInfoGcsService/GetClusterId"  # tells the head's port from Ray Client's
API_ERRORS = ImportError, AttributeError, TypeError  # a name or a signature has changed
_attach_lock = threading.RLock()


def _fallback(
    default: Any, errors: tuple[type[Exception], ...] = API_ERRORS
) -> Callable[[Callable[Arguments, T]], Callable[Arguments, T]]:
    def decorate(function: Callable[Arguments, T]) -> Callable[Arguments, T]:
        @functools.wraps(function)
        def guarded(*args: Arguments.args, **kwargs: Arguments.kwargs) -> T:
            try:
                return function(*args, **kwargs)
            except errors as error:  # its message may quote a runtime environment, which may hold secrets
                log.debug("%s failed with Ray %s: %s", function.__name__, ray.__version__, type(error).__name__)
                return copy.copy(default)  # type: ignore[no-any-return]

        return guarded

    return decorate


# --- connecting -------------------------------------------------------------------------------------------------------


@_fallback(False)
def set_uv_run_hook(is_enabled: bool) -> bool:
    """Set whether `ray.init` under ``uv run`` uploads the current directory. Return the previous setting.

    Ray reads RAY_ENABLE_UV_RUN_RUNTIME_ENV only when it is imported.
    """
    constants = ray._private.ray_constants
    was_enabled = bool(constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV)
    constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV = is_enabled
    return was_enabled


@_fallback(None)
def driver_pid() -> int | None:
    """Return the PID of the driver of this process's job, also in its tasks and actors."""
    job = ray.get_runtime_context().get_job_id()
    return next((each["DriverPid"] for each in ray._private.state.jobs() if each["JobID"] == job), None)


# --- the Ray head -----------------------------------------------------------------------------------------------------


@_fallback(None)
def call_kv_store(operation: str, *arguments: bytes | str, namespace: str | None = None) -> Any:
    """Call get, put, exists, list or del on the head's key-value store. Raises if the head is unreachable."""
    from ray.experimental import internal_kv

    return getattr(internal_kv, f"_internal_kv_{operation}")(*arguments, namespace=namespace)


try_kv_store = _fallback(None, (Exception,))(call_kv_store)  # also returns None if the head is unreachable


@_fallback(False, (Exception,))
def pin_package(uri: str, seconds: int) -> bool:
    """Keep a runtime environment's package on the head, even if no job or actor refers to it."""
    from ray.experimental import internal_kv

    internal_kv._pin_runtime_env_uri(uri, expiration_s=seconds)
    return True


@_fallback({})
def drain_deadlines_ms(timeout_s: float) -> Mapping[Any, int]:
    """Return each draining Ray node's deadline, or 0 if it has none."""
    head = ray._private.worker.global_worker.gcs_client
    if hasattr(head, "get_draining_nodes"):
        return dict(head.get_draining_nodes(timeout=timeout_s))
    return dict(ray._private.state.state.get_draining_nodes())  # before Ray 2.60; has no timeout


@_fallback(None)
def read_autoscaler(timeout_s: float) -> tuple[int, dict[str, int]] | None:
    """Return the fields of an `AutoscalerStatus`, or None if the autoscaler has not reported yet."""
    from ray.autoscaler.v2.utils import is_autoscaler_v2
    from ray.core.generated.autoscaler_pb2 import GetClusterStatusReply

    gcs = ray._private.worker.global_worker.gcs_client
    reply = GetClusterStatusReply.FromString(gcs.get_cluster_status(timeout_s=timeout_s))
    is_launched = any(node.instance_id for node in reply.cluster_resource_state.node_states)
    if is_autoscaler_v2(fetch_from_server=True):
        requests = reply.autoscaling_state.infeasible_resource_requests
        names = [name for each in requests for name in each.resources_bundle]
        return 2 * is_launched, {name: names.count(name) for name in names}
    status = json.loads(gcs.internal_kv_get(b"__autoscaling_status", None, timeout_s) or "{}")
    report = status.get("autoscaler_report")
    if not report or not report["active_nodes"]:
        return (1, {}) if is_launched else None
    # A manually started cluster reports each machine as its own node type, named after its ID.
    if all(kind.startswith("node_") and len(kind) > 50 for kind in report["active_nodes"]):
        return 0, {}
    if report["pending_nodes"] or report["pending_launches"]:
        return 1, {}
    demand = status["load_metrics_report"]["resource_demand"]
    active = sum(report["active_nodes"].values())
    return 1, {name: count - active for bundle, count in demand for name in bundle if count > active}


@_fallback(False, (Exception,))
def was_killed_by_memory_monitor(worker: str) -> bool:
    """Return whether the head lists the worker as killed by the memory monitor. The public API needs the dashboard."""
    from ray._private.state import state
    from ray.core.generated import common_pb2, gcs_pb2

    if hasattr(state, "_connect_and_get_accessor"):
        accessor = state._connect_and_get_accessor()
    else:
        state._check_connected()
        accessor = state.global_state_accessor
    info = gcs_pb2.WorkerTableData.FromString(accessor.get_worker_info(ray.WorkerID.from_hex(worker)))
    return bool(info.exit_type == common_pb2.NODE_OUT_OF_MEMORY)


# --- this process -----------------------------------------------------------------------------------------------------


@_fallback(False)
def is_ray_worker() -> bool:
    """Return whether this process runs tasks or an actor, as opposed to being a driver."""
    return bool(ray._private.worker.global_worker.mode == ray.WORKER_MODE)


@_fallback(None)
def actor_exit_error() -> SystemExit | None:
    """Return the exception that `ray.actor.exit_actor` raises, without scheduling the exit."""
    try:
        ray._raylet.raise_sys_exit_with_custom_error_message("exit_actor() is called.")
    except SystemExit as error:
        return error
    return None


def is_actor_exit(error: SystemExit) -> bool:
    """Return whether `ray.actor.exit_actor` has raised this. Ray's handler for SIGTERM sets another message."""
    return "exit_actor" in str(getattr(error, "ray_terminate_msg", ""))


@_fallback(b"")
def pickle_reference(reference: Any) -> bytes:
    """Pickle an ObjectRef. Ray then keeps its object for as long as this process lives, unless that is undone."""
    pickled: bytes = ray.cloudpickle.dumps(reference)
    _unpin(reference)
    return pickled


@_fallback(None)
def _unpin(reference: Any) -> None:
    ray._private.worker.global_worker.core_worker.remove_object_ref_reference(reference)


@_fallback(False)
def dump_class(cls: type, stream: BinaryIO) -> bool:
    """Pickle a class as Ray does, so that a worker unifies it with the copies in calls. Return whether that worked."""
    ray.cloudpickle.dump(cls, stream)
    return True


@_fallback([])
def classes_pickled_by_value() -> list[type]:
    """Return the classes of scripts that Ray has sent from this process or to it."""
    with ray.cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_LOCK:
        return list(ray.cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS)


@_fallback("")
def session_name() -> str:
    """Return the unique name of the cluster, for versions of Ray that lack ``RuntimeContext.get_session_name``."""
    return str(ray._private.worker.global_worker.node.session_name)


@_fallback(False)
def call_after_tasks(hook: Callable[[], None]) -> bool:
    """Call ``hook`` at the end of each task in this worker. Ray logs that end before the caller gets the result."""
    worker = ray._private.worker.global_worker
    record_end = worker.record_task_log_end

    def end_task(*args: Any, **kwargs: Any) -> None:
        if not _has_concurrent_tasks():
            hook()
        record_end(*args, **kwargs)

    if getattr(record_end, "hook", None) is not hook:
        end_task.hook, worker.record_task_log_end = hook, end_task  # type: ignore[attr-defined]
    return True


@_fallback(False)
def _has_concurrent_tasks() -> bool:
    """An asyncio actor runs other methods concurrently, so a hook may block it only when it exits."""
    core = ray._private.worker.global_worker.core_worker
    return bool(core.current_actor_is_asyncio() and not core.get_current_actor_should_exit())


@_fallback(None)
def call_before_submissions(hook: Callable[[], None]) -> None:
    """Call ``hook`` on the submitting thread whenever this process submits a task, or creates or calls an actor."""

    def wrap(submit: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(submit)
        def observed(*args: Any, **kwargs: Any) -> Any:
            hook()
            return submit(*args, **kwargs)

        observed.hook = hook  # type: ignore[attr-defined]
        return observed

    owners: list[Any] = [ray.actor.ActorMethod, ray.actor.ActorClass, ray.remote_function.RemoteFunction]
    for owner in owners:
        if getattr(owner._remote, "hook", None) is not hook:
            owner._remote = wrap(owner._remote)


@_fallback("", (*API_ERRORS, OSError))
def started_cluster_address() -> str:
    """Return the address that the last `ray start` on this machine recorded, or "" if there is none."""
    return ray._private.utils.read_ray_address() or ""


@_fallback([])
def own_ray_processes() -> list[Any]:
    """Return the running processes of the Ray cluster that this process started, if any."""
    started = ray._private.worker._global_node.all_processes
    return [each.process for kind in started.values() for each in kind if each.process.poll() is None]


@_fallback([], (Exception,))
def driver_import_path() -> list[str]:
    """Return the directories of the job's driver. Ray Client has none."""
    return list(ray._private.worker.global_worker.core_worker.get_job_config().py_driver_sys_path)


@_fallback(None)
def set_driver_import_path(job_config: Any, directories: list[str]) -> None:
    job_config._py_driver_sys_path = directories


@_fallback(None)
def wrap_auto_init_flag(wrap: Callable[[Any], Any]) -> None:
    """Replace the flag that Ray tests before it connects by itself with ``wrap(flag)``."""
    from ray._private import auto_init_hook

    auto_init_hook.enable_auto_connect = wrap(auto_init_hook.enable_auto_connect)


@_fallback(None)
def register_reducers(reducers: Mapping[Any, Any]) -> None:
    """Make Ray's own copy of cloudpickle use these reducers."""
    ray.cloudpickle.CloudPickler.dispatch_table.update(reducers)


@_fallback(False)
def has_custom_serializer(cls: type) -> bool:
    """Return whether Ray has a reducer for ``cls``, such as one from `ray.util.register_serializer`."""
    return cls in ray.cloudpickle.CloudPickler.dispatch


@_fallback(())
def compiled_graph_types() -> tuple[type, ...]:
    """Return the references of compiled graphs, which ``ray.get`` accepts."""
    from ray.experimental.compiled_dag_ref import CompiledDAGRef

    return (CompiledDAGRef,)


@_fallback(None)
def refuse_call_option(method: Any, option: str, error: Exception) -> None:
    """Make ``actor.method.options(option=...).remote()`` raise ``error`` in the caller, whichever process that is."""

    def check(invocation: Any) -> Any:  # pickled with the actor's class, so it must use no global name
        variables = getattr(getattr(invocation, "__code__", None), "co_freevars", ())
        if option in variables and invocation.__closure__[variables.index(option)].cell_contents:
            raise type(error)(*error.args)
        return invocation

    method.__ray_invocation_decorator__ = check


@_fallback(None)
def actor_id(handle: Any) -> Any:
    return handle._actor_id


@_fallback(None)
def make_killable(stand_in: Any, actor: Any) -> None:
    """Make ``ray.kill(stand_in)`` kill ``actor``. Without this API, only that call fails."""
    stand_in._ray_weak_ref = True
    stand_in._ray_actor_id = actor._ray_actor_id


@_fallback(["ray"])
def ray_command() -> list[str]:
    """Return the `ray` command of this interpreter, which may not be the one on the PATH."""
    return [sys.executable, "-m", find_spec("ray.scripts.scripts").name]  # type: ignore[union-attr]


# --- Ray Client -------------------------------------------------------------------------------------------------------


@_fallback(False)
def is_ray_client() -> bool:
    """Return whether this process uses Ray Client (``ray://``), and so has no raylet or Ray shared memory."""
    return bool(ray.util.client.ray.is_connected())


@_fallback(True)
def uses_default_connection() -> bool:
    """Return False if this thread has selected a connection that was opened with ``allow_multiple=True``."""
    return bool(ray.util.client.ray.is_default())


@_fallback(False)
def has_other_connections() -> bool:
    """Return whether a connection with ``allow_multiple=True`` is open."""
    # `num_connected_contexts` would wait for a lock that Ray holds while it disconnects.
    contexts = [*ray.util.client._all_contexts]
    return any(each.is_connected() and each is not ray.util.client._default_context for each in contexts)


@_fallback(None)
def client_disconnect_module() -> Any:
    """Return the module whose ``disconnect`` Ray calls to close a connection."""
    return ray.util.client_connect


@_fallback(None)
def client_types() -> tuple[type, type] | None:
    """Return Ray Client's classes for object references and for actor handles."""
    from ray.util.client.common import ClientActorHandle, ClientObjectRef  # requires grpc, like Ray Client

    return ClientObjectRef, ClientActorHandle


class ClientWorker:
    """Ray's side of one connection. The constructor looks up everything, so that a missing API is noticed there."""

    def __init__(self, context: Any) -> None:
        self._worker, self._data_client = context.client_worker, context.client_worker.data_client
        self.context = type(context)()  # a copy, because Ray reuses the original for the next `ray.init`
        vars(self.context).update(vars(context))
        self.select_context = ray.util.client.ray.set_context  # for the calling thread; returns the previous one
        self.close, self._is_connected = self._worker.close, self._worker.is_connected

    def replace_close(self, close: Callable[[], None]) -> None:
        """Make Ray call ``close``, which must call `self.close`, to disconnect and at exit."""
        self._worker.close = close

    def is_connected(self) -> bool:
        has_failed = getattr(self._data_client, "_in_shutdown", False)  # the worker notices only at the next call
        return not has_failed and bool(self._is_connected())

    @_fallback(False, (Exception,))
    def ping(self, timeout_s: float) -> bool:
        return bool(self._worker.ping_server(timeout=timeout_s))

    @_fallback(None, (Exception,))  # Ray may have just closed the channel
    def cancel_streams(self) -> None:
        self._worker.channel.close()


@_fallback(None)
def attach_to_client_worker(create: Callable[[ClientWorker], T]) -> T | None:
    """Return the object that belongs to this thread's connection, if there is one. The first call creates it."""
    context = ray.util.client.ray.get_context()
    if (worker := context.client_worker) is None:
        return None
    with _attach_lock:
        if not hasattr(worker, "rayraft_connection"):
            worker.rayraft_connection = create(ClientWorker(context))
    return worker.rayraft_connection  # type: ignore[no-any-return]
