"""`as_actor`: a stateless Ray actor that forwards its calls to a replicated object."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Sized
from dataclasses import dataclass
from typing import Any

import ray
from ray.actor import ActorHandle

from rayraft.client.handle import DEFAULT_TIMEOUT_S, Handle, group_of, key_of, keyed, timeout_of
from rayraft.client.idempotency import IdempotencyKey
from rayraft.errors import BadConfiguration, NoQuorum, NoSuchGroup
from rayraft.machine.api.guards import NUM_RETURNS_KEY, is_concurrent
from rayraft.machine.calls import freeze_result, node_warnings, unwrap_result, warn_once
from rayraft.machine.idempotency import ACTOR_KEYS
from rayraft.machine.pickling.unpickling import (
    LOADS_OVERRIDE,
    ResultUnpickler,
    has_class_by_value,
    loads_with_unpickler,
)

# Ray's default for an async actor, 1,000, would let that many waiting calls block the one that wakes them.
MAX_CONCURRENT_CALLS = 20_000
CONNECT_INTERVAL_SECONDS = 1.0


def as_actor(handle: Any, **ray_options: Any) -> ActorHandle:
    """Return a Ray actor with the commands and queries of a replicated object, so that callers need no changes.

    ``ray.get``, ``ray.wait``, ``ObjectRef`` arguments, ``ActorPool``, ``ray.get_actor`` and exceptions work as with any
    actor. The actor has no state: it forwards each call, with the task ID as its idempotency key. If it dies, Ray
    restarts it and retries the calls, and each command is still applied once. Callers pause until then.

    One caller's calls stay in order, except across a restart of this actor, or if the class has async or waiting
    methods. As with any actor, calls have no timeout, unless ``handle`` has another one than the default.

    Args:
        handle: A handle from `start` or `connect`. Calling it directly is faster.
        ray_options: Options for the actor, such as ``name`` and ``lifetime``. By default it uses no CPU, and Ray
            restarts it and retries its calls without a limit.

    Raises:
        BadConfiguration: ``handle`` is not a handle, or has ``idempotency_key`` or ``chunked``.
    """
    if not isinstance(handle, Handle):
        raise BadConfiguration(
            f"as_actor takes a handle, not {handle!r:.200}. Write rayraft.as_actor(rayraft.start(YourClass, ...))"
        )
    if key_of(handle) is not None or handle._chunked:
        raise BadConfiguration(
            "as_actor gives each command its own idempotency key, so its handle can have neither idempotency_key nor "
            "chunked=True. Pass the handle without these options"
        )
    if timeout_of(handle) == DEFAULT_TIMEOUT_S:
        handle = handle.options(timeout_s=math.inf)
    group = group_of(handle)
    options: dict[str, Any] = {"num_cpus": 0, "max_restarts": -1, "max_task_retries": -1}
    if concurrent := is_concurrent(group.sealed):
        options["max_concurrency"] = MAX_CONCURRENT_CALLS
    methods = {name: _forwarder(name, concurrent=concurrent) for name in sorted(group.commands | group.queries)}
    for name, count in group.sealed.get(NUM_RETURNS_KEY, {}).items():
        methods[str(name)] = ray.method(num_returns=count)(methods[str(name)])
    cls = type(f"rayraft_{group.name}", (_Front,), methods)
    return ray.remote(cls).options(**options | ray_options).remote(handle)


class _Front:
    def __init__(self, handle: Handle) -> None:
        self._handle, self._next_attempt_at = handle, 0.0

    def _method(self, name: str, called_at: float) -> Any:
        """Return the handle's method for the running task, or None while the group is stopped and the call may wait."""
        handle, may_wait = self._handle, time.monotonic() < called_at + timeout_of(self._handle)
        if may_wait and time.monotonic() < self._next_attempt_at:
            return None
        try:
            if name not in group_of(handle).queries:  # Ray keeps a task's ID when it retries the task
                handle = keyed(handle, IdempotencyKey(ACTOR_KEYS, str(ray.get_runtime_context().get_task_id())))
            return getattr(handle, name)
        except (NoSuchGroup, NoQuorum):
            if not may_wait:
                raise
        self._next_attempt_at = time.monotonic() + CONNECT_INTERVAL_SECONDS
        return None


class _Outcome:
    """Passes on one call's result or exception so that a class from the caller's script stays that class.

    This process can only make a copy of such a class, which the caller's ``isinstance`` and ``except`` would not match.
    """

    _has_script_class = False

    def __enter__(self) -> _Outcome:
        self._token = LOADS_OVERRIDE.set(self._loads)
        return self

    def _loads(self, data: bytes) -> Any:
        self._has_script_class |= has_class_by_value(data)
        return loads_with_unpickler(data, ResultUnpickler)

    def for_caller(self, result: Any) -> Any:
        """Return the result to give Ray, which may split a sequence into several (``num_returns``)."""
        is_sequence = isinstance(result, Sized) and not isinstance(result, (str, bytes, dict))
        if self._has_script_class:
            result = tuple(map(_Forwarded, result)) if type(result) is tuple else _Forwarded(result)
        return _WithWarnings(result, [*node_warnings]) if node_warnings and not is_sequence else result

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        LOADS_OVERRIDE.reset(self._token)
        if isinstance(error, Exception) and self._has_script_class:
            raise _Forwarded(error) from error


class _Forwarded(Exception):
    """A result or an exception that its receiver unpickles as a handle would."""

    def __reduce__(self) -> tuple[Any, ...]:
        return unwrap_result, (freeze_result(self.args[0]),)


@dataclass
class _WithWarnings:
    """A result that logs the nodes' warnings in the process that receives it, as a handle's result does."""

    result: Any
    warnings: list[str]

    def __reduce__(self) -> tuple[Any, ...]:
        return _warn_and_return, (self.result, self.warnings)


def _warn_and_return(result: Any, warnings: list[str]) -> Any:
    for warning in warnings:
        warn_once(warning)
    return result


def _forwarder(name: str, *, concurrent: bool) -> Callable[..., Any]:
    def call(self: _Front, /, *args: Any, **kwargs: Any) -> Any:
        called_at = time.monotonic()
        while (method := self._method(name, called_at)) is None:
            time.sleep(CONNECT_INTERVAL_SECONDS)
        with _Outcome() as outcome:
            return outcome.for_caller(method(*args, **kwargs))

    async def call_concurrently(self: _Front, /, *args: Any, **kwargs: Any) -> Any:
        called_at = time.monotonic()
        while (method := self._method(name, called_at)) is None:
            await asyncio.sleep(CONNECT_INTERVAL_SECONDS)
        with _Outcome() as outcome:
            return outcome.for_caller(await method.remote(*args, **kwargs))

    forward = call_concurrently if concurrent else call
    forward.__name__ = forward.__qualname__ = name
    return forward
