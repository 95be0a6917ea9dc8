"""The point through which calls to handles and primitives pass, so that a workflow can record them."""

import functools
import sys
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, cast

from rayraft.client.hints import is_in_finalizer
from rayraft.client.scope import WORKFLOW_SCOPE as WORKFLOW_SCOPE
from rayraft.client.waiting import SyncAndAsyncMethod, SyncOrAsync, Waitable, WaitGenerator, sync_and_async
from rayraft.errors import BadCall

if TYPE_CHECKING:
    from rayraft.client.idempotency import IdempotencyKey


workflow_scope = WORKFLOW_SCOPE.get  # None outside workflows, which is all that a hot path checks
# Set while a workflow's call makes a request to its run's own coordinator, which keeps the answer with the run.
TICKET_SUFFIX: ContextVar[str] = ContextVar("rayraft_ticket_suffix", default="")
_TRAMPOLINES: Final[set[str]] = set()  # see `register_trampoline`


class ObjectCall(NamedTuple):
    """A call that becomes one history entry. Histories store a hash of its name and arguments."""

    name: str
    operation: Callable[..., WaitGenerator[Any]]  # takes the arguments, and runs outside the workflow's scope
    args: tuple[Any, ...] = ()
    kwargs: Mapping[str, Any] = MappingProxyType({})
    is_query: bool = False
    may_wait: bool = False  # for another process, so a cancellation interrupts it
    on_success: Callable[[], None] = lambda: None  # updates the local object, also on replay
    target: Any = None  # the handle or method that gets its commands, if they may have idempotency keys
    keyed_operation: Callable[..., WaitGenerator[Any]] | None = None  # like ``operation``, but takes a `CallKey` first


class CallKey(Protocol):
    """The idempotency key of a workflow's call. It is the same when the run resumes after a crash."""

    key: IdempotencyKey

    def begin_attempt(self, note: Any) -> IdempotencyKey | None:
        """Store a note durably, and return a key for one more command. Return None if the note cannot be stored."""
        ...

    def last_attempt(self) -> tuple[IdempotencyKey, Any] | None:
        """Return the key and note of an earlier execution's last attempt. Call it before `begin_attempt`."""
        ...

    def halt_if_refused(self, error: Exception) -> None:
        """Stop the run if the error says that an earlier execution has used this key with other arguments."""
        ...


class Interceptor(Protocol):
    """Records the calls of one thread or task of a workflow."""

    def perform(self, call: ObjectCall) -> Waitable: ...

    def call_method(self, method: Any, group: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any: ...

    def send_method(self, method: Any, group: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any: ...

    def batch(self, handle: Any, return_exceptions: bool) -> Any: ...

    def latest_fence(self, fence: str) -> str: ...


def register_trampoline(module_name: str) -> None:
    """Count calls from one of rayraft's modules as the user's own.

    Such a module calls the user's callables, as in ``asyncio.to_thread(handle.method)``.
    """
    _TRAMPOLINES.add(module_name)


def current_interceptor() -> Interceptor | None:
    """Return None in a step, outside a run, and in a run that began before calls were recorded."""
    return getattr(workflow_scope(), "interceptor", None)


def caller_interceptor() -> Interceptor | None:
    """Like `current_interceptor`, but only if the user's code has called the function that asks.

    rayraft's own calls implement the engine or a call that is already recorded. A finalizer has no fixed position.
    """
    if workflow_scope() is None:
        return None
    module = sys._getframe(2).f_globals.get("__name__", "")
    if module.startswith("rayraft.") and module not in _TRAMPOLINES:
        return None
    interceptor = current_interceptor()
    return None if interceptor is None or is_in_finalizer() else interceptor


def not_in_workflows[Function: Callable[..., Any]](operation: Function) -> Function:
    """Make a workflow function's call to an operation raise BadCall, because no history records it."""

    @functools.wraps(operation)
    def checked(*args: Any, **kwargs: Any) -> Any:
        recorder: Any = current_interceptor()
        if recorder is not None and recorder.rules.refuses_administration:
            raise BadCall(
                f"a workflow function cannot call {operation.__name__}(), because every replay would repeat it. Call "
                "it in a function that is decorated with @rayraft.step"
            )
        return operation(*args, **kwargs)

    return cast("Function", checked)


def intercepted(call: ObjectCall) -> WaitGenerator[Any]:
    """Perform a call, and record it if this is a workflow."""
    if (interceptor := current_interceptor()) is not None:
        return (yield interceptor.perform(call))
    return (yield from call.operation(*call.args, **call.kwargs))


def as_operation(function: Callable[..., Any]) -> Callable[..., WaitGenerator[Any]]:
    """Adapt a blocking function for `ObjectCall`."""

    def operation(*args: Any, **kwargs: Any) -> WaitGenerator[Any]:
        return (yield SyncOrAsync(functools.partial(function, *args, **kwargs)))

    return operation


def recorded[Decorated](
    *,
    query: bool = False,
    may_wait: Callable[[Any], bool] = lambda self: False,
    on_success: Callable[..., None] = lambda *args, **kwargs: None,
) -> Callable[[Decorated], Decorated]:
    """Record a workflow's calls to a plain or `sync_and_async` method of a named object. See `ObjectCall`."""

    def decorate(method: Any) -> Any:
        is_generator = isinstance(method, sync_and_async)
        operation = method.__wrapped__ if is_generator else as_operation(method)

        def describe(self: Any, /, *args: Any, **kwargs: Any) -> ObjectCall:
            args, kwargs = tuple(map(_consumed, args)), {name: _consumed(each) for name, each in kwargs.items()}
            name, bound = f"{self._place}.{method.__name__}", functools.partial(operation, self)
            update = functools.partial(on_success, self, *args, **kwargs)
            target = None if query else self._coordinator
            return ObjectCall(name, bound, args, kwargs, query, may_wait(self), update, target)

        if is_generator:
            return _RecordedDescriptor(operation, describe)

        @functools.wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            if (interceptor := caller_interceptor()) is None:
                return method(*args, **kwargs)
            return interceptor.perform(describe(*args, **kwargs)).result()

        return call

    return decorate


def _consumed(argument: Any) -> Any:
    """Read an iterator in the workflow, because it may call steps and a replay must consume it too."""
    return [*argument] if isinstance(argument, Iterator) else argument


class _RecordedDescriptor(sync_and_async):  # type: ignore[type-arg]
    def __init__(self, generator: Callable[..., WaitGenerator[Any]], describe: Callable[..., ObjectCall]) -> None:
        super().__init__(generator)
        self._describe = describe

    def __get__(self, instance: Any, owner: type) -> Any:
        if instance is None:
            return self
        method = _RecordedMethod(functools.partial(self._generator, instance), self._generator.__name__)
        method.describe, method.instance = self._describe, instance
        return method


class _RecordedMethod(SyncAndAsyncMethod):  # type: ignore[type-arg]
    """Every call is intercepted, except through ``generator``, which is for rayraft's own use."""

    __slots__ = ("describe", "instance")
    describe: Callable[..., ObjectCall]
    instance: Any

    def _steps(self, args: Any, kwargs: Any) -> WaitGenerator[Any]:
        if workflow_scope() is None or current_interceptor() is None or is_in_finalizer():
            return self.generator(*args, **kwargs)
        return intercepted(self.describe(self.instance, *args, **kwargs))
