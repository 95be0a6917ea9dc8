"""The result of ``.remote`` on a primitive, whose method may take several steps after its first call."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from asyncio import _get_running_loop as running_loop
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import ThreadPoolExecutor
from math import inf
from typing import Any

from rayraft.client.process.unawaited import record_unawaited
from rayraft.client.results import Packet, Reply, Result
from rayraft.machine.calls import encode_call
from rayraft.util.parameters import Duration
from rayraft.util.per_process import PerProcess

# These methods only wait for something to receive, so a process that ends need not wait for them.
RECEIVING_METHODS = frozenset(
    {"acquire", "get", "get_many", "lead", "next", "receive", "result", "sleep", "take", "take_many", "wait"}
)
_unfinished = PerProcess(set[Packet])  # the outcomes of all other methods that nobody has awaited
_background_tasks: set[asyncio.Task[None]] = set()  # a loop refers to its tasks only weakly


def unfinished_commands() -> list[Packet]:
    return [*_unfinished().copy()]


@PerProcess
def _background_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    loop.set_default_executor(ThreadPoolExecutor(thread_name_prefix="rayraft-remote"))
    threading.Thread(target=loop.run_forever, name="rayraft-remote", daemon=True).start()
    return loop


class StartedCall(Result):
    """A method whose first call has been sent. It is also a coroutine, so `asyncio.create_task` accepts it.

    1. The remaining steps run once. A coroutine that awaits the call at once runs them itself, which keeps them in
       step with its cancellation. Otherwise they run in the background, so that they outlive the caller's event loop.
    2. The packet is never sent. It only signals that the method has ended, and logs an error that nobody retrieves.
    """

    __slots__ = ("_driver", "_remaining", "_task", "_value")

    def __init__(self, name: str, remaining: Callable[[], Coroutine[Any, Any, Any]]) -> None:
        super().__init__(Packet(), 0, inf)
        self._packet.add(encode_call(name, (), {}), inf)
        self._packet.seal()
        self._remaining = [remaining]  # `pop` decides who runs them
        self._task: asyncio.Task[None] | None = None
        self._driver: Generator[Any, None, Any] | None = None
        self._value: Any = None
        if name not in RECEIVING_METHODS:
            _unfinished().add(self._packet)
            record_unawaited(self._packet)
        if (loop := running_loop()) is None:
            self._run_in_background()
        else:
            loop.call_soon(loop.call_soon, self._run_in_background)  # after a task that is created for it has begun

    def _claim(self) -> Callable[[], Coroutine[Any, Any, Any]] | None:
        with contextlib.suppress(IndexError):
            return self._remaining.pop()
        return None

    async def _run(self, remaining: Callable[[], Coroutine[Any, Any, Any]]) -> None:
        try:
            self._value = await remaining()
        except BaseException as error:
            self._packet.fail(error)
        else:
            self._packet.complete(Reply(decoded=[None]))
        _unfinished().discard(self._packet)

    def _run_in_background(self) -> None:
        def start() -> None:
            assert remaining is not None
            self._task = asyncio.create_task(self._run(remaining))
            _background_tasks.add(self._task)
            self._task.add_done_callback(_background_tasks.discard)

        if self._remaining and (remaining := self._claim()) is not None:
            _background_loop().call_soon_threadsafe(start)

    def _cancel_in_background(self) -> None:
        def cancel() -> None:
            if self._task is not None:  # otherwise another coroutine runs the method
                self._task.cancel()

        loop = _background_loop()
        loop.call_soon_threadsafe(loop.call_soon, cancel)  # after the task has begun, so that the method cleans up

    def _outcome(self) -> Any:
        self._packet.mark_retrieved()
        if self._packet.error is not None:
            raise self._packet.error
        return self._value

    def _parts(self) -> tuple[Result]:
        self._run_in_background()  # the caller is about to block its event loop
        return (self,)

    def result(self, timeout: Duration | None = None, **old_names: Any) -> Any:
        self._run_in_background()
        try:
            super().result(timeout, **old_names)
        except BaseException:
            if not self._packet.done:
                raise
        return self._outcome()

    async def _wait(self) -> Any:
        if (remaining := self._claim()) is not None:
            _unfinished().discard(self._packet)
            self._packet.mark_retrieved()
            await self._run(remaining)
        while not self._packet.done:
            ended: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
            awaiters = self._packet.add_awaiters(ended, 0, inf)
            try:
                await ended
            except asyncio.CancelledError:
                self._packet.mark_retrieved()
                self._cancel_in_background()
                raise
            finally:
                awaiters.discard(ended)
        return self._outcome()

    def __await__(self) -> Generator[Any, None, Any]:
        return self._wait().__await__()

    # --- the coroutine protocol ---------------------------------------------------------------------------------------

    def send(self, value: None) -> Any:
        if self._driver is None:
            self._driver = self.__await__()
        return self._driver.send(value)

    def throw(self, error: Any, *details: Any) -> Any:
        if self._driver is None:  # its task was cancelled before it began, but the method has begun
            self._packet.mark_retrieved()
            self._run_in_background()
            self._cancel_in_background()
            raise error
        return self._driver.throw(error, *details)

    def close(self) -> None:
        if self._driver is not None:
            self._driver.close()
