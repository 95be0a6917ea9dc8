"""Every use of Ray's private API, so that a Ray upgrade is checked in one place.

An API that this version of Ray lacks raises `UnsupportedRay`. A state in which there is nothing to ask, such as no
connection to Ray, is tested for explicitly.
"""

import asyncio
import contextlib
import functools
import inspect
import json
import logging
import sys
import time
from collections import ChainMap
from collections.abc import Callable, Mapping
from importlib.util import find_spec
from typing import Any, BinaryIO

import ray

from rayraft.errors import RayraftError
from rayraft.machine.pickling.stored_source import WithSource
from rayraft.util.locks import new_rlock

log = logging.getLogger("rayraft")

CLIENT_WORKER_MODULE = "ray.util.client.worker"  # Ray imports it when it first opens a Ray Client connection
CLIENT_SERVER_MODULE = "ray.util.client.server"  # only benchmarked, and reported as failed if it does not start
HEAD_SERVICE_METHOD = "/ray.rpc.NodeInfoGcsService/GetClusterId"  # tells the head's port from Ray Client's
TESTED_VERSIONS = "ray>=2.55,<2.62"
API_ERRORS = ImportError, AttributeError, TypeError, KeyError  # a name, a signature or a field has changed
_REGISTRATION_TIMEOUT_S = 10.0
_REGISTRATION_POLL_S = 0.005
_attach_lock = new_rlock()
_default_reducers: dict[type, Callable[[Any], Any]] = {}


class UnsupportedRay(RayraftError):
    """The installed Ray lacks a private API that rayraft needs. Code that tolerates Ray's failures must pass it on."""


class _NotConnected(Exception):
    """This process has no connection to Ray."""


def _private_api[**Arguments, T](function: Callable[Arguments, T]) -> Callable[Arguments, T]:
    """Make ``function`` report a change in Ray's API as UnsupportedRay."""

    @functools.wraps(function)
    def checked(*args: Arguments.args, **kwargs: Arguments.kwargs) -> T:
        try:
            return function(*args, **kwargs)
        except API_ERRORS as error:  # its message may quote a runtime environment, which may hold secrets
            raise UnsupportedRay(
                f"Ray {ray.__version__} lacks a private API that rayraft needs ({type(error).__name__} in "
                f"{function.__qualname__}). Upgrade rayraft, or run `pip install '{TESTED_VERSIONS}'` on every machine"
            ) from error

    return checked


def _if_head_fails[**Arguments, T](default: T) -> Callable[[Callable[Arguments, T]], Callable[Arguments, T]]:
    """Make a function return ``default`` if the head does not answer, which Ray reports with many different errors."""

    def decorate(function: Callable[Arguments, T]) -> Callable[Arguments, T]:
        @functools.wraps(function)
        def tolerant(*args: Arguments.args, **kwargs: Arguments.kwargs) -> T:
            try:
                return function(*args, **kwargs)
            except UnsupportedRay:
                raise
            except Exception as error:
                log.debug("%s got no answer from the Ray head: %s", function.__name__, type(error).__name__)
                return default

        return tolerant

    return decorate


def _require(owner: object, name: str) -> None:
    """Raise AttributeError for a missing attribute whose later use would not reveal that, such as an assignment."""
    getattr(owner, name)


def _connected_worker() -> Any:
    """Return Ray's state of this driver or worker, or None if it is not connected, or only through Ray Client."""
    worker = ray._private.worker.global_worker
    return worker if worker.connected else None


# --- connecting -------------------------------------------------------------------------------------------------------


@_private_api
def set_uv_run_hook(is_enabled: bool) -> bool:
    """Set whether `ray.init` under ``uv run`` uploads the current directory. Return the previous setting.

    Ray reads RAY_ENABLE_UV_RUN_RUNTIME_ENV only when it is imported.
    """
    constants = ray._private.ray_constants
    was_enabled = bool(constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV)
    constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV = is_enabled
    return was_enabled


@_private_api
def driver_pid() -> int | None:
    """Return the PID of the driver of this process's job, also in its tasks and actors."""
    job = ray.get_runtime_context().get_job_id()
    return next((each["DriverPid"] for each in ray._private.state.jobs() if each["JobID"] == job), None)


# --- the Ray head -----------------------------------------------------------------------------------------------------


@_private_api
def _call_internal_kv(name: str, *arguments: bytes | str, **options: Any) -> Any:
    """Call a function of Ray's key-value module, which also works through Ray Client. Raise _NotConnected."""
    from ray.experimental import internal_kv

    function = getattr(internal_kv, name)
    try:
        return function(*arguments, **options)
    except AttributeError:
        # Tested only now, because another thread may disconnect at any moment.
        if internal_kv._internal_kv_initialized():
            raise
        raise _NotConnected from None


def call_kv_store(operation: str, *arguments: bytes | str, namespace: str | None = None) -> Any:
    """Call get, put, exists, list or del on the head's key-value store.

    Return None without a connection to Ray. Raises if the head is unreachable.
    """
    try:
        return _call_internal_kv(f"_internal_kv_{operation}", *arguments, namespace=namespace)
    except _NotConnected:
        return None


@_if_head_fails(None)
def try_kv_store(operation: str, *arguments: bytes | str, namespace: str | None = None) -> Any:
    """Like `call_kv_store`, but also return None if the head is unreachable."""
    return call_kv_store(operation, *arguments, namespace=namespace)


@_if_head_fails(False)
def pin_package(uri: str, seconds: int) -> bool:
    """Keep a runtime environment's package on the head, even if nothing refers to it. Return whether that worked."""
    _call_internal_kv("_pin_runtime_env_uri", uri, expiration_s=seconds)
    return True


@_private_api
def drain_deadlines_ms(timeout_s: float) -> Mapping[Any, int]:
    """Return each draining Ray node's deadline, or 0 if it has none."""
    if (worker := _connected_worker()) is None:
        return {}
    if hasattr(worker.gcs_client, "get_draining_nodes"):
        return dict(worker.gcs_client.get_draining_nodes(timeout=timeout_s))
    return dict(ray._private.state.state.get_draining_nodes())  # before Ray 2.60; has no timeout


@_private_api
def available_resources_per_node() -> dict[str, dict[str, float]]:
    return {} if _connected_worker() is None else dict(ray._private.state.available_resources_per_node())


@_private_api
def read_autoscaler(timeout_s: float) -> tuple[int, dict[str, int]] | None:
    """Return the fields of an `AutoscalerStatus`, or None if the autoscaler has not reported yet."""
    from ray.autoscaler.v2.utils import is_autoscaler_v2
    from ray.core.generated.autoscaler_pb2 import GetClusterStatusReply

    if (worker := _connected_worker()) is None:
        return None
    gcs = worker.gcs_client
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


@_if_head_fails(False)
@_private_api
def was_killed_by_memory_monitor(worker: str) -> bool:
    """Return whether the head lists the worker as killed by the memory monitor. The public API needs the dashboard."""
    from ray._private.state import state
    from ray.core.generated import common_pb2, gcs_pb2

    record = state._connect_and_get_accessor().get_worker_info(ray.WorkerID.from_hex(worker))
    if record is None:  # a worker of another Ray cluster, or one that the head has forgotten
        return False
    info = gcs_pb2.WorkerTableData.FromString(record)
    return bool(info.exit_type == common_pb2.NODE_OUT_OF_MEMORY)


# --- this process -----------------------------------------------------------------------------------------------------


@_private_api
def is_ray_worker() -> bool:
    """Return whether this process runs tasks or an actor, as opposed to being a driver."""
    return bool(ray._private.worker.global_worker.mode == ray.WORKER_MODE)


@_private_api
def actor_exit_error() -> SystemExit:
    """Return the exception that `ray.actor.exit_actor` raises, without scheduling the exit."""
    try:
        ray._raylet.raise_sys_exit_with_custom_error_message("exit_actor() is called.")
    except SystemExit as error:
        return error
    raise TypeError("no SystemExit was raised")


@_private_api
def is_actor_exit(error: SystemExit) -> bool:
    """Return whether `ray.actor.exit_actor` has raised this. Ray's handler for SIGTERM sets another message."""
    _require(actor_exit_error(), "ray_terminate_msg")  # `sys.exit` sets none
    return "exit_actor" in str(getattr(error, "ray_terminate_msg", ""))


def pickle_reference(reference: Any) -> bytes:
    """Pickle an ObjectRef. Ray then keeps its object for as long as this process lives, unless that is undone."""
    pickled: bytes = _ray_pickle().dumps(reference)
    _unpin(reference)
    return pickled


@_private_api
def _unpin(reference: Any) -> None:
    if (worker := _connected_worker()) is not None:
        worker.core_worker.remove_object_ref_reference(reference)


@_private_api
def owns_object(reference: Any) -> bool:
    """Return whether this process has created an ObjectRef, whose object then dies with it."""
    worker = _connected_worker()
    return worker is not None and worker.worker_id in worker.core_worker.get_owner_address(reference)


@_private_api
def value_or_error(reference: Any, timeout_s: float) -> Any:
    """Like `ray.get`, but return the error of a failed task as it is stored, and do not warn in an async actor."""
    values, _ = ray._private.worker.global_worker.get_objects([reference], timeout_s, return_exceptions=True)
    return values[0]


@_private_api
def dies_with_this_process(handle: Any) -> bool:
    """Return whether this process has created an actor that is not detached. The public API needs the dashboard."""
    from ray._private.state import state
    from ray.core.generated import gcs_pb2

    worker = _connected_worker()
    if worker is None or worker.worker_id not in handle._serialization_helper()[0]:  # it has the owner's address
        return False
    deadline = time.monotonic() + _REGISTRATION_TIMEOUT_S
    while (record := state._connect_and_get_accessor().get_actor_info(handle._actor_id)) is None:
        if time.monotonic() > deadline:
            return True
        time.sleep(_REGISTRATION_POLL_S)  # Ray registers an actor without a name in the background
    return not gcs_pb2.ActorTableData.FromString(record).is_detached


@_private_api
def _ray_pickle() -> Any:
    """Return Ray's copy of cloudpickle. Call it outside `_private_api`: a value can cause the same errors."""
    _require(ray.cloudpickle, "CloudPickler")
    _require(ray.cloudpickle, "dumps")
    return ray.cloudpickle


def class_dumper() -> Callable[[type, BinaryIO], None]:
    """Return a function that pickles a class as Ray does, so that a worker unifies it with the copies in calls."""
    base = _ray_pickle().CloudPickler
    pickler = type("Pickler", (WithSource, base), {"dispatch_table": base.dispatch})  # without `_default_reducers`
    return lambda cls, stream: pickler(stream).dump(cls)


@_private_api
def classes_pickled_by_value() -> list[type]:
    """Return the classes of scripts that Ray has sent from this process or to it."""
    with ray.cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_LOCK:
        return list(ray.cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS)


@_private_api
def id_of_class(cls: type) -> str | None:
    """Return the ID under which Ray has sent or received a class of a script."""
    return ray.cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS.get(cls)  # type: ignore[no-any-return]


@_private_api
def class_with_id(class_id: str) -> type | None:
    return ray.cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(class_id)  # type: ignore[no-any-return]


@_private_api
def track_class(cls: type, class_id: str) -> None:
    """Make Ray unpickle the class with this ID as ``cls``, unless it has one already."""
    ray.cloudpickle.cloudpickle._lookup_class_or_track(class_id, cls)


@_private_api
def call_around_tasks(before: Callable[[object], None], after: Callable[[object], None]) -> None:
    """Call the hooks with the ID of each task in this worker. Ray logs its end before the caller gets the result."""
    worker = ray._private.worker.global_worker

    def wrap(record: Callable[..., None], hook: Callable[[object], None]) -> Callable[..., None]:
        def observed(task_id: object, *args: Any, **kwargs: Any) -> None:
            hook(task_id)
            record(task_id, *args, **kwargs)

        observed.hook = hook  # type: ignore[attr-defined]
        return record if getattr(record, "hook", None) is hook else observed

    worker.record_task_log_start = wrap(worker.record_task_log_start, before)
    worker.record_task_log_end = wrap(worker.record_task_log_end, after)


@_private_api
def wrap_async_methods(wrap: Callable[[Any], Any]) -> None:
    """Run ``wrap(coroutine)`` in place of each method of an asyncio actor, and of each request of a Serve replica."""
    # These are in the names of the coroutines that Ray and Serve hand to the event loop of the user's code.
    makers = f"{ray._raylet.CoreWorker.run_async_func_or_coro_in_event_loop.__name__}.", "UserCallableWrapper."
    submit = asyncio.run_coroutine_threadsafe

    @functools.wraps(submit)
    def submit_wrapped(coro: Any, loop: asyncio.AbstractEventLoop) -> Any:
        is_method = any(name in getattr(coro, "__qualname__", "") for name in makers)
        return submit(wrap(coro) if is_method else coro, loop)

    if getattr(submit, "hook", None) is not wrap:
        submit_wrapped.hook = wrap  # type: ignore[attr-defined]
        asyncio.run_coroutine_threadsafe = submit_wrapped


@_private_api
def wrap_serve_responses(wrap: Callable[[Any], Any]) -> None:
    """Give each HTTP request of a Serve replica ``wrap(send)`` in place of its ASGI function ``send``."""
    from ray.serve._private import replica

    handle_request = replica.UserCallableWrapper._call_http_entrypoint
    if getattr(handle_request, "hook", None) is wrap:
        return
    signature = inspect.signature(handle_request)
    send = signature.parameters["send"].name

    @functools.wraps(handle_request)
    def handle_wrapped(*args: Any, **kwargs: Any) -> Any:
        bound = signature.bind(*args, **kwargs)
        bound.arguments[send] = wrap(bound.arguments[send])
        return handle_request(*bound.args, **bound.kwargs)

    handle_wrapped.hook = wrap  # type: ignore[attr-defined]
    replica.UserCallableWrapper._call_http_entrypoint = handle_wrapped


@_private_api
def is_asyncio_actor() -> bool:
    worker = _connected_worker()  # None if the task has called `ray.shutdown`
    return worker is not None and bool(worker.core_worker.current_actor_is_asyncio())


@_private_api
def is_actor_exiting() -> bool:
    worker = _connected_worker()
    return worker is not None and bool(worker.core_worker.get_current_actor_should_exit())


@_private_api
def call_before_tasks(hook: Callable[[str], None]) -> None:
    """Call ``hook`` with the task's ID before each attempt of a task in this worker."""
    worker = ray._private.worker.global_worker
    record_start = worker.record_task_log_start

    def start_task(task_id: Any, *args: Any, **kwargs: Any) -> None:
        hook(task_id.hex())
        record_start(task_id, *args, **kwargs)

    worker.record_task_log_start = start_task


@_private_api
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


@_private_api
def started_cluster_address() -> str:
    """Return the address that the last `ray start` on this machine recorded, or "" if there is none."""
    try:
        return ray._private.utils.read_ray_address() or ""
    except OSError:  # another user's record
        return ""


@_private_api
def own_ray_processes() -> list[Any]:
    """Return the running processes of the Ray cluster that this process started, if any."""
    if (node := ray._private.worker._global_node) is None:
        return []
    started = node.all_processes
    return [each.process for kind in started.values() for each in kind if each.process.poll() is None]


@_private_api
def driver_import_path() -> list[str]:
    """Return the directories of the job's driver. Ray Client has none."""
    if (worker := _connected_worker()) is None:
        return []
    return list(worker.core_worker.get_job_config().py_driver_sys_path)


@_private_api
def set_driver_import_path(job_config: Any, directories: list[str]) -> None:
    _require(job_config, "_py_driver_sys_path")
    job_config._py_driver_sys_path = directories


@_private_api
def wrap_auto_init_flag(wrap: Callable[[Any], Any]) -> None:
    """Replace the flag that Ray tests before it connects by itself with ``wrap(flag)``."""
    from ray._private import auto_init_hook

    auto_init_hook.enable_auto_connect = wrap(auto_init_hook.enable_auto_connect)


@_private_api
def register_reducers(reducers: Mapping[Any, Any]) -> None:
    """Make Ray's own copy of cloudpickle use these reducers."""
    ray.cloudpickle.CloudPickler.dispatch_table.update(reducers)


@_private_api
def register_default_reducer(cls: type, reducer: Callable[[Any], Any]) -> None:
    """Make Ray use a reducer for a class that has no other. It does not count as a custom serializer."""
    pickler = ray.cloudpickle.CloudPickler
    _default_reducers[cls] = reducer
    pickler.dispatch_table = ChainMap(*pickler.dispatch.maps, _default_reducers)


@_private_api
def has_custom_serializer(cls: type) -> bool:
    """Return whether Ray has a reducer for ``cls``, such as one from `ray.util.register_serializer`."""
    return cls in ray.cloudpickle.CloudPickler.dispatch


@_private_api
def compiled_graph_types() -> tuple[type, ...]:
    """Return the references of compiled graphs, which ``ray.get`` accepts."""
    from ray.experimental.compiled_dag_ref import CompiledDAGRef

    return (CompiledDAGRef,)


@_private_api
def intercept_calls(method: Any, options: tuple[str, ...], hook: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
    """Make ``actor.method.remote()`` call ``hook`` first, in the caller, whichever process that is.

    The hook gets the call's values of ``options``. It raises, or returns keyword arguments to add to the call.
    """
    if missing := {*options} - {*inspect.unwrap(ray.actor.ActorMethod._remote).__code__.co_cellvars}:
        raise KeyError(missing)  # `decorate` would never find them

    def decorate(invocation: Any) -> Any:  # pickled with the actor's class, so it must use no global name
        cells = dict(zip(invocation.__code__.co_freevars, invocation.__closure__, strict=True))
        added = hook({option: cells[option].cell_contents for option in options})
        return lambda args, kwargs: invocation(args, {**kwargs, **added})

    method.__ray_invocation_decorator__ = decorate


@_private_api
def actor_id(handle: Any) -> Any:
    """Return the ID in an actor handle of Ray or of Ray Client."""
    return handle._actor_id


@_private_api
def is_original_handle(handle: Any) -> bool:
    """Return whether this process got the handle by creating its actor."""
    return bool(handle._ray_original_handle)


@_private_api
def make_killable(stand_in: Any, actor: Any) -> None:
    """Make ``ray.kill(stand_in)`` kill ``actor``."""
    stand_in._ray_weak_ref = True
    stand_in._ray_actor_id = actor._actor_id
    _require(stand_in, "_actor_id")  # Ray's property, which reads the attribute above


@_private_api
def ray_command() -> list[str]:
    """Return the `ray` command of this interpreter, which may not be the one on the PATH."""
    return [sys.executable, "-m", find_spec("ray.scripts.scripts").name]  # type: ignore[union-attr]


# --- Ray Client -------------------------------------------------------------------------------------------------------


@_private_api
def is_ray_client() -> bool:
    """Return whether this process uses Ray Client (``ray://``), and so has no raylet or Ray shared memory."""
    return bool(ray.util.client.ray.is_connected())


@_private_api
def uses_default_connection() -> bool:
    """Return False if this thread has selected a connection that was opened with ``allow_multiple=True``."""
    return bool(ray.util.client.ray.is_default())


@_private_api
def has_other_connections() -> bool:
    """Return whether a connection with ``allow_multiple=True`` is open."""
    # `num_connected_contexts` would wait for a lock that Ray holds while it disconnects.
    contexts = [*ray.util.client._all_contexts]
    return any(each.is_connected() and each is not ray.util.client._default_context for each in contexts)


@_private_api
def client_disconnect_module() -> Any:
    """Return the module whose ``disconnect`` Ray calls to close a connection."""
    _require(ray.util.client_connect, "disconnect")
    return ray.util.client_connect


@_private_api
def client_types() -> tuple[type, type]:
    """Return Ray Client's classes for object references and for actor handles."""
    from ray.util.client.common import ClientActorHandle, ClientObjectRef  # requires grpc, like Ray Client

    return ClientObjectRef, ClientActorHandle


class ClientWorker:
    """Ray's side of one connection. The constructor looks up everything, so that a missing API is noticed there."""

    def __init__(self, context: Any, worker: Any) -> None:
        self._worker = worker
        self._data_client = worker.data_client
        _require(self._data_client, "_in_shutdown")
        _require(worker, "channel")
        inspect.signature(worker.ping_server).bind(timeout=0.0)
        self.context = type(context)()  # a copy, because Ray reuses the original for the next `ray.init`
        vars(self.context).update(vars(context))
        self.select_context = ray.util.client.ray.set_context  # for the calling thread; returns the previous one
        self.close, self._is_connected = self._worker.close, self._worker.is_connected

    def replace_close(self, close: Callable[[], None]) -> None:
        """Make Ray call ``close``, which must call `self.close`, to disconnect and at exit."""
        self._worker.close = close

    def is_connected(self) -> bool:
        has_failed = self._data_client._in_shutdown  # the worker notices only at the next call
        return not has_failed and bool(self._is_connected())

    def ping(self, timeout_s: float) -> bool:
        try:
            return bool(self._worker.ping_server(timeout=timeout_s))
        except Exception:  # Ray reports a lost connection with many different errors
            return False

    def cancel_streams(self) -> None:
        with contextlib.suppress(Exception):  # Ray may have just closed the channel
            self._worker.channel.close()


@_private_api
def attach_to_client_worker[T](create: Callable[[ClientWorker], T]) -> T | None:
    """Return the object that belongs to this thread's connection, if there is one. The first call creates it."""
    context = ray.util.client.ray.get_context()
    if (worker := context.client_worker) is None:
        return None
    with _attach_lock:
        if not hasattr(worker, "rayraft_connection"):
            worker.rayraft_connection = create(ClientWorker(context, worker))
    return worker.rayraft_connection  # type: ignore[no-any-return]
