"""The result of ``.remote`` on a primitive, whose method may take several steps after its first call."""

import asyncio
import threading
from asyncio import _get_running_loop as running_loop
from collections.abc import Callable, Generator
from concurrent import futures
from contextlib import suppress
from math import inf
from typing import Any

from rayraft.client.guarded.cancellation import (
    MAX_CANCELLATION_SECONDS,
    cancellation_requests,
    postpone_cancellation,
    raise_postponed_cancellation,
)
from rayraft.client.process import unawaited
from rayraft.client.process.process_exit import ExitStage, call_at_exit
from rayraft.client.requests.node_errors import copy_error
from rayraft.client.results import Packet, Reply, Result
from rayraft.errors import CommandTimeout
from rayraft.machine.calls import encode_call
from rayraft.util.locks import new_lock
from rayraft.util.parameters import ANY_DURATION, Duration
from rayraft.util.per_process import PerProcess, current_process

# These methods take something that other callers then cannot have.
TAKING_METHODS = frozenset({"acquire", "get", "get_many", "lead", "next", "take", "take_many"})
# These methods only wait for something to receive, so a process that ends need not wait for them.
RECEIVING_METHODS = TAKING_METHODS | {"receive", "result", "sleep", "wait"}
WITHDRAWAL_WAIT_SECONDS = 1.0  # how long a withdrawal holds up other calls; it takes longer only during an outage
_WITHDRAWN_IF_INTERRUPTED = TAKING_METHODS - {"next"} | {"wait"}  # a barrier must not count a party that has left
_unfinished = PerProcess(set[Packet])  # the outcomes of all other methods that nobody has awaited
_unread: PerProcess[set[MethodRun]] = PerProcess(set)  # the taking methods whose results nobody has read or dropped
_withdrawals = PerProcess(set[futures.Future[None]])  # of dropped results, while they are in progress
_background_tasks: set[asyncio.Task[None]] = set()  # a loop refers to its tasks only weakly


class Withdrawal(asyncio.CancelledError):
    """Thrown into a started method whose caller has given up.

    A method that cannot undo its effect catches it and finishes, and a cancelled coroutine then still gets the result.
    It is thrown again if that takes `MAX_CANCELLATION_SECONDS`.
    """

    def __init__(self, interrupted: Any) -> None:
        super().__init__()
        self.interrupted = interrupted  # what the method was waiting for; it may yield this again


class Returnable:
    """A lock or job, which can be passed on if its caller has given up."""

    __slots__ = ()

    def _give_back(self) -> None:
        raise NotImplementedError


class Undo:
    """Yielded by a method whose result is a plain value. ``give_back`` is called if nobody ever reads that result."""

    def __init__(self, give_back: Callable[[], None]) -> None:
        self.give_back = give_back

    def result(self) -> None:
        """Return at once."""

    def __await__(self) -> Generator[Any]:
        yield from ()


def unfinished_commands() -> list[Packet]:
    return [*_unfinished().copy()]


def finish_withdrawals() -> None:
    """Wait until the requests of dropped results are withdrawn, so that the caller's next call cannot overtake that."""
    if _withdrawals():
        pending = _withdrawals().copy()
        futures.wait(pending, WITHDRAWAL_WAIT_SECONDS)
        _withdrawals().difference_update(pending)


def _give_back_unread(event: str) -> None:
    for run in _unread().copy():
        if run.packet.done:
            run.drop()
    finish_withdrawals()


@PerProcess
def _background_loop() -> asyncio.AbstractEventLoop:
    call_at_exit(ExitStage.RETURN_UNREAD, _give_back_unread)
    _withdrawals()  # so that no finalizer has to create it
    loop = asyncio.new_event_loop()
    loop.set_default_executor(futures.ThreadPoolExecutor(thread_name_prefix="rayraft-remote"))
    threading.Thread(target=loop.run_forever, name="rayraft-remote", daemon=True).start()
    return loop


class MethodRun:
    """The steps of a method after its first call, and their outcome. It does not refer to its `StartedCall`.

    1. The steps run once. A coroutine that awaits the call at once runs them itself, until it is cancelled. Otherwise
       they run in the background, so that they outlive the caller's event loop.
    2. The packet is never sent. It only signals that the method has ended, and logs an error that nobody retrieves.
    3. What it has taken is either read or given back, never both.
    """

    def __init__(self, name: str, steps: Generator[Any, Any, Any]) -> None:
        self.name = name
        self.packet = Packet()
        self.packet.add(encode_call(name, (), {}), inf)
        self.packet.seal()
        self._is_withdrawn = self._is_undone = False
        self._lock = new_lock()  # for those flags and ``is_read``
        self._steps = steps
        self._unclaimed = [True]  # `pop` decides who runs the steps
        self._task: asyncio.Task[None] | None = None
        self._value: Any = None
        self._undo: Undo | None = None
        self._process = current_process()
        self.mark_unread()

    def mark_unread(self) -> None:
        self.is_read = False
        if self.name in TAKING_METHODS:
            _background_loop()  # a finalizer cannot safely start the thread
            _unread().add(self)

    def claim(self) -> bool:
        """Return whether the caller is the one to run the steps."""
        with suppress(IndexError):
            return self._unclaimed.pop()
        return False

    async def run(self, awaited: Any = None) -> None:
        """Take the steps, from the wait for ``awaited`` if it is given. Cancelling this withdraws the method."""
        if awaited is None:
            awaited = self._step(self._steps.send, None)
        while awaited is not None:
            if type(awaited) is Undo:
                self._undo = awaited
            try:
                value = await awaited
            except asyncio.CancelledError:
                self._is_withdrawn = True
                self.packet.mark_retrieved()
                if (awaited := self._step(self._steps.throw, Withdrawal(awaited))) is not None:
                    _background_loop().call_soon_threadsafe(self._start_task, awaited)
                raise
            except BaseException as error:
                awaited = self._step(self._steps.throw, error)
            else:
                awaited = self._step(self._steps.send, value)

    def _step(self, resume: Callable[[Any], Any], argument: Any) -> Any:
        """Resume the method. Return what it waits for next, or None if it has ended."""
        try:
            return resume(argument)
        except StopIteration as end:
            self._value = end.value
            self._give_back_if_withdrawn()
            self.packet.complete(Reply(decoded=[None]))
        except Withdrawal:
            self.packet.fail(self._withdrawn_error())
        except BaseException as error:
            self.packet.fail(error)
        _unfinished().discard(self.packet)
        return None

    def run_in_background(self) -> None:
        if self._unclaimed and self.claim():
            _background_loop().call_soon_threadsafe(self._start_task)

    def _start_task(self, awaited_after_withdrawal: Any = None) -> None:
        self._task = task = asyncio.create_task(self.run(awaited_after_withdrawal))
        _background_tasks.add(task)
        task.add_done_callback(_background_tasks.discard)
        if awaited_after_withdrawal is not None:
            timer = task.get_loop().call_later(MAX_CANCELLATION_SECONDS, task.cancel)
            task.add_done_callback(lambda _: timer.cancel())

    def withdraw(self) -> None:
        """Stop the method and give back what it got, unless somebody has read its result."""
        with self._lock:
            if self.is_read or self._is_withdrawn:
                return
            self._is_withdrawn = True
        self._give_back_if_withdrawn()
        if not self.packet.done:
            self.run_in_background()
            loop = _background_loop()
            loop.call_soon_threadsafe(loop.call_soon, self._cancel_task)  # once it has begun, so that it cleans up

    def drop(self) -> None:
        """Withdraw a taking method whose result nobody can read anymore. As a finalizer, this must take no lock."""
        if self.name not in TAKING_METHODS or self.is_read or not self._process.is_current:
            return
        with suppress(KeyError):  # it has been dropped already
            _unread().remove(self)
            withdrawal = asyncio.run_coroutine_threadsafe(self._withdraw_for_good(), _background_loop())
            _withdrawals().add(withdrawal)
            withdrawal.add_done_callback(_withdrawals().discard)

    async def _withdraw_for_good(self) -> None:
        self.withdraw()
        await self.ended()
        with self._lock:
            if self.is_read or self._undo is None:
                return
            self._is_undone = True
        self._undo.give_back()

    async def ended(self) -> None:
        while not self.packet.done:
            ended: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
            awaiters = self.packet.add_awaiters(ended, 0, inf)
            try:
                await ended
            finally:
                awaiters.discard(ended)

    def _cancel_task(self) -> None:
        if self._task is not None:  # otherwise a coroutine runs the method
            self._task.cancel()

    def _give_back_if_withdrawn(self) -> None:
        if self._is_given_back:
            self._value._give_back()

    @property
    def _is_given_back(self) -> bool:
        return self._is_withdrawn and isinstance(self._value, Returnable)

    @property
    def has_value(self) -> bool:
        return self.packet.done and self.packet.error is None and not self._is_given_back and not self._is_undone

    def _withdrawn_error(self) -> CommandTimeout:
        return CommandTimeout(
            f"{self.name}() was withdrawn, because a wait for it was cancelled or interrupted: call it again",
            outcome_known=self.name in TAKING_METHODS,
        )

    def outcome(self) -> Any:
        with self._lock:
            self.is_read = True
        _unread().discard(self)
        self.packet.mark_retrieved()
        if self.has_value:
            return self._value
        if self.packet.error is not None and self.name in TAKING_METHODS:
            raise copy_error(self.packet.error)  # a reference cycle would keep the caller's other requests reachable
        raise self.packet.error or self._withdrawn_error()


class StartedCall(Result):
    """A method whose first call has been sent. It is also a coroutine, so `asyncio.create_task` accepts it.

    Cancelling the coroutine that awaits it withdraws the method. If that is too late and its value cannot be given
    back, the coroutine gets the value, and is cancelled at its next ``await``. Dropping it unread withdraws one of the
    `TAKING_METHODS`, however late.
    """

    __slots__ = ("__weakref__", "_driver", "_is_running_inline", "_run")

    def __init__(self, name: str, steps: Generator[Any, Any, Any]) -> None:
        self._run = run = MethodRun(name, steps)
        super().__init__(run.packet, 0, inf)
        self._driver: Generator[Any, None, Any] | None = None
        self._is_running_inline = False
        if name not in RECEIVING_METHODS:
            _unfinished().add(run.packet)
            unawaited.record_unawaited(run.packet)
        if (loop := running_loop()) is None:
            run.run_in_background()
        else:
            loop.call_soon(loop.call_soon, run.run_in_background)  # after a task that is created for it has begun

    def __del__(self) -> None:
        self._run.drop()

    def _parts(self) -> tuple[Result]:
        self._run.run_in_background()  # the caller is about to block its event loop
        return (self,)

    @property
    def _has_other_waiters(self) -> bool:
        return self._is_running_inline or self._packet.waiter_count > 0

    def _on_interrupt(self) -> None:
        """Leave nothing behind for a thread that stops waiting, even if it has read the value but not used it."""
        if self._run.name in _WITHDRAWN_IF_INTERRUPTED and not self._has_other_waiters:
            self._packet.mark_retrieved()
            self._run.mark_unread()
            self._run.withdraw()

    def result(self, timeout: Duration | None = None, **old_names: Any) -> Any:
        if old_names:
            return super().result(timeout, **old_names)
        self._block(timeout)
        return self._run.outcome()

    def _block(self, timeout: Duration | None = None) -> None:
        """Wait for the method and raise its error, but leave its value unread."""
        self._run.run_in_background()
        if not self._packet.done:
            limit = inf if timeout is None else ANY_DURATION.check("timeout", timeout)
            try:
                has_ended = self._packet.wait(limit, 0)
            except BaseException:  # Ctrl-C or `ray.cancel`
                self._packet.mark_retrieved()
                if not self._run.is_read:
                    self._on_interrupt()
                raise
            if not has_ended:
                self._packet.time_out((), limit)
        if not self._run.has_value:
            self._run.outcome()

    async def _wait(self) -> Any:
        run, task = self._run, asyncio.current_task()
        if run.name not in RECEIVING_METHODS:  # it was sent all the same, as any command is
            raise_postponed_cancellation()
        earlier_requests = cancellation_requests(task)
        try:
            if run.claim():
                await self._run_inline()
            if not self._packet.done:
                await run.ended()
        except asyncio.CancelledError as cancellation:
            return await self._after_cancellation(cancellation, earlier_requests)
        return run.outcome()

    async def _run_inline(self) -> None:
        _unfinished().discard(self._packet)
        self._packet.mark_retrieved()
        self._is_running_inline = True
        try:
            await self._run.run()
        finally:
            self._is_running_inline = False

    async def _after_cancellation(self, cancellation: BaseException, earlier_requests: int) -> Any:
        """Withdraw the method. Return its value if it has one all the same that only this caller can receive."""
        run, task = self._run, asyncio.current_task()
        if run.is_read or self._has_other_waiters:
            raise cancellation
        self._packet.mark_retrieved()
        run.withdraw()
        while not self._packet.done:
            with suppress(asyncio.CancelledError):  # some libraries repeat a cancellation until the task ends
                await run.ended()
        if task is None or not run.has_value:
            raise cancellation
        postpone_cancellation(task, earlier_requests)
        return run.outcome()

    def __await__(self) -> Generator[Any, None, Any]:
        return self._wait().__await__()

    # --- the coroutine protocol ---------------------------------------------------------------------------------------

    def send(self, value: None) -> Any:
        if self._driver is None:
            self._driver = self.__await__()
        return self._driver.send(value)

    def throw(self, error: Any, *details: Any) -> Any:
        if self._driver is None:  # its task was cancelled before it began, but the method has begun
            self._driver = self._after_cancellation(error, 0).__await__()
            return self._driver.send(None)
        return self._driver.throw(error, *details)

    def close(self) -> None:
        if self._driver is not None:
            self._driver.close()


def on_interrupt_of(results: list[Any]) -> list[Callable[[], None]]:
    """Return what to call if a wait for these results, which is about to begin, is interrupted."""
    return [each._on_interrupt for each in results if type(each) is StartedCall and not each._run.is_read]
