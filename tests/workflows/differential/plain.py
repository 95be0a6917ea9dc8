"""rayraft's workflow API as plain Python: nothing is recorded, and nothing is replayed."""

import asyncio
import copy
import inspect
import time
from concurrent import futures
from functools import partial
from typing import Any

from tests.workflows.differential import plain_objects
from tests.workflows.differential.plain_objects import Both
from tests.workflows.differential.world import world

Lock, Semaphore, Queue = plain_objects.Lock, plain_objects.Semaphore, plain_objects.Queue
pool = futures.ThreadPoolExecutor(64)
_tasks: list[futures.Future[Any]] = []


class Future:
    def __init__(self, future: futures.Future[Any]) -> None:
        self.future, self.done = future, future.done

    def result(self, timeout: float | None = None) -> Any:
        if not futures.wait([self.future], timeout).done:
            raise TimeoutError
        return self.future.result()

    def __await__(self) -> Any:
        yield from asyncio.to_thread(futures.wait, [self.future]).__await__()
        return self.result()

    def __deepcopy__(self, memo: Any) -> Future:
        return self


def _resolved(value: Any) -> Any:
    if type(value) in (list, tuple):
        return type(value)(map(_resolved, value))
    if type(value) is dict:
        return {key: _resolved(each) for key, each in value.items()}
    return value.result() if isinstance(value, Future) else value


class Step:
    def __init__(self, function: Any, retries: int = 0, non_retryable: Any = (), timeout: float | None = None) -> None:
        self.function, self.options = function, (retries, non_retryable, timeout)

    def __get__(self, owner: Any, kind: type) -> Step:
        return Step(self.function.__get__(owner), *self.options)

    def __call__(self, *args: Any) -> Any:
        retries, non_retryable, timeout = self.options
        if timeout is not None:
            return Future(pool.submit(self.function, *args)).result(timeout)
        if retries and inspect.iscoroutinefunction(self.function):
            return asyncio.to_thread(Step(lambda: asyncio.run(self.function(*args)), *self.options))
        for _ in range(retries):
            try:
                return self.function(*args)
            except non_retryable:
                raise
            except Exception:
                continue
        return self.function(*args)

    def remote(self, *args: Any) -> Future:
        step, args = copy.deepcopy((self, args))

        def task() -> Any:
            found = step(*_resolved(args))
            return asyncio.run(found) if inspect.iscoroutine(found) else found

        _tasks.append(pool.submit(task))
        return Future(_tasks[-1])


def join() -> None:
    futures.wait(_tasks)
    _tasks.clear()


def step(function: Any = None, interval_seconds: float = 0, **options: Any) -> Any:
    return partial(Step, **options) if function is None else Step(function)


def wait(steps: list[Future]) -> list[Any]:
    return [each.result() for each in steps]


def as_completed(steps: list[Future]) -> Any:
    by_future = {each.future: each for each in steps}
    return (by_future[future] for future in futures.as_completed(by_future))


def wait_first(steps: list[Future]) -> Future:
    return next(as_completed(steps))


def _receive(timeout: float | None = None) -> Any:
    if world.outbox:
        return world.outbox.pop(0)
    raise asyncio.CancelledError if timeout is None else TimeoutError  # only a cancellation ends an endless wait


class Flow:
    def __init__(self, coordinator: Any, name: str, function: Any = None, *args: Any) -> None:
        self.result, self.send = Both(lambda: function(*args)), Both(world.actions["sink"])

    def start(self) -> Flow:
        return self


class Continue(BaseException):
    pass


def continue_as_new(*args: Any) -> None:
    raise Continue(*args)


sleep, receive = Both(time.sleep), Both(_receive)
