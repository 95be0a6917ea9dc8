"""What a durable actor asks Ray and Serve: who it is, and which call is running."""

import os
import re
import secrets
import socket
import sys
from collections.abc import Callable
from functools import cache
from typing import Any, NoReturn

import ray
from ray.exceptions import AsyncioActorExit, RayTaskError

from rayraft.client.handle import DEFAULT_TIMEOUT_S, Handle
from rayraft.durable_actors.connection import Outage
from rayraft.durable_actors.declaration import Declaration
from rayraft.durable_actors.layout import Owner
from rayraft.durable_actors.store import ActorStore
from rayraft.errors import BadConfiguration, NoQuorum, NoSuchGroup
from rayraft.ray import private
from rayraft.ray.sharding.cluster import connect_by_name
from rayraft.ray.task_keys import ray_session_name

# A job without a namespace gets a random UUID. Ray recognizes such a namespace in the same way.
_ANONYMOUS_NAMESPACE = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}")


def open_store(actor: Any, declaration: Declaration, is_actor: bool) -> ActorStore:
    """Connect a newly constructed actor to its keys."""
    identity = declaration.key_of(actor) or (actor_name() if is_actor else _deployment_name())
    if not identity:
        raise BadConfiguration(
            f"this {type(actor).__name__} has neither a name nor a key, so it could not find its state again. Create "
            f'it with {type(actor).__name__}.options(name="...").remote(), or pass key= to @rayraft.durable'
        )
    return ActorStore(connect_to_store(declaration.store), identity, this_process(actor), end_process)


def connect_to_store(name: str) -> Handle:
    """Wait for a store that is down. A missing one is a mistake, unless this actor has used it before a restart."""
    outage = Outage(name)
    while True:
        try:
            return connect_by_name(name, None, DEFAULT_TIMEOUT_S)
        except (NoSuchGroup, NoQuorum) as error:
            if isinstance(error, NoSuchGroup) and not _context().was_current_actor_reconstructed:
                raise NoSuchGroup(
                    f"the store {name!r} of this durable actor is not running. Before you create the actor, call "
                    f"rayraft.start(rayraft.KeyValue, name={name!r}, data_dir=...)"
                ) from error
            outage.report(error)


def actor_name() -> str:
    """Return "namespace/name", or only the name in an anonymous namespace, which is different in every job."""
    name = _context().get_actor_name()
    if not name:
        return ""
    namespace = _namespace_of(name)
    return _join(name) if _ANONYMOUS_NAMESPACE.fullmatch(namespace) else _join(namespace, name)


def _namespace_of(name: str) -> str:
    """Return this actor's own namespace. The runtime context has only its job's."""
    named = ray.util.list_named_actors(all_namespaces=True)
    namespaces = [str(each["namespace"]) for each in named if each["name"] == name]
    if len(namespaces) == 1:
        return namespaces[0]
    this_actor = _context().current_actor
    for namespace in sorted(namespaces, key=lambda each: each != _context().namespace):
        try:
            if ray.get_actor(name, namespace) == this_actor:
                return namespace
        except ValueError:  # that actor has just died
            continue
    raise BadConfiguration(f"Ray does not list the actor {name!r} in any namespace. Pass key= to @rayraft.durable")


def _join(*parts: str) -> str:
    return "/".join(part.replace("\\", "\\\\").replace("/", "\\/") for part in parts)


def this_process(actor: Any) -> Owner:
    actor_id = _context().get_actor_id()
    session = ray_session_name()
    where = f"process {os.getpid()} on {socket.gethostname()}, Ray {session}"
    return Owner(
        f"{session}/{actor_id}", secrets.token_hex(8), f"the {type(actor).__name__} actor {actor_id} ({where})"
    )


def end_process() -> NoReturn:
    os._exit(1)


@cache
def _context() -> Any:
    return ray.get_runtime_context()


def running_task() -> str | None:
    """Return the ID of the call that this thread runs for Ray, or None in a thread that the actor has started."""
    context = _context()
    return str(context.get_task_id()) if context.get_task_function_name() else None


def running_method() -> str:
    return str(_context().get_task_function_name() or "").rpartition(".")[2]


def retries_exception(method: Callable[..., Any] | None, error: object) -> bool:
    """Return whether ``@ray.method(retry_exceptions=...)`` asks to run the method again after this error."""
    wanted = getattr(method, "__ray_retry_exceptions__", False)
    return isinstance(error, tuple(wanted)) if isinstance(wanted, (list, tuple)) else bool(wanted)


def as_failed_item(error: Exception) -> RayTaskError:
    """Return an item for a generator to yield, for which ``ray.get`` raises the error."""
    return RayTaskError("a generator", f"{type(error).__name__}: {error}", error)


def is_graph_loop(function: Any) -> bool:
    """Return whether this argument of ``__ray_call__`` belongs to a compiled graph, whose calls all run inside one."""
    return str(getattr(function, "__module__", "")).startswith("ray.dag.")


def is_exit(error: BaseException) -> bool:
    """Return whether a call raises this to end the actor for good."""
    return isinstance(error, AsyncioActorExit) or (isinstance(error, SystemExit) and private.is_actor_exit(error))


def is_crash(error: BaseException) -> bool:
    """Return whether the process is ending in a way after which Ray may retry the call, so it must save nothing."""
    if isinstance(error, SystemExit):
        return not private.is_actor_exit(error)
    return isinstance(error, KeyboardInterrupt)


# --- Serve ------------------------------------------------------------------------------------------------------------


def _replica_context() -> Any:
    serve = sys.modules.get("ray.serve")
    try:
        return None if serve is None else serve.get_replica_context()
    except Exception:  # this process is not a replica
        return None


def is_starting_serve_replica() -> bool:
    context = _replica_context()
    return context is not None and context.servable_object is None


def _deployment_name() -> str:
    """A replica's own name is random."""
    context = _replica_context()
    return _join("serve", context.app_name, context.deployment)


def is_streaming_response(value: Any) -> bool:
    responses = sys.modules.get("starlette.responses")
    return responses is not None and isinstance(value, responses.StreamingResponse)


def is_asgi_app(cls: type) -> bool:
    """Return whether the class comes from ``serve.ingress``."""
    return any(base.__name__ == "ASGIAppReplicaWrapper" for base in cls.__mro__)
