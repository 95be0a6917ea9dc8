"""The wrappers that load the state after ``__init__``, and save it at the end of each call.

Ray stores the wrappers by value, and a later version of rayraft may load them when it restarts a detached actor. So
they only call functions of this module, whose names and parameters must not change.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from rayraft.errors import BadConfiguration
from rayraft.machine.api.decorators import method_guard
from rayraft.machine.user_class import MARK_ATTRIBUTE
from rayraft.ray.durable import hosting, loading
from rayraft.ray.durable.keeper import Call, Keeper
from rayraft.ray.durable.loading import Construction
from rayraft.ray.durable.outcomes import Outcome
from rayraft.ray.durable.script_classes import ScriptClasses

Method = Callable[..., Any]
_WRAPPED_FLAG = "__rayraft_saves__"
# The special methods that make sense as remote calls. Python itself calls most of the others.
_REMOTE_SPECIAL_METHODS = frozenset(
    f"__{name}__" for name in ("call", "ray_call", "getitem", "setitem", "delitem", "contains", "len", "next", "anext")
)
# Tasks inherit this, so a method that a background task calls does not count as a new call either.
_is_inside: ContextVar[bool] = ContextVar("rayraft_is_inside_durable_call", default=False)


def keeper_of(actor: object) -> Keeper | None:
    return loading.keepers.get(id(actor))


def has_wrappers(cls: type) -> bool:
    return _WRAPPED_FLAG in vars(cls)


def wrappers_for(cls: type, *, is_actor: bool) -> dict[str, Any]:
    """Return the members for the subclass that runs as a Ray actor, or else in a Serve replica."""
    members: dict[str, Any] = {_WRAPPED_FLAG: True, "__init__": _wrap_constructor(cls, is_actor)}
    for name in dir(cls):
        member = inspect.getattr_static(cls, name, None)
        if name.endswith("_extra_state") and getattr(member, "__module__", "") == "torch.nn.modules.module":
            continue  # a Module would take the wrapper for an override, and `state_dict` would fail
        if inspect.isfunction(member) and _may_be_called_remotely(name, is_actor):
            members[name] = _wrap_method(member, _is_query(cls, name, member))
    if hosting.is_asgi_app(cls):
        members["__call__"] = _wrap_asgi_app(inspect.getattr_static(cls, "__call__"))
    return members


def _may_be_called_remotely(name: str, is_actor: bool) -> bool:
    if name.startswith("__") and name.endswith("__"):
        return name in _REMOTE_SPECIAL_METHODS
    # Serve replaces a replica whose health check fails, so two replicas would keep taking the state from each other.
    return is_actor or not (name.startswith("_") or name == "check_health")


def _is_query(cls: type, name: str, method: Method) -> bool:
    mark = getattr(method, MARK_ATTRIBUTE, None)
    if mark is not None and (mark.atomic or method_guard(mark) is not None):
        raise BadConfiguration(
            f"{cls.__name__}.{name} has when= or atomic=True, which only a replicated object honors. Remove the "
            "option, or run the class with rayraft.start instead of @rayraft.durable"
        )
    return mark is not None and not mark.is_command


# --- called by the wrappers -------------------------------------------------------------------------------------------


@contextmanager
def inside_call() -> Iterator[None]:
    token = _is_inside.set(True)
    try:
        yield
    finally:
        _is_inside.reset(token)


def start_keeping(
    actor: Any, is_actor: bool, script_classes: ScriptClasses, construction: Construction | None = None
) -> None:
    """A wrapper that 1.3.0 has stored passes no ``construction``."""
    loading.start(actor, is_actor, script_classes, construction)


def begin_call(actor: Any, is_query: bool) -> Call | None:
    """Return the remote call that is starting, or None if the actor's own code has called the method."""
    keeper = loading.keepers.get(id(actor))
    if keeper is None or _is_inside.get():
        return None
    if not keeper.is_actor:  # in Serve, a task ID identifies no request
        return keeper.begin(None, is_query)
    task = hosting.running_task()
    return None if task is None else keeper.begin(task, is_query)


def run(call: Call, work: Callable[[], Any]) -> Any:
    """Do a call's work, and return or raise its outcome once everything that it may have seen is committed."""
    outcome = call.stored_outcome
    if outcome is None:
        try:
            with inside_call():
                outcome = Outcome(work())
        except BaseException as error:
            if hosting.is_crash(error):
                raise
            outcome = Outcome(error, is_error=True)
    return call.keeper.finish(call, outcome).unwrap()


async def run_async(call: Call, work: Callable[[], Awaitable[Any]]) -> Any:
    outcome = call.stored_outcome
    if outcome is None:
        try:
            with inside_call():
                outcome = Outcome(await work())
        except BaseException as error:
            if hosting.is_crash(error):
                raise
            outcome = Outcome(error, is_error=True)
    return (await call.keeper.finish_async(call, outcome)).unwrap()


def run_generator(call: Call, generator: Any) -> Iterator[Any]:
    """Save before each item leaves. Items are not stored, so a retried generator starts again."""
    try:
        while True:
            try:
                item = run(call.next_step(), generator.__next__)
            except StopIteration:
                return
            yield item
    finally:
        run(call.next_step(), generator.close)


async def run_async_generator(call: Call, generator: Any) -> AsyncIterator[Any]:
    try:
        while True:
            try:
                item = await run_async(call.next_step(), generator.__anext__)
            except StopAsyncIteration:
                return
            yield item
    finally:
        await run_async(call.next_step(), generator.aclose)


# --- the wrappers -----------------------------------------------------------------------------------------------------


def _wrap_constructor(cls: type, is_actor: bool) -> Method:
    constructor = inspect.getattr_static(cls, "__init__")
    script_classes = ScriptClasses()

    def construct(self: Any, /, *args: Any, **kwargs: Any) -> None:
        with inside_call(), loading.constructing(self, constructor, args, kwargs) as construction:
            constructor(self, *args, **kwargs)
            start_keeping(self, is_actor, script_classes, construction)

    async def construct_async(self: Any, /, *args: Any, **kwargs: Any) -> None:
        with inside_call(), loading.constructing(self, constructor, args, kwargs) as construction:
            await constructor(self, *args, **kwargs)
            start_keeping(self, is_actor, script_classes, construction)

    if constructor is object.__init__:
        constructor = _take_no_arguments
    return functools.wraps(constructor)(construct_async if inspect.iscoroutinefunction(constructor) else construct)


def _take_no_arguments(self: Any) -> None:
    """Stand in for `object.__init__`, whose signature Ray cannot read."""


def _wrap_method(method: Method, is_query: bool) -> Method:
    """Return a wrapper of the same kind as the method, because the kind decides how Ray runs it."""

    def function(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        call = begin_call(self, is_query)
        if call is None:
            return method(self, *args, **kwargs)
        return run(call, lambda: method(self, *args, **kwargs))

    async def coroutine(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        call = begin_call(self, is_query)
        if call is None:
            return await method(self, *args, **kwargs)
        return await run_async(call, lambda: method(self, *args, **kwargs))

    def generator(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        call = begin_call(self, is_query)
        items = method(self, *args, **kwargs)
        return (yield from items if call is None else run_generator(call, items))

    async def async_generator(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        call = begin_call(self, is_query)
        items = method(self, *args, **kwargs)
        if call is not None:
            items = run_async_generator(call, items)
        try:
            received = None
            while True:
                try:
                    item = await items.asend(received)
                except StopAsyncIteration:
                    return
                received = yield item
        finally:
            await items.aclose()

    if inspect.isasyncgenfunction(method):
        return functools.wraps(method)(async_generator)
    if inspect.isgeneratorfunction(method):
        return functools.wraps(method)(generator)
    return functools.wraps(method)(coroutine if inspect.iscoroutinefunction(method) else function)


def _wrap_asgi_app(app: Method) -> Method:
    """FastAPI calls its routes directly and responds before it returns, so save before each message leaves."""

    @functools.wraps(app)
    async def serve(self: Any, scope: Any, receive: Any, send: Any) -> None:
        keeper = loading.keepers[id(self)]

        async def save_and_send(message: Any) -> None:
            await keeper.finish_async(keeper.begin(None, is_query=False), Outcome(None))
            await send(message)

        await run_async(keeper.begin(None, is_query=False), lambda: app(self, scope, receive, save_and_send))

    return serve
