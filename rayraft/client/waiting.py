"""Write blocking logic once, as a generator, and run it in either a thread or a coroutine."""

import asyncio
import contextlib
import functools
import sys
import threading
import time
from asyncio import _get_running_loop as running_loop
from collections.abc import Awaitable, Callable, Coroutine, Generator
from concurrent.futures import Future, InvalidStateError
from contextvars import copy_context
from typing import Any, Concatenate, Protocol, TypeVar, cast, overload

from rayraft.client.guarded.cancellation import raise_postponed_cancellation
from rayraft.client.hints import reject_await
from rayraft.client.process.interrupts import SafeCondition, wait_for
from rayraft.client.scope import WORKFLOW_SCOPE, is_in_workflow_function
from rayraft.client.started import RECEIVING_METHODS, StartedCall, finish_withdrawals

Value = TypeVar("Value")
# Long enough for a leaderless group to elect a leader. A caller with a shorter timeout still waits this long for the
# group's reply, because a missing reply would say nothing about the outcome.
FOREVER_SECONDS = 1e9  # `threading.TIMEOUT_MAX` is only 49 days on Windows
MIN_REPLY_TIMEOUT_SECONDS = 2.0
TIMEOUT_MESSAGE = "nothing arrived before the timeout"


class Waitable(Protocol):
    """A value that a generator yields in order to wait for it, such as a `rayraft.client.results.Result`."""

    def result(self) -> Any: ...

    def __await__(self) -> Generator[Any, None, Any]: ...


class WaitableFuture(Future[Any]):
    """A future that threads and coroutines can wait for with a timeout. A timeout does not cancel it."""

    def __init__(self) -> None:
        super().__init__()
        self._condition = SafeCondition()

    def resolve(self, outcome: Any) -> None:
        """Set the result, or the exception if ``outcome`` is one. Later calls are ignored."""
        try:
            if isinstance(outcome, BaseException):
                self.set_exception(outcome)
            else:
                self.set_result(outcome)
        except InvalidStateError:
            return

    def compute(self, function: Callable[[], Any]) -> None:
        """Call ``function`` and store its result or exception."""
        try:
            self.set_result(function())
        except BaseException as error:
            self.set_exception(error)

    def wait_done(self, timeout_s: float) -> bool:
        """Block for up to ``timeout_s`` seconds and return whether the future is done."""
        with contextlib.suppress(TimeoutError):
            self.exception(timeout_s)
        return self.done()

    def with_timeout(self, timeout_s: float | None) -> TimedWait:
        """Return a view of this future that raises TimeoutError after ``timeout_s`` seconds."""
        return TimedWait(self, timeout_s)

    def __await__(self) -> Generator[Any, None, Any]:
        return TimedWait(self, None).__await__()


class TimedWait:
    __slots__ = ("_deadline", "_future")

    def __init__(self, future: WaitableFuture, timeout_s: float | None) -> None:
        self._future = future
        self._deadline = time.monotonic() + (FOREVER_SECONDS if timeout_s is None else timeout_s)

    def _seconds_left(self) -> float:
        return max(0.0, self._deadline - time.monotonic())

    def result(self) -> Any:
        if not self._future.done() and not wait_for(self._future.wait_done, self._seconds_left()):
            raise TimeoutError(TIMEOUT_MESSAGE)
        return self._future.result()

    def __await__(self) -> Generator[Any, None, Any]:
        if not self._future.done():
            loop = asyncio.get_running_loop()
            arrived: asyncio.Future[None] = loop.create_future()

            def wake(_: Any = None) -> None:
                with contextlib.suppress(RuntimeError):  # the loop was closed, so it has no waiters
                    loop.call_soon_threadsafe(_resolve, arrived)

            self._future.add_done_callback(wake)
            timer = loop.call_later(self._seconds_left(), _resolve, arrived)
            try:
                yield from arrived
            finally:
                timer.cancel()
            if not self._future.done():
                raise TimeoutError(TIMEOUT_MESSAGE)
        return self._future.result()


def _resolve(arrived: asyncio.Future[None]) -> None:
    if not arrived.done():
        arrived.set_result(None)


class Timeouts:
    """The two timeouts of a request: the caller's for waiting in line, and the handle's for the reply."""

    def __init__(self, timeout_s: float | None, call_s: float) -> None:
        self.reply_timeout_s = call_s if timeout_s is None else min(call_s, max(timeout_s, MIN_REPLY_TIMEOUT_SECONDS))
        self._started_at = time.monotonic()
        self.timeout_s = timeout_s

    @property
    def seconds_left(self) -> float | None:
        return None if self.timeout_s is None else max(0.0, self._started_at + self.timeout_s - time.monotonic())

    @property
    def reply_seconds_left(self) -> float:
        return max(0.001, self._started_at + self.reply_timeout_s - time.monotonic())


class LazyCall:
    """A method call that is sent only when it is waited for, so that a thread can receive the reply itself."""

    __slots__ = ("_args", "_kwargs", "_method", "_sent")

    def __init__(self, method: Any, *args: Any, **kwargs: Any) -> None:
        self._method, self._args, self._kwargs = method, args, kwargs
        self._sent: Waitable | None = None

    def result(self) -> Any:
        return self._method(*self._args, **self._kwargs)

    def send(self) -> Waitable:
        return self._method.remote(*self._args, **self._kwargs)  # type: ignore[no-any-return]

    def __await__(self) -> Generator[Any, None, Any]:
        if self._sent is None:  # otherwise an earlier wait was cancelled
            self._sent = self.send()
        return self._sent.__await__()


class SyncOrAsync:
    """An operation with separate implementations for threads and coroutines."""

    def __init__(self, blocking: Callable[[], Any], asynchronous: Callable[[], Awaitable[Any]] | None = None) -> None:
        """Without ``asynchronous``, a coroutine runs ``blocking`` in a thread."""
        self.result = blocking
        self._asynchronous = asynchronous or (lambda: run_in_thread(blocking))

    def __await__(self) -> Generator[Any, None, Any]:
        return self._asynchronous().__await__()


class LazyOperation(SyncOrAsync):
    """An operation whose asynchronous form starts at once, and returns a `Waitable`."""

    def send(self) -> Waitable:
        return cast(Waitable, self._asynchronous())


def run_in_thread(work: Callable[[], Any]) -> WaitableFuture:
    """Run ``work`` in a new thread with the current context variables.

    A thread pool could deadlock when workflow runs wait for one another.
    """
    done = WaitableFuture()
    threading.Thread(target=copy_context().run, args=(done.compute, work), name="rayraft-run", daemon=True).start()
    return done


def current_task_or_thread() -> object:
    """Return the current asyncio task, or the thread ID if there is none."""
    return (asyncio.current_task() if running_loop() is not None else None) or threading.get_ident()


# --- generator-based methods ------------------------------------------------------------------------------------------

WaitGenerator = Generator[Waitable, Any, Value]


class sync_and_async[Owner, **Arguments, Value]:
    """Turn a generator method that yields what it waits for into a method for both threads and coroutines.

    ``lock.acquire(...)`` blocks its thread, and ``await lock.acquire.remote(...)`` waits in a coroutine.
    """

    def __init__(self, generator: Callable[Concatenate[Owner, Arguments], WaitGenerator[Value]]) -> None:
        self._generator = generator
        functools.update_wrapper(cast(Any, self), generator)

    @overload
    def __get__(self, instance: None, owner: type) -> sync_and_async[Owner, Arguments, Value]: ...
    @overload
    def __get__(self, instance: Owner, owner: type) -> SyncAndAsyncMethod[Arguments, Value]: ...
    def __get__(self, instance: Any, owner: type) -> Any:
        return (
            self
            if instance is None
            else SyncAndAsyncMethod(functools.partial(self._generator, instance), self._generator.__name__)
        )


class SyncAndAsyncMethod[**Arguments, Value]:
    """A bound `sync_and_async` method. Calling it blocks, and `remote` does not."""

    __slots__ = ("_name", "generator")

    def __init__(self, generator: Callable[Arguments, WaitGenerator[Value]], name: str) -> None:
        self.generator = generator  # for use with ``yield from`` in other generators
        self._name = name

    def _steps(self, args: Any, kwargs: Any) -> WaitGenerator[Value]:
        return self.generator(*args, **kwargs)

    def __call__(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Value:
        if running_loop() is not None:
            reject_await(sys._getframe(1), self._name)
        return wait(self._steps(args, kwargs))

    def remote(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Coroutine[Any, Any, Value]:
        """Start the method and return its result, which is also a coroutine."""
        return start_remote(self._steps(args, kwargs), self._name)


def start_remote[Value](steps: WaitGenerator[Value], method: str) -> Coroutine[Any, Any, Value]:
    """Send a method's first call from this thread, so that it keeps its place among the caller's calls."""
    if is_in_workflow_function():
        return cast("Coroutine[Any, Any, Value]", WORKFLOW_SCOPE.get().start_remote(steps, method))
    if method in RECEIVING_METHODS:
        raise_postponed_cancellation()
    finish_withdrawals()
    remaining = send_first_call(steps)
    next(remaining)
    return cast("Coroutine[Any, Any, Value]", StartedCall(method, remaining))


def send_first_call[Value](steps: WaitGenerator[Value]) -> Generator[Any, Any, Value]:
    """Pause once when the first call has been sent, yielding its future, and then continue as ``steps`` would."""
    is_paused = False
    try:
        awaited = next(steps)
        while True:
            try:
                if not is_paused:
                    awaited = awaited.send() if isinstance(awaited, LazyCall | LazyOperation) else awaited
                    is_paused = True
                    yield awaited
                value = yield awaited
            except BaseException as error:
                awaited = steps.throw(error)
            else:
                awaited = steps.send(value)
    except StopIteration as end:
        if not is_paused:
            yield None
        result: Value = end.value
        return result
    except Exception:
        if not is_paused:
            yield None  # the error belongs to the result
        raise


def wait[Value](generator: WaitGenerator[Value]) -> Value:
    """Run the generator in this thread. Exceptions from waits, including Ctrl-C, are thrown into it."""
    finish_withdrawals()
    try:
        awaited = next(generator)
        while True:
            try:
                value = awaited.result()
            except BaseException as error:
                awaited = generator.throw(error)
            else:
                awaited = generator.send(value)
    except StopIteration as end:
        result: Value = end.value
        return result


async def wait_async[Value](generator: WaitGenerator[Value]) -> Value:
    """Run the generator in this coroutine. Exceptions from waits, including cancellation, are thrown into it."""
    finish_withdrawals()
    try:
        awaited = next(generator)
        while True:
            try:
                value = await awaited
            except BaseException as error:
                awaited = generator.throw(error)
            else:
                awaited = generator.send(value)
    except StopIteration as end:
        result: Value = end.value
        return result
