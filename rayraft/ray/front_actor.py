"""`as_actor`: a stateless Ray actor that forwards its calls to a replicated object."""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any

import ray
from ray.actor import ActorHandle
from ray.exceptions import RayTaskError, TaskCancelledError

from rayraft.client.handle import DEFAULT_TIMEOUT_S, Group, Handle, group_of, is_waiting, key_of, keyed, timeout_of
from rayraft.client.idempotency import IdempotencyKey
from rayraft.client.results import Result
from rayraft.client.waiting import run_in_thread
from rayraft.errors import BadConfiguration, NoQuorum, NoSuchGroup, WrongGroup
from rayraft.machine.api.guards import NUM_RETURNS_KEY, WAITING_METHODS_KEY, is_concurrent, ray_method_options
from rayraft.machine.calls import freeze_result, node_warnings, unwrap_result, warn_once
from rayraft.machine.idempotency import ACTOR_KEYS
from rayraft.machine.pickling.unpickling import (
    LOADS_OVERRIDE,
    ResultUnpickler,
    has_class_by_value,
    loads_with_unpickler,
)
from rayraft.ray import private
from rayraft.ray.client.exit_hooks import raise_if_cancelled
from rayraft.ray.front_outages import Outages
from rayraft.ray.front_retries import Retries

log = logging.getLogger("rayraft")
# Ray's default for an async actor, 1,000, would let that many waiting calls block the one that wakes them.
MAX_CONCURRENT_CALLS = 20_000
CONNECT_INTERVAL_SECONDS = 1.0
RELAY_SECONDS = 60.0  # for how long results carry a warning that the actor has logged
IGNORED_OPTION_WARNING = (
    "as_actor ignores @ray.method(%s=%s) on %s(). It honors only max_task_retries, retry_exceptions=True, and a "
    "positive count as num_returns"
)
CONCURRENCY_GROUP_MESSAGE = (
    "an actor from as_actor has no concurrency groups, so this call was not sent. Remove concurrency_group from its "
    "options: a call that waits for its guard (when=) blocks no other"
)

_recent_warnings: deque[tuple[float, str]] = deque(maxlen=16)  # in the actor's process, each with its time


def as_actor(handle: Any, **ray_options: Any) -> ActorHandle:
    """Return a Ray actor with the commands and queries of a replicated object, so that callers need no changes.

    ``ray.get``, ``ray.wait``, top-level ``ObjectRef`` arguments, ``ActorPool``, ``ray.get_actor`` and exceptions work
    as with any actor. The actor has no state: it forwards each call with an idempotency key. If it dies, Ray restarts
    it and retries the calls, and each command is still applied once. Callers pause until then.

    One caller's calls stay in order, except across a restart of this actor, or if the class has async or waiting
    methods. As with any actor, calls have no timeout, unless ``handle`` has another one than the default. They
    wait for a group that is stopped, and raise WrongGroup if an unrelated group has taken its name.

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
        handle = handle.options(timeout=math.inf)
    group = group_of(handle)
    options: dict[str, Any] = {"num_cpus": 0, "max_restarts": -1, "max_task_retries": -1}
    if concurrent := is_concurrent(group.sealed):
        options["max_concurrency"] = MAX_CONCURRENT_CALLS
    methods = {name: _forwarder(name, concurrent=concurrent) for name in sorted(group.commands | group.queries)}
    for name, option, value in ray_method_options(group.sealed):
        if isinstance(value, str) or (option == "num_returns" and not value):
            log.warning(IGNORED_OPTION_WARNING, option, value, name)
        else:
            methods[name] = ray.method(**{option: value})(methods[name])
    for method in methods.values():  # Ray would abort the actor, and retry the call after each restart
        private.refuse_call_option(method, "concurrency_group", BadConfiguration(CONCURRENCY_GROUP_MESSAGE))
    cls = type(f"rayraft_{group.name}", (_Front,), methods)
    actor = ray.remote(cls).options(**options | ray_options).remote(handle)
    _warn_of_differences(actor, group, ray_options)
    return actor


def _warn_of_differences(actor: ActorHandle, group: Group, ray_options: dict[str, Any]) -> None:
    limit = ray_options.get("max_concurrency") or MAX_CONCURRENT_CALLS
    if WAITING_METHODS_KEY in group.sealed and limit < MAX_CONCURRENT_CALLS:
        log.warning(
            "with max_concurrency=%d, that many calls that wait for a guard (when=) block all others through as_actor, "
            "including the one that would wake them. Remove the option",
            limit,
        )
    if missing := sorted(name for name in group.commands | group.queries if not hasattr(actor, name)):
        log.warning(
            "get_if_exists found an actor that lacks these methods of %r: %s. Remove it with ray.kill(actor), and call "
            "as_actor again",
            group.name,
            ", ".join(missing),
        )


class _Front:
    """The base of the actor's class.

    Ray stores that class with the code of `_forwarder`, and another version of rayraft may load it. So that code, and
    the interfaces of `_method` and `_Outcome` that it uses, must not change.
    """

    def __init__(self, handle: Handle) -> None:
        self._handle = handle
        self._next_attempt_at = 0.0
        self._retries = Retries()
        self._outages = Outages(handle.name)
        self._cancelled: set[asyncio.Task[None]] = set()  # the event loop keeps only weak references
        log.addFilter(_remember_warning)
        threading.Thread(target=self._outages.run, name="rayraft-outages", daemon=True).start()

    def _method(self, name: str, called_at: float) -> _Attempt | None:
        """Return the method for the running task, or None while the group is stopped and the call may wait."""
        raise_if_cancelled()
        handle = self._handle
        may_wait = time.monotonic() < called_at + timeout_of(handle)
        if may_wait and time.monotonic() < self._next_attempt_at:
            return None
        reason = ""
        try:
            if name not in group_of(handle).queries:
                handle = keyed(handle, IdempotencyKey(ACTOR_KEYS, self._retries.key(_task_id())))
            return _Attempt(self, name, getattr(handle, name))
        except (NoSuchGroup, NoQuorum) as error:
            if not may_wait or isinstance(error, WrongGroup):
                return _Attempt(self, name, error)
            reason = str(error)
        finally:
            self._outages.connect_error = reason
        self._next_attempt_at = time.monotonic() + CONNECT_INTERVAL_SECONDS
        return None


@dataclass(slots=True)
class _Attempt:
    """One attempt of a Ray task. It calls the handle's method, and deals with failure and cancellation."""

    front: _Front
    name: str
    method: Any  # or the error that connecting raised

    def _connected_method(self) -> Any:
        if isinstance(self.method, Exception):
            raise self.method
        return self.method

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        is_command = self.name in group_of(self.front._handle).commands
        try:
            result = self._connected_method()(*args, **kwargs)
        except TaskCancelledError:  # it only ends the wait. With the same key, a second call gets the outcome
            if is_command:
                outcome = run_in_thread(lambda: self.method(*args, **kwargs))
                outcome.add_done_callback(lambda _: _log_dropped(self.name, outcome.exception() or outcome.result()))
            raise
        except Exception as error:
            return self._fail(error)
        if is_command and ray.get_runtime_context().is_canceled():
            _log_dropped(self.name, result)
        return result

    async def remote(self, /, *args: Any, **kwargs: Any) -> Any:
        try:
            pending = self._connected_method().remote(*args, **kwargs)
            return await pending
        except asyncio.CancelledError:  # Ray reports the call as cancelled, whatever this returns
            self._report_cancelled(pending)
            raise
        except Exception as error:
            return self._fail(error)

    def _fail(self, error: Exception) -> _Failure:
        """Raise the error for the caller, or return it if Ray must not retry the call. ``ray.get`` raises both."""
        if isinstance(error, WrongGroup):
            error = self.front._outages.replaced_error()
        if self.front._retries.record_failure(_task_id(), error, time.monotonic()):
            raise error
        advice = f"as_actor stopped retrying {self.name}(), which keeps raising. To wait for a condition, use when="
        failure = RayTaskError(self.name, "".join([*traceback.format_exception(error), advice]), _Forwarded(error))
        count = group_of(self.front._handle).sealed.get(NUM_RETURNS_KEY, {}).get(self.name, 1)
        return _Failure(failure if count == 1 else (failure,) * count)

    def _report_cancelled(self, pending: Result) -> None:
        """Log the outcome of a cancelled command when it arrives. The client deals with one that still waits."""
        group = group_of(self.front._handle)
        if self.name in group.commands and not is_waiting(group, self.name):
            task = asyncio.ensure_future(_log_when_done(self.name, pending))
            self.front._cancelled.add(task)
            task.add_done_callback(self.front._cancelled.discard)


@dataclass(slots=True)
class _Failure:
    """The end of a task's retries. Ray must get its errors unwrapped."""

    returned: RayTaskError | tuple[RayTaskError, ...]


def _task_id() -> str:
    return str(ray.get_runtime_context().get_task_id())


async def _log_when_done(name: str, pending: Result) -> None:
    try:
        outcome = await pending
    except Exception as error:
        outcome = error
    _log_dropped(name, outcome)


def _log_dropped(name: str, outcome: object) -> None:
    log.warning(
        "ray.cancel came too late to stop the command %s(), and its caller did not get the outcome: %.200r",
        name,
        outcome,
    )


def _remember_warning(record: logging.LogRecord) -> bool:
    """Keep a warning for the callers, because Ray shows the actor's log only to the driver that created it."""
    if record.levelno >= logging.WARNING:
        _recent_warnings.append((time.monotonic(), record.getMessage()))
    return True


def _warnings_for_callers() -> list[str]:
    oldest = time.monotonic() - RELAY_SECONDS
    recent = [message for logged_at, message in _recent_warnings.copy() if logged_at > oldest]
    return [*dict.fromkeys([*node_warnings, *recent])]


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
        """Return the result to give Ray."""
        if isinstance(result, _Failure):
            return result.returned
        warnings = _warnings_for_callers()
        return _Delivery(result, self._has_script_class, warnings) if self._has_script_class or warnings else result

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        LOADS_OVERRIDE.reset(self._token)
        if isinstance(error, Exception) and self._has_script_class:
            raise _Forwarded(error) from error


class _Forwarded(Exception):
    """A result or an exception that its receiver unpickles as a handle would."""

    def __reduce__(self) -> tuple[Any, ...]:
        return unwrap_result, (freeze_result(self.args[0]),)


@dataclass
class _Delivery:
    """Unpickles as its result, and logs the warnings in the process that receives it, as a handle's result does.

    With ``num_returns``, Ray splits it into one for each item.
    """

    result: Any
    has_script_class: bool
    warnings: list[str]

    def __bool__(self) -> bool:
        return True

    def __len__(self) -> int:
        return len(self.result)

    def __iter__(self) -> Iterator[_Delivery]:
        return (replace(self, result=item) for item in self.result)

    def __reduce__(self) -> tuple[Any, ...]:
        return _warn_and_return, (_Forwarded(self.result) if self.has_script_class else self.result, self.warnings)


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
